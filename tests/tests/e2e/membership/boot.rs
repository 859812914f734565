//! Members whose machine is not ready when their daemon starts, as at a boot.

use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use shoal_tests::lab::{Driver, Lab, Node};
use shoal_tests::wait::wait_until;

use crate::{WAIT, check, cluster, formed, serve, wait_healthy};

/// An address for documentation (RFC 5737), at which the metrics are served.
const METRICS: &str = "192.0.2.7";

#[test]
#[ignore = "needs root"]
fn a_member_waits_for_its_listen_address() -> Result<()> {
    let cluster = formed(1)?;
    check(&cluster, late_address(&cluster))
}

fn late_address(lab: &Lab) -> Result<()> {
    serve(lab, 2)?;
    let node = lab.node(1);
    let tasks = node.tasks();
    node.kill_daemon()?;
    let address = format!("{}/24", node.address());
    let change = |verb, address: &str, device| {
        ensure!(
            inside(node, &["ip", "address", verb, address, "dev", device])?,
            "{address} was not changed"
        );
        Ok(())
    };
    change("del", &address, "eth0")?;
    node.start_with(&[
        format!("--listen-addr={}:2377", node.address()),
        format!("--metrics-addr={METRICS}:9323"),
    ])?;
    says_what_is_missing(
        node,
        &format!(
            "failed to listen on {}:2377: Cannot assign requested address",
            node.address()
        ),
    )?;
    change("add", &address, "eth0")?;
    change("add", &format!("{METRICS}/32"), "lo")?;
    wait_healthy(lab, 2, &[])?;
    ensure!(
        node.tasks() == tasks,
        "waiting changed which containers run"
    );
    wait_until("metrics are served", WAIT, || {
        inside(
            node,
            &[
                "busybox",
                "wget",
                "-q",
                "-O",
                "/dev/null",
                &format!("http://{METRICS}:9323/metrics"),
            ],
        )
    })?;
    let log = std::fs::read_to_string(node.log_path())?;
    let complaints = log
        .lines()
        .filter(|line| line.contains("trying again"))
        .count();
    ensure!(
        complaints == 2,
        "{complaints} lines about two addresses: {log}"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn a_subnet_that_the_machine_gets_later_is_named_in_a_warning() -> Result<()> {
    let cluster = formed(1)?;
    check(&cluster, late_subnet(cluster.node(1)))
}

fn late_subnet(node: Node<'_>) -> Result<()> {
    ensure!(
        inside(
            node,
            &["ip", "address", "add", "10.99.0.1/24", "dev", "eth0"]
        )?,
        "the address was not added"
    );
    wait_until("the warning names the subnet", WAIT, || {
        let said = node.shoal().run(&[
            "network",
            "create",
            "--driver",
            "overlay",
            "--subnet",
            "10.99.0.0/16",
            "late",
        ])?;
        node.shoal().ok(&["network", "rm", "late"])?;
        Ok(said.stderr.contains("10.99.0.0/24"))
    })?;
    Ok(())
}

/// Runs a command in the node's network. Returns true if it succeeded.
fn inside(node: Node<'_>, command: &[&str]) -> Result<bool> {
    let namespace = node.namespace().context("the node has no namespace")?;
    Ok(Command::new("nsenter")
        .arg(format!("--net={}", namespace.display()))
        .args(command)
        .status()?
        .success())
}

fn late_engine(node: Node<'_>) -> Result<()> {
    node.kill_daemon()?;
    node.stop_engine()?;
    let mut daemon = node.command()?.stdin(Stdio::null()).spawn()?;
    let waited = says_what_is_missing(node, "does not respond; start it").and_then(|()| {
        node.restart_engine()?;
        wait_until("the cluster is healthy", WAIT, || {
            Ok(node.shoal().run(&["status"])?.code == 0)
        })
    });
    daemon.kill()?;
    daemon.wait()?;
    waited.map(|_| ())
}

/// Waits until the node gives a reason for not taking part in its cluster, and checks it.
fn says_what_is_missing(node: Node<'_>, reason: &str) -> Result<()> {
    let answer = || node.shoal().run(&["status"]);
    wait_until("the node says that it waits", WAIT, || {
        Ok(answer()?
            .stderr
            .contains("this node does not take part in its cluster yet"))
    })?;
    let answer = answer()?;
    ensure!(
        answer.code == 1 && answer.stderr.contains(reason),
        "{}",
        answer.stderr
    );
    Ok(())
}

mod docker {
    use super::*;

    #[test]
    #[ignore = "needs root and Docker Engine"]
    fn a_member_waits_for_its_engine_on_docker() -> Result<()> {
        let cluster = cluster(1, Driver::Docker, |_| {})?;
        cluster.form()?;
        check(&cluster, late_engine(cluster.node(1)))
    }
}
