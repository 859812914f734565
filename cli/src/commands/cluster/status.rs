//! The command `shoal status`.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use shoal_protocol::docker_api::{NodeDisk, ReleaseStatus};
use shoal_protocol::status::{NodeReport, StatusReport, UnderReplicatedService};
use shoal_protocol::text::natural_sort::sort_by_name;
use shoal_protocol::text::units::human_size;

use super::node_loss;
use crate::client::Client;
use crate::commands::{route, volume};
use crate::error::{CliError, decode_error};
use crate::inspect;
use crate::output::{TABLE, print, short_id};
use crate::table;

/// Exit status if the cluster is healthy, but a service is not.
const EXIT_UNDER_REPLICATED: u8 = 3;

/// Timeout for the nodes to converge on the same state, and the polling interval.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);
const SYNC_POLL: Duration = Duration::from_millis(100);

/// Flags of `status`.
#[derive(Debug, clap::Args)]
#[command(
    after_long_help = "Exit status: 0 if the cluster is healthy, 1 if it is not or does not respond.\n\
                       Services that lack tasks are listed with the reason. They change the exit status only with \
                       --services: to 3 if the cluster is healthy."
)]
pub(crate) struct StatusArgs {
    /// Exit with status 3 if a service lacks tasks, or runs on one of two volumes of a name
    #[arg(long)]
    services: bool,
    /// Show how the loss of a node, or of every node in turn, would affect each service; exit with status 3 if a
    /// service would stop
    #[arg(long, value_name = "NODE", num_args = 0..=1, default_missing_value = "", conflicts_with = "services")]
    if_lost: Option<String>,
    /// Format output: 'table', 'json', or a Go template
    #[arg(long, default_value = TABLE, value_name = "FORMAT")]
    format: String,
}

/// Prints the state of the cluster. Fails if there is a problem.
pub(crate) async fn run(client: &Client, args: StatusArgs) -> Result<(), CliError> {
    if let Some(node) = &args.if_lost {
        return node_loss::run(client, node, &args.format).await;
    }

    let mut value = settled_status(client).await?;
    add_disks(&mut value, &read_disks(client).await?);
    let text = match args.format.as_str() {
        TABLE => String::new(),
        format => inspect::render::<StatusReport>(std::slice::from_ref(&value), Some(format))?,
    };
    let status: StatusReport = serde_json::from_value(value).map_err(decode_error)?;

    if text.is_empty() {
        print(&render(&status))?;
        node_loss::mention(client, |_| true).await?;
    } else {
        print(&text)?;
    }

    // The problems were printed; the exit status only reports that there are some.
    if !status.is_healthy() {
        Err(CliError::Failed(String::new()))
    } else if args.services && !status.services.is_empty() {
        Err(CliError::Exited(EXIT_UNDER_REPLICATED))
    } else {
        Ok(())
    }
}

/// Fetches the status. Nodes differ briefly after each change, which is normal, so this waits for them to converge.
async fn settled_status(client: &Client) -> Result<Value, CliError> {
    let started = Instant::now();
    loop {
        let value: Value = client.get("/shoal/status").await?;
        let is_converging = value["Agree"] == false && value["Warnings"] == json!([]);
        if !is_converging || started.elapsed() >= SYNC_TIMEOUT {
            return Ok(value);
        }
        tokio::time::sleep(SYNC_POLL).await;
    }
}

/// Fetches the disk usage of all nodes.
pub(crate) async fn read_disks(client: &Client) -> Result<Vec<NodeDisk>, CliError> {
    client.get("/shoal/disks").await
}

/// Adds the disks to a status, with warnings for the other nodes. The daemon already warns about its own disk.
fn add_disks(status: &mut Value, disks: &[NodeDisk]) {
    for NodeDisk { id, hostname, disk } in disks {
        let mut nodes = status["Nodes"].as_array_mut().into_iter().flatten();
        if let Some(node) = nodes.find(|node| node["ID"] == *id) {
            node["Disk"] = json!(disk);
        }

        if status["Node"] == *id {
            continue;
        }
        let Some(warning) = disk.and_then(|disk| disk.warning(&format!("node {hostname}"))) else {
            continue;
        };
        let problem = json!({"Key": format!("local/{id}/disk-space"), "Message": warning});
        push(&mut status["Problems"], problem);
        push(&mut status["Warnings"], warning.into());
    }
}

