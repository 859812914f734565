//! The command `shoal upgrade`.

use clap::Subcommand;
use serde_json::{Value, json};
use shoal_protocol::Level;
use shoal_protocol::docker_api::{NodeVersion, Upgrade};
use shoal_protocol::text::natural_sort::sort_by_name;

use crate::client::Client;
use crate::error::{CliError, decode_error};
use crate::inspect;
use crate::output::{TABLE, print};
use crate::table;

/// Flags of `upgrade`.
#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_long_help = "Install the new version on one node after the other, in any order. Tasks keep running. Until \
                       the upgrade is finished, the older version can be installed again on any node."
)]
pub(crate) struct UpgradeArgs {
    #[command(subcommand)]
    command: Option<UpgradeCommand>,
    /// Format output: 'table', 'json', or a Go template
    #[arg(long, default_value = TABLE, value_name = "FORMAT")]
    format: String,
}

#[derive(Debug, Subcommand)]
enum UpgradeCommand {
    /// Enable the new version's features once all nodes run it; this prevents a downgrade
    Finish,
}

/// Returns the cluster's level. Fails if this client cannot work with it.
pub(crate) async fn read_level(client: &Client) -> Result<Level, CliError> {
    let upgrade: Upgrade = client.get("/shoal/upgrade").await?;
    let level = Level::from_version(&upgrade.level).unwrap_or(Level::CURRENT);
    if level < Level::OLDEST {
        let previous = Level::OLDEST;
        return Err(CliError::Failed(format!(
            "this cluster is at {level}, which is too old for this client; with the client of {previous}, upgrade all nodes \
             to {previous} and run 'shoal upgrade finish'"
        )));
    }
    Ok(level)
}

/// Prints the versions of the nodes, or finishes the upgrade.
pub(crate) async fn run(client: &Client, args: UpgradeArgs) -> Result<(), CliError> {
    if let Some(UpgradeCommand::Finish) = args.command {
        return finish(client).await;
    }

    let value: Value = client.get("/shoal/upgrade").await?;
    if args.format != TABLE {
        return print(&inspect::render::<Upgrade>(&[value], Some(&args.format))?);
    }

    let upgrade = serde_json::from_value(value).map_err(decode_error)?;
    print(&render(upgrade))
}

async fn finish(client: &Client) -> Result<(), CliError> {
    let upgrade: Upgrade = client.get("/shoal/upgrade").await?;
    client
        .post::<_, Value>("/shoal/upgrade", &json!(null))
        .await?;

    let version = if upgrade.next.is_empty() {
        upgrade.level
    } else {
        upgrade.next
    };
    print(&format!("The upgrade to {version} is finished.\n"))
}

fn render(mut upgrade: Upgrade) -> String {
    sort_by_name(&mut upgrade.nodes, |node| &node.hostname);
    let rows: Vec<_> = upgrade.nodes.iter().map(row).collect();

    let behind: Vec<&str> = upgrade
        .nodes
        .iter()
        .filter(|node| node.is_behind)
        .map(hostname_or_id)
        .collect();
    let Upgrade { level, next, .. } = &upgrade;
    let progress = match (next.as_str(), behind.as_slice()) {
        ("", _) => {
            format!("No upgrade is under way. No node can go back to a version before {level}.")
        }
        (next, []) => format!(
            "All nodes run {next}, and every one can still go back to {level}. Run 'shoal upgrade finish' to \
             enable the new features, which prevents a downgrade."
        ),
        (next, behind) => format!(
            "The upgrade from {level} to {next} is under way, and every node can go back. Still to be upgraded: {}.",
            behind.join(", ")
        ),
    };

    format!(
        "{}\n{progress}\n",
        table::render(["ID", "HOSTNAME", "VERSION"], &rows)
    )
}

fn row(node: &NodeVersion) -> [String; 3] {
    let version = if node.version.is_empty() {
        "unknown"
    } else {
        &node.version
    };
    [node.id.clone(), node.hostname.clone(), version.to_owned()]
}

fn hostname_or_id(node: &NodeVersion) -> &str {
    if node.hostname.is_empty() {
        &node.id
    } else {
        &node.hostname
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_progress_of_an_upgrade_is_said_in_one_sentence() {
        let node = |hostname: &str, version: &str, is_behind| NodeVersion {
            id: format!("id-of-{hostname}"),
            hostname: hostname.to_owned(),
            version: version.to_owned(),
            is_behind,
        };
        let upgrade = |next: &str, nodes| {
            let level = if next.is_empty() { "0.2" } else { "0.1" };
            render(Upgrade {
                level: level.to_owned(),
                next: next.to_owned(),
                nodes,
            })
        };
        let mixed = vec![
            node("n10", "", true),
            node("n2", "0.1.0", true),
            node("n1", "0.2.0", false),
        ];
        let want = "ID          HOSTNAME   VERSION\n\
                    id-of-n1    n1         0.2.0\n\
                    id-of-n2    n2         0.1.0\n\
                    id-of-n10   n10        unknown\n\n\
                    The upgrade from 0.1 to 0.2 is under way, and every node can go back. Still to be upgraded: n2, n10.\n";
        assert_eq!(upgrade("0.2", mixed), want);
        let all = || vec![node("n1", "0.2.0", false)];
        assert!(upgrade("0.2", all()).contains("Run 'shoal upgrade finish'"));
        assert!(upgrade("", all()).contains("No upgrade is under way"));
    }
}
