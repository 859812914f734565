//! Tries the TCP port between a new machine and the cluster, and finds the addresses by which they reach each other.

use std::net::{IpAddr, SocketAddr};

use shoal_protocol::docker_api::{Node, NodeState};

use super::cluster::Cluster;
use super::facts::Facts;
use super::firewall::explain_shut;
use super::host::{Host, read_facts};
use super::shell::Shell;
use crate::client::{Remote, SOCKET_DEFAULT};
use crate::error::CliError;
use crate::table::printable;

/// Returns the addresses of the managers that the machine can connect to. Fails if it can connect to none.
pub(super) async fn reachable_managers(
    cluster: &Cluster,
    host: &mut Host,
) -> Result<Vec<String>, CliError> {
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
        if let Some(address) = find_open(&mut host.shell, address, cluster.login(node)).await? {
            open.push(address);
        } else {
            let facts = facts_of(cluster, node)
                .await
                .unwrap_or_else(|| Facts::parse(""));
            shut.push(explain_shut(
                &host.shell.name,
                &node.description.hostname,
                address,
                facts.firewall.as_ref(),
                facts.wireguard_port,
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

/// Returns the machine's address in the private network by which it reaches the managers, unless it would advertise
/// that one anyway, or its configuration names one.
pub(super) async fn private_address(
    host: &mut Host,
    managers: &[String],
) -> Result<Option<String>, CliError> {
    let mut addresses = managers
        .iter()
        .filter_map(|text| text.parse::<SocketAddr>().ok());
    let manager = addresses.find(|address| is_private(address.ip()));
    let Some(manager) = manager.filter(|_| !host.facts.has_advertise_addr) else {
        return Ok(None);
    };

    let request = format!("address_towards {}", manager.ip());
    let address = host.shell.request("look at the routes", &request).await?;
    if !address.parse().is_ok_and(is_private) {
        return Ok(None);
    }
    host.shell.report(format!(
        "it advertises {address}, in the managers' private network"
    ));
    Ok(Some(address))
}

/// Sources: RFC 1918; RFC 6598, whose range Tailscale uses; RFC 4193.
fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => {
            address.is_private() || matches!(address.octets(), [100, 64..=127, ..])
        }
        IpAddr::V6(address) => address.is_unique_local(),
    }
}

/// Fails unless another node, if possible the manager in use, can connect to the machine.
pub(super) async fn check_inbound(
    cluster: &Cluster,
    host: &Host,
    node: &Node,
    remote: &Remote,
    advertise_addr: Option<&str>,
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
    let address = manager_address(node).or_else(|| worker_address(node, advertise_addr, host));
    let address =
        address.ok_or_else(|| host.shell.error("the node has not reported an address"))?;
    let mut shell = Shell::open(login.as_ref()).await?;
    if find_open(&mut shell, address, Some(remote))
        .await?
        .is_some()
    {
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
            host.facts.firewall.as_ref(),
            host.facts.wireguard_port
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

/// Returns the `HOST:PORT` by which a shell's machine can connect to a node. Behind 1:1 NAT a node advertises a private
/// address, and the public one is that by which ssh reaches it.
async fn find_open(
    from: &mut Shell,
    advertised: SocketAddr,
    login: Option<&Remote>,
) -> Result<Option<String>, CliError> {
    let port = advertised.port();
    if is_open(from, &advertised.ip().to_string(), port).await? {
        return Ok(Some(advertised.to_string()));
    }

    let Some(login) = login else { return Ok(None) };
    let Some(host) = login.real_host().await else {
        return Ok(None);
    };
    // A login by loopback goes through a tunnel, and says nothing about the machine's address.
    let public = match host.parse::<IpAddr>() {
        Ok(ip) if ip.is_loopback() || ip == advertised.ip() => return Ok(None),
        Ok(ip) => SocketAddr::new(ip, port).to_string(),
        Err(_) if host == "localhost" => return Ok(None),
        Err(_) => format!("{host}:{port}"),
    };
    Ok(is_open(from, &host, port).await?.then_some(public))
}

async fn is_open(from: &mut Shell, host: &str, port: u16) -> Result<bool, CliError> {
    Ok(from
        .request("try a port", &format!("probe {host} {port}"))
        .await?
        == "open")
}

/// Returns the facts of a member, if the user can become root there.
async fn facts_of(cluster: &Cluster, node: &Node) -> Option<Facts> {
    let mut shell = Shell::open(cluster.logins.get(&node.id)?.as_ref())
        .await
        .ok()?;
    shell.become_root().await.ok()?;
    read_facts(&mut shell, SOCKET_DEFAULT).await.ok()
}
