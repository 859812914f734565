//! The commands `shoal node promote` and `shoal node demote`.

use shoal_protocol::credentials::token::Role;
use shoal_protocol::json::variant_name;

use crate::client::Client;
use crate::commands::swarm::cluster_secret;
use crate::error::CliError;
use crate::output::print;

/// Flags of `node promote` and `node demote`.
#[derive(Debug, clap::Args)]
pub(crate) struct RoleArgs {
    /// Node names or IDs, or 'self'
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
}

/// Changes the role of nodes. Stops at the first failure.
pub(crate) async fn run(client: &Client, args: RoleArgs, role: Role) -> Result<(), CliError> {
    for name in &args.nodes {
        let mut node = super::read(client, name).await?;
        if node.spec.role == role {
            print(&format!(
                "Node {name} is already a {}.\n",
                variant_name(&role)
            ))?;
            continue;
        }

        // Check first: a manager that demotes itself can no longer look up the secret afterwards.
        let has_secret = role == Role::Worker && cluster_secret::exists(client).await;
        node.spec.role = role;
        super::write(client, &node).await?;

        print(&match role {
            Role::Manager => format!("Node {name} promoted to a manager in the swarm.\n"),
            Role::Worker => format!("Manager {name} demoted in the swarm.\n"),
        })?;
        if role == Role::Worker {
            eprintln!(
                "The cluster's keys are being replaced, which invalidates earlier join tokens. `shoal status` warns \
                 if that fails."
            );
        }
        if has_secret {
            cluster_secret::warn_of_former_manager(name);
        }
    }
    Ok(())
}
