//! The command `shoal node update`.

use std::time::{Duration, Instant};

use shoal_protocol::credentials::token::Role;
use shoal_protocol::docker_api::{Node, Service, Task};
use shoal_protocol::spec::Availability;

use crate::client::Client;
use crate::commands::{node, tasks};
use crate::error::CliError;
use crate::filter::{Filter, query};
use crate::flags::optional::set;
use crate::flags::service::{change_labels, one_of};
use crate::output::print;

/// Interval for polling the tasks of a drained node.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout after which tasks whose replacements are not prepared yet are reported. Machines without a registry know
/// the outcome after about 10 s.
const DRAIN_REPORT_TIMEOUT: Duration = Duration::from_secs(30);

/// Flags of `node update`.
#[derive(Debug, clap::Args)]
pub(crate) struct UpdateArgs {
    /// Availability of the node
    #[arg(long, value_parser = one_of::<Availability>(&["active", "pause", "drain"]))]
    availability: Option<Availability>,
    /// Role of the node
    #[arg(long, value_parser = one_of::<Role>(&["worker", "manager"]))]
    role: Option<Role>,
    /// Add or update a node label
    #[arg(long, value_name = "NAME=VALUE")]
    label_add: Vec<String>,
    /// Remove a node label if exists
    #[arg(long, value_name = "NAME")]
    label_rm: Vec<String>,
    /// Node name or ID, or 'self'
    node: String,
}

/// Changes the spec of a node.
pub(crate) async fn run(client: &Client, args: UpdateArgs) -> Result<(), CliError> {
    let mut node = node::read(client, &args.node).await?;
    let spec = &mut node.spec;
    if let Some(label) = args
        .label_rm
        .iter()
        .find(|label| !spec.labels.contains_key(*label))
    {
        return Err(CliError::Failed(format!(
            "key {label} doesn't exist in node's labels"
        )));
    }

    set(&mut spec.availability, args.availability);
    set(&mut spec.role, args.role);
    change_labels(&mut spec.labels, &args.label_rm, &args.label_add);

    if args.availability == Some(Availability::Drain) {
        drain(client, &node).await?;
    } else {
        node::write(client, &node).await?;
    }
    print(&format!("{}\n", args.node))
}

/// Drains a node, and waits until its tasks are being stopped. Prints which of them keep running.
async fn drain(client: &Client, node: &Node) -> Result<(), CliError> {
    node::write(client, node).await?;

    for task in wait_for_drain(client, &node.id).await? {
        let service: Service = client
            .get(&format!("/services/{}", task.service_id))
            .await?;
        let reason = match task.status.err.as_str() {
            "" => "its replacement is being prepared",
            reason => reason,
        };
        eprintln!(
            "{}.{} keeps running: {}",
            service.spec.name,
            tasks::slot_name(&task),
            crate::table::printable(reason)
        );
    }
    Ok(())
}

/// Polls until every task that should still run on a node reports why, or the timeout expires. Returns those tasks.
async fn wait_for_drain(client: &Client, node: &str) -> Result<Vec<Task>, CliError> {
    let filters = [
        Filter::new("node", node),
        Filter::new("desired-state", "running"),
    ];
    let path = format!("/tasks?{}", query(&filters));

    let started = Instant::now();
    loop {
        let tasks: Vec<Task> = client.get(&path).await?;
        let is_settled = tasks.iter().all(|task| !task.status.err.is_empty());
        if is_settled || started.elapsed() >= DRAIN_REPORT_TIMEOUT {
            return Ok(tasks);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