/// Appends to a JSON list, which the daemon omits if it is empty.
fn push(list: &mut Value, item: Value) {
    match list.as_array_mut() {
        Some(items) => items.push(item),
        None => *list = json!([item]),
    }
}

fn render(status: &StatusReport) -> String {
    let mut text = overview(status);
    text.push_str(&node_table(status));
    text.push_str(&lease_summary(status));
    text.push_str(&route::ls::summary(&status.routes));
    text.push_str(&service_table(status));
    text.push_str(&volume::standby_table(&status.standbys));
    text.push_str(&release_table(&status.releases));

    for warning in &status.warnings {
        text.push_str(&format!("WARNING: {warning}\n"));
    }
    for note in &status.notes {
        text.push_str(&format!("Note: {note}\n"));
    }
    table::printable(&text)
}

/// Lists the releases that are running or have failed; empty if there are none.
fn release_table(releases: &[ReleaseStatus]) -> String {
    if releases.is_empty() {
        return String::new();
    }
    let rows = releases.iter().map(|release| {
        [
            release.stack.clone(),
            release.revision.to_string(),
            release.detail(),
        ]
    });
    format!(
        "\n{}\n",
        table::render(["STACK", "REVISION", "RELEASE"], &Vec::from_iter(rows))
    )
}

fn overview(status: &StatusReport) -> String {
    let mut voters: Vec<String> = status
        .voters
        .iter()
        .map(|id| hostname(status, id))
        .collect();
    sort_by_name(&mut voters, |voter| voter);
    let losses = match status.losses_tolerated {
        0 => "no loss of a voter".to_owned(),
        1 => "the loss of 1 voter".to_owned(),
        more => format!("the loss of {more} voters"),
    };

    format!(
        "Cluster:   {}\nNode:      {}\nQuorum:    {}\nVoters:    {}\nSurvives:  {losses}\nIn sync:   {}\n\n",
        status.cluster,
        hostname(status, &status.node),
        yes_no(status.quorum),
        voters.join(", "),
        yes_no(status.agree)
    )
}

/// Returns the hostname of a node, or its ID if the status does not list it.
fn hostname(status: &StatusReport, id: &str) -> String {
    match status.nodes.iter().find(|node| node.id == id) {
        Some(node) => node.hostname.clone(),
        None => id.to_owned(),
    }
}

fn yes_no(value: bool) -> &'static str {
    if value { "yes" } else { "no" }
}

fn node_table(status: &StatusReport) -> String {
    let mut nodes: Vec<_> = status.nodes.iter().collect();
    sort_by_name(&mut nodes, |node| &node.hostname);
    let rows: Vec<_> = nodes.iter().map(|node| node_row(status, node)).collect();

    let headings = [
        "ID",
        "HOSTNAME",
        "STATE",
        "LINK",
        "ROUND TRIP",
        "DIGEST",
        "LEASES",
        "DISK FREE",
    ];
    table::render(headings, &rows)
}

fn node_row(status: &StatusReport, node: &NodeReport) -> [String; 8] {
    let (link, round_trip) = link(node, &status.node);
    let disk_free = node.disk.map(|disk| human_size(disk.free_bytes));

    [
        node.id.clone(),
        node.hostname.clone(),
        node.state.clone(),
        link,
        round_trip,
        short_id(&node.digest).to_owned(),
        status.held_by(&node.id),
        disk_free.unwrap_or_default(),
    ]
}

/// Describes the link from the node `queried` to `node`: the remote address, and the round-trip time of the last ping.
fn link(node: &NodeReport, queried: &str) -> (String, String) {
    match &node.link {
        Some(link) => {
            let round_trip = link
                .round_trip_ms
                .map(|round_trip| format!("{round_trip:.1} ms"));
            (link.address.clone(), round_trip.unwrap_or_default())
        }
        None if node.id == queried => Default::default(),
        None => ("none".to_owned(), String::new()),
    }
}

