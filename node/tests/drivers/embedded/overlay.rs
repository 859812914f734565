//! The cluster's networks on one node: what a failed attempt, another program or a killed daemon has left of them.

use std::io::ErrorKind::ConnectionRefused;
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rustix::thread::{UnshareFlags, unshare_unsafe};
use shoal_control::network::overlay::{Attachment, MTU_DEFAULT, Plan, PlannedNetwork};
use shoal_network::overlay::{Links, Outgoing, bridge_name};
use shoal_protocol::ObjectId;
use shoal_protocol::network::address::Share;

use super::host_ports::{socket_of, until};
use super::network::{Neighbour, run};
use super::*;
use tokio::runtime::Handle;

pub(crate) const NETWORK: ObjectId = ObjectId(5);

/// Timeout for a repair: the router is looked at every 30 s.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(50);

/// Runs a test like [`isolated`], and with mounts of its own, since the router is kept by one.
pub(crate) fn in_mount_namespace(test: impl Future<Output = anyhow::Result<()>>) {
    // SAFETY: only mounts are separated; file descriptor tables stay shared.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS) }.expect("tests need root");
    mount_change(
        "/",
        MountPropagationFlags::PRIVATE | MountPropagationFlags::REC,
    )
    .expect("the mounts are its own");
    isolated(test);
}

pub(crate) fn address(last: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 1, last)
}

pub(crate) fn attachment(last: u8) -> Attachment {
    Attachment {
        network: NETWORK,
        name: "skynet".to_owned(),
        address: address(last),
        subnet: "10.0.1.0/24".parse().expect("a subnet"),
        gateway: address(1),
        ipv6: None,
        mtu: MTU_DEFAULT,
        is_internal: false,
    }
}

/// Returns the plan of a node that has these containers in the network, and another node the last addresses.
pub(crate) fn plan(containers: &[(u8, TaskId)]) -> Plan {
    let network = PlannedNetwork {
        local_containers: containers
            .iter()
            .map(|(last, task)| (address(*last), *task))
            .collect(),
        ..PlannedNetwork::new("skynet".to_owned(), attachment(2).subnet, address(1))
    };
    let away = BTreeMap::from([(
        Share {
            first: address(128),
            prefix: 25,
        },
        NodeId(9),
    )]);
    Plan {
        networks: BTreeMap::from([(NETWORK, network)]),
        remote_shares: away,
        ..Plan::default()
    }
}

/// Returns the identifier of a node that has no router yet.
fn new_node() -> NodeId {
    NodeId::from_public_key(&Sha256::digest(conformance::test_node().id.to_string()).into())
}

