//! A site through updates, restarts of daemons and the loss of a machine, and what the cluster says when it fails.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use shoal_tests::lab::{Lab, repository};
use shoal_tests::shoal::Output;
use shoal_tests::wait::wait_until;

use super::changes::on_three_nodes;
use super::manual;
use super::site::{PYTHON, Running, Site};
use crate::{START_WAIT, WAIT};

const HEALTH: &str = "/.well-known/shoal/health";
/// `RestartSec` of the unit.
const RESTART_DELAY: Duration = Duration::from_secs(1);

#[test]
#[ignore = "needs root"]
fn a_site_without_a_health_check_loses_no_request_and_dns_leaves_a_dead_machine() -> Result<()> {
    on_three_nodes(|lab| {
        let _managers = manage_daemons(lab)?;
        let site = open_shop(lab, 3)?;
        manual::deploy_dns_job(site)?;
        site.wait_status("the run of dns_update")?;
        let _dns = manual::start_dns_server(site)?;
        manual::wait_records(site, &[1, 2, 3])?;

        with_visitors(site, || {
            deploy_shop(site, 3, 30, "--detach")?.success()?;
            wait_until("the update is complete", WAIT * 3, || {
                Ok(site
                    .shoal("service inspect shop_web")?
                    .contains("update completed"))
            })?;

            let never = deploy_shop(site, 3, 1_000_000, "--timeout 15s")?;
            ensure!(never.code == 1, "{never:?}");

            // That release was undone. A detached one stays in progress.
            deploy_shop(site, 3, 1_000_000, "--detach")?.success()?;
            site.wait_status("listens on no port; the label says 8000")?;

            restart_in_turn(lab)?;
            let tasks = site.shoal("service ps --format {{.CurrentState}} shop_web")?;
            ensure!(
                tasks.matches("Running").count() == 3,
                "the update has stopped an old task: {tasks}"
            );
            deploy_shop(site, 3, 0, "")?.success().map(drop)
        })?;

        lab.cut(&[3])?;
        lab.node(3).crash()?;
        println!(
            "DNS lost the dead machine after {:.1?}",
            manual::wait_records(site, &[1, 2])?
        );
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn a_wrong_port_and_a_hung_task_are_problems_until_they_are_fixed() -> Result<()> {
    on_three_nodes(|lab| {
        let site = Site::deploy(lab, "shop", "http", "--mode global")?;
        site.shoal("service update -d --http-add shop.test:3000 shop")?;
        site.wait_status("listens on 0.0.0.0:8000; the label says 3000; correct the label")?;
        site.shoal("service update -d --http-add shop.test:8000 shop")?;
        site.wait_status("")?;

        let signal = |signal| -> Result<()> {
            for pid in lab.node(2).tasks().into_values().flatten() {
                kill_process(Pid::from_raw(pid).context("no process")?, signal)?;
            }
            Ok(())
        };
        signal(Signal::STOP)?;
        wait_until("a visitor gives up", WAIT, || {
            Ok(site.curl("-m 5", "/").is_err())
        })?;
        Site { node: 3, ..site }
            .wait_status("keep failing: the application did not respond in time")?;
        site.curl("--fail --fail-early", "/[1-50]")?;

        signal(Signal::CONT)?;
        site.wait_status("")
    })
}

#[test]
#[ignore = "needs root"]
fn the_health_path_fails_without_backends_and_not_without_a_quorum() -> Result<()> {
    on_three_nodes(|lab| {
        let near = Site::deploy(lab, "near", "http", "--constraint node.hostname==n1")?;
        let far = Site::deploy(lab, "far", "http", "--constraint node.hostname==n2")?;

        lab.cut(&[2, 3])?;
        far.expect_soon("", HEALTH, "cut off")?;
        near.expect("", HEALTH, "HTTP/2 200")?;
        near.expect("", "/", "HTTP/2 200")?;

        lab.heal(&[2, 3])?;
        far.expect_soon("", HEALTH, "HTTP/2 200")
    })
}

#[test]
#[ignore = "needs root"]
fn a_crashed_daemon_that_is_restarted_refuses_no_visitor_and_keeps_its_task() -> Result<()> {
    on_three_nodes(|lab| {
        let _managers = manage_daemons(lab)?;
        let site = open_shop(lab, 1)?;
        let tasks = site.shoal("service ps -q shop_web")?;

        for node in lab.nodes() {
            node.kill_daemon()?;
            let mut visitors = Vec::new();
            for node in 1..=3 {
                let flags = "--fail -o /dev/null -w %{http_code}";
                visitors.push(site.spawn(Site { node, ..site }.curl_command(flags, "/"))?);
            }

            std::thread::sleep(RESTART_DELAY);
            node.start_and_wait(START_WAIT)?;
            visitors
                .iter_mut()
                .try_for_each(|visitor| visitor.expect_line("200"))?;
            site.wait_status("")?;
        }
        ensure!(
            site.shoal("service ps -q shop_web")? == tasks,
            "a task was replaced"
        );
        Ok(())
    })
}

/// Deploys a version that listens after `delay` seconds.
fn deploy_shop(site: Site<'_>, replicas: usize, delay: u32, flags: &str) -> Result<Output> {
    let program = include_str!("../../../https/app.py").replace('$', "$$");
    let labels = json!({"shoal.http.8000": "shop.test", "shoal.http.8000.tls": "internal"});
    let mut web = manual::with_programs();
    web["entrypoint"] = json!([PYTHON, "-c", program, "http"]);
    web["environment"]["DELAY"] = delay.into();
    web["deploy"] = json!({"replicas": replicas, "labels": labels});
    site.deploy_stack(
        &[&json!({"services": {"web": web}}).to_string()],
        &format!("{flags} shop"),
    )
}

fn open_shop(lab: &Lab, replicas: usize) -> Result<Site<'_>> {
    let site = Site {
        lab,
        name: "shop",
        node: 1,
    };
    let deployed = deploy_shop(site, replicas, 1, "")?;
    ensure!(
        deployed.stderr.ends_with("https://shop.test is ready\n"),
        "{deployed:?}"
    );

    fs::write(site.file("root.pem"), site.shoal("route ca")?)?;
    for node in 1..=3 {
        Site { node, ..site }.expect_soon("", "/", "HTTP/2 200")?;
    }
    Ok(site)
}

/// Restarts the daemons under a stand-in for systemd.
fn manage_daemons(lab: &Lab) -> Result<Vec<Running>> {
    let site = Site {
        lab,
        name: "",
        node: 1,
    };
    let script = repository().join("tests/https/service_manager.py");
    let programs = &lab.config.bin_dir;

    let mut managers = Vec::new();
    for node in lab.nodes() {
        let directory = node.dir().join("managed");
        let arguments = format!("{} {}/notify", script.display(), directory.display());
        let wrapper = format!(
            "#!/bin/sh\nexec {PYTHON} {arguments} {}/shoald \"$@\"\n",
            programs.display()
        );
        fs::create_dir(&directory)?;
        fs::write(directory.join("shoald"), wrapper)?;
        fs::set_permissions(directory.join("shoald"), fs::Permissions::from_mode(0o755))?;
        symlink(programs.join("shoal"), directory.join("shoal"))?;
        node.install(&directory)?;

        let mut manager = site.spawn(site.command(PYTHON, &arguments))?;
        manager.expect_line("ready")?;
        managers.push(manager);
    }
    restart_in_turn(lab)?;
    Ok(managers)
}

fn restart_in_turn(lab: &Lab) -> Result<()> {
    for node in lab.nodes() {
        node.stop()?;
        node.start_and_wait(START_WAIT)?;
        wait_until("all nodes are ready", WAIT, || lab.all_ready())?;
    }
    Ok(())
}

/// Runs `change` under GETs, for which the task asks DNS, and slow POSTs through every node. None may fail.
fn with_visitors(site: Site<'_>, change: impl FnOnce() -> Result<()>) -> Result<()> {
    const VISITS: [(&str, &str); 3] = [
        ("--rate 10/s", "/resolve/web#[1-5]"),
        ("--http1.1 -d order", "/slow#[1-2]"),
        ("--http2 -d order", "/slow#[1-2]"),
    ];
    let is_done = AtomicBool::new(false);
    let answers = AtomicUsize::new(0);
    let visit = |node, (flags, target)| -> Result<()> {
        while !is_done.load(Ordering::Relaxed) {
            let bodies = Site { node, ..site }
                .curl(&format!("--fail-with-body --fail-early {flags}"), target)?;
            answers.fetch_add(bodies.lines().count(), Ordering::Relaxed);
        }
        Ok(())
    };

    std::thread::scope(|scope| {
        let visitors: Vec<_> = (1..=3)
            .flat_map(|node| VISITS.map(|kind| scope.spawn(move || visit(node, kind))))
            .collect();
        let started = wait_until("visitors come", WAIT, || {
            Ok(answers.load(Ordering::Relaxed) > 0)
        });
        let changed = started.and_then(|_| change());

        is_done.store(true, Ordering::Relaxed);
        for visitor in visitors {
            visitor
                .join()
                .map_err(|_| anyhow!("a visitor panicked"))??;
        }
        println!("{answers:?} requests, and none failed");
        changed
    })
}

mod story {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_lone_task_loses_no_request_while_each_daemon_restarts() -> Result<()> {
        on_three_nodes(|lab| {
            let _managers = manage_daemons(lab)?;
            let site = open_shop(lab, 1)?;
            with_visitors(site, || restart_in_turn(lab))
        })
    }
}
