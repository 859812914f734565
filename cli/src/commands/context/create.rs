//! The command `shoal context create`.

use shoal_protocol::docker_api::{Info, Node};

use crate::client::{Client, Remote, Target};
use crate::context::{ContextStore, KnownMachine, parse_name};
use crate::error::CliError;
use crate::output::print;
use crate::table::printable;

/// Flags of `context create`.
#[derive(Debug, clap::Args)]
#[command(
    after_long_help = "A machine that does not respond is skipped with a warning. Run the command again to add \
                       machines."
)]
pub(crate) struct CreateArgs {
    /// Name of the context
    #[arg(value_parser = parse_name)]
    name: String,
    /// Machines of the cluster, a manager among them; the user is root or in the group shoal
    #[arg(required = true, value_name = "[USER@]HOST[:PORT]")]
    machines: Vec<Remote>,
}

/// Queries each machine for its node and cluster, and saves them as a context.
pub(super) async fn run(store: &ContextStore, args: CreateArgs) -> Result<(), CliError> {
    let name = &args.name;
    let mut machines = Vec::new();
    let mut cluster: Option<(String, Vec<Node>)> = None;
    for remote in &args.machines {
        let client = Client::new(Target::Ssh(remote.clone()));
        let info = match client.get::<Info>("/info").await {
            Ok(info) => info.swarm,
            Err(error) => {
                eprintln!("WARNING: {}", printable(&error.to_string()));
                continue;
            }
        };

        if cluster.is_none()
            && let Some(swarm) = info.cluster
        {
            cluster = Some((swarm.id, client.get("/nodes").await?));
        }
        machines.push(KnownMachine {
            node: info.node_id,
            host: remote.to_string(),
            manager: info.control_available,
        });
    }

    let Some((cluster, nodes)) = cluster else {
        return Err(CliError::Failed(
            "none of these machines responds as a manager; name one, or run 'shoal machine init' to start a cluster"
                .to_owned(),
        ));
    };
    for KnownMachine { node: id, host, .. } in &machines {
        if !nodes.iter().any(|node| node.id == *id) {
            return Err(CliError::Failed(format!(
                "{host} is locked, or is not in the cluster of the others; leave it out"
            )));
        }
    }
    if store.is_taken(name) && store.load(name)?.cluster != cluster {
        return Err(CliError::Failed(format!(
            "the context '{name}' refers to another cluster; choose another name, or run 'shoal context rm {name}'"
        )));
    }

    store.update(name, &cluster, |context| {
        for machine in machines {
            context.remember(machine);
        }
    })?;
    print(&format!("{name}\n"))?;
    super::select(store, name)
}
