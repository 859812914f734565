//! Releases of the ordinary application: a site with uploads and a health check, behind nginx, with a worker.

use anyhow::{Context, Result, ensure};
use serde_json::json;
use shoal_tests::lab::Lab;
use shoal_tests::wait::wait_until;

use super::{PYTHON, Project, on_three_nodes};
use crate::WAIT;

impl<'a> Project<'a> {
    fn with_uploads(lab: &'a Lab) -> Result<Self> {
        Self::with_edited_django(lab, "nginx", |file| {
            file["volumes"]["uploads"] = json!({});
            for name in ["web", "worker"] {
                let volumes = file["services"][name]["volumes"]
                    .as_array_mut()
                    .context("no volumes")?;
                volumes.push("uploads:/uploads".into());
            }

            let request = "import socket; s = socket.create_connection(('127.0.0.1', 8000)); \
                           s.send(b'GET /health HTTP/1.0\\r\\n\\r\\n'); assert s.recv(1)";
            file["services"]["web"]["healthcheck"] = json!({"test": ["CMD", PYTHON, "-S", "-c", request], "interval": "5s", "start_period": "60s"});
            Ok(())
        })
    }

    /// Fails unless each job that was ever queued gets done.
    fn expect_all_jobs_done(&self) -> Result<()> {
        let count = |key| {
            self.shoal(&format!("exec queue redis-cli get {key}"))?
                .success()
        };
        wait_until("all jobs are done", WAIT, || {
            let (queued, done) = (count("queued")?, count("done")?);
            ensure!(
                queued.trim().parse::<u64>()? <= done.trim().parse()?,
                "{done} of {queued}"
            );
            Ok(true)
        })?;
        println!("0 of {} jobs so far failed", count("queued")?.trim());
        Ok(())
    }

    /// Deploys a bad version, and checks that it is undone. Returns the number of failed requests.
    fn expect_undone(&mut self, fault: &str) -> Result<usize> {
        let (output, failed) = self.release(99, 1, fault)?;
        ensure!(output.code == 1, "{fault}: {output:?}");
        self.expect_release(1)?;

        let history = self
            .shoal("stack history --format {{.Detail}}")?
            .success()?;
        ensure!(
            history
                .lines()
                .last()
                .is_some_and(|last| last.starts_with("undone")),
            "{fault}: {history}"
        );
        self.expect_all_jobs_done()?;
        wait_until("no problem is left", WAIT, || {
            self.shoal("status")?.success().map(|_| true)
        })?;
        Ok(failed)
    }
}

#[test]
#[ignore = "needs root"]
fn good_versions_lose_no_request_and_no_job() -> Result<()> {
    on_three_nodes(|lab| {
        let mut project = Project::with_uploads(lab)?;
        for (version, schema) in [(2, 1), (3, 2)] {
            let (output, failed) = project.release(version, schema, "")?;
            output.success()?;
            ensure!(failed == 0, "{failed} requests failed");
            project.expect_release(version)?;
            project.expect_all_jobs_done()?;
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn bad_versions_are_undone_and_get_no_job() -> Result<()> {
    on_three_nodes(|lab| {
        let mut project = Project::with_uploads(lab)?;
        // Only the first migration has to retry until the database is up.
        project.file["services"]["migrate"]["restart"] = "no".into();
        for fault in ["web-exits", "worker-exits", "migrate-exits"] {
            let failed = project.expect_undone(fault)?;
            ensure!(failed == 0, "{fault}: {failed} requests failed");
        }
        for fault in ["500", "hang"] {
            // Ten visitors come in a second, and a server that is starting gets 90 s.
            let failed = project.expect_undone(fault)?;
            ensure!(failed < 600, "{fault}: {failed} requests failed");
        }
        Ok(())
    })
}
