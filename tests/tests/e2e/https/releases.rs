//! Good and bad releases of a Flask application whose Compose file has no health check and no `update_config`.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use shoal_tests::browser::Browser;
use shoal_tests::http;
use shoal_tests::lab::{IMAGE, Lab};
use shoal_tests::shoal::{self, Output};
use shoal_tests::wait::wait_until;

use super::changes::on_three_nodes;
use super::manual::with_programs;
use super::site::{PYTHON, Site};
use crate::WAIT;

mod passwords;
mod stacks;
mod unattended;
mod uploads_and_jobs;

/// Chromium resolves this name to the loopback address.
const HOST: &str = "shop.localhost";
const DEPLOY: &str = "stack deploy --resolve-image never";

/// The directory of the Compose project `shop`.
struct Project<'a> {
    lab: &'a Lab,
    directory: PathBuf,
    file: Value,
}

impl<'a> Project<'a> {
    fn new(lab: &'a Lab, replicas: usize) -> Result<Self> {
        let directory = lab.config.dir.join("shop");
        fs::create_dir(&directory)?;
        fs::write(
            directory.join("shop.py"),
            include_str!("../../../https/shop.py"),
        )?;

        let mut web = with_programs();
        let server = "-m gunicorn --preload --threads 4 --worker-tmp-dir /dev/shm --bind :8000 --chdir /app shop:app";
        web["entrypoint"] = format!("{PYTHON} {server}").into();
        web["volumes"]
            .as_array_mut()
            .context("no volumes")?
            .push("./shop.py:/app/shop.py:ro".into());
        web["deploy"] = json!({"replicas": replicas, "labels": {"shoal.http.8000": HOST, "shoal.http.8000.tls": "off"}});
        let file = json!({"services": {"db": {"image": IMAGE}, "web": web}});
        Ok(Self {
            lab,
            directory,
            file,
        })
    }

    fn edit(&mut self, version: usize, fault: &str) -> Result<()> {
        let variables = &mut self.file["services"]["web"]["environment"];
        variables["VERSION"] = version.to_string().into();
        variables["FAULT"] = fault.into();
        Ok(fs::write(
            self.directory.join("compose.yml"),
            self.file.to_string(),
        )?)
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self
            .lab
            .node(1)
            .shoal()
            .command(&Vec::from_iter(line.split_whitespace()));
        command.current_dir(&self.directory);
        command
    }

    fn shoal(&self, line: &str) -> Result<Output> {
        shoal::run(self.command(line), WAIT * 4)
    }

    fn deploy(&mut self, version: usize, fault: &str) -> Result<Output> {
        self.edit(version, fault)?;
        self.shoal(DEPLOY)
    }

    fn git(&self, line: &str) -> Result<String> {
        let mut command = Command::new("git");
        command.args(["-c", "user.name=test", "-c", "user.email=test@shop.test"]);
        command.args(line.split(' ')).current_dir(&self.directory);
        shoal::run(command, WAIT)?.success()
    }

    fn address(&self, node: usize) -> SocketAddr {
        SocketAddr::new(self.lab.node(node).address(), 80)
    }

    fn expect_version(&self, version: usize) -> Result<()> {
        http::in_namespace(self.lab.client_namespace().as_deref(), || {
            for node in [1, 2, 3].repeat(4) {
                let page = http::get_from_host(self.address(node), HOST, "/", WAIT)?;
                let text = String::from_utf8_lossy(&page.body);
                ensure!(text.contains(&format!("version {version}<")), "{text}");
            }
            Ok(())
        })
    }

