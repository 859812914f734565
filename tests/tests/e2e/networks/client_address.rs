//! The address with which a client of a published port appears to a task, and the way out that a port must not open.

use std::fs;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use serde_json::json;
use shoal_control::network::client_address::stand_ins;
use shoal_tests::always;
use shoal_tests::http::{self, in_namespace};
use shoal_tests::lab::{Driver, IMAGE, Lab, network};
use shoal_tests::shoal::text;
use shoal_tests::wait::{wait_for, wait_until};

use crate::containers::leftovers::output;
use crate::networks::overlay::{namespace, object};
use crate::{CREATE, WAIT, check, cluster};

/// Timeout of an attempt that is repeated or expected to fail.
const LIMIT: Duration = Duration::from_secs(1);

/// The port in a task's namespace on which the test itself listens.
const TARGET: u16 = 7000;

/// A public address of the lab's clients. The nodes reach it by their default route.
const STRANGER: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 9);

/// Each service with its network, and the first of its two ports. The second one is in host mode.
const SERVICES: [(&str, &str, u16); 4] = [
    ("plain", "bridge", 8000),
    ("linked", "outer", 8010),
    ("shut", "inner", 8020),
    ("both", "dual", 8030),
];

/// A task on node 2, with sockets on its target port.
struct Server {
    namespace: PathBuf,
    tcp: TcpListener,
    udp: UdpSocket,
}

#[test]
#[ignore = "needs root"]
fn a_task_sees_its_client_through_every_node() -> Result<()> {
    on(Driver::Embedded)
}

mod docker {
    use super::*;

    #[test]
    #[ignore = "needs root and Docker Engine"]
    fn a_task_of_an_engine_sees_its_client_through_every_node() -> Result<()> {
        on(Driver::Docker)
    }
}

fn on(driver: Driver) -> Result<()> {
    let cluster = cluster(2, driver, |_| {})?;
    cluster.form()?;
    cluster.load_image()?;
    check(&cluster, call_all(&cluster))
}

fn call_all(lab: &Lab) -> Result<()> {
    let outside = lab.client_namespace().context("no clients")?;
    set_up(lab, &outside)?;
    let ipv4 = |node| IpAddr::V4(network::SHOAL.address(node));
    let ipv6 = |node| IpAddr::V6(network::SHOAL.address_v6(node));

    for (name, network, port) in SERVICES {
        let server = Server::create(lab, name, network, port)?;
        for (node, port) in [(1, port), (2, port), (2, port + 1)] {
            server.expect(&outside, (ipv4(node), port), |seen| seen == STRANGER)?;
            server.expect(&outside, (ipv6(node), port), |seen| {
                stand_ins().contains(seen)
            })?;

            let machine = lab.node(node).namespace().context("no namespace")?;
            let loopback = Ipv4Addr::LOCALHOST.into();
            server.expect(&machine, (loopback, port), |seen| seen.is_private())?;
            server.expect(&machine, (ipv4(node), port), |seen| seen.is_private())?;
        }

        if network == "dual" {
            server.check_ipv6(&outside, port)?;
        } else if network == "inner" {
            server.check_no_way_out(lab, &outside)?;
        } else {
            for node in [1, 2] {
                server.expect(&server.namespace, (ipv4(node), port), |seen| {
                    seen.is_private()
                })?;
            }
        }
    }

    check_proxy_protocol(lab, &outside)?;
    check_flush(lab, &outside)
}

/// A port with the PROXY protocol connects from the node, whose header programs trust.
fn check_proxy_protocol(lab: &Lab, outside: &Path) -> Result<()> {
    let port = format!("published=8009,target={TARGET},proxy=v1");
    let create = ["--name", "proxied", "-p", &port, IMAGE];
    lab.node(1).shoal().ok(&[&CREATE[..], &create].concat())?;
    let server = Server::find(lab, "proxied")?;

    for node in [1, 2] {
        let to = SocketAddr::from((network::SHOAL.address(node), 8009));
        let (seen, _) = wait_for("a call passes", WAIT, || {
            server.by_tcp(outside, to).map(Some)
        })?;
        ensure!(
            matches!(seen.ip(), IpAddr::V4(seen) if seen.is_private()),
            "a call of {to} comes from {seen}"
        );
    }
    Ok(())
}

