//! Ports in host mode: the task sees the client's address, over TCP and UDP, and flushed rules are restored.

use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsFd;
use std::sync::Arc;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use shoal_network::return_path::ReturnPath;
use shoal_node::ingress::{
    Forwarders, Ingress, IngressConfig, IngressHandle, TunnelStream, Tunnels,
};
use shoal_protocol::Time;
use shoal_protocol::spec::{PublishedPort, Transport};

use super::network::{Neighbour, run};
use super::overlay::{self, in_mount_namespace};
use super::*;

/// Makes a socket in the network of a process.
pub(crate) fn socket_of<T: Send>(
    pid: u32,
    make: impl FnOnce() -> std::io::Result<T> + Send,
) -> anyhow::Result<T> {
    let network = fs::File::open(format!("/proc/{pid}/ns/net"))?;
    let made = std::thread::scope(|scope| {
        let thread = scope.spawn(move || {
            move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network))?;
            make()
        });
        thread.join()
    });
    Ok(made.map_err(|_| anyhow::anyhow!("the thread panicked"))??)
}

/// There are no other nodes.
struct NoPeers;

#[async_trait::async_trait]
impl Tunnels for NoPeers {
    async fn open(&self, _node: NodeId) -> std::io::Result<Box<dyn TunnelStream>> {
        Err(std::io::ErrorKind::NotFound.into())
    }

    async fn open_trunk(
        &self,
        _node: NodeId,
    ) -> std::io::Result<(Box<dyn TunnelStream>, tokio_util::sync::CancellationToken)> {
        Err(std::io::ErrorKind::NotFound.into())
    }

    async fn open_datagrams(&self, node: NodeId) -> std::io::Result<Box<dyn TunnelStream>> {
        self.open(node).await
    }
}

async fn ingress(node: &Node) -> anyhow::Result<IngressHandle> {
    let start = Instant::now();
    let config = IngressConfig {
        proxy_log_flags: Vec::new(),
        node: node.identity.id,
        publish_addr: None,
        connections_max: 10,
        flows_max: 10,
        seed: 1,
        clock: Arc::new(move || Time(start.elapsed().as_millis() as u64)),
        tracker: Arc::default(),
        metrics: Arc::default(),
        forwarders: Forwarders::start()?,
        links: Handle::current(),
        return_path: ReturnPath::start().await?,
    };
    Ok(Ingress::spawn(config, Arc::new(NoPeers)))
}

/// Starts a container and publishes its ports 80 (TCP, as 8080) and 514 in host mode.
async fn publish(
    driver: &EmbeddedDriver,
    ingress: &IngressHandle,
    plan: &ContainerPlan,
) -> anyhow::Result<Running> {
    let running = start(driver, plan).await?;
    let to = running.address.context("no address")?;
    let ports = [(Transport::Tcp, 8080, 80), (Transport::Udp, 514, 514)];
    let ports = ports.map(|(transport, number, port)| {
        (
            PublishedPort { transport, number },
            SocketAddr::new(to, port).into(),
        )
    });
    ingress.apply(BTreeMap::new(), ports.into());
    Ok(running)
}

/// Repeats an attempt until it succeeds.
pub(crate) async fn until<T>(
    what: &str,
    mut attempt: impl FnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let since = Instant::now();
    loop {
        match attempt() {
            Err(error) if since.elapsed() >= TIMEOUT => return Err(error.context(what.to_owned())),
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            Ok(done) => return Ok(done),
        }
    }
}

