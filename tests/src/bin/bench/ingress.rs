//! Compares a published port with HAProxy in TCP mode, which balances over the same tasks on the same node, and with
//! direct connections to the tasks. Also measures a port whose tasks are all on another node. All clients run on the
//! node that they connect to.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};
use shoal_tests::http;
use shoal_tests::lab::{Guard, IMAGE, Lab, LabConfig, Node};
use shoal_tests::wait::wait_until;

use super::failover::PORT;
use super::{LabArgs, Printer, load_average};
use crate::throughput::{Kind, LIMIT, ROUNDS, Route, compare, wait_open};

/// Port of HAProxy.
const PEER_PORT: u16 = 8090;

/// Number of tasks behind the port.
const REPLICAS: &str = "2";

/// Measures all ways and prints their rates with the ratio to HAProxy.
pub(crate) fn ingress(printer: &Printer, args: &LabArgs) -> Result<()> {
    let lab = Guard(Lab::create(
        LabConfig::new(&args.dir, 2, args.driver)?.with_roles(),
    )?);
    lab.form()?;
    lab.load_image()?;
    let node = lab.node(1);
    let other = lab.node(2);
    let ports = format!("{PORT}:80");
    let place = [
        "--constraint",
        "node.hostname==n1",
        "--replicas",
        REPLICAS,
        "-p",
        &ports,
    ];
    node.shoal().ok(&[
        &["service", "create", "--name", "http"],
        &place[..],
        &[IMAGE],
    ]
    .concat())?;
    let tasks = task_addresses(node)?;
    for node in [node, other] {
        have_many_ports(node)?;
    }
    let proxy = Proxy::start(node, &args.dir, &tasks)?;
    let through = |node: Node<'_>, port| Route {
        name: "",
        namespace: node.namespace(),
        addresses: vec![(node.address(), port).into()],
    };
    let ways = [
        Route {
            name: "ingress",
            ..through(node, PORT)
        },
        Route {
            name: "haproxy",
            ..through(node, PEER_PORT)
        },
        Route {
            name: "bare",
            namespace: node.namespace(),
            addresses: tasks,
        },
        Route {
            name: "tunnel",
            ..through(other, PORT)
        },
    ];
    wait_open(&ways)?;
    for kind in [Kind::New, Kind::Kept, Kind::Bulk] {
        let rates = compare(&ways, kind)?;
        for (way, rate) in ways.iter().zip(&rates) {
            let name = format!("{}-{}", way.name, kind.name());
            let peer = (way.name != "haproxy").then_some(rates[1]);
            printer.against("HAProxy", &name, *rate, kind.unit(), ROUNDS, peer);
        }
    }
    let congestion = fs::read_to_string("/proc/sys/net/ipv4/tcp_congestion_control")?;
    eprintln!(
        "load average {}, congestion control {}",
        load_average(),
        congestion.trim()
    );
    proxy.stop()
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
        Ok(addresses.len().to_string() == REPLICAS)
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
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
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

/// A running HAProxy.
pub(crate) struct Proxy {
    child: Child,
}

impl Proxy {
    fn start(node: Node<'_>, dir: &Path, tasks: &[SocketAddr]) -> Result<Self> {
        Self::start_in(
            node.namespace().as_deref(),
            (node.address(), PEER_PORT).into(),
            dir,
            tasks,
        )
    }

    /// Starts it at an address in a network namespace, with its configuration in `dir`.
    pub(crate) fn start_in(
        namespace: Option<&Path>,
        bind: SocketAddr,
        dir: &Path,
        tasks: &[SocketAddr],
    ) -> Result<Self> {
        let servers = tasks
            .iter()
            .enumerate()
            .map(|(index, task)| format!("  server task{index} {task}\n"));
        let config = format!(
            "global\n  nbthread 2\n  maxconn 8192\ndefaults\n  mode tcp\n  timeout connect 3s\n  timeout client 1m\n  timeout server 1m\n\
             frontend published\n  bind {bind}\n  default_backend tasks\nbackend tasks\n  balance random(2)\n{}",
            servers.collect::<String>()
        );
        let path = dir.join("haproxy.cfg");
        fs::write(&path, config)?;
        let child = http::in_namespace(namespace, || {
            // In its own session, as the daemon is, because the kernel first divides the CPU time among sessions.
            let haproxy = ["haproxy", "-db", "-f"];
            let command = Command::new("setsid")
                .args(haproxy)
                .arg(&path)
                .stdout(Stdio::null())
                .spawn();
            command.context("failed to start haproxy: install the Debian package 'haproxy'")
        })?;
        Ok(Self { child })
    }

    fn stop(mut self) -> Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
