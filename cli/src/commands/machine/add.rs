//! The command `shoal machine add`.

use std::net::{IpAddr, SocketAddr};

use serde_json::Value;
use shoal_protocol::credentials::token::Role;
use shoal_protocol::docker_api::{Info, KnownVolume, Node, NodeState};
use shoal_protocol::json::variant_name;
use shoal_protocol::spec::cluster::JoinRequest;

use super::cluster::Cluster;
use super::host::Host;
use super::openings::Openings;
use super::package::PackageArgs;
use super::reachability::{check_inbound, private_address, reachable_managers};
use crate::client::{Client, Remote, escape};
use crate::commands::cluster::node_loss;
use crate::error::CliError;
use crate::output::print;
use crate::table::printable;

/// Flags of `machine add`.
#[derive(Debug, clap::Args)]
#[command(
    after_long_help = "A machine that is a member already keeps its version; it is checked and remembered."
)]
pub(crate) struct AddArgs {
    /// Address at which other nodes reach the machine [default: its address in the managers' private network, or that
    /// of its default route]
    #[arg(long, value_name = "IP|INTERFACE[:PORT]")]
    advertise_addr: Option<String>,
    /// Join as a manager, which is the default; promote a machine that is a worker already
    #[arg(long)]
    manager: bool,
    /// Join as a worker, which gets only the secrets of its own tasks
    #[arg(long, conflicts_with = "manager")]
    worker: bool,
    /// Accept a machine that other nodes cannot connect to, as behind NAT
    #[arg(long)]
    outbound_only: bool,
    #[command(flatten)]
    packages: PackageArgs,
    /// ssh addresses of the machines; the user is root or may use sudo
    #[arg(required = true, value_name = "[USER@]HOST[:PORT]")]
    machines: Vec<Remote>,
}

/// Joins machines to the cluster. Stops at the first failure.
pub(super) async fn run(client: &Client, args: AddArgs) -> Result<(), CliError> {
    check_addresses(&args.machines, args.advertise_addr.as_deref())?;
    add_all(client, None, &args).await
}

/// Joins the remaining machines of `machine init` to a new cluster of peers.
pub(super) async fn add_peers(
    client: &Client,
    first: (Remote, Host),
    machines: Vec<Remote>,
    advertise_addr: Option<String>,
    packages: PackageArgs,
) -> Result<(), CliError> {
    let args = AddArgs {
        advertise_addr,
        manager: false,
        worker: false,
        outbound_only: false,
        packages,
        machines,
    };
    add_all(client, Some(first), &args).await
}

/// Fails if several machines would advertise the same address.
pub(super) fn check_addresses(
    machines: &[Remote],
    advertise_addr: Option<&str>,
) -> Result<(), CliError> {
    if machines.len() > 1 && advertise_addr.is_some_and(is_ip_address) {
        return Err(CliError::Misused(
            "machines cannot share an --advertise-addr; name an interface, or add them one by one"
                .to_owned(),
        ));
    }
    Ok(())
}

/// Reports whether an `--advertise-addr` is an IP address, with or without a port, rather than an interface.
fn is_ip_address(text: &str) -> bool {
    text.parse::<IpAddr>().is_ok() || text.parse::<SocketAddr>().is_ok()
}

/// Inspects all machines before it changes any, so that the first firewall advice covers them all.
async fn add_all(
    client: &Client,
    first: Option<(Remote, Host)>,
    args: &AddArgs,
) -> Result<(), CliError> {
    let cluster = Cluster::read(client).await?;
    let mut hosts = Vec::from_iter(first);
    let already_joined = hosts.len();
    for remote in &args.machines {
        hosts.push((remote.clone(), Host::open(Some(remote)).await?));
    }
    let openings = Openings::plan(&cluster, &mut hosts, args.outbound_only).await?;

    for (remote, host) in hosts.into_iter().skip(already_joined) {
        add(client, &openings, &remote, host, args).await?;
    }

    openings.mention();
    node_loss::mention(client, |_| true).await
}

