//! Commands that want to change one stack at the same time.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, ExitStatus};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use shoal_tests::shoal::Shoal;
use shoal_tests::wait::wait_until;

use crate::{WAIT, check, formed, load_busybox};

/// The migration of version V ends when the file `go-V` exists.
const FILE: &str = r#"
x-idle: &idle {image: "$IMAGE", command: sleep 999, stop_signal: KILL, deploy: {update_config: {monitor: 1s}}}
services:
  db: {<<: *idle, volumes: ["data:/data"]}
  cache: *idle
  migrate:
    <<: *idle
    command: sh -c 'echo begin $V >>/data/log; until test -e /data/go-$V; do sleep 1; done; echo end $V >>/data/log'
    volumes: ["data:/data"]
  web: {<<: *idle, environment: [V], depends_on: {migrate: {condition: service_completed_successfully}}}
volumes: {data: }
"#;

/// Each version has a secret of its own.
const FILE_WITH_SECRET: &str = r#"
services:
  web:
    image: "$IMAGE"
    command: sleep 999
    stop_signal: KILL
    environment: [V]
    secrets: [key]
    deploy: {update_config: {monitor: 1s}}
secrets: {key: {environment: V}}
"#;

#[test]
#[ignore = "needs root"]
fn a_deployment_and_a_removal_supersede_a_release_and_wait_for_its_migration() -> Result<()> {
    with_first_migration(|app, mut first| {
        let mut second = app.deploy("2")?;
        second.says("Superseding 'shoal stack deploy' of")?;
        first.ends_with(1)?;
        second.says("Waiting for app_migrate, which an earlier deployment has started")?;
        app.finish_migration("1")?;
        app.logs("begin 1\nend 1\nbegin 2\n")?;

        app.finish_migration("2")?;
        second.ends_with(0)?;
        ensure!(app.shoal.ok(&["exec", "app_web", "sh", "-c", "echo $V"])? == "2\n");

        let mut third = app.deploy("3")?;
        app.logs("begin 1\nend 1\nbegin 2\nend 2\nbegin 3\n")?;
        let mut removal = app.start("rm", &["rm", "app"])?;
        removal.says("Waiting for app_migrate")?;
        removal.child.kill()?;
        app.finish_migration("3")?;
        app.start("watch", &["watch", "app"])?.ends_with(0)?;
        third.ends_with(1)?;
        third.says("'shoal stack rm' of")?;
        for kind in ["service", "config"] {
            let left = app.shoal.ok(&[kind, "ls", "-q"])?;
            ensure!(left.is_empty(), "a {kind} is left: {left}");
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn a_deployment_that_is_ended_or_overtaken_does_not_succeed() -> Result<()> {
    with_first_migration(|app, mut first| {
        kill_process(Pid::from_child(&first.child), Signal::TERM)?;
        first.ends_with(143)?;
        // The successor needs its client no more than the first release does.
        let mut second = app.deploy("2")?;
        second.says("Waiting for app_migrate")?;
        second.child.kill()?;
        app.finish_migration("2")?;
        app.finish_migration("1")?;
        app.start("watch", &["watch", "app", "--revision=2"])?
            .ends_with(0)?;
        app.start("watch", &["watch", "app", "--revision=1"])?
            .ends_with(1)?;
        app.logs("begin 1\nend 1\nbegin 2\nend 2\n")?;

        let mut third = app.deploy("3")?;
        third.says("app_web waits for app_migrate")?;
        app.shoal
            .ok(&["service", "update", "-d", "--env-add", "V=4", "app_cache"])?;
        app.finish_migration("3")?;
        third.ends_with(1)?;
        third.says("this deployment was overtaken")
    })
}

#[test]
#[ignore = "needs root"]
fn a_deployment_that_fails_early_neither_stops_nor_rolls_back_the_one_before() -> Result<()> {
    with_first_migration(|app, mut first| {
        app.finish_migration("1")?;
        first.ends_with(0)?;
        let mut second = app.deploy("2")?;
        second.says("app_web waits for app_migrate")?;

        for flags in [["--compose-file", "missing.yml"], ["--service", "missing"]] {
            app.start("failed", &[&["deploy", "app"], &flags[..]].concat())?
                .ends_with(1)?;
            let mut rollback = app.start("rollback", &["rollback", "app"])?;
            rollback.ends_with(1)?;
            rollback.says("nothing was changed, as the last deployment")?;
        }

        let mut other = app.start(
            "1",
            &[
                "deploy",
                "-q",
                "--resolve-image=never",
                "--service=cache",
                "app",
            ],
        )?;
        other.says("Waiting for revision 2 of stack app, which changes other services")?;
        app.finish_migration("2")?;
        second.ends_with(0)?;
        other.ends_with(0)?;
        ensure!(app.shoal.ok(&["exec", "app_web", "sh", "-c", "echo $V"])? == "2\n");
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn a_deployment_that_a_removal_overtakes_creates_nothing() -> Result<()> {
    with_first_migration(|app, mut first| {
        let mut slow = app.deploy_until_begun("2")?;
        app.finish_migration("1")?;
        first.ends_with(0)?;
        app.start("rm", &["rm", "app"])?.ends_with(0)?;

        kill_process(Pid::from_child(&slow.child), Signal::CONT)?;
        slow.ends_with(1)?;
        slow.says("began later and was submitted first")?;
        let networks = app.shoal.ok(&["network", "ls"])?;
        ensure!(!networks.contains("app_default"), "{networks}");
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn a_client_that_builds_or_was_killed_holds_nobody_up_and_is_no_success() -> Result<()> {
    with_first_migration(|app, mut first| {
        let mut slow = app.deploy_until_begun("2")?;
        app.finish_migration("1")?;
        first.ends_with(0)?;

        let mut watch = app.start("watch", &["watch", "app"])?;
        watch.ends_with(1)?;
        watch.says("was not submitted")?;
        let mut rollback = app.start("rollback", &["rollback", "app"])?;
        rollback.ends_with(1)?;
        rollback.says("nothing was changed, as the last deployment")?;

        app.finish_migration("3")?;
        app.deploy("3")?.ends_with(0)?;
        kill_process(Pid::from_child(&slow.child), Signal::CONT)?;
        slow.ends_with(1)?;
        slow.says("began later and was submitted first")?;

        let history = app.shoal.ok(&[
            "stack",
            "history",
            "--format={{.Revision}} {{.Result}}",
            "app",
        ])?;
        ensure!(
            history == "1 succeeded\n2 failed\n3 succeeded\n",
            "{history}"
        );
        ensure!(app.shoal.ok(&["exec", "app_web", "sh", "-c", "echo $V"])? == "3\n");
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn simultaneous_deployments_of_one_secret_end_on_the_version_of_one_of_them() -> Result<()> {
    with_file(FILE_WITH_SECRET, |app| {
        app.deploy("0")?.ends_with(0)?;

        let versions = ["1", "2", "3"];
        let clients = versions.map(|version| app.deploy(version));
        let mut succeeded = Vec::new();
        for (version, client) in versions.into_iter().zip(clients) {
            let (status, output) = client?.end()?;
            if status.success() {
                succeeded.push(format!("{version} {version}\n"));
            } else {
                ensure!(
                    output.contains("took over") || output.contains("was submitted first"),
                    "{output}"
                );
            }
        }

        let script = "echo $V $(cat /run/secrets/key)";
        let running = app.shoal.ok(&["exec", "app_web", "sh", "-c", script])?;
        ensure!(succeeded.contains(&running), "{running:?} {succeeded:?}");
        Ok(())
    })
}

/// Runs a test from the moment at which the first deployment waits for its migration.
fn with_first_migration(test: impl FnOnce(&App, Running) -> Result<()>) -> Result<()> {
    with_file(FILE, |app| {
        let first = app.deploy("1")?;
        first.says("app_web waits for app_migrate")?;
        app.logs("begin 1\n")?;
        test(app, first)
    })
}

/// Runs a test with a Compose file on a new node.
fn with_file(file: &str, test: impl FnOnce(&App) -> Result<()>) -> Result<()> {
    let cluster = formed(1)?;
    let app = App {
        shoal: cluster.node(1).shoal(),
        image: load_busybox(&cluster)?,
        dir: tempfile::tempdir()?,
    };
    fs::write(app.dir.path().join("compose.yml"), file)?;
    check(&cluster, test(&app))
}

struct App {
    shoal: Shoal,
    image: String,
    dir: tempfile::TempDir,
}

impl App {
    fn deploy(&self, version: &str) -> Result<Running> {
        self.start(
            version,
            &["deploy", "-q", "--resolve-image", "never", "app"],
        )
    }

    /// Returns a deployment that is stopped after its beginning. It waits for the running release until then.
    fn deploy_until_begun(&self, version: &str) -> Result<Running> {
        let args = [
            "deploy",
            "-q",
            "--resolve-image=never",
            "--service=cache",
            "--service=migrate",
            "app",
        ];
        let client = self.start(version, &args)?;
        client.says("Waiting for revision 1")?;
        kill_process(Pid::from_child(&client.child), Signal::STOP)?;
        Ok(client)
    }

    fn start(&self, version: &str, args: &[&str]) -> Result<Running> {
        let path = self.dir.path().join(format!("output-{version}"));
        let output = File::create(&path)?;
        let child = self
            .shoal
            .command(&[&["stack"], args].concat())
            .current_dir(self.dir.path())
            .envs([("V", version), ("IMAGE", &self.image)])
            .stdout(output.try_clone()?)
            .stderr(output)
            .spawn()?;
        Ok(Running { child, path })
    }

    fn finish_migration(&self, version: &str) -> Result<()> {
        let file = format!("/data/go-{version}");
        self.shoal.ok(&["exec", "app_db", "touch", &file]).map(drop)
    }

    fn logs(&self, want: &str) -> Result<()> {
        wait_until(
            &format!("the migrations have logged {want:?}"),
            WAIT,
            || {
                let log = self.shoal.ok(&["exec", "app_db", "cat", "/data/log"])?;
                ensure!(log == want, "{log:?}");
                Ok(true)
            },
        )
        .map(drop)
    }
}

/// A client in the background, which is killed when this is dropped.
struct Running {
    child: Child,
    /// The file with its output.
    path: PathBuf,
}

impl Running {
    fn says(&self, text: &str) -> Result<()> {
        wait_until(&format!("the client says {text:?}"), WAIT, || {
            let output = fs::read_to_string(&self.path)?;
            ensure!(output.contains(text), "{output}");
            Ok(true)
        })
        .map(drop)
    }

    /// Waits for the client to end, and returns its status and its output.
    fn end(&mut self) -> Result<(ExitStatus, String)> {
        let ended = wait_until("the client ends", WAIT, || {
            Ok(self.child.try_wait()?.is_some())
        });
        let output = fs::read_to_string(&self.path)?;
        ended.with_context(|| output.clone())?;
        Ok((self.child.wait()?, output))
    }

    fn ends_with(&mut self, code: i32) -> Result<()> {
        let (status, output) = self.end()?;
        ensure!(status.code() == Some(code), "{status}: {output}");
        Ok(())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
