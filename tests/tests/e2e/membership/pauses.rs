//! Daemons that are suspended for a while: which nodes answer meanwhile, and what a resumed one can still change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use shoal_protocol::peer::lease::LeaseId;
use shoal_tests::http;
use shoal_tests::lab::{Driver, Lab, Node};
use shoal_tests::shoal::text;
use shoal_tests::wait::{wait_for, wait_until};

use crate::{WAIT, check, cluster, serve, wait_healthy};

/// Time for which the holder is suspended. It is longer than a lease.
const PAUSE: Duration = Duration::from_secs(5);

/// Time in which a cut cable has to close a link. It is less than a busy peer gets.
const CUT_WAIT: Duration = Duration::from_secs(18);

/// Pause between two checks of the leases.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[test]
#[ignore = "needs root"]
fn a_worker_answers_alone() -> Result<()> {
    let cluster = cluster(4, Driver::Embedded, |config| config.managers = Some(3))?;
    cluster.form()?;
    cluster.load_image()?;
    check(&cluster, worker_answers(&cluster))
}

fn worker_answers(lab: &Lab) -> Result<()> {
    let worker = lab.node(4);
    serve(lab, 4)?;
    (1..=3).try_for_each(|index| lab.node(index).pause())?;
    reads_work(worker)?;
    wait_until("the worker notices", WAIT, || {
        Ok(worker.shoal().status()?["Quorum"] == false)
    })?;
    reads_work(worker)?;
    let output = worker
        .shoal()
        .run(&["service", "scale", "--detach", "http=5"])?;
    ensure!(output.code == 1, "a worker accepted a write");
    ensure!(
        output.stderr.contains("10.78.0."),
        "a worker refused a write without naming a manager: {}",
        output.stderr
    );
    (1..=3).try_for_each(|index| lab.node(index).resume())?;
    wait_until("all nodes are ready", WAIT, || lab.all_ready())?;
    wait_healthy(lab, 4, &[])
}

fn reads_work(worker: Node<'_>) -> Result<()> {
    for (path, wanted) in [("/services?status=true", 1), ("/tasks", 4), ("/nodes", 4)] {
        let start = Instant::now();
        let answer = http::unix(&worker.socket(), "GET", path, "", WAIT)?;
        println!("GET {path}: {:?}", start.elapsed());
        let rows: Vec<Value> = serde_json::from_slice(&answer.body)?;
        ensure!(
            answer.status == 200 && rows.len() == wanted,
            "{path}: {} {rows:?}",
            answer.status
        );
    }
    for (args, wanted) in [
        (&["service", "ls"][..], "http"),
        (&["service", "ps", "http"], "http.4"),
        (&["node", "ls"], "n3"),
    ] {
        let output = worker.shoal().run_within(args, WAIT)?;
        println!("{args:?}: {:?}", output.took);
        ensure!(
            output.code == 0 && output.stdout.contains(wanted),
            "{args:?}: {output:?}"
        );
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn a_worker_keeps_its_link_to_a_manager_that_stands_still() -> Result<()> {
    let cluster = cluster(2, Driver::Embedded, |config| config.managers = Some(1))?;
    cluster.form()?;
    check(&cluster, keeps_link(&cluster))
}

fn keeps_link(lab: &Lab) -> Result<()> {
    let closed = || {
        anyhow::Ok(
            std::fs::read_to_string(lab.node(2).log_path())?
                .matches(" disconnected ")
                .count(),
        )
    };
    let before = closed()?;
    lab.node(1).pause()?;
    std::thread::sleep(PAUSE * 2); // this is the fault, not a wait for its effect
    lab.node(1).resume()?;
    wait_until("all nodes are ready", WAIT, || lab.all_ready())?;
    ensure!(closed()? == before, "the worker closed its link");
    lab.cut(&[1])?;
    wait_until("a cut cable closes the link", CUT_WAIT, || {
        Ok(closed()? > before)
    })
    .map(drop)
}

fn pause_lease_holders(lab: &Lab) -> Result<()> {
    serve(lab, 4)?;
    let lease = lease_of(lab, "http")?;

    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let watch = scope.spawn(|| watch_epochs(lab, &stop));
        let result = (0..4)
            .zip([10, 4, 10, 4])
            .try_for_each(|(round, replicas)| {
                pause_while_scaling(lab, &lease, replicas, Duration::from_millis(30 * round))
                    .with_context(|| format!("round {round}, to {replicas} replicas"))
            });

        stop.store(true, Ordering::Relaxed);
        let checks = watch
            .join()
            .map_err(|_| anyhow::anyhow!("the watch panicked"))?;
        result?;
        println!("{} checks of the leases", checks?);
        Ok(())
    })
}

