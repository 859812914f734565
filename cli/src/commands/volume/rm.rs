//! `shoal volume rm`.

use super::{owning_node, path};
use crate::client::Client;
use crate::commands::for_each;
use crate::error::CliError;
use crate::output::print;

/// Flags of `volume rm`.
#[derive(Debug, clap::Args)]
pub(crate) struct RmArgs {
    /// Node of the volumes; required if several nodes have one of this name
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Volume names
    #[arg(required = true, value_name = "VOLUME")]
    volumes: Vec<String>,
}

/// Removes volumes with their data.
pub(crate) async fn run(client: &Client, args: RmArgs) -> Result<(), CliError> {
    for_each(&args.volumes, async |name| {
        let node = owning_node(client, name, args.node.as_deref()).await?;
        client.delete(&path(name, "", &node)).await?;
        print(&format!("{name}\n"))
    })
    .await
}
