//! `shoal status --if-lost`, and the one-line summary with which other commands warn of a single point of failure.

use std::time::Duration;

use serde_json::Value;
use shoal_protocol::docker_api::{Info, NodeLoss};

use crate::client::{Client, escape};
use crate::error::{CliError, decode_error};
use crate::inspect;
use crate::output::{TABLE, print};
use crate::table::{self, printable};

const PATH: &str = "/shoal/status/if-lost";

/// Exit status if a loss would leave a service without a task.
const EXIT_WOULD_STOP: u8 = 3;

/// Maximum cluster size for which the summary is printed, because the forecast queries every node.
const SUMMARY_NODES_MAX: usize = 64;

/// Timeout after which a command omits the summary.
const SUMMARY_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of services that the summary names.
const NAMED_MAX: usize = 3;

/// Prints what the loss of a node would do, or of each node if `node` is empty.
pub(crate) async fn run(client: &Client, node: &str, format: &str) -> Result<(), CliError> {
    let query = if node.is_empty() {
        String::new()
    } else {
        format!("?node={}", escape(node))
    };
    let values: Vec<Value> = match client.get(&format!("{PATH}{query}")).await {
        Err(error) if error.is_not_found() && node.is_empty() => {
            return Err(CliError::Failed(
                "the daemon does not support --if-lost; upgrade it".to_owned(),
            ));
        }
        response => response?,
    };
    let losses: Vec<NodeLoss> =
        serde_json::from_value(Value::from(values.clone())).map_err(decode_error)?;

    if format == TABLE {
        print(&losses.iter().map(render).collect::<Vec<_>>().join("\n"))?;
    } else {
        print(&inspect::render::<NodeLoss>(&values, Some(format))?)?;
    }

    if losses.iter().any(|loss| loss.stopped().next().is_some()) {
        Err(CliError::Exited(EXIT_WOULD_STOP))
    } else {
        Ok(())
    }
}

/// Prints one line if the loss of one machine would stop a service for which `is_relevant` holds. Prints nothing for a
/// single machine, where that is obvious, or if the daemon provides no forecast.
pub(crate) async fn mention(
    client: &Client,
    is_relevant: impl Fn(&str) -> bool,
) -> Result<(), CliError> {
    let Ok(Some(losses)) = tokio::time::timeout(SUMMARY_TIMEOUT, forecast(client)).await else {
        return Ok(());
    };
    match summary(&losses, is_relevant) {
        Some(line) => print(&printable(&line)),
        None => Ok(()),
    }
}

/// Fetches the forecast for every node. Returns `None` if a request fails or the cluster's size rules out a summary.
async fn forecast(client: &Client) -> Option<Vec<NodeLoss>> {
    let nodes = client.get::<Info>("/info").await.ok()?.swarm.nodes;
    if !(2..=SUMMARY_NODES_MAX).contains(&nodes) {
        return None;
    }
    client.get(PATH).await.ok()
}

fn summary(losses: &[NodeLoss], is_relevant: impl Fn(&str) -> bool) -> Option<String> {
    let mut named = Vec::new();
    for loss in losses {
        for stopped in loss.stopped() {
            if is_relevant(&stopped.service) {
                named.push(format!("{} (on {})", stopped.service, loss.node));
            }
        }
    }
    if named.is_empty() {
        return None;
    }

    named.sort();
    if named.len() > NAMED_MAX {
        let more = named.len() - NAMED_MAX;
        named.truncate(NAMED_MAX);
        named.push(format!("{more} more"));
    }

    Some(format!(
        "The loss of one machine would stop {}; 'shoal status --if-lost' says why.\n",
        named.join(", ")
    ))
}

fn render(loss: &NodeLoss) -> String {
    let quorum = if loss.keeps_quorum {
        "the others keep a quorum"
    } else {
        "there is no quorum, so nothing can be changed and no job runs"
    };
    let mut text = format!("If {} is lost, {quorum}.\n", loss.node);
    if loss.services.is_empty() {
        return printable(&(text + "It runs no task.\n"));
    }

    let rows: Vec<[String; 3]> = loss
        .services
        .iter()
        .map(|service| {
            [
                service.service.clone(),
                format!("{}/{}", service.tasks_left, service.tasks),
                service.message.clone(),
            ]
        })
        .collect();
    text += &table::render(["SERVICE", "TASKS LEFT", "OUTCOME"], &rows);

    for service in &loss.services {
        if !service.remedy.is_empty() {
            text += &format!("For {}: {}.\n", service.service, service.remedy);
        }
    }
    printable(&text)
}

#[cfg(test)]
mod tests {
    use shoal_protocol::docker_api::ServiceLoss;

    use super::*;

    fn loss(node: &str, services: &[(&str, u64)]) -> NodeLoss {
        let service = |&(name, tasks_left): &(&str, u64)| ServiceLoss {
            service: name.to_owned(),
            tasks_left,
            ..ServiceLoss::default()
        };
        NodeLoss {
            node: node.to_owned(),
            services: services.iter().map(service).collect(),
            ..NodeLoss::default()
        }
    }

    #[test]
    fn the_line_names_the_services_that_would_have_no_task() {
        let losses = [
            loss("n1", &[("web", 2), ("db", 0)]),
            loss("n2", &[("a", 0), ("b", 0), ("c", 0)]),
        ];
        let want = |names| {
            Some(format!(
                "The loss of one machine would stop {names}; 'shoal status --if-lost' says why.\n"
            ))
        };
        assert_eq!(summary(&losses, |name| name.len() > 1), want("db (on n1)"));
        assert_eq!(
            summary(&losses, |_| true),
            want("a (on n2), b (on n2), c (on n2), 1 more")
        );
        assert_eq!(summary(&losses, |name| name == "web"), None);
    }
}
