//! Fifty stacks through a round of reboots, behind a load balancer.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use anyhow::{Result, anyhow, ensure};
use rustix::process::Signal;
use shoal_tests::fleet;
use shoal_tests::lab::{Lab, Node, PACKAGES_WAIT, process, repository};
use shoal_tests::wait::wait_until;

use super::site::{Running, Site};
use crate::{START_WAIT, WAIT, check, formed_as};

const STACKS: usize = 50;
const SHARE_MAX_PERCENT: usize = 40;

#[test]
#[ignore = "needs root"]
fn fifty_stacks_stay_spread_and_a_site_serves_through_three_reboots() -> Result<()> {
    // The daemons take themselves for units of systemd, and find the stand-in for `systemctl`.
    let directory = tempfile::tempdir()?;
    let notify = directory.path().join("notify");
    let socket = UnixDatagram::bind(&notify)?;
    thread::spawn(move || while socket.recv(&mut [0]).is_ok() {});
    let path = format!(
        "{}/tests/stacks/site:{}",
        repository().display(),
        std::env::var("PATH")?
    );

    let lab = formed_as(3, |config| {
        config
            .environment
            .insert("NOTIFY_SOCKET".to_owned(), notify.display().to_string());
        config.environment.insert("PATH".to_owned(), path);
    })?;
    check(&lab, maintain(&lab))
}

fn maintain(lab: &Lab) -> Result<()> {
    fleet::deploy(lab, 0..STACKS)?;
    check_spread(lab, "_db.")?;

    let site = Site {
        lab,
        name: "shop0",
        node: 1,
    };
    site.shoal("service scale shop0_web=3")?;
    let _balancer = start_balancer(site)?;

    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let visitor = scope.spawn(|| {
            let mut requests = 0;
            while !is_done.load(Ordering::Relaxed) {
                requests += visit(site)?;
            }
            anyhow::Ok(requests)
        });
        let maintained = lab.nodes().try_for_each(reboot).and_then(|()| {
            lab.node(1)
                .shoal()
                .run_within(&["service", "rebalance"], PACKAGES_WAIT)?
                .success()
        });

        is_done.store(true, Ordering::Relaxed);
        let requests = visitor
            .join()
            .map_err(|_| anyhow!("the visitor panicked"))??;
        println!("{requests} requests, and none failed");
        maintained
    })?;
    check_spread(lab, "_")
}

/// Starts HAProxy with its default health checks, and without retries, which would hide a refused connection.
fn start_balancer(site: Site<'_>) -> Result<Running> {
    let mut settings = "listen sites\nmode http\nbind 127.0.0.1:8000\nretries 0\ntimeout connect 5s\ntimeout client 60s\n\
                        timeout server 60s\noption httpchk GET /.well-known/shoal/health\n".to_owned();
    for node in site.lab.nodes() {
        settings += &format!("server n{} {}:80 check\n", node.index, node.address());
    }
    fs::write(site.file("haproxy.cfg"), settings)?;

    let balancer = site.spawn(site.command("haproxy", "-q -f haproxy.cfg"))?;
    wait_until("the balancer serves", WAIT, || visit(site).map(|_| true))?;
    Ok(balancer)
}

/// Sends some requests, and returns their number.
fn visit(site: Site<'_>) -> Result<usize> {
    let flags = "-qsS --fail-with-body --fail-early --rate 10/s -H Host:shop0.test";
    site.run(site.command("curl", &format!("{flags} http://127.0.0.1:8000/#[1-10]")))?
        .success()?;
    Ok(10)
}

fn reboot(node: Node<'_>) -> Result<()> {
    let marker = node.dir().join("shutting-down");
    fs::write(&marker, "")?;
    let daemon = process::open_pidfds(node.daemon());
    process::signal(&daemon, Signal::TERM);
    wait_until("the daemon has stopped", WAIT * 3, || {
        Ok(process::have_ended(&daemon))
    })?;
    node.kill_tasks();

    fs::remove_file(marker)?;
    node.start_and_wait(START_WAIT)?;
    wait_until("all nodes are ready", WAIT, || node.lab.all_ready())?;
    fleet::wait_healthy(node.lab)
}

/// Checks the share of each node in the tasks whose names contain `part`.
fn check_spread(lab: &Lab, part: &str) -> Result<()> {
    let mut counts = Vec::new();
    for node in lab.nodes() {
        let tasks = node.shoal().ok(&[
            "node",
            "ps",
            "--filter=desired-state=running",
            "--format={{.Name}}",
        ])?;
        counts.push(tasks.matches(part).count());
    }

    println!("tasks with '{part}' on each node: {counts:?}");
    let total: usize = counts.iter().sum();
    ensure!(
        total >= STACKS
            && counts
                .iter()
                .all(|count| count * 100 <= total * SHARE_MAX_PERCENT)
    );
    Ok(())
}