/// After a firewall's flush the daemon restores its own rules, and reports those that only the engine can restore.
fn check_flush(lab: &Lab, outside: &Path) -> Result<()> {
    let server = Server::find(lab, "linked")?;
    let node = lab.node(2);
    let machine = node.namespace().context("no namespace")?;
    output(&machine, &["nft", "flush", "ruleset"])?;

    let sees_stranger = |port| {
        let to = SocketAddr::new(node.address(), port);
        wait_until("the task sees the stranger again", WAIT, || {
            Ok(server.by_tcp(outside, to)?.ip() == STRANGER)
        })
    };
    sees_stranger(8010)?;
    if lab.config.driver == Driver::Embedded {
        return sees_stranger(8011).map(drop);
    }

    let status = || node.shoal().run(&["status"]);
    let remedy = "systemctl restart docker";
    wait_until("the status names the engine's rules", WAIT, || {
        let status = status()?;
        Ok(status.code == 1 && status.stdout.contains(remedy))
    })?;

    // The sockets would keep the old container's namespace, and with it the address.
    drop(server);
    node.restart_engine()?;
    wait_until("the problem ends", WAIT, || {
        Ok(!status()?.stdout.contains(remedy))
    })?;
    let server = Server::find(lab, "linked")?;
    let host_port = (node.address(), 8011);
    server.expect(outside, host_port, |seen| seen == STRANGER)
}

/// Makes the clients strangers, gives the nodes a strict reverse path filter and a firewall, and creates the networks.
fn set_up(lab: &Lab, outside: &Path) -> Result<()> {
    let stranger = format!(
        "ip address add {STRANGER}/32 dev br0 && for node in {} {}; do ip route add $node dev br0 src {STRANGER}; done",
        lab.node(1).address(),
        lab.node(2).address()
    );
    output(outside, &["sh", "-ec", &stranger])?;

    let firewall = "add table inet own; add chain inet own input { type filter hook input priority 0; policy drop; }; \
        add rule inet own input ct state established,related accept; \
        add rule inet own input meta l4proto ipv6-icmp accept; \
        add rule inet own input th dport { 2377, 2378, 8000-8039 } accept; add rule inet own input iif lo accept";
    for node in lab.nodes() {
        let machine = node.namespace().context("no namespace")?;
        output(&machine, &["nft", firewall])?;
        in_namespace(Some(&machine), || {
            fs::write("/proc/sys/net/ipv4/conf/all/rp_filter", "1")?;
            Ok(fs::write(
                "/proc/sys/net/ipv4/conf/all/src_valid_mark",
                "1",
            )?)
        })?;
    }

    let shoal = lab.node(1).shoal();
    shoal.ok(&["network", "create", "-d", "overlay", "outer"])?;
    shoal.ok(&["network", "create", "-d", "overlay", "--internal", "inner"])?;
    shoal.ok(&["network", "create", "-d", "overlay", "--ipv6", "dual"])?;
    Ok(())
}

fn listen(namespace: &Path, address: IpAddr) -> Result<TcpListener> {
    let listener = in_namespace(Some(namespace), || {
        Ok(TcpListener::bind((address, TARGET))?)
    })?;
    set_socket_timeout(&listener, Timeout::Recv, Some(LIMIT))?;
    Ok(listener)
}

impl Server {
    fn create(lab: &Lab, name: &str, network: &str, port: u16) -> Result<Self> {
        let mut flags = format!("--name {name} --constraint node.hostname==n2 --network {network}");
        for protocol in ["tcp", "udp"] {
            for (port, mode) in [(port, "ingress"), (port + 1, "host")] {
                flags += &format!(
                    " -p published={port},target={TARGET},protocol={protocol},mode={mode}"
                );
            }
        }
        let flags = Vec::from_iter(flags.split(' '));
        lab.node(1)
            .shoal()
            .ok(&[&CREATE[..], &flags, &[IMAGE]].concat())?;
        Self::find(lab, name)
    }

    /// Waits for the task of a service, and listens in its namespace.
    fn find(lab: &Lab, name: &str) -> Result<Self> {
        let filters = json!({"service": [name], "desired-state": ["running"]});
        let path = format!("/tasks?filters={}", http::encoded(&filters.to_string()));
        let (namespace, _) = wait_for("the task runs", WAIT, || {
            namespace(text(&object(lab.node(1), &path)?[0], "ID"))
        })?;
        let any = IpAddr::from(Ipv4Addr::UNSPECIFIED);
        let tcp = listen(&namespace, any)?;
        let udp = in_namespace(Some(&namespace), || Ok(UdpSocket::bind((any, TARGET))?))?;
        udp.set_read_timeout(Some(LIMIT))?;
        Ok(Self {
            namespace,
            tcp,
            udp,
        })
    }

