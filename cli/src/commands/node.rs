//! The commands `shoal node …`.

mod inspect;
mod links;
pub(crate) mod ls;
mod ps;
mod rm;
mod role;
mod update;

use clap::Subcommand;
use serde_json::Value;
use shoal_protocol::credentials::token::Role;
use shoal_protocol::docker_api::{Info, Node};

use crate::client::{Client, escape};
use crate::error::CliError;

/// The subcommands of `shoal node`.
#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// List nodes in the swarm
    #[command(visible_alias = "list")]
    Ls(ls::LsArgs),
    /// List tasks running on one or more nodes, defaults to current node
    Ps(ps::PsArgs),
    /// Display detailed information on one or more nodes
    Inspect(inspect::InspectArgs),
    /// List the links between nodes, with their paths, round trips and losses
    Links(links::LinksArgs),
    /// Promote one or more nodes to manager in the swarm
    Promote(role::RoleArgs),
    /// Demote one or more nodes from manager in the swarm
    Demote(role::RoleArgs),
    /// Update a node
    Update(update::UpdateArgs),
    /// Remove one or more nodes from the swarm
    #[command(visible_alias = "remove")]
    Rm(rm::RmArgs),
}

impl NodeCommand {
    /// Executes the command.
    pub(crate) async fn run(self, client: &Client) -> Result<(), CliError> {
        match self {
            Self::Ls(args) => ls::run(client, args).await,
            Self::Ps(args) => ps::run(client, args).await,
            Self::Inspect(args) => inspect::run(client, args).await,
            Self::Links(args) => links::run(client, args).await,
            Self::Promote(args) => role::run(client, args, Role::Manager).await,
            Self::Demote(args) => role::run(client, args, Role::Worker).await,
            Self::Update(args) => update::run(client, args).await,
            Self::Rm(args) => rm::run(client, args).await,
        }
    }
}

/// Returns the identifier of the daemon's own node for `self`, and any other name unchanged.
async fn resolve(client: &Client, name: &str) -> Result<String, CliError> {
    if name != "self" {
        return Ok(name.to_owned());
    }

    let info: Info = client.get("/info").await?;
    if info.swarm.node_id.is_empty() {
        return Err(CliError::Failed(
            "node ID not found in /info: this node is not part of a swarm".to_owned(),
        ));
    }
    Ok(info.swarm.node_id)
}

/// Returns a node by name, ID or `self`.
pub(super) async fn read(client: &Client, name: &str) -> Result<Node, CliError> {
    let id = resolve(client, name).await?;
    client.get(&format!("/nodes/{}", escape(&id))).await
}

/// Writes the spec of a node. Fails if it was changed after it was read.
pub(super) async fn write(client: &Client, node: &Node) -> Result<(), CliError> {
    let path = format!(
        "/nodes/{}/update?version={}",
        escape(&node.id),
        node.version.index
    );
    client.post::<_, Value>(&path, &node.spec).await.map(drop)
}
