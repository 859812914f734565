//! The state of a service as seen from outside: its containers as the kernel or the engine shows them, and its HTTP
//! answers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result, bail};

use crate::http::{self, Answer};
use crate::lab::Lab;
use crate::shoal::text;

/// Timeout of one request. The ingress skips backends that do not answer within this time.
pub const REQUEST_WAIT: Duration = Duration::from_secs(3);

/// Upper bound on requests per replica until each has answered. Every request reaches a random replica.
const SAMPLES_PER_REPLICA: usize = 40;

/// One answer of the demo image: which task served the request.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Responder {
    /// Identifier of the task that answered.
    pub task: String,
    /// The task's slot, as its environment has it.
    pub slot: String,
    /// The node's identifier or name, as the task's environment has it.
    pub node: String,
}

impl Responder {
    /// Parses the answer to `GET /`.
    pub fn read(answer: &Answer) -> Result<Self> {
        if answer.status != 200 {
            bail!("status {}", answer.status);
        }
        let fields = answer.fields();
        let field = |name: &str| {
            fields
                .get(name)
                .cloned()
                .with_context(|| format!("answer has no {name}"))
        };
        Ok(Self {
            task: field("Task")?,
            slot: field("Slot")?,
            node: field("Node")?,
        })
    }
}

/// Asks through a published port of node `index` which task answers.
pub fn whoami(lab: &Lab, index: usize, port: u16) -> Result<Responder> {
    Responder::read(&lab.get(index, port, "/", REQUEST_WAIT)?)
}

/// Sends requests through node `index` until `replicas` different tasks have answered, or the limit of requests is
/// reached. Returns the tasks that answered. A failed request is an error.
pub fn responding_tasks(
    lab: &Lab,
    index: usize,
    port: u16,
    replicas: usize,
) -> Result<BTreeSet<Responder>> {
    let address = std::net::SocketAddr::new(lab.node(index).address(), port);
    http::in_namespace(lab.client_namespace().as_deref(), || {
        let mut seen = BTreeSet::new();
        for _ in 0..SAMPLES_PER_REPLICA * replicas.max(1) {
            let answer =
                http::get(address, "/", REQUEST_WAIT).with_context(|| format!("node {index}"))?;
            seen.insert(Responder::read(&answer)?);
            if seen.len() >= replicas {
                break;
            }
        }
        Ok(seen)
    })
}

/// Returns the tasks whose containers run, by node. Includes nodes whose daemon is dead, since containers may survive
/// it.
pub fn containers(lab: &Lab) -> BTreeMap<usize, BTreeSet<String>> {
    lab.nodes()
        .map(|node| (node.index, node.tasks().into_keys().collect()))
        .collect()
}

/// Checks a service that should have `replicas` running replicas and publish `port`. Returns a description of each
/// problem, or nothing if as many containers run as wanted, each slot has one, and the port of every running node
/// reaches exactly those.
///
/// Assumes that no other service runs in the test cluster. Nodes in `excused` are not checked.
pub fn service_problems(
    lab: &Lab,
    port: u16,
    replicas: usize,
    excused: &BTreeSet<usize>,
) -> Vec<String> {
    let mut problems = Vec::new();
    let mut running = BTreeSet::new();
    for (index, tasks) in containers(lab) {
        if excused.contains(&index) {
            continue;
        }
        for task in tasks {
            if !running.insert(task.clone()) {
                problems.push(format!("task {task} runs twice, again on node {index}"));
            }
        }
    }

    if running.len() != replicas {
        problems.push(format!(
            "{} containers run instead of {replicas}",
            running.len()
        ));
        return problems;
    }

    for node in lab.running().filter(|node| !excused.contains(&node.index)) {
        match responding_tasks(lab, node.index, port, replicas) {
            Err(error) => problems.push(format!("{error:#}")),
            Ok(seen) => problems.extend(response_problems(node.index, &seen, &running, replicas)),
        }
    }
    problems
}

fn response_problems(
    index: usize,
    seen: &BTreeSet<Responder>,
    running: &BTreeSet<String>,
    replicas: usize,
) -> Vec<String> {
    let mut problems = Vec::new();
    let slots: BTreeSet<&str> = seen.iter().map(|seen| seen.slot.as_str()).collect();
    if slots.len() != replicas || seen.len() != replicas {
        problems.push(format!(
            "through node {index}, {} tasks of {} slots answered",
            seen.len(),
            slots.len()
        ));
    }
    problems.extend(
        seen.iter()
            .filter(|seen| !running.contains(&seen.task))
            .map(|seen| format!("task {} answers", seen.task)),
    );
    problems
}

/// Returns the node that holds the most leases according to node `asked`, or `None` if no holder is known.
pub fn main_lease_holder(lab: &Lab, asked: usize) -> Result<Option<usize>> {
    let status = lab.node(asked).shoal().status()?;
    let leases = status
        .get("Leases")
        .and_then(serde_json::Value::as_array)
        .context("status has no Leases")?;
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for lease in leases {
        *counts.entry(text(lease, "Holder")).or_default() += 1;
    }

    let mut most = None;
    for node in lab.running() {
        let id = node.id()?;
        // The status may show a holder by identifier or by name.
        let count = counts
            .get(id.as_str())
            .or_else(|| counts.get(format!("n{}", node.index).as_str()))
            .copied();
        most = most.max(count.map(|count| (count, node.index)));
    }
    Ok(most.map(|(_, index)| index))
}

/// Returns the `Replicas` column of a service, such as `2/2`, according to node `asked`.
pub fn replicas(lab: &Lab, asked: usize, service: &str) -> Result<String> {
    let rows = lab.node(asked).shoal().json(&["service", "ls"])?;
    let row = rows
        .iter()
        .find(|row| text(row, "Name") == service)
        .with_context(|| format!("no service {service}"))?;
    Ok(text(row, "Replicas").to_owned())
}
