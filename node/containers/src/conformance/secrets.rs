//! Conformance tests for secrets and configs: their files have the right permissions, are read-only, and stay in
//! memory.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::ensure;
use shoal_control::task::PlannedFile;
use shoal_protocol::{Kind, ObjectId};

use super::{CALL_TIMEOUT, SLEEP, Suite, text, with_timeout};
use crate::driver::secrets::{StaticFiles, TaskFiles, directories};
use crate::driver::{LogQuery, LogStream};

fn file(kind: Kind, id: u128, path: &str, (uid, gid, mode): (u32, u32, u32)) -> PlannedFile {
    PlannedFile {
        kind,
        id: ObjectId(id),
        name: format!("f{id}"),
        target: path.to_owned(),
        path: path.to_owned(),
        uid,
        gid,
        mode,
    }
}

impl Suite<'_> {
    pub(super) async fn files(&self) -> anyhow::Result<()> {
        let contents = [(1, "hidden\n"), (2, "conf=1\n"), (3, "deep\n")];
        let contents: BTreeMap<_, _> = contents
            .map(|(id, text)| (ObjectId(id), text.as_bytes().to_vec()))
            .into();
        let files = TaskFiles::new(self.node.id, Arc::new(StaticFiles(contents)));
        // Runs in the container after its start, when the files outside of it are removed.
        let look = "cat /run/secrets/one /two /etc/app/three; \
                    busybox stat -c '%a %u %g' /run/secrets/one /two /etc/app/three; \
                    echo more 2> /dev/null >> /two || echo read-only; busybox rm -f /two 2> /dev/null || echo stays; \
                    busybox stat -f -c %T /run/secrets/one; exit 0";
        let mut plan = self.plan(&format!(
            "look() {{ {look}; }}; trap look TERM; echo up; {SLEEP}"
        ));
        plan.stop_grace = CALL_TIMEOUT;
        plan.files = vec![
            file(Kind::Secret, 1, "/run/secrets/one", (33, 34, 0o400)),
            file(Kind::Config, 2, "/two", (0, 0, 0o644)),
            file(Kind::Config, 3, "/etc/app/three", (0, 7, 0o440)),
        ];
        let directory = self.host_directories(&plan.task.to_string());
        ensure!(directory.is_empty(), "{directory:?} was there before");
        let provided = files.provide(&plan).await?;
        ensure!(
            self.host_directories(&plan.task.to_string()).len() == 1,
            "the files are kept until the container was started"
        );
        self.start(&provided).await?;
        files.remove(plan.task);
        ensure!(
            self.host_directories(&plan.task.to_string()).is_empty(),
            "the files were left outside of the container"
        );
        self.wait_for_line(&plan, "up").await?;
        with_timeout(self.driver.stop(plan.task)).await?;
        let lines = self.lines(&plan, LogQuery::default()).await?;
        self.remove(&plan).await?;
        let want = [
            "up",
            "hidden",
            "conf=1",
            "deep",
            "400 33 34",
            "644 0 0",
            "440 0 7",
            "read-only",
            "stays",
            "tmpfs",
        ];
        ensure!(text(&lines, LogStream::Stdout) == want, "{lines:?}");

        // A user who is not the owner may read what the mode allows.
        let mut plan = self.plan("cat /run/secrets/one > /dev/null 2>&1 || echo denied; cat /two");
        plan.spec.user = "65534".to_owned();
        plan.spec.read_only = true;
        plan.files = vec![
            file(Kind::Secret, 1, "/run/secrets/one", (33, 34, 0o400)),
            file(Kind::Config, 2, "/two", (0, 0, 0o444)),
        ];
        let provided = files.provide(&plan).await?;
        self.start(&provided).await?;
        with_timeout(self.driver.wait(plan.task)).await?;
        let lines = self.lines(&plan, LogQuery::default()).await?;
        self.remove(&plan).await?;
        files.remove(plan.task);
        ensure!(
            text(&lines, LogStream::Stdout) == ["denied", "conf=1"],
            "{lines:?}"
        );
        Ok(())
    }

    /// Returns the directories outside of its container in which a task has files.
    fn host_directories(&self, task: &str) -> Vec<PathBuf> {
        let roots = directories(&self.node.id.to_string()).into_iter();
        roots
            .map(|root| root.join(task))
            .filter(|directory| directory.exists())
            .collect()
    }
}