fn lease_summary(status: &StatusReport) -> String {
    let leases = &status.leases;
    let mut text = String::new();

    let free = leases
        .iter()
        .filter(|lease| lease.holder.is_empty())
        .count();
    if free > 0 {
        let have = if free == 1 {
            "lease has"
        } else {
            "leases have"
        };
        text.push_str(&format!("\n{free} {have} no holder.\n"));
    }

    if let Some(epoch) = leases.iter().map(|lease| lease.epoch).max() {
        text.push_str(&format!("\nHighest epoch: {epoch}\n"));
    }
    text
}

/// Lists the under-replicated services. Returns an empty string if there are none.
fn service_table(status: &StatusReport) -> String {
    let mut services: Vec<_> = status.services.iter().collect();
    if services.is_empty() {
        return String::new();
    }

    sort_by_name(&mut services, |service| &service.name);
    let rows: Vec<_> = services.into_iter().map(service_row).collect();
    format!(
        "\n{}\n",
        table::render(["SERVICE", "RUNNING", "REASON"], &rows)
    )
}

fn service_row(service: &UnderReplicatedService) -> [String; 3] {
    let tasks = format!("{}/{}", service.running, service.desired);
    [service.name.clone(), tasks, service.reason.clone()]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot;

    #[test]
    fn a_nearly_full_disk_of_another_node_is_a_warning() {
        let mut status = json!({"Node": "a", "Nodes": [{"ID": "a"}, {"ID": "b"}], "Warnings": []});
        let disk =
            |id| json!({"ID": id, "Hostname": id, "Disk": {"FreeBytes": 1, "TotalBytes": 100}});
        let disks = ["a", "b"].map(|id| serde_json::from_value(disk(id)).unwrap());
        add_disks(&mut status, &disks);

        let status: StatusReport = serde_json::from_value(status).unwrap();
        assert_eq!(status.nodes[1].disk, disks[1].disk);
        assert_eq!((status.warnings.len(), status.problems.len()), (1, 1));
        assert!(status.warnings[0].starts_with("the disk of node b is nearly full"));
    }

    #[test]
    fn a_cluster_is_healthy_only_without_warnings() {
        let mut status: StatusReport =
            serde_json::from_value(json!({"Cluster": "c", "Node": "n", "Quorum": true, "Voters": ["n"],
            "Leases": [{"Lease": "catalog", "Holder": "n", "Epoch": 3, "ExpiresInMs": 10},
            {"Lease": "shard-0", "Holder": "", "Epoch": 0, "ExpiresInMs": 0}],
            "Nodes": [{"ID": "a", "Hostname": "n10", "State": "ready", "Digest": "ab",
            "Link": {"Address": "192.0.2.10:2377", "RoundTripMs": 0.4321}},
            {"ID": "b", "Hostname": "n2", "State": "ready", "Digest": "ab", "Link": null},
            {"ID": "n", "Hostname": "n1", "State": "ready", "Digest": "ab", "Disk": {"FreeBytes": 12_000_000_000_u64}}],
            "Agree": true, "Warnings": []}))
            .unwrap();
        assert!(status.is_healthy());
        let text = render(&status);
        assert!(
            text.contains("\nn         n1         ready                                    ab        catalog   12GB\n"),
            "{text}"
        );
        assert!(text.contains("1 lease has no holder"));
        snapshot::check("output/status.txt", &text);
        status
            .notes
            .push("containers reach no other networks".to_owned());
        assert!(
            status.is_healthy()
                && render(&status).ends_with("\nNote: containers reach no other networks\n")
        );
        let lacking = json!([{"ID": "s", "Name": "web", "Running": 1, "Desired": 2, "Reason": "web.2: no suitable node"}]);
        status.services = serde_json::from_value(lacking).unwrap();
        assert!(
            status.is_healthy(),
            "scripts wait for a cluster, not for its services"
        );
        snapshot::check("output/status-services.txt", &render(&status));
        status.warnings.push("node n2 is down".to_owned());
        assert!(!status.is_healthy());
    }
}
