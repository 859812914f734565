//! The command `shoal status`.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use shoal_protocol::docker_api::{NodeDisk, ReleaseStatus};
use shoal_protocol::status::{NodeReport, Problem, StatusReport};
use shoal_protocol::text::natural_sort::sort_by_name;
use shoal_protocol::text::units::human_size;

use super::node_loss;
use crate::client::Client;
use crate::commands::{route, volume};
use crate::error::{CliError, decode_error};
use crate::inspect;
use crate::output::{TABLE, print, short_id};
use crate::table;

/// The path of the status with the problems of all nodes.
pub(crate) const PATH_OF_ALL: &str = "/shoal/status?all=1";

/// Exit status if the only problems are services that lack tasks, or keep crashing.
const EXIT_SERVICES: u8 = 3;

/// Timeout for the nodes to converge on the same state, and the polling interval.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);
const SYNC_POLL: Duration = Duration::from_millis(100);

/// Flags of `status`.
#[derive(Debug, clap::Args)]
#[command(
    after_long_help = "Exit status: 0 if there is no problem, 3 if the only problems are services that lack tasks or keep \
                       crashing, and 1 for any other problem, or if the node does not respond."
)]
pub(crate) struct StatusArgs {
    /// Let only problems of the cluster itself change the exit status, and not those of services and sites
    #[arg(long, conflicts_with = "services")]
    nodes: bool,
    /// Let problems of services and sites change the exit status too, which is the default
    #[arg(long)]
    services: bool,
    /// Also show the links, leases and digests of the nodes
    #[arg(short, long)]
    verbose: bool,
    /// Show how the loss of a node, or of every node in turn, would affect each service; exit with status 3 if a
    /// service would stop
    #[arg(long, value_name = "NODE", num_args = 0..=1, default_missing_value = "", conflicts_with_all = ["nodes", "services", "verbose"])]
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
        print(&render(&status, args.verbose))?;
        node_loss::mention(client, |_| true).await?;
    } else {
        print(&text)?;
    }

    // The problems were printed; the exit status only reports that there are some.
    match exit_status(&status, args.services || !args.nodes) {
        0 => Ok(()),
        code => Err(CliError::Exited(code)),
    }
}

fn exit_status(status: &StatusReport, counts_workloads: bool) -> u8 {
    let are_of_workloads = status.problems.iter().all(Problem::is_of_workload);
    if status.problems.is_empty() || are_of_workloads && !counts_workloads {
        0
    } else if are_of_workloads && status.warnings.is_empty() {
        EXIT_SERVICES
    } else {
        1
    }
}

