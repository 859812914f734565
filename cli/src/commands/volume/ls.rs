//! `shoal volume ls`.

use serde::Serialize;
use shoal_protocol::docker_api::{NodeVolume, NodeVolumes, Service, age_text};
use shoal_protocol::text::natural_sort::sort_by_name;
use shoal_protocol::text::units::human_size;

use super::{list_on_all_nodes, replace};
use crate::client::Client;
use crate::error::CliError;
use crate::filter::Filter;
use crate::output::{Listing, TABLE, listed_labels, print};

/// Flags of `volume ls`.
#[derive(Debug, clap::Args)]
pub(crate) struct LsArgs {
    /// Only display volume names
    #[arg(short, long)]
    quiet: bool,
    /// Filter output based on conditions provided: dangling, label, name, node or stack
    #[arg(short, long, value_name = "KEY=VALUE")]
    filter: Vec<Filter>,
    /// Format output: 'table', 'table TEMPLATE', 'json', or a Go template
    #[arg(long, default_value = TABLE, value_name = "FORMAT")]
    format: String,
}

/// A row of the listing, with Docker's field names.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Row {
    copy_age: String,
    #[serde(skip)]
    is_dangling: bool,
    created_at: String,
    driver: &'static str,
    labels: String,
    mountpoint: String,
    name: String,
    node: String,
    scope: &'static str,
    size: String,
    users: String,
}

const LISTING: Listing = Listing {
    table: r"{{.Name}}\t{{.Node}}\t{{.Size}}\t{{.Users}}",
    headings: &[
        ("Name", "VOLUME NAME"),
        ("Node", "NODE"),
        ("Size", "SIZE"),
        ("Users", "USED BY"),
        ("CopyAge", "COPY AGE"),
        ("Driver", "DRIVER"),
        ("Labels", "LABELS"),
        ("Mountpoint", "MOUNTPOINT"),
        ("Scope", "SCOPE"),
        ("CreatedAt", "CREATED AT"),
    ],
};

/// The listing if there are standby copies.
const WITH_COPIES: Listing = Listing {
    table: r"{{.Name}}\t{{.Node}}\t{{.Size}}\t{{.Users}}\t{{.CopyAge}}",
    ..LISTING
};

/// Lists the volumes of all nodes.
pub(crate) async fn run(client: &Client, args: LsArgs) -> Result<(), CliError> {
    let is_quiet = args.quiet && args.format == TABLE;
    let mut nodes = list_on_all_nodes(client, !is_quiet).await?;

    let filters = args.filter.iter().filter(|filter| filter.key() == "stack");
    let stacks: Vec<&str> = filters.map(Filter::value).collect();
    if !stacks.is_empty() {
        keep_volumes_of(client, &stacks, &mut nodes).await?;
    }
    print(&render(&nodes, &args)?)
}

/// Keeps the volumes that the services of `stacks` mount. Fails if the list would be incomplete, as backups rely on it.
async fn keep_volumes_of(
    client: &Client,
    stacks: &[&str],
    nodes: &mut [NodeVolumes],
) -> Result<(), CliError> {
    let mut services: Vec<Service> = client.get("/services").await?;
    services.retain(|service| {
        service
            .spec
            .stack()
            .is_some_and(|stack| stacks.contains(&stack))
    });
    if services.is_empty() {
        return Err(CliError::Failed(format!(
            "nothing found in stack: {}",
            stacks.join(", ")
        )));
    }

    let mut wanted = replace::known(client).await?;
    wanted.retain(|volume| {
        services
            .iter()
            .any(|service| volume.mounted_by.contains(&service.spec.name))
    });
    for volume in &wanted {
        let is_listed = nodes
            .iter()
            .any(|node| node.id == volume.node_id && node.error.is_empty());
        if !is_listed {
            return Err(CliError::Failed(format!(
                "volume {} is on node {}, which does not respond",
                volume.name, volume.hostname
            )));
        }
    }

    for node in nodes {
        let id = &node.id;
        node.volumes.retain(|volume| {
            wanted
                .iter()
                .any(|known| replace::is_at(known, &volume.name, id))
        });
    }
    Ok(())
}

