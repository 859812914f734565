//! The command `shoal node links`.

use std::collections::BTreeMap;

use serde::Serialize;
use shoal_protocol::NodeId;
use shoal_protocol::docker_api::{NodeLinks, PeerLink};
use shoal_protocol::natural_sort::Natural;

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

/// Prints the links of all nodes that answer, and names the others.
pub(crate) async fn run(client: &Client, args: LinksArgs) -> Result<(), CliError> {
    let nodes: Vec<NodeLinks> = client.get("/shoal/links").await?;
    print(&LISTING.render(&rows(&nodes), &args.format)?)?;
    for node in nodes.iter().filter(|node| !node.error.is_empty()) {
        eprintln!(
            "{}",
            printable(&format!(
                "WARNING: node {} did not answer: {}",
                node.hostname, node.error
            ))
        );
    }
    Ok(())
}

fn rows(nodes: &[NodeLinks]) -> Vec<Row> {
    let names: BTreeMap<_, _> = nodes
        .iter()
        .map(|node| (node.id, node.hostname.clone()))
        .collect();
    let name = |id: NodeId| {
        names
            .get(&id)
            .filter(|name| !name.is_empty())
            .cloned()
            .unwrap_or_else(|| id.to_string())
    };
    let row = |from: NodeId, link: &PeerLink| {
        let path = link.relay.map_or_else(
            || link.path.name().to_owned(),
            |relay| format!("via {}", name(relay)),
        );
        Row {
            from: name(from),
            to: name(link.id),
            path: path
                + &link
                    .packet_bytes_max
                    .map(|bytes| format!(", MTU {bytes}"))
                    .unwrap_or_default(),
            address: link
                .address
                .map(|address| address.to_string())
                .unwrap_or_default(),
            round_trip: link
                .round_trip_ms
                .map(|round_trip| format!("{round_trip:.1} ms"))
                .unwrap_or_default(),
            loss: link
                .loss
                .map(|loss| format!("{:.1}%", loss * 100.0))
                .unwrap_or_default(),
            overlay: link.overlay.clone(),
        }
    };
    let mut rows: Vec<Row> = nodes
        .iter()
        .flat_map(|node| node.links.iter().map(|link| row(node.id, link)))
        .collect();
    rows.sort_by(|a, b| {
        (Natural(&a.from), Natural(&a.to)).cmp(&(Natural(&b.from), Natural(&b.to)))
    });
    rows
}