/// Runs a command in the network namespace of a node's router.
fn in_router(node: NodeId, command: &str) -> anyhow::Result<String> {
    let router = format!("--net=/run/shoal/router-{}", &node.to_string()[..8]);
    let output = Command::new("nsenter")
        .arg(router)
        .args(["sh", "-c", command])
        .output()?;
    ensure!(
        output.status.success(),
        "{command}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8_lossy_owned(output.stdout))
}

/// Creates the bridge that an engine would create for the network, and returns its name.
fn add_bridge() -> anyhow::Result<String> {
    let bridge = bridge_name(NETWORK, attachment(2).subnet);
    run(&format!("ip link add {bridge} type bridge"))?;
    Ok(bridge)
}

#[test]
#[ignore = "needs root"]
fn a_router_that_failed_to_start_does_not_take_its_own_network_for_the_machines() {
    in_mount_namespace(async {
        let overlay = Overlay::start(new_node(), Handle::current(), OverlayMetrics::default())?;
        let bridge = add_bridge()?;
        overlay.apply(plan(&[(2, TaskId(1))]));
        mount("none", "/dev/net", "tmpfs", MountFlags::empty(), None)?;
        let refused = overlay
            .connect_bridge(&attachment(2), &bridge)
            .await
            .err()
            .context("there is no tunnel")?
            .to_string();
        ensure!(refused.contains("/dev/net/tun"), "{refused}");
        unmount("/dev/net", UnmountFlags::empty())?;
        overlay.connect_bridge(&attachment(2), &bridge).await?;
        Ok(overlay.close().await?)
    });
}

#[test]
#[ignore = "needs root"]
fn a_port_into_a_bridge_is_finished_by_the_next_attempt() {
    in_mount_namespace(async {
        let node = new_node();
        let overlay = Overlay::start(node, Handle::current(), OverlayMetrics::default())?;
        let bridge = add_bridge()?;
        overlay.apply(plan(&[(2, TaskId(1))]));
        overlay.connect_bridge(&attachment(2), &bridge).await?;
        let port = || {
            in_router(
                node,
                "ip -o route show 10.0.1.0/24 | grep -o 'dev n.*scope link'",
            )
        };
        let whole = port()?;
        // The kernel has made the interface, and the daemon was killed before it continued.
        in_router(node, "ip link set $(ip -br link | grep -o '^n[^@]*') down")?;
        ensure!(port().is_err(), "the route is left");
        overlay.connect_bridge(&attachment(2), &bridge).await?;
        ensure!(port()? == whole, "{} is not {whole}", port()?);
        Ok(overlay.close().await?)
    });
}

/// Counts the bytes that are sent to other nodes.
struct ByteCounter(Arc<AtomicUsize>);

#[async_trait::async_trait]
impl Links for ByteCounter {
    fn addresses(&self, _node: NodeId) -> Vec<std::net::IpAddr> {
        Vec::new()
    }

    async fn open(&self, _node: NodeId) -> std::io::Result<Outgoing> {
        let sent = self.0.clone();
        let count = move |bytes: &[u8]| _ = sent.fetch_add(bytes.len(), Ordering::Relaxed);
        Ok(Box::new(tokio_util::io::InspectWriter::new(
            tokio::io::sink(),
            count,
        )))
    }
}

#[test]
#[ignore = "needs root"]
fn parts_of_a_network_that_another_program_removes_come_back() {
    in_mount_namespace(async {
        let (node, driver) = Node::new().await?;
        let sent = Arc::new(AtomicUsize::new(0));
        node.overlay.set_links(ByteCounter(sent.clone()));
        let mut plans = [node.plan(1, "sleep 1000"), node.plan(2, "sleep 1000")];
        let mut networks = plan(&[(2, plans[0].task), (3, plans[1].task)]);
        node.overlay.apply(networks.clone());
        for (last, plan) in (2..).zip(&mut plans) {
            plan.attachments = vec![attachment(last)];
            start(&driver, plan).await?;
        }
        let pid = node.state(&plans[0])?.container.pid;
        let ping = |last| {
            run(&format!(
                "nsenter --net --target {pid} busybox ping -c 1 -W 1 {}",
                address(last)
            ))
        };
        ping(3).context("the containers do not reach each other")?;
        let reaches_others = || {
            let before = sent.load(Ordering::Relaxed);
            let _ = ping(200); // nobody answers
            sent.load(Ordering::Relaxed) > before
        };
        ensure!(reaches_others(), "no packet was sent to the other node");

        let removal = "nft flush ruleset; for link in $(ip -br link | grep -o '^[ct][^@ ]*'); do ip link del $link; done";
        in_router(node.identity.id, removal)?;
        ensure!(ping(3).is_err() && !reaches_others(), "nothing was removed");
        let removed = Instant::now();
        // Plans that change all the time do not put the repair off.
        while ping(3).is_err() || !reaches_others() {
            ensure!(
                removed.elapsed() < REPAIR_TIMEOUT,
                "the containers have no network any more"
            );
            networks.gone =
                BTreeSet::from([address(100 + (removed.elapsed().as_secs() % 2) as u8)]);
            node.overlay.apply(networks.clone());
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        let rules = in_router(node.identity.id, "nft list table ip shoal")?;
        ensure!(rules.contains("10.0.1.0/24 . 10.0.1.0/24"), "{rules}");
        node.close(driver).await
    });
}

#[test]
#[ignore = "needs root"]
fn a_container_in_a_network_reaches_others_through_the_router() {
    in_mount_namespace(async {
        let neighbour = Neighbour::new(1)?;
        let (node, driver) = Node::new().await?;
        let [mut open, mut closed] = [node.plan(1, "sleep 1000"), node.plan(2, "sleep 1000")];
        node.overlay
            .apply(plan(&[(2, open.task), (3, closed.task)]));
        open.attachments = vec![attachment(2)];
        closed.attachments = vec![Attachment {
            is_internal: true,
            ..attachment(3)
        }];
        closed.is_isolated = true;
        let [open, closed] = [start(&driver, &open).await?, start(&driver, &closed).await?];
        let within = |running: &Running, command: &str| {
            run(&format!("nsenter --net --target {} {command}", running.pid))
        };
        let ping = format!("busybox ping -c 1 -W 1 {}", neighbour.address());
        within(&open, &ping).context("it has no way out")?;
        let outside = open.address.context("the machine does not reach it")?;
        run(&format!("busybox ping -c 1 -W 1 {outside}"))
            .context("the machine does not reach it")?;
        ensure!(
            within(&closed, &ping).is_err(),
            "an internal network has a way out"
        );
        within(&closed, &format!("ip route add default via {}", address(1)))?;
        ensure!(
            within(&closed, &ping).is_err(),
            "the router leads out who must not leave"
        );

        // Another program removes the egress, and a new daemon restores it.
        in_router(node.identity.id, "ip link delete machine")?;
        ensure!(within(&open, &ping).is_err(), "nothing was removed");
        drop(driver);
        let driver = node.open().await?;
        until("there is a way out again", || within(&open, &ping)).await?;
        node.close(driver).await
    });
}

#[test]
#[ignore = "needs root"]
fn the_dns_server_leaves_port_53_free_and_connections_untracked() {
    in_mount_namespace(async {
        let (node, driver) = Node::new().await?;
        let mut task = node.plan(1, "sleep 1000");
        node.overlay.apply(plan(&[(2, task.task)]));
        task.attachments = vec![attachment(2)];
        let pid = start(&driver, &task).await?.pid;
        let _own = socket_of(pid, || {
            Ok((
                UdpSocket::bind("0.0.0.0:53")?,
                TcpListener::bind("0.0.0.0:53")?,
            ))
        })?;
        let ask = || {
            let client = UdpSocket::bind("0.0.0.0:0")?;
            client.set_read_timeout(Some(TIMEOUT))?;
            client.connect("127.0.0.11:53")?;
            // A query with the identifier 7 and without a question.
            client.send(&[0, 7, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0])?;
            let mut answer = [0; 512];
            client.recv(&mut answer).map(|_| answer[1])
        };
        ensure!(
            tokio::task::block_in_place(|| socket_of(pid, ask))? == 7,
            "the answer is for another query"
        );
        socket_of(pid, || TcpStream::connect("127.0.0.11:53"))?;
        let tracked = socket_of(pid, || {
            fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_count")
        })?;
        ensure!(
            tracked.trim() == "0",
            "the kernel tracks {tracked} connections of the container"
        );

        node.overlay.release(task.task).await?;
        until("a query without a server is refused", || {
            ensure!(socket_of(pid, || Ok(
                ask().is_err_and(|error| error.kind() == ConnectionRefused)
            ))?);
            Ok(())
        })
        .await?;
        ensure!(
            socket_of(pid, || TcpStream::connect("127.0.0.11:53")).is_err(),
            "the container's own server got it"
        );
        node.close(driver).await
    });
}

#[test]
#[ignore = "needs root"]
fn a_starting_daemon_leaves_the_networks_unchanged() {
    in_mount_namespace(async {
        let (node, driver) = Node::new().await?;
        let mut plans = [node.plan(1, "sleep 1000"), node.plan(2, "sleep 1000")];
        let networks = plan(&[(2, plans[0].task), (3, plans[1].task)]);
        node.overlay.apply(networks.clone());
        for (last, plan) in (2..).zip(&mut plans) {
            plan.attachments = vec![attachment(last)];
            start(&driver, plan).await?;
        }
        let pid = node.state(&plans[0])?.container.pid;
        let ping = || {
            run(&format!(
                "nsenter --net --target {pid} busybox ping -c 1 -W 1 {}",
                address(3)
            ))
        };
        ping()?;
        drop(driver);
        let restarted = Overlay::start(
            node.identity.id,
            Handle::current(),
            OverlayMetrics::default(),
        )?;
        let driver = EmbeddedDriver::open_with_new_storage(EmbeddedConfig {
            overlay: restarted.clone(),
            ..node.config()
        })
        .await?;
        // Answered after what came before it.
        ensure!(
            restarted.check_reachability(None).await?.is_empty(),
            "there is no plan yet"
        );
        ping().context("the new daemon has cut off containers before it knew what they need")?;
        restarted.apply(networks);
        until("the new daemon knows the networks", || {
            ensure!(in_router(node.identity.id, "nft list table ip shoal")?.contains("10.0.1.3"));
            ping()
        })
        .await?;
        node.close(driver).await
    });
}

#[test]
#[ignore = "needs root"]
fn a_client_that_only_reads_learns_that_its_server_is_gone() {
    in_mount_namespace(async {
        let (node, driver) = Node::new().await?;
        let mut plans = [node.plan(1, "sleep 1000"), node.plan(2, "sleep 1000")];
        let mut networks = plan(&[(2, plans[0].task), (3, plans[1].task)]);
        let services = BTreeMap::from([(address(254), BTreeSet::from([address(3)]))]);
        networks
            .networks
            .entry(NETWORK)
            .and_modify(|network| network.services = services);
        node.overlay.apply(networks.clone());
        let mut running = Vec::new();
        for (last, plan) in (2..).zip(&mut plans) {
            plan.attachments = vec![attachment(last)];
            running.push(start(&driver, plan).await?);
        }
        let [client, server] = &running[..] else {
            anyhow::bail!("there are two")
        };
        let listener = socket_of(server.pid, || TcpListener::bind("0.0.0.0:80"))?;
        for called in [address(254), address(3)] {
            node.overlay.apply(networks.clone());
            let connect = || socket_of(client.pid, || TcpStream::connect((called, 80)));
            let mut reading = until("the server is called", connect).await?;
            let _connection = listener.accept()?;
            reading.set_read_timeout(Some(TIMEOUT))?;
            // The server's node goes silent, as if it had died.
            run(&format!(
                "nsenter --net --target {} nft add table ip silent",
                server.pid
            ))?;
            run(&format!(
                "nsenter --net --target {} nft add chain ip silent output {{ type filter hook output priority 0 ; policy drop ; }}",
                server.pid
            ))?;
            let mut without = networks.clone();
            without.gone = BTreeSet::from([address(3)]);
            without.networks.entry(NETWORK).and_modify(|network| {
                network.services = BTreeMap::from([(address(254), BTreeSet::new())]);
            });
            node.overlay.apply(without);
            let end = reading
                .read(&mut [0; 1])
                .err()
                .context("the server has said something")?;
            ensure!(
                end.kind() == std::io::ErrorKind::ConnectionReset,
                "{called}: {end}"
            );
            run(&format!(
                "nsenter --net --target {} nft delete table ip silent",
                server.pid
            ))?;
        }
        node.close(driver).await
    });
}

#[test]
#[ignore = "needs root"]
fn rules_for_the_bridges_of_an_engine_are_restored_before_the_periodic_check() {
    in_mount_namespace(async {
        let node = new_node();
        let overlay = Overlay::start(node, Handle::current(), OverlayMetrics::default())?;
        let bridge = add_bridge()?;
        overlay.apply(plan(&[(2, TaskId(1))]));
        overlay.connect_bridge(&attachment(2), &bridge).await?;
        let is_there = || {
            run(&format!(
                "nft list table bridge shoal-{}",
                &node.to_string()[..8]
            ))
        };
        until("the rules are there", is_there).await?;
        for _ in 0..2 {
            run("nft flush ruleset")?;
            let repair = until("the rules are back", is_there);
            tokio::time::timeout(super::NOTIFIED_REPAIR_TIMEOUT, repair).await??;
        }
        Ok(overlay.close().await?)
    });
}

#[test]
#[ignore = "needs root"]
fn datagrams_from_one_socket_find_the_next_task_of_a_service() {
    in_mount_namespace(async {
        let (node, driver) = Node::new().await?;
        let mut plans = [1, 2, 3].map(|number| node.plan(number, "sleep 1000"));
        let mut networks = plan(&[(2, plans[0].task), (3, plans[1].task), (4, plans[2].task)]);
        let mut lead = |tasks: &[u8], gone: &[u8]| {
            let Some(network) = networks.networks.get_mut(&NETWORK) else {
                return;
            };
            network.services =
                BTreeMap::from([(address(254), tasks.iter().copied().map(address).collect())]);
            networks.gone = gone.iter().copied().map(address).collect();
            node.overlay.apply(networks.clone());
        };
        lead(&[], &[]);
        let mut servers = Vec::new();
        for (last, plan) in (2..).zip(&mut plans) {
            plan.attachments = vec![attachment(last)];
            let pid = start(&driver, plan).await?.pid;
            servers.push(socket_of(pid, || UdpSocket::bind("0.0.0.0:514"))?);
        }
        let [client, first, second] = &servers[..] else {
            anyhow::bail!("there are three")
        };
        let ask = || client.send_to(b"question", (address(254), 514));
        let mut ended = None;
        for (last, server) in [(3, first), (4, second)] {
            let gone: Vec<u8> = ended.into_iter().collect();
            lead(&[], &gone);
            until("nobody is there", || {
                ask()?; // from now on the kernel tracks datagrams to the router
                in_router(
                    node.identity.id,
                    "! nft list map ip shoal services | grep 10.0.1.254",
                )
            })
            .await?;
            ask()?;
            lead(&[last], &gone);
            server.set_read_timeout(Some(Duration::from_millis(20)))?;
            let heard = until("the next task gets datagrams", || {
                ask()?;
                Ok(server.recv_from(&mut [0; 64])?.1)
            });
            ensure!(heard.await?.ip() == address(2));
            ended = Some(last);
        }
        node.close(driver).await
    });
}
