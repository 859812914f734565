//! Compares a published port with HAProxy in TCP mode, which balances over the same tasks on the same node, and with
//! direct connections to the tasks. A port whose tasks are all on another node encrypts the hop, so its peer is a pair
//! of HAProxies with TLS between them. All clients run on the node that they connect to.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use shoal_tests::http;
use shoal_tests::lab::{Guard, IMAGE, Lab, LabConfig, Node};
use shoal_tests::wait::wait_until;

use crate::failover::PORT;
use crate::haproxy::{HaProxy, Tls};
use crate::selection::Selection;
use crate::throughput::{LIMIT, Peers, Route, compare};
use crate::{LabArgs, Printer, load_average};

/// Port of HAProxy for clients, and for the HAProxy of the other node.
const PEER_PORT: u16 = 8090;
const PEER_TLS_PORT: u16 = 8443;

/// Number of tasks behind the port.
const REPLICAS: usize = 2;

const PEERS: [Peers; 3] = [
    ("ingress", &["haproxy"]),
    ("bare", &["haproxy"]),
    ("tunnel", &["haproxy-tls"]),
];

/// Measures the selected ways and prints their rates with the ratio to HAProxy.
pub(crate) fn ingress(printer: &Printer, args: &LabArgs, selection: &Selection) -> Result<()> {
    let lab = Guard(Lab::create(
        LabConfig::new(&args.dir, 2, args.driver)?.with_roles(),
    )?);
    lab.form()?;
    lab.load_image()?;
    let (node, other) = (lab.node(1), lab.node(2));
    have_many_ports(node)?;
    have_many_ports(other)?;

    let create = format!(
        "service create --name http --constraint node.hostname==n1 --replicas {REPLICAS} -p {PORT}:80 {IMAGE}"
    );
    node.shoal().ok(&Vec::from_iter(create.split(' ')))?;
    let tasks = task_addresses(node)?;

    let hop = SocketAddr::new(node.address(), PEER_TLS_PORT);
    let _proxies = [
        start_haproxy(node, PEER_PORT, &tasks, Tls::None)?,
        start_haproxy(node, PEER_TLS_PORT, &tasks, Tls::FromClients)?,
        start_haproxy(other, PEER_PORT, &[hop], Tls::ToServers)?,
    ];

    let ways = vec![
        through("ingress", node, PORT),
        through("haproxy", node, PEER_PORT),
        Route {
            name: "bare",
            namespace: node.namespace(),
            addresses: tasks,
        },
        through("tunnel", other, PORT),
        through("haproxy-tls", other, PEER_PORT),
    ];
    compare(printer, ways, &PEERS, selection)?;

    let congestion = fs::read_to_string("/proc/sys/net/ipv4/tcp_congestion_control")?;
    eprintln!(
        "load average {}, congestion control {}",
        load_average(),
        congestion.trim()
    );
    Ok(())
}

fn through(name: &'static str, node: Node<'_>, port: u16) -> Route {
    Route {
        name,
        namespace: node.namespace(),
        addresses: vec![(node.address(), port).into()],
    }
}

fn start_haproxy(node: Node<'_>, port: u16, servers: &[SocketAddr], tls: Tls) -> Result<HaProxy> {
    let bind = SocketAddr::new(node.address(), port);
    HaProxy::start(node.namespace().as_deref(), &node.dir(), bind, servers, tls)
}

/// Waits until all tasks run on a node. Returns the addresses on which they listen.
pub(crate) fn task_addresses(node: Node<'_>) -> Result<Vec<SocketAddr>> {
    let mut addresses = Vec::new();
    wait_until("the tasks run", LIMIT, || {
        let pids: Vec<i32> = node
            .tasks()
            .values()
            .filter_map(|pids| pids.first().copied())
            .collect();
        addresses = pids
            .into_iter()
            .filter_map(|pid| address_of(pid).ok())
            .map(|address| (address, 80).into())
            .collect();
        Ok(addresses.len() == REPLICAS)
    })?;
    Ok(addresses)
}

fn address_of(pid: i32) -> Result<IpAddr> {
    let namespace = PathBuf::from(format!("/proc/{pid}/ns/net"));
    let output = http::in_namespace(Some(&namespace), || {
        Command::new("ip")
            .args(["-4", "-o", "addr", "show", "scope", "global"])
            .output()
            .context("run ip")
    })?;
    let text = String::from_utf8_lossy_owned(output.stdout);
    let address = text
        .split_whitespace()
        .skip_while(|word| *word != "inet")
        .nth(1)
        .context("no address")?;
    Ok(address.split('/').next().unwrap_or_default().parse()?)
}

/// Lets a node's namespace use all ports and reuse them soon. Otherwise the number of free ports would limit the rate
/// of new connections, not the forwarding that is measured.
fn have_many_ports(node: Node<'_>) -> Result<()> {
    http::in_namespace(node.namespace().as_deref(), || {
        fs::write("/proc/sys/net/ipv4/ip_local_port_range", "1024 65535")?;
        fs::write("/proc/sys/net/ipv4/tcp_tw_reuse", "1")?;
        Ok(())
    })
}
