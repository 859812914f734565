//! The cluster that `add`, `upgrade` and `rm` work on, and the ssh addresses of its machines.

use std::collections::BTreeMap;

use shoal_protocol::credentials::token::Role;
use shoal_protocol::docker_api::{Info, Node, Swarm};
use shoal_protocol::level::Level;

use crate::client::{Client, Remote, SOCKET_DEFAULT, Target};
use crate::commands::cluster::upgrade;
use crate::context::{ContextStore, KnownMachine};
use crate::error::CliError;
use crate::output::short_id;

/// What a manager and the user's context know of a cluster.
pub(super) struct Cluster {
    pub(super) swarm: Swarm,
    pub(super) nodes: Vec<Node>,
    pub(super) level: Level,
    /// ID of the manager that the client is connected to.
    pub(super) manager: String,
    /// The known ssh addresses by node ID. `None` is the local machine.
    pub(super) logins: BTreeMap<String, Option<Remote>>,
    /// Name of the cluster's context, which need not exist yet.
    context: String,
}

impl Cluster {
    pub(super) async fn read(client: &Client) -> Result<Self, CliError> {
        let info: Info = match client.get("/info").await {
            Err(error @ CliError::Unreachable { .. }) => return Err(no_manager_error(error)),
            response => response?,
        };
        if !info.swarm.control_available {
            return Err(no_manager_error(format!(
                "the daemon at {} is not a manager",
                client.target()
            )));
        }

        let swarm: Swarm = client.get("/swarm").await?;
        let level = upgrade::read_level(client).await?;

        let store = ContextStore::locate()?;
        let context = match client.target() {
            Target::Context(name) => Some(store.load(name)?),
            Target::Unix(_) | Target::Tcp(..) | Target::Ssh(_) => store
                .list()
                .into_iter()
                .find(|context| context.cluster == swarm.id),
        };

        let known = context.iter().flat_map(|context| &context.machines);
        let mut logins: BTreeMap<_, _> = known
            .filter_map(|machine| Some((machine.node.clone(), Some(machine.host.parse().ok()?))))
            .collect();
        let manager = info.swarm.node_id;
        // A socket other than the default one may be forwarded from any machine.
        if client.remote().is_some() || *client.target() == Target::Unix(SOCKET_DEFAULT.into()) {
            logins.insert(manager.clone(), client.remote().cloned());
        }

        let context = match context {
            Some(context) => context.name,
            None => format!("shoal-{}", short_id(&swarm.id)),
        };
        Ok(Self {
            nodes: client.get("/nodes").await?,
            swarm,
            level,
            manager,
            logins,
            context,
        })
    }

    pub(super) fn node(&self, id: &str) -> Option<&Node> {
        self.nodes.iter().find(|node| node.id == id)
    }

    /// Returns the ssh address of a node, if it is known.
    pub(super) fn login(&self, node: &Node) -> Option<&Remote> {
        self.logins.get(&node.id)?.as_ref()
    }

    /// Saves a node's address in the context, updates the roles, and forgets nodes that were removed.
    pub(super) fn remember(&self, node: &Node, remote: &Remote) -> Result<(), CliError> {
        let known = self
            .nodes
            .iter()
            .filter_map(|node| Some((node, self.login(node)?)));

        ContextStore::locate()?.update(&self.context, &self.swarm.id, |context| {
            context
                .machines
                .retain(|machine| !self.was_removed(&machine.node));
            for (node, remote) in known.chain([(node, remote)]) {
                let manager = node.spec.role == Role::Manager;
                context.remember(KnownMachine {
                    node: node.id.clone(),
                    host: remote.to_string(),
                    manager,
                });
            }
        })
    }

    /// Reports whether a node has a known ssh address, but is no longer in the cluster.
    fn was_removed(&self, id: &str) -> bool {
        self.logins.contains_key(id) && self.node(id).is_none()
    }
}

fn no_manager_error(cause: impl std::fmt::Display) -> CliError {
    CliError::Failed(format!(
        "{cause}\nStart a cluster with 'shoal machine init USER@HOST', or name a manager with --context or -H."
    ))
}