/// Fetches the status. Nodes differ briefly after each change, which is normal, so this waits for them to converge.
async fn settled_status(client: &Client) -> Result<Value, CliError> {
    let started = Instant::now();
    loop {
        let value: Value = client.get(PATH_OF_ALL).await?;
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

/// Adds the disks to a status.
fn add_disks(status: &mut Value, disks: &[NodeDisk]) {
    for NodeDisk { id, disk, .. } in disks {
        let mut nodes = status["Nodes"].as_array_mut().into_iter().flatten();
        if let Some(node) = nodes.find(|node| node["ID"] == *id) {
            node["Disk"] = json!(disk);
        }
    }
}

/// The problems come last, where a terminal still shows them.
fn render(status: &StatusReport, is_verbose: bool) -> String {
    let mut text = overview(status, is_verbose);
    if is_verbose {
        text.push_str(&verbose_node_table(status));
        text.push_str(&lease_summary(status));
    } else {
        text.push_str(&node_table(status));
    }
    text.push_str(&route::ls::summary(&status.routes));
    text.push_str(&volume::standby_table(&status.standbys));
    text.push_str(&release_table(&status.releases));

    let remarks = remarks(status);
    if !remarks.is_empty() && !text.ends_with("\n\n") {
        text.push('\n');
    }
    table::printable(&(text + &remarks))
}

/// Lists the notes, and then each problem with its consequences.
fn remarks(status: &StatusReport) -> String {
    let mut text = String::new();
    for note in &status.notes {
        text.push_str(&format!("Note: {note}\n"));
    }

    for problem in &status.problems {
        text.push_str(&format!("WARNING: {}\n", problem.message));
        for line in problem.consequence_lines() {
            text.push_str(&format!("  - {line}\n"));
        }
    }
    text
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

fn overview(status: &StatusReport, is_verbose: bool) -> String {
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

    let mut text = format!(
        "Cluster:   {}\nNode:      {}\nQuorum:    {}\nVoters:    {}\nSurvives:  {losses}\n",
        status.cluster,
        hostname(status, &status.node),
        yes_no(status.quorum),
        voters.join(", "),
    );
    if is_verbose {
        // Without a quorum, this node is only in sync with the minority that it reaches.
        let is_in_sync = if status.quorum {
            yes_no(status.agree)
        } else {
            "unknown"
        };
        text.push_str(&format!("In sync:   {is_in_sync}\n"));
    }
    text + "\n"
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

fn sorted_nodes(status: &StatusReport) -> Vec<&NodeReport> {
    let mut nodes: Vec<_> = status.nodes.iter().collect();
    sort_by_name(&mut nodes, |node| &node.hostname);
    nodes
}

fn node_table(status: &StatusReport) -> String {
    let rows = sorted_nodes(status).into_iter().map(|node| {
        [
            node.id.clone(),
            node.hostname.clone(),
            node.state.clone(),
            disk_free(node),
        ]
    });
    table::render(
        ["ID", "HOSTNAME", "STATE", "DISK FREE"],
        &Vec::from_iter(rows),
    )
}

fn disk_free(node: &NodeReport) -> String {
    node.disk
        .map(|disk| human_size(disk.free_bytes))
        .unwrap_or_default()
}

fn verbose_node_table(status: &StatusReport) -> String {
    let rows: Vec<_> = sorted_nodes(status)
        .into_iter()
        .map(|node| node_row(status, node))
        .collect();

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

    [
        node.id.clone(),
        node.hostname.clone(),
        node.state.clone(),
        link,
        round_trip,
        short_id(&node.digest).to_owned(),
        status.held_by(&node.id),
        disk_free(node),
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot;

    fn healthy() -> StatusReport {
        serde_json::from_value(json!({"Cluster": "c", "Node": "n", "Quorum": true, "Voters": ["n"],
            "Leases": [{"Lease": "catalog", "Holder": "n", "Epoch": 3, "ExpiresInMs": 10},
            {"Lease": "shard-0", "Holder": "", "Epoch": 0, "ExpiresInMs": 0}],
            "Nodes": [{"ID": "a", "Hostname": "n10", "State": "ready", "Digest": "ab",
            "Link": {"Address": "192.0.2.10:2377", "RoundTripMs": 0.4321}},
            {"ID": "b", "Hostname": "n2", "State": "ready", "Digest": "ab", "Link": null},
            {"ID": "n", "Hostname": "n1", "State": "ready", "Digest": "ab", "Disk": {"FreeBytes": 12_000_000_000_u64}}],
            "Agree": true, "Warnings": []}))
        .unwrap()
    }

    #[test]
    fn leases_and_digests_are_shown_only_on_request() {
        snapshot::check("output/status-verbose.txt", &render(&healthy(), true));
        snapshot::check("output/status.txt", &render(&healthy(), false));
    }

    #[test]
    fn the_exit_status_follows_the_listed_problems() {
        let both = |status: &StatusReport| [true, false].map(|all| exit_status(status, all));
        let mut status = healthy();
        status
            .notes
            .push("containers reach no other networks".to_owned());
        assert_eq!(both(&status), [0, 0]);

        let service = Problem::new(
            "service/s",
            "service web runs 1 of 2 tasks: web.2: no suitable node",
        );
        status.problems.push(service.clone());
        assert_eq!(both(&status), [EXIT_SERVICES, 0]);

        let route = Problem::new("route/a.test", "route a.test: it fails");
        status.warnings.push(route.message.clone());
        status.problems.push(route);
        assert_eq!(both(&status), [1, 0]);

        status.problems[0] = Problem {
            consequences: vec![service],
            ..Problem::new("node/b", "node n2 is down")
        };
        assert_eq!(both(&status), [1, 1]);
        snapshot::check("output/status-problems.txt", &render(&status, false));
    }
}
