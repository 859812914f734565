//! Probes the TCP port between a new machine and the cluster, and finds the addresses at which they reach each other.

use std::net::{IpAddr, SocketAddr};

use shoal_protocol::docker_api::{Node, NodeState};

use super::cluster::Cluster;
use super::host::Host;
use super::openings::{Openings, is_private};
use super::shell::Shell;
use crate::client::Remote;
use crate::error::CliError;
use crate::table::printable;

/// Returns the addresses of the managers that the machine can connect to. Fails if it can connect to none.
pub(super) async fn reachable_managers(
    cluster: &Cluster,
    openings: &Openings,
    host: &mut Host,
) -> Result<Vec<String>, CliError> {
    let ready_nodes: Vec<&Node> = cluster
        .nodes
        .iter()
        .filter(|node| node.status.state == NodeState::Ready && node.id != host.facts.node)
        .collect();

    let mut open = Vec::new();
    let mut advice = Vec::new();
    let mut explained = Vec::new();
    for node in &ready_nodes {
        let Some(address) = manager_address(node) else {
            continue;
        };
        if let Some(address) = find_open(&mut host.shell, address, cluster.login(node)).await? {
            open.push(address);
        } else {
            let opening = openings.of_member(cluster, node).await;
            advice.push(opening.explain_shut(&host.shell.name, address));
            explained.push(opening.name);
        }
    }
    if advice.is_empty() {
        return Ok(open);
    }

    // Workers are not probed, as they may be behind NAT. If a manager allows only known nodes, assume that they do too.
    for node in &ready_nodes {
        if node.manager_status.is_none() {
            let opening = openings.of_member(cluster, node).await;
            advice.extend(opening.remedy());
            explained.push(opening.name);
        }
    }

    if open.is_empty() {
        advice.extend(openings.remedies(&explained));
        return Err(CliError::Failed(format!(
            "{}\nThen run the same command again. If {} is behind NAT, use 'shoal machine add --outbound-only'.",
            advice.join("\n"),
            host.shell.name
        )));
    }

    for text in advice {
        eprintln!("WARNING: {}", printable(&text));
    }
    Ok(open)
}

/// Returns the machine's address in the private network through which it reaches the managers, unless it would
/// advertise that address anyway, or its configuration sets one.
pub(super) async fn private_address(
    host: &mut Host,
    managers: &[String],
) -> Result<Option<String>, CliError> {
    if host.facts.has_advertise_addr {
        return Ok(None);
    }
    let mut addresses = managers
        .iter()
        .filter_map(|text| text.parse::<SocketAddr>().ok());
    let Some(manager) = addresses.find(|address| is_private(address.ip())) else {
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

/// Fails unless another node, preferably the manager in use, can connect to the machine.
pub(super) async fn check_inbound(
    cluster: &Cluster,
    openings: &Openings,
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
            .report("its port was not probed, because no other node's ssh address is known");
        return Ok(());
    };

    let address = manager_address(node).or_else(|| worker_address(node, advertise_addr, host));
    let address =
        address.ok_or_else(|| host.shell.error("the node has not reported an address"))?;

    let mut shell = Shell::open(login.as_ref()).await?;
    let open_address = find_open(&mut shell, address, Some(remote)).await?;
    if open_address.is_some() {
        host.shell
            .report(format!("TCP port {} is open both ways", address.port()));
        return Ok(());
    }

    let opening = openings.of_host(host);
    let mut advice = vec![opening.explain_shut(&other.description.hostname, address)];
    advice.extend(openings.remedies(std::slice::from_ref(&opening.name)));
    Err(CliError::Failed(format!(
        "{}\nThe machine has joined. Run the same command again to check it, or with --outbound-only if it is \
         behind NAT.",
        advice.join("\n")
    )))
}

fn manager_address(node: &Node) -> Option<SocketAddr> {
    node.manager_status.as_ref()?.addr.parse().ok()
}

/// Returns a worker's address. The API reports it without the port.
fn worker_address(node: &Node, advertised: Option<&str>, host: &Host) -> Option<SocketAddr> {
    let with_port = advertised.filter(|text| text.parse::<IpAddr>().is_err());
    let port = with_port.and_then(|text| text.rsplit_once(':')?.1.parse().ok());
    Some(SocketAddr::new(
        node.status.addr.parse().ok()?,
        port.unwrap_or(host.facts.port),
    ))
}

/// Returns the `HOST:PORT` at which a shell's machine can connect to a node. Behind 1:1 NAT a node advertises a private
/// address; its public address is the one that ssh connects to.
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
    let output = from
        .request("try a port", &format!("probe {host} {port}"))
        .await?;
    Ok(output == "open")
}
