//! The command `shoal node rm`.

use shoal_protocol::credentials::token::Role;
use shoal_protocol::docker_api::Node;

use crate::client::{Client, escape};
use crate::commands::for_each;
use crate::commands::swarm::cluster_secret;
use crate::commands::volume::left_behind;
use crate::error::CliError;
use crate::output::print;

/// Flags of `node rm`.
#[derive(Debug, clap::Args)]
pub(crate) struct RmArgs {
    /// Force remove a node from the swarm, and replace the cluster secret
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
        let (warnings, is_manager) = match client.get::<Node>(&path).await {
            Ok(node) => (
                left_behind(client, &node.id).await,
                node.spec.role == Role::Manager,
            ),
            Err(_) => (Vec::new(), false), // the removal reports what is wrong
        };
        let has_secret = cluster_secret::exists(client).await;

        client.delete(&format!("{path}{query}")).await?;

        for warning in warnings {
            eprintln!("{warning}");
        }
        if has_secret && args.force {
            eprintln!(
                "The cluster secret was replaced. Members need no secret; 'shoal cluster-secret' prints the new one \
                 for machines that join later."
            );
        } else if has_secret && is_manager {
            cluster_secret::warn_of_former_manager(name);
        }
        print(&format!("{name}\n"))
    })
    .await
}
