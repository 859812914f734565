//! The command `shoal machine add`.

use std::net::{IpAddr, SocketAddr};

use serde_json::Value;
use shoal_protocol::docker_api::{Info, Node, NodeState};
use shoal_protocol::json::variant_name;
use shoal_protocol::spec::cluster::JoinRequest;
use shoal_protocol::token::Role;

use super::cluster::Cluster;
use super::firewall::{Firewall, explain_shut};
use super::host::{Host, read_facts};
use super::package::PackageArgs;
use super::shell::Shell;
use crate::client::{Client, Remote, SOCKET_DEFAULT, escape};
use crate::commands::{cluster_secret, node_loss};
use crate::error::CliError;
use crate::output::print;
use crate::table::printable;

/// Flags of `machine add`.
#[derive(Debug, clap::Args)]
#[command(
    after_long_help = "A machine that is a member already keeps its version; it is checked and remembered."
)]
pub(crate) struct AddArgs {
    /// Address at which other nodes reach the machine [default: that of its default route]
    #[arg(long, value_name = "IP|INTERFACE[:PORT]")]
    advertise_addr: Option<String>,
    /// Join as a manager, which is the default in a cluster of peers
    #[arg(long)]
    manager: bool,
    /// Join as a worker, which is the default in other clusters
    #[arg(long, conflicts_with = "manager")]
    worker: bool,
    /// Accept a machine that other nodes cannot connect to, as behind NAT
    #[arg(long)]
    outbound_only: bool,
    #[command(flatten)]
    packages: PackageArgs,
    /// The machines, as ssh reaches them; the user is root or may use sudo
    #[arg(required = true, value_name = "[USER@]HOST[:PORT]")]
    machines: Vec<Remote>,
}

/// Joins machines to the cluster. Stops at the first failure.
pub(super) async fn run(client: &Client, args: AddArgs) -> Result<(), CliError> {
    check_addresses(&args.machines, args.advertise_addr.as_deref())?;
    for remote in &args.machines {
        add(client, remote, &args).await?;
    }
    node_loss::mention(client, |_| true).await
}

/// Joins the other founders of a cluster of peers.
pub(super) async fn add_peers(
    client: &Client,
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
    run(client, args).await
}

/// Fails if several machines would advertise the same address.
pub(super) fn check_addresses(
    machines: &[Remote],
    advertise_addr: Option<&str>,
) -> Result<(), CliError> {
    let is_address =
        |text: &str| text.parse::<IpAddr>().is_ok() || text.parse::<SocketAddr>().is_ok();
    if machines.len() > 1 && advertise_addr.is_some_and(is_address) {
        return Err(CliError::Misused(
            "machines cannot share an --advertise-addr; name an interface, or add them one by one"
                .to_owned(),
        ));
    }
    Ok(())
}

async fn add(client: &Client, remote: &Remote, args: &AddArgs) -> Result<(), CliError> {
    let cluster = Cluster::read(client).await?;
    let mut host = Host::open(Some(remote)).await?;
    if host.facts.is_member() && cluster.node(&host.facts.node).is_none() {
        return Err(host.shell.error(
            "it is a member of another cluster, or was removed from this one, and was not changed; to end its tasks \
             and its membership, run 'shoal leave --force' on it, then add it again",
        ));
    }
    let managers = reachable_managers(&cluster, &mut host).await?;
    host.mention_kept_address(args.advertise_addr.as_deref());
    host.provision(&args.packages, cluster.level).await?;
    if !host.facts.is_member() {
        let is_manager =
            args.manager || !args.worker && cluster_secret::read(client).await?.is_some();
        let tokens = cluster.swarm.join_tokens.clone().unwrap_or_default();
        let request = JoinRequest {
            advertise_addr: args.advertise_addr.clone().unwrap_or_default(),
            remote_addrs: managers,
            join_token: if is_manager {
                tokens.manager
            } else {
                tokens.worker
            },
            ..JoinRequest::default()
        };
        let joined = host.daemon.post::<_, Value>("/swarm/join", &request).await;
        joined.map_err(|error| host.shell.error(format!("failed to join: {error}")))?;
        host.facts.node = host.daemon.get::<Info>("/info").await?.swarm.node_id;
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
        client
            .post::<_, Value>(
                &format!("{path}/update?version={}", node.version.index),
                &node.spec,
            )
            .await?;
    }
    cluster.remember(&node, remote)?;
    if !args.outbound_only {
        check_inbound(&cluster, &host, &node, args).await?;
    }
    host.mention_firewall(&[]);
    let role = variant_name(&node.spec.role);
    let Node {
        description,
        status,
        ..
    } = node;
    print(&printable(&format!(
        "{} is the {role} {}, at {}.\n",
        host.shell.name, description.hostname, status.addr
    )))
}

