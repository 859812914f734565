//! The command `shoal machine init`.

use shoal_protocol::docker_api::{Info, LocalNodeState, Swarm};
use shoal_protocol::spec::cluster::InitRequest;

use super::host::Host;
use super::package::PackageArgs;
use crate::client::Remote;
use crate::commands::context::select;
use crate::context::{ContextStore, KnownMachine, name_taken, parse_name};
use crate::error::CliError;
use crate::output::print;

/// Flags of `machine init`.
#[derive(Debug, clap::Args)]
#[command(
    after_long_help = "If the machine is a manager already, it keeps its version and its cluster is remembered."
)]
pub(crate) struct InitArgs {
    /// Address at which other nodes reach the machine [default: that of its default route]
    #[arg(long, value_name = "IP|INTERFACE[:PORT]")]
    advertise_addr: Option<String>,
    /// Name of the context
    #[arg(long, default_value = "shoal", value_parser = parse_name)]
    name: String,
    #[command(flatten)]
    packages: PackageArgs,
    /// The machine, as ssh reaches it; the user is root or may use sudo
    #[arg(value_name = "[USER@]HOST[:PORT]")]
    machine: Remote,
}

/// Makes a machine the first manager of a cluster.
pub(super) async fn run(args: InitArgs) -> Result<(), CliError> {
    let store = ContextStore::locate()?;
    let mut host = Host::open(Some(&args.machine)).await?;
    if !host.facts.is_member() && store.is_taken(&args.name) {
        return Err(name_taken(&args.name));
    }
    host.mention_kept_address(args.advertise_addr.as_deref());
    host.provision(&args.packages, None).await?;
    let is_new = host
        .daemon
        .get::<Info>("/info")
        .await?
        .swarm
        .local_node_state
        == LocalNodeState::Inactive;
    if is_new {
        let request = InitRequest {
            advertise_addr: args.advertise_addr.unwrap_or_default(),
            ..InitRequest::default()
        };
        host.daemon
            .post::<_, String>("/swarm/init", &request)
            .await
            .map_err(|error| host.shell.error(error))?;
    }
    let info = host.daemon.get::<Info>("/info").await?.swarm;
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
        host: args.machine.to_string(),
        manager: true,
    };
    store.update(&args.name, &swarm.id, |context| context.remember(machine))?;
    host.mention_firewall(&[host.facts.port]);
    let cluster = if is_new { "a new" } else { "an existing" };
    print(&format!(
        "{name} is a manager of {cluster} cluster, at {}.\n",
        info.node_addr
    ))?;
    select(&store, &args.name)
}
