//! The command `shoal node rm`.

use shoal_protocol::docker_api::Node;

use crate::client::{Client, escape};
use crate::commands::for_each;
use crate::commands::volume::left_behind;
use crate::error::CliError;
use crate::output::print;

/// Flags of `node rm`.
#[derive(Debug, clap::Args)]
pub(crate) struct RmArgs {
    /// Force remove a node from the swarm
    #[arg(short, long)]
    force: bool,
    /// Node names or IDs
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
}

/// Removes nodes permanently.
pub(crate) async fn run(client: &Client, args: RmArgs) -> Result<(), CliError> {
    let query = if args.force { "?force=1" } else { "" };
    for_each(&args.nodes, async |name| {
        let path = format!("/nodes/{}", escape(name));
        let warnings = match client.get::<Node>(&path).await {
            Ok(node) => left_behind(client, &node.id).await,
            Err(_) => Vec::new(), // the removal reports what is wrong
        };
        client.delete(&format!("{path}{query}")).await?;
        warnings.iter().for_each(|warning| eprintln!("{warning}"));
        print(&format!("{name}\n"))
    })
    .await
}