    /// Calls `to` from a namespace by TCP and UDP, until a call and its reply pass. The task must never see an address
    /// for which `is_right` is false.
    fn expect(&self, from: &Path, to: (IpAddr, u16), is_right: fn(Ipv4Addr) -> bool) -> Result<()> {
        let to = SocketAddr::from(to);
        for (protocol, call) in [
            ("TCP", Self::by_tcp as fn(_, _, _) -> _),
            ("UDP", Self::by_udp),
        ] {
            let what = format!(
                "a call of {to} from {} by {protocol} passes",
                from.display()
            );
            wait_until(&what, WAIT, || {
                let seen: SocketAddr = call(self, from, to)?;
                always!(
                    matches!(seen.ip(), IpAddr::V4(seen) if is_right(seen)),
                    "{what} as {seen}"
                );
                Ok(true)
            })?;
        }
        Ok(())
    }

    fn by_tcp(&self, from: &Path, to: SocketAddr) -> Result<SocketAddr> {
        let mut client = in_namespace(Some(from), || Ok(TcpStream::connect_timeout(&to, LIMIT)?))?;
        client.set_read_timeout(Some(LIMIT))?;

        // Connections of attempts that were given up may come first.
        loop {
            let (mut accepted, seen) = self.tcp.accept()?;
            if accepted.write_all(b"!").is_ok() && client.read_exact(&mut [0]).is_ok() {
                return Ok(seen);
            }
        }
    }

    fn by_udp(&self, from: &Path, to: SocketAddr) -> Result<SocketAddr> {
        let any = if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let client = in_namespace(Some(from), || Ok(UdpSocket::bind(any)?))?;
        client.connect(to)?;
        client.set_read_timeout(Some(LIMIT))?;
        // This fits into a packet between machines, but not into one of an overlay network.
        client.send(&[0; 1440])?;

        loop {
            let (_, seen) = self.udp.recv_from(&mut [0])?;
            self.udp.send_to(b"!", seen)?;
            if client.recv(&mut [0]).is_ok() {
                return Ok(seen);
            }
        }
    }

    /// Makes the task listen on IPv6 too. It then sees its IPv6 clients, and still reaches its own port by IPv6.
    fn check_ipv6(self, outside: &Path, port: u16) -> Result<()> {
        let Self {
            namespace,
            tcp,
            udp,
        } = self;
        drop(tcp);
        let tcp = listen(&namespace, Ipv6Addr::UNSPECIFIED.into())?;
        let server = Self {
            namespace,
            tcp,
            udp,
        };

        for (node, port) in [(1, port), (2, port), (2, port + 1)] {
            let to = SocketAddr::from((network::SHOAL.address_v6(node), port));
            let (seen, _) = wait_for("a call passes", WAIT, || {
                server.by_tcp(outside, to).map(Some)
            })?;
            ensure!(
                seen.ip() == network::SHOAL.address_v6(254),
                "a call of {to} comes from {seen}"
            );
            wait_for("its own call passes", WAIT, || {
                server.by_tcp(&server.namespace, to).map(Some)
            })?;
        }
        Ok(())
    }

    /// Checks that the task reaches neither its own machine, nor another, nor a stranger.
    fn check_no_way_out(&self, lab: &Lab, outside: &Path) -> Result<()> {
        let address = SocketAddr::from((STRANGER, TARGET));
        let (_listener, socket) = in_namespace(Some(outside), || {
            Ok((TcpListener::bind(address)?, UdpSocket::bind(address)?))
        })?;
        socket.set_read_timeout(Some(LIMIT))?;

        let machines = lab
            .nodes()
            .map(|node| SocketAddr::new(node.address(), 2377));
        let targets = Vec::from_iter(machines.chain([address]));
        in_namespace(Some(&self.namespace), || {
            for to in &targets {
                ensure!(
                    TcpStream::connect_timeout(to, LIMIT).is_err(),
                    "the task reaches {to}"
                );
            }
            Ok(())
        })?;

        self.udp.send_to(b"?", address)?;
        ensure!(
            socket.recv(&mut [0]).is_err(),
            "a datagram leaves the internal network"
        );
        Ok(())
    }
}
