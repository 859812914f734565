//! Releases of a site whose database has a password.

use anyhow::{Context, Result, ensure};
use serde_json::json;
use shoal_tests::lab::Lab;

use super::{Project, on_three_nodes, with_programs};

impl<'a> Project<'a> {
    /// Deploys version 1 with Redis, which takes its password from a variable at each start.
    fn with_password(lab: &'a Lab, password: &str) -> Result<Self> {
        let mut project = Self::new(lab, 2)?;
        let mut db = with_programs();
        db["entrypoint"] =
            "/usr/bin/sh -c 'exec redis-server --dir /data --port 80 --requirepass $$DB_PASSWORD'"
                .into();
        db["volumes"]
            .as_array_mut()
            .context("no volumes")?
            .push("data:/data".into());
        project.file["services"]["db"] = db;
        project.file["services"]["web"]["depends_on"] = json!(["db"]);
        project.file["volumes"] = json!({"data": {}});

        project.set_password(&["db", "web"], password);
        project.deploy(1, "")?.success()?;
        Ok(project)
    }

    fn set_password(&mut self, services: &[&str], password: &str) {
        for name in services {
            self.file["services"][name]["environment"]["DB_PASSWORD"] = password.into();
        }
    }

    fn redis(&self, password: &str, command: &str) -> Result<String> {
        let line = format!("exec db redis-cli -p 80 --no-auth-warning -a {password} {command}");
        self.shoal(&line)?.success()
    }
}

#[test]
#[ignore = "needs root"]
fn a_password_in_a_variable_returns_and_the_result_names_the_repair() -> Result<()> {
    on_three_nodes(|lab| {
        let mut project = Project::with_password(lab, "first")?;
        project.set_password(&["db", "web"], "second");
        let output = project.deploy(2, "exit")?;
        let mismatch = "shop_db stays on the new value of DB_PASSWORD";
        ensure!(
            output.code == 1 && output.stderr.contains(mismatch),
            "{output:?}"
        );

        let history = project
            .shoal("stack history --format {{.Detail}}")?
            .success()?;
        let last = history.lines().last().unwrap_or_default();
        ensure!(
            last.starts_with("failed") && last.ends_with("run 'shoal stack rollback shop'"),
            "{history}"
        );

        project.shoal("stack rollback")?.success()?;
        project.redis("first", "ping")?;
        project.expect_version(1)
    })
}

#[test]
#[ignore = "needs root"]
fn a_rollback_that_breaks_the_site_is_undone() -> Result<()> {
    on_three_nodes(|lab| {
        let mut project = Project::with_password(lab, "first")?;
        project.redis("first", "config set requirepass second")?;
        project.set_password(&["web"], "second");
        project.deploy(2, "")?.success()?;

        let output = project.shoal("stack rollback")?;
        ensure!(output.code == 1, "{output:?}");
        project.expect_version(2)
    })
}

#[test]
#[ignore = "needs root"]
fn a_pre_start_step_runs_once_before_each_new_version() -> Result<()> {
    on_three_nodes(|lab| {
        let mut project = Project::with_password(lab, "first")?;
        project.file["services"]["web"]["pre_start"] = json!([{"command": "work 0"}]);

        for (version, runs) in [(2, 1), (2, 1), (3, 2)] {
            project.deploy(version, "")?.success()?;
            let tasks = project.shoal("service ps -q web-pre-start-1")?.success()?;
            ensure!(tasks.lines().count() == runs, "version {version}: {tasks}");
        }
        Ok(())
    })
}
