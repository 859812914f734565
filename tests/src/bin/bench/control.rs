//! Measures scheduling without the time that containers take to start.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use shoal_tests::http;
use shoal_tests::lab::{IMAGE, Lab};
use shoal_tests::shoal;
use shoal_tests::wait::wait_until;

use super::{LabArgs, Printer, five_nodes};

/// Timeout of a request to the API.
const API_WAIT: Duration = Duration::from_secs(10);

/// Timeout until all tasks of a service are assigned.
const ASSIGN_WAIT: Duration = Duration::from_secs(60);

/// Number of tasks of a large service, and of the clusters in which one is created.
const MANY_TASKS: usize = 1_000;
const MANY_ROUNDS: usize = 5;

/// Pause between two lists of its tasks, which would otherwise take the CPU from the scheduler.
const MANY_PAUSE: Duration = Duration::from_millis(10);

/// Number of services that are created one after another.
const ASSIGN_ROUNDS: usize = 20;

/// Measures the time from sending `POST /services/create` until the same node lists ten assigned tasks. Also measures
/// an fsync, for comparison. The nodes reject the tasks, as ten containers that start on the same CPUs would
/// delay the answers by ten times as long.
pub(crate) fn assign(printer: &Printer, args: &LabArgs) -> Result<()> {
    let lab = five_nodes(args)?;
    let mut took_ms = Vec::new();
    for round in 0..ASSIGN_ROUNDS {
        let name = format!("assign-{round}");
        took_ms.push(assign_ms(&lab, &name, 10, Duration::ZERO)?);
        remove(&lab, &name)?;
    }
    printer.spread("assign-10", &took_ms, "ms", &[]);
    printer.spread("fsync", &fsyncs_ms(&lab)?, "ms", &[]);
    Ok(())
}

/// Measures the same as [`assign`] for a large service. Each round has a new cluster, as the last one is still busy
/// with rejecting its tasks.
pub(crate) fn assign_many(printer: &Printer, args: &LabArgs) -> Result<()> {
    let mut took_ms = Vec::new();
    for _ in 0..MANY_ROUNDS {
        let lab = five_nodes(args)?;
        // A new cluster may not have a holder for each lease yet.
        std::thread::sleep(Duration::from_secs(3));
        took_ms.push(assign_ms(&lab, "many", MANY_TASKS, MANY_PAUSE)?);
    }

    printer.spread(&format!("assign-{MANY_TASKS}"), &took_ms, "ms", &[]);
    Ok(())
}

/// Creates a service whose tasks cannot start, and returns the time until each slot has one on a node.
fn assign_ms(lab: &Lab, name: &str, replicas: usize, pause: Duration) -> Result<f64> {
    let mount = json!({"Type": "bind", "Source": "/nowhere", "Target": "/data"});
    let template = json!({"ContainerSpec": {"Image": IMAGE, "Mounts": [mount]}});
    let filters = http::encoded(&json!({"service": {name: true}}).to_string());

    let start = Instant::now();
    create(lab, name, replicas, template)?;
    loop {
        let tasks = get(lab, &format!("/tasks?filters={filters}"))?;
        let tasks = tasks.as_array().context("tasks are not a list")?;
        let assigned: BTreeSet<u64> = tasks
            .iter()
            .filter(|task| !shoal::text(task, "NodeID").is_empty())
            .filter_map(|task| task["Slot"].as_u64())
            .collect();
        if assigned.len() == replicas {
            return Ok(start.elapsed().as_secs_f64() * 1000.0);
        }

        ensure!(
            start.elapsed() < ASSIGN_WAIT,
            "only {} tasks were assigned",
            assigned.len()
        );
        std::thread::sleep(pause);
    }
}

fn create(lab: &Lab, name: &str, replicas: usize, template: Value) -> Result<()> {
    let spec = json!({"Name": name, "TaskTemplate": template, "Mode": {"Replicated": {"Replicas": replicas}}});
    let answer = http::unix(
        &lab.node(1).socket(),
        "POST",
        "/services/create",
        &spec.to_string(),
        API_WAIT,
    )?;
    ensure!(
        answer.status == 201,
        "create: {} {}",
        answer.status,
        String::from_utf8_lossy(&answer.body)
    );
    Ok(())
}

fn remove(lab: &Lab, name: &str) -> Result<()> {
    lab.node(1).shoal().ok(&["service", "rm", name])?;
    wait_until("its containers are gone", Duration::from_secs(60), || {
        Ok(lab.nodes().all(|node| node.tasks().is_empty()))
    })?;
    Ok(())
}

fn get(lab: &Lab, path: &str) -> Result<Value> {
    let answer = http::unix(&lab.node(1).socket(), "GET", path, "", API_WAIT)?;
    ensure!(
        answer.status == 200,
        "{path}: {} {}",
        answer.status,
        String::from_utf8_lossy(&answer.body)
    );
    serde_json::from_slice(&answer.body).with_context(|| format!("{path}: not JSON"))
}

/// Measures appending 4 kB to a file and syncing it, in the directory of node 1.
fn fsyncs_ms(lab: &Lab) -> Result<Vec<f64>> {
    let path = lab.node(1).dir().join("fsync");
    let mut file = File::create(&path)?;
    let mut took_ms = Vec::new();
    for _ in 0..50 {
        let start = Instant::now();
        file.write_all(&[7; 4096])?;
        file.sync_data()?;
        took_ms.push(start.elapsed().as_secs_f64() * 1000.0);
    }
    std::fs::remove_file(&path)?;
    Ok(took_ms)
}