/// Suspends the holder of the service's shard `after` the request to scale was sent, and resumes it later.
fn pause_while_scaling(lab: &Lab, lease: &str, replicas: usize, after: Duration) -> Result<()> {
    let (holder, epoch) = wait_for("the shard has a holder", WAIT, || {
        holder_of(lab, lab.node(5), lease)
    })?
    .0;
    let asked = lab
        .nodes()
        .find(|node| node.is_manager() && node.index != holder.index)
        .context("no other manager")?;

    let wanted = format!("http={replicas}");
    let start = std::thread::scope(|scope| -> Result<Instant> {
        let scale = scope.spawn(|| {
            asked
                .shoal()
                .run_within(&["service", "scale", "--detach", &wanted], WAIT)
        });
        // Each round uses another moment: before the request arrives, while it is carried out, or while tasks are
        // placed.
        std::thread::sleep(after);
        holder.pause()?;
        let start = Instant::now();
        let output = scale
            .join()
            .map_err(|_| anyhow::anyhow!("scaling panicked"))??;
        ensure!(output.code == 0, "{output:?}");
        Ok(start)
    })?;

    let (successor, later) = wait_for("another node has the shard", WAIT, || {
        let now = holder_of(lab, asked, lease)?;
        Ok(now.filter(|(node, _)| node.index != holder.index))
    })?
    .0;
    ensure!(
        later > epoch,
        "node {} holds {lease} under epoch {later}, before it was {epoch}",
        successor.index
    );
    println!(
        "{lease}: node {} under {epoch}, node {} under {later} after {:.2} s",
        holder.index,
        successor.index,
        start.elapsed().as_secs_f64()
    );

    // The containers of the suspended node keep running, so only the replicated state and the other nodes can be
    // checked. The new holder may have been suspended itself in the round before. Then it has the lease for a while
    // before it trusts its own failure detection.
    let paused = holder.id()?;
    let before = wait_for("the others have all replicas", WAIT, || {
        let slots = slots(asked)?;
        let has_moved = slots.values().flatten().all(|(_, node)| *node != paused);
        Ok((has_moved && has_one_task_per_slot(&slots, replicas)).then_some(slots))
    })?
    .0;

    std::thread::sleep(PAUSE.saturating_sub(start.elapsed()));
    holder.resume()?;
    wait_until("all nodes are ready", WAIT, || lab.all_ready())?;
    wait_healthy(lab, replicas, &[])?;
    wait_until("all agree", WAIT, || {
        Ok(lab.node(5).shoal().run(&["status"])?.code == 0)
    })?;

    for node in lab.nodes() {
        let now = slots(node)?;
        ensure!(
            now == before,
            "node {}: {before:?} became {now:?}",
            node.index
        );
    }
    let (_, last) = holder_of(lab, asked, lease)?.context("the shard has no holder")?;
    ensure!(
        last >= later,
        "the epoch of {lease} fell from {later} to {last}"
    );
    Ok(())
}

/// Returns the shard lease under which a service is scheduled.
fn lease_of(lab: &Lab, service: &str) -> Result<String> {
    let rows = lab.node(1).shoal().ok(&["service", "inspect", service])?;
    let rows: Vec<Value> = serde_json::from_str(&rows)?;
    let id = rows
        .first()
        .map(|row| text(row, "ID"))
        .context("inspect printed nothing")?;
    Ok(LeaseId::of_service(id.parse()?).to_string())
}

/// Returns the holder of a lease and the epoch, according to node `asked`.
fn holder_of<'a>(lab: &'a Lab, asked: Node<'_>, lease: &str) -> Result<Option<(Node<'a>, u64)>> {
    let status = asked.shoal().status()?;
    let leases = status["Leases"]
        .as_array()
        .context("status has no Leases")?;
    let row = leases
        .iter()
        .find(|row| text(row, "Lease") == lease)
        .with_context(|| format!("no lease {lease}"))?;
    for node in lab.nodes() {
        if node.id()? == text(row, "Holder") {
            return Ok(Some((node, row["Epoch"].as_u64().context("no epoch")?)));
        }
    }
    Ok(None)
}

/// Tasks and their nodes, by slot.
type Slots = BTreeMap<u64, BTreeSet<(String, String)>>;

/// Returns the tasks that should run, according to a node. Fails if one of them does not run yet.
fn slots(node: Node<'_>) -> Result<Slots> {
    let answer = http::unix(&node.socket(), "GET", "/tasks", "", WAIT)?;
    let tasks: Vec<Value> = serde_json::from_slice(&answer.body)?;
    let mut slots = Slots::new();
    for task in tasks
        .iter()
        .filter(|task| text(task, "DesiredState") == "running")
    {
        if task["Status"]["State"] != "running" {
            bail!("task {} is {}", text(task, "ID"), task["Status"]["State"]);
        }
        let slot = task["Slot"].as_u64().context("a task without a slot")?;
        slots
            .entry(slot)
            .or_default()
            .insert((text(task, "ID").to_owned(), text(task, "NodeID").to_owned()));
    }
    Ok(slots)
}

fn has_one_task_per_slot(slots: &Slots, replicas: usize) -> bool {
    slots.len() == replicas && slots.values().all(|tasks| tasks.len() == 1)
}

/// Checks the leases on every node that answers, until `stop` is set. No epoch may decrease on any node. Returns the
/// number of checks.
fn watch_epochs(lab: &Lab, stop: &AtomicBool) -> Result<usize> {
    let mut highest: BTreeMap<(usize, String), u64> = BTreeMap::new();
    let mut checks = 0;
    while !stop.load(Ordering::Relaxed) {
        for node in lab.nodes() {
            // A suspended daemon does not answer.
            let Ok(answer) = http::unix(&node.socket(), "GET", "/shoal/status", "", POLL_INTERVAL)
            else {
                continue;
            };
            let status: Value = serde_json::from_slice(&answer.body)?;
            checks += 1;

            for row in status["Leases"]
                .as_array()
                .context("status has no Leases")?
            {
                let lease = text(row, "Lease");
                let epoch = row["Epoch"].as_u64().context("no epoch")?;
                // A lease without a known holder has no epoch.
                let known = !text(row, "Holder").is_empty();
                let before = highest.entry((node.index, lease.to_owned())).or_default();
                ensure!(
                    !known || epoch >= *before,
                    "node {}: {lease} fell from {before} to {epoch}",
                    node.index
                );
                *before = epoch.max(*before);
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(checks)
}

mod central {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_holder_that_stood_still_changes_nothing() -> Result<()> {
        let cluster = cluster(5, Driver::Embedded, |config| config.managers = Some(3))?;
        cluster.form()?;
        cluster.load_image()?;
        check(&cluster, pause_lease_holders(&cluster))
    }
}
