//! Measures scheduling and the API without the time that containers take to start.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use shoal_tests::http;
use shoal_tests::lab::{IMAGE, Lab, Node};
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

/// Number of times that each list is requested.
const LS_ROUNDS: usize = 50;

/// Number of services while listing, and of tasks of each: 1,000 tasks together.
const LS_SERVICES: usize = 10;
const LS_TASKS_EACH: usize = 100;

/// Other paths that are measured with the same tasks: those of `node ls`, `service ps`, `service inspect`, `info` and
/// monitoring.
const API_PATHS: [&str; 7] = [
    "/_ping",
    "/info",
    "/nodes",
    "/services/many-0",
    "/tasks",
    "/shoal/status",
    "/metrics",
];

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
    create_with(lab, name, replicas, template)?;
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

/// Measures `GET /services?status=true`, the request of `service ls`, while the cluster has 1,000 tasks in ten
/// services. A constraint keeps the tasks from being placed, because so many containers would slow down the machine.
pub(crate) fn ls(printer: &Printer, args: &LabArgs) -> Result<()> {
    let lab = five_nodes(args)?;
    for service in 0..LS_SERVICES {
        create(
            &lab,
            &format!("many-{service}"),
            LS_TASKS_EACH,
            &["node.labels.nowhere==true"],
        )?;
    }
    wait_until("a thousand tasks are listed", API_WAIT, || {
        Ok(get(&lab, "/tasks")?
            .as_array()
            .is_some_and(|tasks| tasks.len() == LS_SERVICES * LS_TASKS_EACH))
    })?;
    let mut took_ms = Vec::new();
    for _ in 0..LS_ROUNDS {
        let start = Instant::now();
        let services = get(&lab, "/services?status=true")?;
        took_ms.push(start.elapsed().as_secs_f64() * 1000.0);
        let desired = |service: &Value| {
            service["ServiceStatus"]["DesiredTasks"].as_u64() == Some(LS_TASKS_EACH as u64)
        };
        let all = services.as_array().context("services are not a list")?;
        ensure!(
            all.len() == LS_SERVICES && all.iter().all(desired),
            "not all services were counted: {services}"
        );
    }
    printer.spread("ls-1000", &took_ms, "ms", &[]);
    for path in API_PATHS {
        let mut took_ms = Vec::new();
        for _ in 0..LS_ROUNDS {
            let start = Instant::now();
            get_bytes(lab.node(1), path)?;
            took_ms.push(start.elapsed().as_secs_f64() * 1000.0);
        }
        printer.spread(&format!("api {path}"), &took_ms, "ms", &[]);
    }
    Ok(())
}

/// Creates a service with placement constraints through node 1.
pub(crate) fn create(lab: &Lab, name: &str, replicas: usize, constraints: &[&str]) -> Result<()> {
    let template =
        json!({"ContainerSpec": {"Image": IMAGE}, "Placement": {"Constraints": constraints}});
    create_with(lab, name, replicas, template)
}

fn create_with(lab: &Lab, name: &str, replicas: usize, template: Value) -> Result<()> {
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

/// Stores a small config through node 1.
pub(crate) fn create_config(lab: &Lab, name: &str) -> Result<()> {
    let spec = json!({"Name": name, "Data": "bmV3cw=="}).to_string();
    let answer = http::unix(
        &lab.node(1).socket(),
        "POST",
        "/configs/create",
        &spec,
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

/// Returns whether a node knows a config.
pub(crate) fn has_config(node: Node<'_>, name: &str) -> Result<bool> {
    let answer = http::unix(
        &node.socket(),
        "GET",
        &format!("/configs/{name}"),
        "",
        API_WAIT,
    )?;
    ensure!(
        [200, 404].contains(&answer.status),
        "{}",
        String::from_utf8_lossy(&answer.body)
    );
    Ok(answer.status == 200)
}

fn get(lab: &Lab, path: &str) -> Result<Value> {
    serde_json::from_slice(&get_bytes(lab.node(1), path)?)
        .with_context(|| format!("{path}: not JSON"))
}

fn get_bytes(node: Node<'_>, path: &str) -> Result<Vec<u8>> {
    let answer = http::unix(&node.socket(), "GET", path, "", API_WAIT)?;
    ensure!(
        answer.status == 200,
        "{path}: {} {}",
        answer.status,
        String::from_utf8_lossy(&answer.body)
    );
    Ok(answer.body)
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
