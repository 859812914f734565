//! Daemons that drain their node before they end.

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use shoal_tests::lab::{IMAGE, Lab, Node, process};
use shoal_tests::load::Load;
use shoal_tests::shoal::text;
use shoal_tests::wait::wait_until;

use crate::{
    CREATE, PUBLISHED, START_WAIT, WAIT, check, formed, formed_with_roles, serve, wait_healthy,
};

/// The label of a node that has drained itself.
const LABEL: &str = "shoal.drained";

#[test]
#[ignore = "needs root"]
fn a_node_gives_its_tasks_up_before_its_daemon_ends() -> Result<()> {
    let cluster = formed(3)?;
    check(&cluster, drained(&cluster))
}

fn drained(lab: &Lab) -> Result<()> {
    serve(lab, 6)?;
    // A worker cannot change its own record, while a manager can. Node 1 holds leases, most likely all of them.
    lab.node(1)
        .shoal()
        .ok(&["node", "demote", &lab.node(3).id()?])?;
    for index in [3, 1] {
        let node = lab.node(index);
        restart(lab, node, &["--drain-on-exit".to_owned()])?;
        let others: Vec<usize> = (1..=3).filter(|other| *other != index).collect();
        let watcher = lab.node(2);
        rebalance(lab, node)?;

        let load = Load::start(lab, &others, PUBLISHED, 200);
        node.stop()?;
        load.stop_without_loss(500)?;
        ensure!(
            node.tasks().is_empty(),
            "tasks run on a node that was drained: {:?}",
            node.tasks()
        );
        ensure!(
            availability(watcher, node)? == "drain" && is_marked(watcher, node)?,
            "node {index} is not drained"
        );
        wait_healthy(lab, 6, &[index])?;

        // The node takes tasks again, whatever flags its daemon has.
        node.start_and_wait(START_WAIT)?;
        wait_until("the node is active again", WAIT, || {
            Ok(availability(watcher, node)? == "active" && !is_marked(watcher, node)?)
        })?;
    }

    // A node that an operator has drained stays drained.
    let node = lab.node(3);
    let watcher = lab.node(2);
    restart(lab, node, &["--drain-on-exit".to_owned()])?;
    watcher
        .shoal()
        .ok(&["node", "update", "--availability", "drain", &node.id()?])?;
    node.stop()?;
    node.start_and_wait(START_WAIT)?;
    wait_until("all nodes are ready", WAIT, || lab.all_ready())?;
    ensure!(
        availability(watcher, node)? == "drain" && !is_marked(watcher, node)?,
        "an operator's drain was undone"
    );
    Ok(())
}

/// Requests per second.
const RATE: u32 = 500;

fn drain_and_scale_under_load(lab: &Lab) -> Result<()> {
    serve(lab, 1)?;
    lab.node(1)
        .shoal()
        .ok(&["service", "update", "--update-order", "start-first", "http"])?;
    let node = lab
        .nodes()
        .find(|node| !node.tasks().is_empty())
        .context("no node runs the task")?;
    let id = node.id()?;
    let shoal = lab.node(1).shoal();

    let load = Load::start(lab, &[1, 2, 3], PUBLISHED, RATE);
    shoal.ok(&["node", "update", "--availability", "drain", &id])?;
    wait_until("the node is empty", WAIT, || Ok(node.tasks().is_empty()))?;
    wait_healthy(lab, 1, &[])?;
    load.stop_without_loss(500)?;
    check_reasons(lab.node(1))?;

    shoal.ok(&["node", "update", "--availability", "active", &id])?;
    shoal.ok(&["service", "scale", "http=6"])?;
    wait_healthy(lab, 6, &[])?;
    let load = Load::start(lab, &[1, 2, 3], PUBLISHED, RATE);
    shoal.ok(&["service", "scale", "http=2"])?;
    wait_until("two tasks are left", WAIT, || {
        Ok(lab.nodes().map(|node| node.tasks().len()).sum::<usize>() == 2)
    })?;
    wait_healthy(lab, 2, &[])?;
    load.stop_without_loss(500)?;
    Ok(())
}

/// Checks that the tasks and the events say why the task of a drained node was replaced.
fn check_reasons(node: Node) -> Result<()> {
    let shoal = node.shoal();
    let reasons = shoal.ok(&["service", "ps", "http", "--format", "{{.Reason}}"])?;
    ensure!(reasons.trim() == "its node is drained", "{reasons}");

    let past = [
        "events",
        "--since=1h",
        "--until=0s",
        "--format={{.Action}}: {{.Actor.Attributes.reason}}",
    ];
    for (filters, has_tasks) in [
        (&[][..], true),
        (&["--filter=type=task", "--filter=service=http"], true),
        (&["--filter=type=task", "--filter=service=other"], false),
        (&["--filter=service=http"], false),
    ] {
        let events = shoal.ok(&[&past, filters].concat())?;
        ensure!(
            events.contains("stop: its node is drained") == has_tasks,
            "{filters:?}: {events}"
        );
    }
    Ok(())
}

