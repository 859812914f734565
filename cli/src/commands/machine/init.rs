//! The command `shoal machine init`.

use std::collections::BTreeSet;

use shoal_protocol::docker_api::{Info, LocalNodeState, Swarm};
use shoal_protocol::network::subnet::Subnet;
use shoal_protocol::object::network::POOL_PREFIX;
use shoal_protocol::spec::cluster::InitRequest;

use super::add;
use super::firewall::Sources;
use super::host::Host;
use super::package::PackageArgs;
use crate::client::{Client, Remote, Target};
use crate::commands::context::select;
use crate::commands::swarm::cluster_secret;
use crate::context::{ContextStore, KnownMachine, name_taken, parse_name};
use crate::error::CliError;
use crate::output::print;

/// Flags of `machine init`.
#[derive(Debug, clap::Args)]
#[command(
    after_long_help = "Several machines make a cluster of peers, in which all are managers. If the first machine is a \
        manager already, it keeps its version and its cluster is remembered."
)]
pub(crate) struct InitArgs {
    /// Address at which other nodes reach the machine [default: that of its default route]
    #[arg(long, value_name = "IP|INTERFACE[:PORT]")]
    advertise_addr: Option<String>,
    /// Addresses for the cluster's networks (may be repeated) [default: 10.248.0.0/13]
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    default_addr_pool: Vec<Subnet>,
    /// Name of the context
    #[arg(long, default_value = "shoal", value_parser = parse_name)]
    name: String,
    #[command(flatten)]
    packages: PackageArgs,
    /// ssh addresses of the machines; the user is root or may use sudo
    #[arg(required = true, value_name = "[USER@]HOST[:PORT]")]
    machines: Vec<Remote>,
}

/// Makes the first machine a manager of a cluster, and the others its peers.
pub(super) async fn run(args: InitArgs) -> Result<(), CliError> {
    add::check_addresses(&args.machines, args.advertise_addr.as_deref())?;
    let Some((first, others)) = args.machines.split_first() else {
        return Ok(());
    };

    let host = init_first(first, &args).await?;
    if others.is_empty() {
        host.opening(Sources::Nodes(BTreeSet::new())).mention();
        return Ok(());
    }

    let client = Client::new(Target::Context(args.name));
    if cluster_secret::read(&client).await?.is_none() {
        cluster_secret::rotate(&client).await?;
    }

    let first = (first.clone(), host);
    add::add_peers(
        &client,
        first,
        others.to_vec(),
        args.advertise_addr,
        args.packages,
    )
    .await
}

async fn init_first(machine: &Remote, args: &InitArgs) -> Result<Host, CliError> {
    let store = ContextStore::locate()?;
    let mut host = Host::open(Some(machine)).await?;
    if !host.facts.is_member() && store.is_taken(&args.name) {
        return Err(name_taken(&args.name));
    }

    host.mention_kept_address(args.advertise_addr.as_deref());
    host.provision(&args.packages, None).await?;

    let state = host
        .daemon
        .get::<Info>("/info")
        .await?
        .swarm
        .local_node_state;
    let is_new = state == LocalNodeState::Inactive;
    if is_new {
        bootstrap(&host, args).await?;
    } else if !args.default_addr_pool.is_empty() {
        host.shell
            .report("an existing cluster keeps its pool of addresses");
    }

    let info = host.daemon.get::<Info>("/info").await?.swarm;
    host.facts.node.clone_from(&info.node_id);
    let name = &host.shell.name;
    if info.local_node_state == LocalNodeState::Active && !info.control_available {
        return Err(host.shell.error(format!(
            "it is a worker of a cluster; name a manager of that cluster, or run 'shoal -H ssh://{name} leave' first"
        )));
    }

    let swarm: Swarm = host
        .daemon
        .get("/swarm")
        .await
        .map_err(|error| host.shell.error(error))?;
    let machine = KnownMachine {
        node: info.node_id,
        host: machine.to_string(),
        manager: true,
    };
    store.update(&args.name, &swarm.id, |context| context.remember(machine))?;

    let cluster = if is_new { "a new" } else { "an existing" };
    print(&format!(
        "{name} is a manager of {cluster} cluster, at {}.\n",
        info.node_addr
    ))?;
    select(&store, &args.name)?;
    Ok(host)
}

/// Starts a new cluster on the machine.
async fn bootstrap(host: &Host, args: &InitArgs) -> Result<(), CliError> {
    let request = InitRequest {
        advertise_addr: args.advertise_addr.clone().unwrap_or_default(),
        default_addr_pool: args
            .default_addr_pool
            .iter()
            .map(Subnet::to_string)
            .collect(),
        subnet_size: POOL_PREFIX.into(),
        ..InitRequest::default()
    };

    host.daemon
        .post::<_, String>("/swarm/init", &request)
        .await
        .map_err(|error| host.shell.error(error))?;
    Ok(())
}