/// Returns the addresses of the managers that the machine can connect to. Fails if it can connect to none.
async fn reachable_managers(cluster: &Cluster, host: &mut Host) -> Result<Vec<String>, CliError> {
    let mut open = Vec::new();
    let mut shut = Vec::new();
    for node in cluster
        .nodes
        .iter()
        .filter(|node| node.status.state == NodeState::Ready)
    {
        let Some(address) = manager_address(node).filter(|_| node.id != host.facts.node) else {
            continue;
        };
        if is_open(&mut host.shell, address).await? {
            open.push(address.to_string());
        } else {
            let firewall = firewall_of(cluster, node).await;
            shut.push(explain_shut(
                &host.shell.name,
                &node.description.hostname,
                address,
                firewall.as_ref(),
            ));
        }
    }
    if open.is_empty() && !shut.is_empty() {
        return Err(CliError::Failed(format!(
            "{}\nThen run the same command again.",
            shut.join("\n")
        )));
    }
    shut.iter()
        .for_each(|text| eprintln!("WARNING: {}", printable(text)));
    Ok(open)
}

/// Fails unless another node, if possible the manager in use, can connect to the machine.
async fn check_inbound(
    cluster: &Cluster,
    host: &Host,
    node: &Node,
    args: &AddArgs,
) -> Result<(), CliError> {
    let others = cluster
        .nodes
        .iter()
        .filter(|other| other.id != node.id && other.status.state == NodeState::Ready);
    let others = others.filter_map(|other| Some((other, cluster.logins.get(&other.id)?)));
    let Some((other, login)) = others.min_by_key(|(other, _)| other.id != cluster.manager) else {
        host.shell
            .report("its port was not tried, as the ssh address of no other node is known");
        return Ok(());
    };
    let address = manager_address(node)
        .or_else(|| worker_address(node, args.advertise_addr.as_deref(), host));
    let address =
        address.ok_or_else(|| host.shell.error("the node has not reported an address"))?;
    if is_open(&mut Shell::open(login.as_ref()).await?, address).await? {
        host.shell
            .report(format!("TCP port {} is open both ways", address.port()));
        return Ok(());
    }
    Err(CliError::Failed(format!(
        "{}\nThe machine has joined. Run the same command again to check it, or with --outbound-only if it is behind NAT.",
        explain_shut(
            &other.description.hostname,
            &host.shell.name,
            address,
            host.facts.firewall.as_ref()
        )
    )))
}

fn manager_address(node: &Node) -> Option<SocketAddr> {
    node.manager_status.as_ref()?.addr.parse().ok()
}

/// The API tells a worker's address without the port.
fn worker_address(node: &Node, advertised: Option<&str>, host: &Host) -> Option<SocketAddr> {
    let with_port = advertised.filter(|text| text.parse::<IpAddr>().is_err());
    let port = with_port.and_then(|text| text.rsplit_once(':')?.1.parse().ok());
    Some(SocketAddr::new(
        node.status.addr.parse().ok()?,
        port.unwrap_or(host.facts.port),
    ))
}

async fn is_open(from: &mut Shell, address: SocketAddr) -> Result<bool, CliError> {
    Ok(from
        .request(
            "try a port",
            &format!("probe {} {}", address.ip(), address.port()),
        )
        .await?
        == "open")
}

/// Returns the firewall of a member, if the user can become root there.
async fn firewall_of(cluster: &Cluster, node: &Node) -> Option<Firewall> {
    let mut shell = Shell::open(cluster.logins.get(&node.id)?.as_ref())
        .await
        .ok()?;
    shell.become_root().await.ok()?;
    read_facts(&mut shell, SOCKET_DEFAULT).await.ok()?.firewall
}
