//! The command `shoal network check`.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use shoal_protocol::docker_api::{NodeReachability, TaskReachability};
use shoal_protocol::text::natural_sort::{Natural, sort_by_name};

use crate::client::{Client, escape};
use crate::error::{CliError, decode_error};
use crate::inspect;
use crate::output::{TABLE, print};
use crate::short_names::{self, Access};
use crate::table;

/// Flags of `network check`.
#[derive(Debug, clap::Args)]
pub(crate) struct CheckArgs {
    /// Format output: 'table', 'json' (one node a line), or a Go template
    #[arg(long, default_value = TABLE, value_name = "FORMAT")]
    format: String,
    /// Service name or ID [default: all services]
    #[arg(value_name = "SERVICE")]
    service: Option<String>,
}

/// Identifies a task in a network: the network's name, the task's name, and its address.
type Task<'a> = (&'a str, Natural<'a>, &'a str);

/// Prints the latency from each node to each task. Fails if a node does not find or reach a task that another node
/// finds.
pub(crate) async fn run(client: &Client, args: CheckArgs) -> Result<(), CliError> {
    let found: Vec<Value> = match &args.service {
        Some(name) => {
            let (_, found) = short_names::request(client, name, Access::Use, async |name| {
                let path = format!("/shoal/networks/check?service={}", escape(name));
                client.get(&path).await
            })
            .await?;
            found
        }
        None => client.get("/shoal/networks/check").await?,
    };

    let nodes: Result<Vec<NodeReachability>, _> =
        found.iter().cloned().map(serde_json::from_value).collect();
    let mut nodes = nodes.map_err(decode_error)?;
    sort_by_name(&mut nodes, |node| &node.hostname);

    match args.format.as_str() {
        TABLE => print(&render(&nodes))?,
        format => print(&inspect::render::<NodeReachability>(&found, Some(format))?)?,
    }

    // The problems were printed; the exit status only reports that there are some.
    if is_healthy(&nodes) {
        Ok(())
    } else {
        Err(CliError::Failed(String::new()))
    }
}

fn key(task: &TaskReachability) -> Task<'_> {
    (&task.network, Natural(&task.task), &task.address)
}

/// Returns all tasks that at least one node finds.
fn tasks(nodes: &[NodeReachability]) -> BTreeSet<Task<'_>> {
    let tasks = nodes.iter().flat_map(|node| &node.tasks);
    tasks.map(key).collect()
}

/// Returns the tasks that a node finds, each with its response time in milliseconds if it responded.
fn found_by(node: &NodeReachability) -> BTreeMap<Task<'_>, Option<f64>> {
    node.tasks
        .iter()
        .map(|task| (key(task), task.milliseconds))
        .collect()
}

/// Returns the nodes with a container in the network. Other nodes do not need to reach its tasks.
fn members<'a>(
    nodes: &'a [NodeReachability],
    network: &'a str,
) -> impl Iterator<Item = &'a NodeReachability> {
    nodes
        .iter()
        .filter(move |node| node.tasks.iter().any(|task| task.network == network))
}

fn is_healthy(nodes: &[NodeReachability]) -> bool {
    nodes.iter().all(|node| node.error.is_empty())
        && tasks(nodes)
            .iter()
            .all(|task| is_reached_by_all(nodes, task))
}

/// Reports whether every member of a task's network finds and reaches it.
fn is_reached_by_all(nodes: &[NodeReachability], task: &Task<'_>) -> bool {
    let (network, ..) = task;
    members(nodes, network).all(|node| found_by(node).get(task).is_some_and(Option::is_some))
}

fn render(nodes: &[NodeReachability]) -> String {
    let all = tasks(nodes);
    let networks: BTreeSet<_> = all.iter().map(|(network, ..)| Natural(network)).collect();

    let mut text = String::new();
    for Natural(network) in networks {
        text.push_str(&network_table(nodes, network, &all));
        text.push('\n');
    }
    if all.is_empty() {
        text.push_str("No service has a task in a network.\n");
    }

    for node in nodes.iter().filter(|node| !node.error.is_empty()) {
        text.push_str(&format!(
            "WARNING: node {} did not respond: {}\n",
            node.hostname, node.error
        ));
    }
    text
}

/// Returns a table with a row for each task in `network`, and a column for each member.
fn network_table(nodes: &[NodeReachability], network: &str, all: &BTreeSet<Task<'_>>) -> String {
    let members: Vec<_> = members(nodes, network)
        .map(|node| (&node.hostname, found_by(node)))
        .collect();

    let mut lines = format!("{}\tADDRESS", network.to_uppercase());
    for (hostname, _) in &members {
        lines.push_str(&format!("\tFROM {hostname}"));
    }

    for task in all
        .iter()
        .filter(|(task_network, ..)| *task_network == network)
    {
        let (_, Natural(name), address) = task;
        lines.push_str(&format!("\n{name}\t{address}"));
        for (_, found) in &members {
            match found.get(task) {
                Some(Some(milliseconds)) => lines.push_str(&format!("\t{milliseconds:.1} ms")),
                Some(None) => lines.push_str("\tno reply"),
                None => lines.push_str("\tnot found"),
            }
        }
    }
    table::align(&lines)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot;

    fn node(hostname: &str, tasks: &[(&str, &str, Option<f64>)]) -> NodeReachability {
        let tasks = tasks
            .iter()
            .map(|(task, address, milliseconds)| TaskReachability {
                network: "skynet".to_owned(),
                task: (*task).to_owned(),
                address: (*address).to_owned(),
                milliseconds: *milliseconds,
            });
        NodeReachability {
            hostname: hostname.to_owned(),
            tasks: tasks.collect(),
            ..NodeReachability::default()
        }
    }

    #[test]
    fn a_matrix_shows_who_reaches_whom() {
        let web = ("web.1.x", "10.0.1.2");
        let db = ("db.1.y", "10.0.1.9");
        let well = [
            node(
                "n1",
                &[(web.0, web.1, Some(0.05)), (db.0, db.1, Some(0.44))],
            ),
            node("n2", &[(web.0, web.1, Some(0.5)), (db.0, db.1, Some(0.04))]),
            node("idle", &[]),
        ];
        assert!(is_healthy(&well) && is_healthy(&[]));
        let mut ill = well.to_vec();
        ill[0].tasks[1].milliseconds = None;
        ill[1].tasks.remove(0);
        ill[2].error = "the node is down".to_owned();
        assert!(!is_healthy(&ill) && !is_healthy(&ill[..2]) && !is_healthy(&ill[1..]));
        snapshot::check(
            "output/network-check.txt",
            &format!("{}{}{}", render(&well), render(&ill), render(&[])),
        );
    }
}