fn render(nodes: &[NodeVolumes], args: &LsArgs) -> Result<String, CliError> {
    let mut rows = Vec::new();
    for node in nodes {
        for volume in &node.volumes {
            let row = row(node, volume);
            if matches_filters(&row, &args.filter)? {
                rows.push(row);
            }
        }
    }
    sort_by_name(&mut rows, |row| &row.name);

    if args.quiet && args.format == TABLE {
        return Ok(rows.iter().map(|row| format!("{}\n", row.name)).collect());
    }
    let listing = if rows.iter().all(|row| row.copy_age.is_empty()) {
        LISTING
    } else {
        WITH_COPIES
    };
    listing.render(&rows, &args.format)
}

fn row(node: &NodeVolumes, volume: &NodeVolume) -> Row {
    Row {
        copy_age: volume.copy_age_seconds.map(age_text).unwrap_or_default(),
        is_dangling: volume.is_dangling(),
        created_at: volume.created_at.clone(),
        driver: "local",
        labels: listed_labels(&volume.labels),
        mountpoint: volume.mountpoint.clone(),
        name: volume.name.clone(),
        node: node.hostname.clone(),
        scope: "local",
        size: match volume.size {
            Some(bytes) => human_size(bytes),
            None => "N/A".to_owned(),
        },
        users: volume.users.join(", "),
    }
}

/// Reports whether a volume matches the filters. As with Docker, one value of each key has to match.
fn matches_filters(row: &Row, filters: &[Filter]) -> Result<bool, CliError> {
    for filter in filters {
        let mut is_any_met = false;
        for other in filters.iter().filter(|other| other.key() == filter.key()) {
            is_any_met |= matches_filter(row, other)?;
        }
        if !is_any_met {
            return Ok(false);
        }
    }
    Ok(true)
}

fn matches_filter(row: &Row, filter: &Filter) -> Result<bool, CliError> {
    match (filter.key(), filter.value()) {
        ("name", value) => Ok(row.name.contains(value)),
        ("stack", _) => Ok(true), // already applied by `keep_volumes_of`
        ("node", value) => Ok(row.node == value),
        ("label", value) => Ok(row
            .labels
            .split(',')
            .any(|label| label == value || label.split('=').next() == Some(value))),
        ("dangling", "true" | "1") => Ok(row.is_dangling),
        ("dangling", "false" | "0") => Ok(!row.is_dangling),
        (key, value) => Err(CliError::Misused(format!("invalid filter '{key}={value}'"))),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::snapshot;

    #[test]
    fn volumes_are_listed_with_where_they_are() {
        let nodes: Vec<NodeVolumes> = serde_json::from_value(json!([
            {"ID": "a", "Hostname": "n1", "Volumes": [{"Name": "db", "Size": 47_300_000, "Users": ["db.1"], "Labels": {"a": "b"}}]},
            {"ID": "b", "Hostname": "n2", "Volumes": [{"Name": "db", "Size": 8192}, {"Name": "cache"}]},
            {"ID": "c", "Hostname": "n3", "Error": "the node is down"},
        ]))
        .unwrap();
        let render = |filters: &[&str], quiet| {
            let filter = filters
                .iter()
                .map(|filter| filter.parse().unwrap())
                .collect();
            render(
                &nodes,
                &LsArgs {
                    quiet,
                    filter,
                    format: TABLE.to_owned(),
                },
            )
        };
        snapshot::check("output/volume-ls.txt", &render(&[], false).unwrap());
        for (filters, want) in [
            (&[][..], "cache db db"),
            (&["name=d"], "db db"),
            (&["node=n2", "name=db"], "db"),
            (&["name=cache", "name=db"], "cache db db"),
            (&["dangling=false"], "db"),
            (&["label=a"], "db"),
            (&["label=a=c"], ""),
        ] {
            let names = render(filters, true).unwrap();
            assert_eq!(
                names.split_whitespace().collect::<Vec<_>>().join(" "),
                want,
                "{filters:?}"
            );
        }
        assert!(render(&["size=1"], true).is_err());
    }
}