/// The only node cannot give its tasks to another one, so its daemon does not wait at all.
#[test]
#[ignore = "needs root"]
fn a_node_that_is_alone_ends_at_once() -> Result<()> {
    let cluster = formed(1)?;
    check(&cluster, alone(&cluster))
}

fn alone(lab: &Lab) -> Result<()> {
    serve(lab, 2)?;
    let node = lab.node(1);
    restart(
        lab,
        node,
        &[
            "--drain-on-exit".to_owned(),
            "--drain-timeout=600".to_owned(),
        ],
    )?;
    node.stop()?;
    ensure!(node.tasks().len() == 2, "{:?}", node.tasks());
    ensure!(
        std::fs::read_to_string(node.log_path())?.contains("no other node accepts tasks"),
        "it did not say why"
    );
    node.start_and_wait(START_WAIT)?;
    wait_healthy(lab, 2, &[])
}

#[test]
#[ignore = "needs root"]
fn a_second_signal_waits_for_nothing() -> Result<()> {
    let cluster = formed_with_roles(2)?;
    check(&cluster, impatient(&cluster))
}

fn impatient(lab: &Lab) -> Result<()> {
    // The containers ignore the signal, so they run until the grace period ends.
    let stops = [
        "--stop-signal",
        "SIGWINCH",
        "--stop-grace-period",
        "600s",
        "--update-order",
        "start-first",
    ];
    let create = [
        &CREATE[..],
        &["--name", "http", "--replicas", "2"],
        &stops[..],
        &[IMAGE],
    ]
    .concat();
    lab.node(1).shoal().ok(&create)?;
    let node = lab.node(2);
    ensure!(!node.tasks().is_empty(), "nothing runs on the node");
    restart(
        lab,
        node,
        &[
            "--drain-on-exit".to_owned(),
            "--drain-timeout=600".to_owned(),
        ],
    )?;
    let pid = node.daemon().context("the daemon does not run")?;
    process::signal(&process::open_pidfds([pid]), Signal::TERM);
    wait_until("the node is drained", WAIT, || {
        Ok(availability(lab.node(1), node)? == "drain")
    })?;
    wait_until("its tasks run elsewhere", WAIT, || {
        Ok(lab.node(1).tasks().len() == 2)
    })?;
    ensure!(
        node.daemon() == Some(pid) && !node.tasks().is_empty(),
        "the daemon did not wait"
    );
    node.stop()
}

/// Restarts a daemon with other flags. It adopts its tasks.
fn restart(lab: &Lab, node: Node<'_>, flags: &[String]) -> Result<()> {
    node.stop()?;
    node.start_with(flags)?;
    node.wait_answers(START_WAIT)?;
    wait_until("all nodes are ready", WAIT, || lab.all_ready()).map(|_| ())
}

/// Makes sure that a node runs some task.
fn rebalance(lab: &Lab, node: Node<'_>) -> Result<()> {
    if node.tasks().is_empty() {
        lab.node(2)
            .shoal()
            .ok(&["service", "update", "--detach", "--force", "http"])?;
        wait_until("something runs on the node", WAIT, || {
            Ok(!node.tasks().is_empty())
        })?;
    }
    wait_until("the service has converged", WAIT, || {
        let services = lab.node(2).shoal().json(&["service", "ls"])?;
        let nodes: usize = lab.running().map(|node| node.tasks().len()).sum();
        Ok(services
            .iter()
            .all(|service| text(service, "Replicas") == "6/6")
            && nodes == 6)
    })?;
    wait_healthy(lab, 6, &[])
}

fn inspect(watcher: Node<'_>, node: Node<'_>, template: &str) -> Result<String> {
    let said = watcher
        .shoal()
        .ok(&["node", "inspect", "--format", template, &node.id()?])?;
    Ok(said.trim().to_owned())
}

fn availability(watcher: Node<'_>, node: Node<'_>) -> Result<String> {
    inspect(watcher, node, "{{.Spec.Availability}}")
}

fn is_marked(watcher: Node<'_>, node: Node<'_>) -> Result<bool> {
    Ok(inspect(watcher, node, "{{json .Spec.Labels}}")?.contains(LABEL))
}

mod central {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn tasks_are_moved_and_scaled_away_without_loss() -> Result<()> {
        let cluster = formed(3)?;
        check(&cluster, drain_and_scale_under_load(&cluster))
    }
}