#[test]
#[ignore = "needs root"]
fn host_ports_preserve_the_client_address() {
    in_mount_namespace(async {
        let neighbour = Neighbour::new(1)?;
        let (node, driver) = Node::new().await?;
        let ingress = ingress(&node).await?;
        let client = socket_of(neighbour.pid(), || UdpSocket::bind("0.0.0.0:5000"))?;
        client.set_read_timeout(Some(TIMEOUT))?;
        let mut buffer = [0; 64];
        for number in [1, 2, 3] {
            let mut plan = node.plan(number, "sleep 1000");
            if number > 1 {
                // The router stands between its network and the machine.
                let last = number as u8;
                node.overlay.apply(overlay::plan(&[(last, plan.task)]));
                plan.attachments = vec![overlay::attachment(last)];
            }
            let running = publish(&driver, &ingress, &plan).await?;
            let server = socket_of(running.pid, || UdpSocket::bind("0.0.0.0:514"))?;
            server.set_read_timeout(Some(Duration::from_millis(100)))?;
            let heard = until("datagrams from one socket find the next task", || {
                client.send_to(b"question", "192.168.1.1:514")?;
                Ok(server.recv_from(&mut buffer)?.1)
            });
            let heard = heard.await?;
            ensure!(
                heard.to_string() == "192.168.1.2:5000",
                "task {number} sees {heard}"
            );
            server.send_to(b"answer", heard)?;
            ensure!(client.recv_from(&mut buffer)?.1.to_string() == "192.168.1.1:514");

            let listener = socket_of(running.pid, || TcpListener::bind("0.0.0.0:80"))?;
            let call = || socket_of(neighbour.pid(), || TcpStream::connect("192.168.1.1:8080"));
            let mut caller = until("the port is open", call).await?;
            let (mut called, from) = listener.accept()?;
            ensure!(
                from.ip().to_string() == "192.168.1.2",
                "task {number} sees {from}"
            );
            called.write_all(b"hello")?;
            caller.read_exact(&mut buffer[..5])?;
            // A container's answer would not return through the machine if this one did not stand between them.
            let other = socket_of(running.pid, || TcpStream::connect("192.168.1.1:8080"))?;
            let from = listener.accept()?.1;
            ensure!(
                from.ip() == node_address(&running)?,
                "task {number} sees {from}"
            );
            drop(other);
        }
        drop(ingress);
        node.close(driver).await
    });
}

/// Returns the address of the node's bridge.
fn node_address(running: &Running) -> anyhow::Result<std::net::IpAddr> {
    match running.address {
        Some(std::net::IpAddr::V4(address)) => {
            let [a, b, c, _] = address.octets();
            Ok([a, b, c, 1].into())
        }
        other => anyhow::bail!("{other:?}"),
    }
}

/// Guards against CVE-2025-54388, CVE-2025-54410: ports are open after the firewall was loaded again.
#[test]
#[ignore = "needs root"]
fn rules_that_are_flushed_are_restored_before_the_periodic_check() {
    isolated(async {
        let neighbour = Neighbour::new(1)?;
        let (node, driver) = Node::new().await?;
        let ingress = ingress(&node).await?;
        let running = publish(&driver, &ingress, &node.plan(1, "sleep 1000")).await?;
        let listener = socket_of(running.pid, || TcpListener::bind("0.0.0.0:80"))?;
        let text = |command: &[&str]| -> anyhow::Result<String> {
            Ok(String::from_utf8_lossy(
                &Command::new(command[0])
                    .args(&command[1..])
                    .output()?
                    .stdout,
            )
            .into_owned())
        };
        let is_there = || -> anyhow::Result<bool> {
            let rules = text(&["nft", "list", "ruleset"])? + &text(&["ip", "rule"])?;
            let is_forwarding = fs::read_to_string("/proc/sys/net/ipv4/ip_forward")?.trim() == "1";
            let parts = ["masquerade", "related } drop", "ct mark set", "lookup 2378"];
            Ok(is_forwarding && parts.iter().all(|part| rules.contains(part)))
        };
        ensure!(is_there()?);
        for command in [
            "nft flush ruleset",
            "nft flush ruleset",
            "sysctl -q net.ipv4.ip_forward=0",
            "ip rule del pref 2378",
        ] {
            run(command)?;
            let since = Instant::now();
            while !is_there()? {
                ensure!(
                    since.elapsed() < super::NOTIFIED_REPAIR_TIMEOUT,
                    "{command}: it is not repaired"
                );
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
        let call = || socket_of(neighbour.pid(), || TcpStream::connect("192.168.1.1:8080"));
        let _connection = until("the port is open", call).await?;
        ensure!(listener.accept()?.1.ip().to_string() == "192.168.1.2");
        ensure!(
            driver.limitations().is_empty(),
            "{:?}",
            driver.limitations()
        );
        drop(ingress);
        node.close(driver).await
    });
}
