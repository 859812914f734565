//! The cluster that `add`, `upgrade` and `rm` work on, and the ways to its machines.

use std::collections::BTreeMap;

use shoal_protocol::docker_api::{Info, Node, Swarm, Upgrade};
use shoal_protocol::level::Level;
use shoal_protocol::token::Role;

use crate::client::{Client, Remote, SOCKET_DEFAULT, Target};
use crate::context::{ContextStore, KnownMachine};
use crate::error::CliError;
use crate::output::short_id;

/// What a manager and the user's context know of a cluster.
pub(super) struct Cluster {
    pub(super) swarm: Swarm,
    pub(super) nodes: Vec<Node>,
    /// `None` if the manager is too old to tell.
    pub(super) level: Option<Level>,
    /// Identifier of the manager that answers.
    pub(super) manager: String,
    /// The known ssh addresses by node. `None` is the machine that this program runs on.
    pub(super) logins: BTreeMap<String, Option<Remote>>,
    /// Name of the cluster's context, which need not exist yet.
    context: String,
}

impl Cluster {
    pub(super) async fn read(client: &Client) -> Result<Self, CliError> {
        let no_manager = |cause: &dyn std::fmt::Display| {
            CliError::Failed(format!(
                "{cause}\nStart a cluster with 'shoal machine init USER@HOST', or name a manager with --context or -H."
            ))
        };
        let info: Info = match client.get("/info").await {
            Err(error @ CliError::Unreachable { .. }) => return Err(no_manager(&error)),
            answer => answer?,
        };
        if !info.swarm.control_available {
            return Err(no_manager(&format!(
                "the daemon at {} is not a manager",
                client.target()
            )));
        }
        let swarm: Swarm = client.get("/swarm").await?;
        let level = match client.get::<Upgrade>("/shoal/upgrade").await {
            Err(error) if error.is_not_found() => None,
            answer => Level::from_version(&answer?.level),
        };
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
        // Another socket may be forwarded from anywhere.
        if client.remote().is_some() || *client.target() == Target::Unix(SOCKET_DEFAULT.into()) {
            logins.insert(manager.clone(), client.remote().cloned());
        }
        let context = context.map_or_else(
            || format!("shoal-{}", short_id(&swarm.id)),
            |context| context.name,
        );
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

    /// Writes a node's address into the context, brings roles up to date, and forgets nodes that were removed.
    pub(super) fn remember(&self, node: &Node, remote: &Remote) -> Result<(), CliError> {
        let known = self
            .nodes
            .iter()
            .filter_map(|node| Some((node, self.login(node)?)));
        let is_removed = |id: &str| self.logins.contains_key(id) && self.node(id).is_none();
        ContextStore::locate()?.update(&self.context, &self.swarm.id, |context| {
            context
                .machines
                .retain(|machine| !is_removed(&machine.node));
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
}