async fn add(
    client: &Client,
    openings: &Openings,
    remote: &Remote,
    mut host: Host,
    args: &AddArgs,
) -> Result<(), CliError> {
    let cluster = Cluster::read(client).await?;
    if host.facts.is_member() && cluster.node(&host.facts.node).is_none() {
        return Err(host.shell.error(
            "it is a member of another cluster, or was removed from this one, and was not changed; to stop its \
             tasks and end its membership, run 'shoal leave --force' on it, then add it again",
        ));
    }

    let managers = reachable_managers(&cluster, openings, &mut host).await?;
    host.mention_kept_address(args.advertise_addr.as_deref());
    host.provision(&args.packages, Some(cluster.level)).await?;
    if !host.facts.is_member() {
        join(&cluster, &mut host, managers, args).await?;
    }

    let path = format!("/nodes/{}", escape(&host.facts.node));
    host.wait(async || {
        let status = client.get::<Node>(&path).await?.status;
        let is_ready = status.state == NodeState::Ready && !status.addr.is_empty();
        Ok((!is_ready).then(|| format!("the node is {}", variant_name(&status.state))))
    })
    .await?;

    let mut node: Node = client.get(&path).await?;
    if args.manager && node.spec.role == Role::Worker {
        node.spec.role = Role::Manager;
        let update_path = format!("{path}/update?version={}", node.version.index);
        client.post::<_, Value>(&update_path, &node.spec).await?;
    }
    cluster.remember(&node, remote)?;
    mention_former_nodes(client, &cluster, &host, &node, remote).await?;

    if !args.outbound_only {
        check_inbound(
            &cluster,
            openings,
            &host,
            &node,
            remote,
            args.advertise_addr.as_deref(),
        )
        .await?;
    }

    let role = variant_name(&node.spec.role);
    print(&printable(&format!(
        "{} is the {role} {}, at {}.\n",
        host.shell.name, node.description.hostname, node.status.addr
    )))
}

/// Joins a machine to the cluster through `managers`, and records its node ID in its facts.
async fn join(
    cluster: &Cluster,
    host: &mut Host,
    managers: Vec<String>,
    args: &AddArgs,
) -> Result<(), CliError> {
    let tokens = cluster.swarm.join_tokens.clone().unwrap_or_default();
    let join_token = if args.worker {
        tokens.worker
    } else {
        tokens.manager
    };
    let advertise_addr = match &args.advertise_addr {
        Some(given) => Some(given.clone()),
        None => private_address(host, &managers).await?,
    };

    let request = JoinRequest {
        advertise_addr: advertise_addr.unwrap_or_default(),
        remote_addrs: managers,
        join_token,
        ..JoinRequest::default()
    };
    let joined = host.daemon.post::<_, Value>("/swarm/join", &request).await;
    joined.map_err(|error| host.shell.error(format!("failed to join: {error}")))?;

    host.facts.node = host.daemon.get::<Info>("/info").await?.swarm.node_id;
    Ok(())
}

/// Reports the nodes that this machine was before it was reinstalled. They are not removed: two machines may share a
/// name, and a removal cannot be undone.
async fn mention_former_nodes(
    client: &Client,
    cluster: &Cluster,
    host: &Host,
    node: &Node,
    remote: &Remote,
) -> Result<(), CliError> {
    let mut former: Vec<Node> = client.get("/nodes").await?;
    former.retain(|other| {
        let is_same_machine = other.description.hostname == node.description.hostname
            || cluster.login(other) == Some(remote);
        is_same_machine && other.id != node.id && other.status.state != NodeState::Ready
    });

    for Node { id, .. } in former {
        host.shell.report(format!(
            "it seems to have been reinstalled: its former node {id} is still listed"
        ));

        let volumes: Vec<KnownVolume> = client.get("/shoal/data").await?;
        for KnownVolume { name, outage, .. } in volumes.iter().filter(|volume| volume.node_id == id)
        {
            let separator = if outage.is_empty() { "" } else { ": " };
            host.shell.report(format!(
                "volume {name} was on that node's disk{separator}{outage}"
            ));
        }

        host.shell
            .report(format!("to forget that node, run 'shoal node rm {id}'"));
    }
    Ok(())
}