    /// Runs a command while ten visitors a second come, of whom one orders. Returns how many failed, and of how many.
    fn visited(&self, line: &str, path: &str) -> Result<(Output, usize, usize)> {
        let failed = AtomicUsize::new(0);
        let mut visitors = 0;
        let visit = |number: usize| {
            let address = self.address(1 + number % 3);
            let limit = Duration::from_secs(10);
            let answer = http::enter(self.lab.client_namespace().as_deref()).and_then(|()| {
                match number % 10 {
                    0 => http::post_to_host(address, HOST, "/orders", limit),
                    _ => http::get_from_host(address, HOST, path, limit),
                }
            });
            if !answer.is_ok_and(|answer| answer.status == 200) {
                failed.fetch_add(1, Relaxed);
            }
        };

        let output = thread::scope(|scope| {
            let client = scope.spawn(|| self.shoal(line));
            while !client.is_finished() {
                visitors += 1;
                scope.spawn(move || visit(visitors));
                thread::sleep(Duration::from_millis(100));
            }
            client.join().expect("the client does not panic")
        })?;
        Ok((output, failed.into_inner(), visitors))
    }
}

fn bad_versions_are_rolled_back(replicas: usize) -> Result<()> {
    on_three_nodes(|lab| {
        let mut project = Project::new(lab, replicas)?;
        project.deploy(1, "")?.success()?;
        let serving = "service ps -q -f desired-state=running web";
        let tasks = project.shoal(serving)?.success()?;

        for (fault, cause) in [
            ("exit", "No module named 'flsak'"),
            ("never-listen", "it listens on no port"),
            ("crash", "non-zero exit (1)"),
            ("500", "gets status 500"),
            ("late-500", "status 500"),
            ("broken-login", "gets status 500"),
            ("404", "gets status 404"),
            ("hang", "did not respond in time"),
        ] {
            project.edit(2, fault)?;
            let (output, failed, visitors) = project.visited(DEPLOY, "/")?;
            println!(
                "{fault}: {failed} of {visitors} requests failed; verdict after {:.0?}",
                output.took
            );

            ensure!(
                output.code == 1 && output.stderr.contains(cause),
                "{output:?}"
            );
            ensure!(!output.stderr.contains("To undo"), "{output:?}");
            ensure!(
                project.shoal(serving)?.success()? == tasks,
                "{fault} cost an old task"
            );
            // Only a version that has responded well gets visitors.
            ensure!(
                failed == 0 || ["crash", "late-500"].contains(&fault),
                "{failed} requests failed"
            );
            project.expect_version(1)?;
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn bad_versions_of_one_replica_are_rolled_back() -> Result<()> {
    bad_versions_are_rolled_back(1)
}

#[test]
#[ignore = "needs root"]
fn bad_versions_of_three_replicas_are_rolled_back() -> Result<()> {
    bad_versions_are_rolled_back(3)
}

#[test]
#[ignore = "needs root"]
fn a_good_version_waits_for_its_database_and_ignores_a_broken_page() -> Result<()> {
    on_three_nodes(|lab| {
        let mut project = Project::new(lab, 2)?;
        project.deploy(1, "")?.success()?;
        let deploy = format!("{DEPLOY} --service web");

        project.edit(2, "")?;
        project.visited(&deploy, "/broken-in-2")?.0.success()?;

        project.shoal("service scale db=0")?.success()?;
        project.edit(3, "")?;
        thread::scope(|scope| {
            let client = scope.spawn(|| project.shoal(&deploy)?.success());
            wait_until("the update waits", WAIT, || {
                Ok(project
                    .shoal("service inspect web")?
                    .stdout
                    .contains("status 500"))
            })?;
            project.shoal("service scale db=1")?.success()?;
            client.join().expect("the client does not panic")
        })?;
        project.expect_version(3)
    })
}

#[test]
#[ignore = "needs root"]
fn a_browser_misses_no_asset_during_an_update() -> Result<()> {
    on_three_nodes(|lab| {
        let mut project = Project::new(lab, 3)?;
        project.deploy(1, "")?.success()?;
        let profile = tempfile::tempdir()?;
        let browser = Browser::start(lab.node(1).namespace().as_deref(), profile.path())?;
        // Its first page can take longer than the new version needs to take over.
        browser.open(&format!("http://{HOST}/"))?;

        project.edit(2, "")?;
        let mut pages = [0, 0];
        thread::scope(|scope| {
            let client = scope.spawn(|| project.shoal(DEPLOY)?.success());
            while !client.is_finished() {
                browser.open(&format!("http://{HOST}/"))?;
                let text = browser.text()?;
                ensure!(text.starts_with("version "), "a page shows {text:?}");

                let assets = browser.run("return [getComputedStyle(document.querySelector('p')).order, window.hasScript]")?;
                ensure!(assets == json!(["7", true]), "a page has {assets}");
                pages[usize::from(text == "version 2")] += 1;
            }
            client.join().expect("the client does not panic")
        })?;

        println!("pages of the old and the new version: {pages:?}");
        ensure!(!pages.contains(&0), "{pages:?}");
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn a_site_that_answers_500_is_not_ready_and_shows_as_a_problem() -> Result<()> {
    on_three_nodes(|lab| {
        let mut project = Project::new(lab, 1)?;
        let first = project.deploy(1, "500")?;
        ensure!(
            first.code == 1
                && first
                    .stderr
                    .contains("has a problem: it responds with status 500"),
            "{first:?}"
        );

        let site = Site {
            lab,
            name: "shop",
            node: 2,
        };
        for _ in 0..5 {
            site.expect("", &format!("http://{HOST}/"), "500")?;
        }
        site.wait_status("most responses have status 500")?;
        ensure!(site.shoal("route ls")?.contains("status 500"));

        let fixed = project.deploy(2, "")?;
        ensure!(fixed.stderr.ends_with("is ready\n"), "{fixed:?}");
        site.wait_status("")
    })
}

#[test]
#[ignore = "needs root"]
fn a_mistyped_port_is_rolled_back_and_an_unguarded_outage_fails_the_deployment() -> Result<()> {
    on_three_nodes(|lab| {
        let mut project = Project::new(lab, 1)?;
        project.deploy(1, "")?.success()?;

        let good = project.file.clone();
        project.file = serde_json::from_str(&good.to_string().replace("http.8000", "http.8080"))?;
        project.edit(1, "")?;
        let (output, failed, _) = project.visited(DEPLOY, "/")?;
        ensure!(
            output.stderr.contains("the label says 8080") && output.code == 1,
            "{output:?}"
        );
        ensure!(failed == 0, "{failed} requests failed");

        project.file = good;
        project.file["services"]["web"]["deploy"]["labels"]["shoal.update"] = "swarm".into();
        project.edit(2, "500")?;
        let output = project.shoal(&format!("{DEPLOY} --quiet"))?;
        ensure!(
            output.stderr.contains("status 500") && output.code == 1,
            "{output:?}"
        );
        ensure!(project.shoal("stack history")?.stdout.contains("unhealthy"));

        project.shoal("stack rollback")?.success()?;
        project.expect_version(1)
    })
}

#[test]
#[ignore = "needs root"]
fn a_bad_release_under_another_host_name_or_service_name_is_undone() -> Result<()> {
    on_three_nodes(|lab| {
        let mut project = Project::new(lab, 1)?;
        project.deploy(1, "")?.success()?;

        project.edit(2, "500")?;
        let bad = project.file.to_string();
        let file = project.directory.join("compose.yml");
        fs::write(&file, bad.replace(HOST, "new.localhost"))?;
        let (output, failed, _) = project.visited(DEPLOY, "/")?;
        ensure!(
            output.code == 1 && failed == 0,
            "{failed} requests failed: {output:?}"
        );

        fs::write(&file, bad.replace(r#""web""#, r#""app""#))?;
        let output = project.shoal(&format!("{DEPLOY} --prune"))?;
        ensure!(output.code == 1, "{output:?}");
        project.expect_version(1)?;

        project.edit(3, "")?;
        project
            .shoal(&format!("{DEPLOY} --timeout 29s"))?
            .success()?;
        project.expect_version(3)
    })
}

#[test]
#[ignore = "needs root"]
fn the_old_version_returns_if_its_node_dies_during_a_hanging_release() -> Result<()> {
    on_three_nodes(|lab| {
        let mut project = Project::new(lab, 1)?;
        project.file["services"]["db"]["deploy"] = json!({"mode": "global"});
        let placement = json!({"constraints": ["node.hostname != n1"]});
        project.file["services"]["web"]["deploy"]["placement"] = placement;
        project.deploy(1, "")?.success()?;
        let node = project
            .shoal("service ps --format {{.Node}} web")?
            .success()?;

        project.edit(2, "hang")?;
        project.shoal(&format!("{DEPLOY} --detach"))?.success()?;
        wait_until("the new task hangs", WAIT, || {
            Ok(project
                .shoal("service inspect web")?
                .stdout
                .contains("no response"))
        })?;
        lab.node(node.trim()[1..].parse()?).crash()?;

        // The start timeout is longer than this wait.
        let site = Site {
            lab,
            name: "shop",
            node: 1,
        };
        site.expect_soon("-m 2", &format!("http://{HOST}/"), "version 1")
    })
}

#[test]
#[ignore = "needs root"]
fn history_follows_the_cluster_and_a_rollback_can_name_a_commit() -> Result<()> {
    on_three_nodes(|lab| {
        let mut project = Project::new(lab, 1)?;
        let services = &mut project.file["services"];
        services["migrate"] = with_programs();
        services["web"]["depends_on"] =
            json!({"migrate": {"condition": "service_completed_successfully"}});
        services["web"]["deploy"]["update_config"] = json!({"monitor": "10s"});
        project.git("init -q")?;

        let mut commits = Vec::new();
        for (version, fault) in [(1, ""), (2, ""), (3, "500"), (4, "")] {
            project.file["services"]["migrate"]["entrypoint"] =
                format!("/usr/bin/echo {version}").into();
            project.edit(version, fault)?;
            project.git("add .")?;
            project.git(&format!("commit -qm {version}"))?;
            commits.push(project.git("rev-parse HEAD")?[..10].to_owned());
            if version == 1 || version == 4 {
                project.shoal(DEPLOY)?.success()?;
                continue;
            }

            let client = project
                .command(DEPLOY)
                .stdout(Stdio::null())
                .stderr(Stdio::piped())
                .spawn()?;
            wait_until("the update runs", WAIT, || {
                Ok(project
                    .shoal("service inspect web")?
                    .stdout
                    .contains("\"updating\""))
            })?;
            kill_process(Pid::from_child(&client), Signal::INT)?;
            let told = String::from_utf8(client.wait_with_output()?.stderr)?;
            ensure!(
                told.contains("shoal stack watch shop")
                    && told.contains("shoal stack rollback shop"),
                "{told}"
            );

            let want = if fault.is_empty() {
                "succeeded\n"
            } else {
                "failed\n"
            };
            wait_until(want, WAIT, || {
                Ok(project
                    .shoal("stack history --format {{.Result}}")?
                    .stdout
                    .ends_with(want))
            })?;
        }

        let history = project
            .shoal("stack history --format {{.Commit}}")?
            .success()?;
        ensure!(history.lines().eq(&commits), "{history}");
        project.shoal("stack rollback")?.success()?;
        project.expect_version(2)?;
        ensure!(
            project
                .shoal("stack rollback --to 3")?
                .stderr
                .contains("it did not succeed")
        );
        project
            .shoal(&format!("stack rollback --to {}", commits[0]))?
            .success()?;
        project.expect_version(1)?;

        project.git(&format!("checkout -q {}", commits[0]))?;
        // A rollback runs no migration, but a deployment runs the one that its file names.
        let last_migration = || project.shoal("stack logs migrate")?.success();
        ensure!(last_migration()?.ends_with("| 4\n"));
        project.shoal(DEPLOY)?.success()?;
        ensure!(last_migration()?.ends_with("| 1\n"));
        ensure!(project.shoal(DEPLOY)?.success()? == "nothing to change\n");

        ensure!(
            project
                .shoal(&format!("{DEPLOY} web"))?
                .stderr
                .contains("--service web")
        );
        ensure!(project.shoal("config ls -q")?.success()?.is_empty());
        Ok(())
    })
}
