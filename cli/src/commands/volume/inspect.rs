//! `shoal volume inspect`.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use shoal_protocol::docker_api::NodeVolume;

use super::{find, list_on_all_nodes};
use crate::client::Client;
use crate::commands::for_each;
use crate::error::CliError;
use crate::inspect;
use crate::output::print;

/// Flags of `volume inspect`.
#[derive(Debug, clap::Args)]
pub(crate) struct InspectArgs {
    /// Format output: 'json' (one object a line), or a Go template
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
    /// Node of the volumes; required if several nodes have one of this name
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Volume names
    #[arg(required = true, value_name = "VOLUME")]
    volumes: Vec<String>,
}

/// The printed form of a volume, with the host name of its node.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct InspectedVolume {
    node: String,
    #[serde(flatten)]
    volume: NodeVolume,
}

/// Prints all fields of volumes. Volumes that are found are printed even if others are missing.
pub(crate) async fn run(client: &Client, args: InspectArgs) -> Result<(), CliError> {
    let mut nodes = list_on_all_nodes(client, true).await?;
    if let Some(wanted) = &args.node {
        nodes.retain(|node| node.hostname == *wanted || node.id == *wanted);
    }

    let mut found: Vec<Value> = Vec::new();
    let outcome = for_each(&args.volumes, async |name| {
        let (node, volume) = find(&nodes, name)?;
        let shown = InspectedVolume {
            node: node.hostname.clone(),
            volume: volume.clone(),
        };
        let value =
            serde_json::to_value(shown).map_err(|error| CliError::Failed(error.to_string()))?;
        found.push(value);
        Ok(())
    })
    .await;

    let text = inspect::render::<InspectedVolume>(&found, args.format.as_deref())?;
    print(&text)?;
    outcome
}
