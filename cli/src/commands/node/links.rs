//! The command `shoal node links`.

use std::collections::BTreeMap;

use serde::Serialize;
use shoal_protocol::NodeId;
use shoal_protocol::docker_api::{NodeLinks, PeerLink};
use shoal_protocol::text::natural_sort::Natural;

use crate::client::Client;
use crate::error::CliError;
use crate::output::{Listing, TABLE, print};
use crate::table::printable;

/// Flags of `node links`.
#[derive(Debug, clap::Args)]
pub(crate) struct LinksArgs {
    /// Format output: 'table', 'table TEMPLATE', 'json', or a Go template
    #[arg(long, default_value = TABLE, value_name = "FORMAT")]
    format: String,
}

/// A link, as the node `from` sees it.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Row {
    from: String,
    to: String,
    path: String,
    address: String,
    round_trip: String,
    loss: String,
    overlay: String,
}

const LISTING: Listing = Listing {
    table: r"{{.From}}\t{{.To}}\t{{.Path}}\t{{.Address}}\t{{.RoundTrip}}\t{{.Loss}}\t{{.Overlay}}",
    headings: &[
        ("From", "FROM"),
        ("To", "TO"),
        ("Path", "PATH"),
        ("Address", "ADDRESS"),
        ("RoundTrip", "ROUND TRIP"),
        ("Loss", "LOSS"),
        ("Overlay", "OVERLAY"),
    ],
};

/// Prints the links of all nodes that respond, and warns about the others.
pub(crate) async fn run(client: &Client, args: LinksArgs) -> Result<(), CliError> {
    let nodes: Vec<NodeLinks> = client.get("/shoal/links").await?;
    print(&LISTING.render(&rows(&nodes), &args.format)?)?;

    for node in nodes.iter().filter(|node| !node.error.is_empty()) {
        let warning = format!(
            "WARNING: node {} did not respond: {}",
            node.hostname, node.error
        );
        eprintln!("{}", printable(&warning));
    }
    Ok(())
}

fn rows(nodes: &[NodeLinks]) -> Vec<Row> {
    let hostnames: BTreeMap<_, _> = nodes
        .iter()
        .map(|node| (node.id, node.hostname.clone()))
        .collect();

    let mut rows = Vec::new();
    for node in nodes {
        rows.extend(node.links.iter().map(|link| row(&hostnames, node.id, link)));
    }

    rows.sort_by(|a, b| {
        (Natural(&a.from), Natural(&a.to)).cmp(&(Natural(&b.from), Natural(&b.to)))
    });
    rows
}

fn row(hostnames: &BTreeMap<NodeId, String>, from: NodeId, link: &PeerLink) -> Row {
    let mut path = match link.relay {
        Some(relay) => format!("via {}", hostname_or_id(hostnames, relay)),
        None => link.path.name().to_owned(),
    };
    if let Some(bytes) = link.packet_bytes_max {
        path += &format!(", MTU {bytes}");
    }

    let address = link.address.map(|address| address.to_string());
    let round_trip = link
        .round_trip_ms
        .map(|round_trip| format!("{round_trip:.1} ms"));
    let loss = link.loss.map(|loss| format!("{:.1}%", loss * 100.0));
    Row {
        from: hostname_or_id(hostnames, from),
        to: hostname_or_id(hostnames, link.id),
        path,
        address: address.unwrap_or_default(),
        round_trip: round_trip.unwrap_or_default(),
        loss: loss.unwrap_or_default(),
        overlay: link.overlay.clone(),
    }
}

fn hostname_or_id(hostnames: &BTreeMap<NodeId, String>, id: NodeId) -> String {
    match hostnames.get(&id) {
        Some(hostname) if !hostname.is_empty() => hostname.clone(),
        Some(_) | None => id.to_string(),
    }
}
