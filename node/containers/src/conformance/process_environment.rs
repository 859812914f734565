//! Conformance tests for the environment of a container's process: standard streams, `/dev`, umask and program lookup.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use anyhow::{Context, ensure};
use shoal_control::task::health::HealthStatus::{Healthy, Starting};
use shoal_protocol::spec::mount::{Mount, MountKind};

use super::mounts::HostDirectory;
use super::{LogQuery, LogStream, Suite, text, with_timeout};

/// Writes to each stream by its names. Fails if one cannot be opened.
const WRITE: &str = "echo 1 > /dev/stdout && echo 2 > /proc/self/fd/1 && echo 3 >> /dev/fd/1 && echo 4 > /dev/stderr";

/// Shell commands that print one line each, with their output in Docker's containers.
const PROBES: [(&str, &str, &str); 7] = [
    ("open files", "busybox readlink /dev/fd", "/proc/self/fd"),
    ("new terminals", "busybox readlink /dev/ptmx", "pts/ptmx"),
    // Not every kernel has this file.
    (
        "memory",
        "[ -e /proc/kcore ] && busybox readlink /dev/core || echo /proc/kcore",
        "/proc/kcore",
    ),
    ("the mask of new files", "umask", "0022"),
    (
        "set-user-ID programs",
        "grep NoNewPrivs /proc/self/status | busybox tr -d '\\t '",
        "NoNewPrivs:0",
    ),
    (
        "the control group of systemd",
        "grep -c '=systemd:/$' /proc/self/cgroup",
        "0",
    ),
    ("the home directory", "echo $HOME", "/"),
];

impl Suite<'_> {
    pub(super) async fn process_environment(&self) -> anyhow::Result<()> {
        for user in ["", "65534", "1234:5678"] {
            self.streams(user)
                .await
                .with_context(|| format!("streams of user {user:?}"))?;
        }
        self.program_lookup()
            .await
            .context("a program that does not exist")?;
        self.interpreters().await.context("interpreters")?;
        let commands: Vec<&str> = PROBES.iter().map(|(_, command, _)| *command).collect();
        let outputs = self.run_to_end(&self.plan(&commands.join("; "))).await?;
        ensure!(outputs.len() == PROBES.len(), "{outputs:?}");
        for ((name, _, want), output) in PROBES.iter().zip(&outputs) {
            ensure!(output == want, "{name}: {output:?} is not {want:?}");
        }
        Ok(())
    }

    /// Checks that a program that does not exist is noticed before the container is started.
    async fn program_lookup(&self) -> anyhow::Result<()> {
        for (command, want) in [
            ("sh", None),
            ("/bin/sh", None),
            (
                "nosuch",
                Some("exec: \"nosuch\": executable file not found in $PATH"),
            ),
            (
                "/no/such",
                Some("exec: \"/no/such\": stat /no/such: no such file or directory"),
            ),
        ] {
            let mut plan = self.plan("");
            plan.spec.command = vec![command.to_owned()];
            with_timeout(self.driver.prepare(&plan))
                .await
                .context("prepare")?;
            let found = with_timeout(self.driver.find_program(plan.task, &[])).await;
            ensure!(
                found.as_ref().err().map(ToString::to_string).as_deref() == want,
                "{command}: {found:?}"
            );
            self.remove(&plan).await?;
        }
        Ok(())
    }

    /// Checks that the error names the cause if a script exists but cannot be executed, and only then.
    async fn interpreters(&self) -> anyhow::Result<()> {
        let host = HostDirectory::new()?;
        let source = host.path("start");
        for (script, has_init, want) in [
            ("#!/bin/sh\nexit 1\n", false, ""),
            ("#!/bin/sh\r\nexit 1\r\n", false, "line ends (CRLF)"),
            ("#!/bin/env sh\r\nexit 1\r\n", true, "line ends (CRLF)"),
            (
                "#!/bin/nosuch -e\n",
                false,
                "its interpreter \"/bin/nosuch\"",
            ),
        ] {
            fs::write(&source, script)?;
            fs::set_permissions(&source, Permissions::from_mode(0o755))?;
            let mut plan = self.plan("");
            plan.spec.command = vec!["/opt/start".to_owned()];
            plan.spec.init = Some(has_init);
            plan.spec.mounts = vec![Mount {
                kind: MountKind::Bind,
                source: source.clone(),
                target: "/opt/start".to_owned(),
                ..Mount::default()
            }];

            let error = match self.start(&plan).await {
                Ok(_) => with_timeout(self.driver.wait(plan.task)).await?.error,
                Err(error) => format!("{error:#}"),
            };
            ensure!(
                error.contains(want) && error.is_empty() == want.is_empty(),
                "{script:?}: {error:?}"
            );
            self.remove(&plan).await?;
        }
        Ok(())
    }

    /// Checks that a program and a health check can open their streams by name, as nginx does for its log.
    async fn streams(&self, user: &str) -> anyhow::Result<()> {
        let mut plan = self.plan(WRITE);
        plan.spec.user = user.to_owned();
        self.start(&plan).await?;
        with_timeout(self.driver.wait(plan.task)).await?;
        let lines = self.lines(&plan, LogQuery::default()).await?;
        ensure!(
            text(&lines, LogStream::Stdout) == ["1", "2", "3"],
            "{lines:?}"
        );
        ensure!(text(&lines, LogStream::Stderr) == ["4"], "{lines:?}");
        self.remove(&plan).await?;

        let mut plan = self.plan_with_healthcheck("sleep 1000", &["CMD-SHELL", WRITE], 1);
        plan.spec.user = user.to_owned();
        self.start(&plan).await?;
        let report = self
            .next_health(&plan, Some(Starting))
            .await?
            .context("it has a check")?;
        ensure!(report.status == Healthy, "{report:?}");
        self.remove(&plan).await
    }
}
