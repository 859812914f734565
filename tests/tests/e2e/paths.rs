//! The kernel carries packets between nodes by WireGuard or VXLAN, and the stream takes over where it cannot.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use shoal_tests::http;
use shoal_tests::lab::{Driver, IMAGE, Lab, LabConfig, Link, Nat};
use shoal_tests::packet_path::PacketPath::{self, Vxlan, WireGuard};
use shoal_tests::packet_path::WireGuardGo;
use shoal_tests::traffic::{Requests, Route, Transfer};
use shoal_tests::wait::{scaled_timeout, wait_until};

use crate::containers::leftovers::{output, router};
use crate::networks::overlay::{Place, wait_found};
use crate::{START_WAIT, WAIT, check, cluster};

mod isolation;

const PATHS: [PacketPath; 2] = [WireGuard, Vxlan];

/// Time after which a datagram counts as lost.
const LOST_AFTER: Duration = Duration::from_secs(2);

#[test]
#[ignore = "needs root"]
fn no_packet_is_lost_while_both_daemons_are_killed_and_started() -> Result<()> {
    with_cluster(
        2,
        |_| {},
        |lab| {
            let networks = Network::both(lab, &[])?;
            networks
                .iter()
                .try_for_each(|network| network.wait_for_routes(lab, true).map(drop))?;
            without_loss(&networks, |pass_more| {
                lab.nodes().try_for_each(|node| node.kill_daemon())?;
                // The first daemon has to keep the paths without a word from the second.
                for node in lab.nodes() {
                    pass_more()?;
                    node.start_and_wait(START_WAIT)?;
                    PATHS
                        .into_iter()
                        .try_for_each(|path| path.wait_for(node, 1).map(drop))?;
                }
                wait_until("all nodes are ready", WAIT, || lab.all_ready())?;
                pass_more()
            })?;

            let requests = Requests::start(&networks[0].route()?)?;
            let downs = || {
                anyhow::Ok(
                    std::fs::read_to_string(lab.node(1).log_path())?
                        .matches("path is down")
                        .count(),
                )
            };
            ensure!(downs()? == 0, "a path went down");
            lab.node(1).shoal().ok(&["swarm", "ca", "--rotate"])?;
            wait_until("the key is replaced", WAIT, || Ok(downs()? > 0))?;
            networks[0].wait_for_routes(lab, true)?;
            requests.stop()?;

            lab.node(2).shoal().ok(&["leave", "--force"])?;
            let bind = || {
                Ok([
                    UdpSocket::bind("0.0.0.0:2378")?,
                    UdpSocket::bind("0.0.0.0:4789")?,
                ])
            };
            let machine = lab.node(2).namespace();
            wait_until("the ports are free", WAIT, || {
                http::in_namespace(machine.as_deref(), bind).map(|_| true)
            })
            .map(drop)
        },
    )
}

#[test]
#[ignore = "needs root"]
fn wireguard_follows_a_node_behind_nat_to_its_new_address() -> Result<()> {
    with_cluster(
        2,
        |config| config.nat = [(2, Nat::Symmetric)].into(),
        |lab| {
            let network = Network::create(lab, WireGuard, &[])?;
            network.wait_for_routes(lab, true)?;
            let requests = Requests::start(&network.route()?)?;
            // Without a daemon there is no stream that could help out.
            lab.node(1).kill_daemon()?;
            lab.node(2).change_address()?;
            requests.stop().map(drop)
        },
    )
}

#[test]
#[ignore = "needs root"]
fn a_star_over_ipv6_has_paths_only_while_there_are_connections() -> Result<()> {
    let star = |config: &mut LabConfig| {
        config.mesh_limit = Some(1);
        config.layout = shoal_tests::lab::Layout::NamespacesV6;
    };
    with_cluster(3, star, |lab| {
        let networks = Network::both(lab, &["--ipv6"])?;
        let mut kept = Vec::new();
        for network in &networks {
            let [server, client] = network.ends();
            kept.push(Requests::start(&Route::new(
                &client.namespace,
                &server.namespace,
                ipv6_of(server)?,
            )?)?);
            network.wait_for_routes(lab, true)?;
            network.path.wait_for(lab.node(3), 0)?;
        }
        // Conntrack forgets an unanswered datagram after 30 s.
        socket(&networks[0].tasks[2], Ipv4Addr::UNSPECIFIED)?
            .send_to(b"", (networks[0].tasks[0].address, 9))?;
        WireGuard.wait_for(lab.node(1), 2)?;
        let routes = || output(&router(lab.node(3))?, &["ip", "route"]);
        wait_until("the unused paths are closed", WAIT * 3, || {
            thread::sleep(LOST_AFTER);
            Ok(!routes()?.contains("tunnelwg"))
        })?;
        ensure!(
            !std::fs::read_to_string(lab.node(2).log_path())?.contains("path is down"),
            "a used path was closed"
        );
        kept.into_iter()
            .try_for_each(|requests| requests.stop().map(drop))
    })
}

/// Runs a test in a cluster with one manager, whose nodes have WireGuard.
fn with_cluster(
    nodes: usize,
    change: impl FnOnce(&mut LabConfig),
    test: impl FnOnce(&Lab) -> Result<()>,
) -> Result<()> {
    let cluster = cluster(nodes, Driver::Embedded, |config| {
        config.managers = Some(1);
        change(config);
    })?;
    cluster.form()?;
    cluster.load_image()?;
    let _devices = WireGuardGo::start_if_needed(&cluster)?;
    check(&cluster, test(&cluster))
}

/// A network with a task on each node.
struct Network {
    path: PacketPath,
    /// In the order of the nodes.
    tasks: Vec<Place>,
}

impl Network {
    fn create(lab: &Lab, path: PacketPath, flags: &[&str]) -> Result<Self> {
        let name = format!("{path:?}").to_lowercase();
        let shoal = lab.node(1).shoal();
        shoal.ok(&[
            &["network", "create", "-d", "overlay", &name],
            path.flags(),
            flags,
        ]
        .concat())?;
        let replicas = lab.config.nodes.to_string();
        let place = [
            "--replicas",
            &replicas,
            "--replicas-max-per-node",
            "1",
            "--on-node-loss",
            "wait",
        ];
        shoal.ok(&[
            &[
                "service",
                "create",
                "-d",
                "--name",
                &name,
                "--network",
                &name,
            ],
            &place[..],
            &[IMAGE],
        ]
        .concat())?;
        let mut tasks: Vec<Place> = wait_found(lab, &name, lab.config.nodes)?
            .into_values()
            .collect();
        tasks.sort_by_key(|task| task.node);
        Ok(Self { path, tasks })
    }

    fn both(lab: &Lab, flags: &[&str]) -> Result<Vec<Self>> {
        PATHS
            .into_iter()
            .map(|path| Self::create(lab, path, flags))
            .collect()
    }

    /// Returns the tasks of the first two nodes.
    fn ends(&self) -> [&Place; 2] {
        [&self.tasks[0], &self.tasks[1]]
    }

    fn route(&self) -> Result<Route> {
        let [server, client] = self.ends();
        Route::new(&client.namespace, &server.namespace, server.address.into())
    }

    fn device(&self) -> &'static str {
        match self.path {
            WireGuard => "tunnelwg",
            Vxlan => "tunnelvx",
        }
    }

    /// Waits until the routers of both ends use the network's own path, or else the stream.
    fn wait_for_routes(&self, lab: &Lab, is_up: bool) -> Result<Duration> {
        let device = if is_up { self.device() } else { "tunnel" };
        let [first, second] = self.ends();
        wait_until(&format!("packets take {device}"), WAIT, || {
            for (from, to) in [(first, second), (second, first)] {
                let route = output(
                    &router(lab.node(from.node))?,
                    &["ip", "route", "get", &to.address.to_string()],
                )?;
                ensure!(route.contains(&format!(" dev {device} ")), "{route}");
            }
            Ok(true)
        })
    }
}

/// Lets the second node's firewall drop UDP packets of more than 1,280 bytes, as a route that clamps only TCP does.
fn cut_udp(lab: &Lab, is_cut: bool) -> Result<()> {
    let rule = if is_cut {
        "meta l4proto udp meta length > 1280 drop;"
    } else {
        ""
    };
    let chain = format!("chain input {{ type filter hook input priority 0; {rule} }}");
    let rules =
        format!("table inet cut {{}}\ndelete table inet cut\ntable inet cut {{\n{chain}\n}}");
    output(
        &lab.node(2).namespace().context("no namespace")?,
        &["nft", &rules],
    )
    .map(drop)
}

fn wait_for_progress(transfer: &Transfer) -> Result<()> {
    let before = transfer.bytes();
    wait_until("a transfer continues", WAIT, || {
        Ok(transfer.bytes() > before + 300_000)
    })
    .map(drop)
}

/// Waits until `status` succeeds with this note about paths, or with none.
fn wait_for_note(lab: &Lab, note: Option<&str>) -> Result<()> {
    wait_until(&format!("status notes {note:?}"), WAIT, || {
        let status = lab.node(1).shoal().ok(&["status"])?;
        ensure!(
            note.map_or(!status.contains("slower path"), |note| status
                .contains(note)),
            "{status}"
        );
        Ok(true)
    })
    .map(drop)
}

/// Sends datagrams to and fro in all networks while `disturb` runs, and fails if one is lost. `disturb` gets a function
/// that waits for a thousand more.
fn without_loss(
    networks: &[Network],
    disturb: impl FnOnce(&dyn Fn() -> Result<()>) -> Result<()>,
) -> Result<()> {
    let ends = networks.iter().flat_map(Network::ends);
    let sockets = ends
        .map(|task| socket(task, task.address))
        .collect::<Result<Vec<_>>>()?;
    let passed = AtomicU64::new(0);
    let lost = AtomicU64::new(0);
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            for from in (0..sockets.len())
                .cycle()
                .take_while(|_| !is_over.load(Ordering::Relaxed))
            {
                let has_arrived =
                    arrives(&sockets[from], &sockets[from ^ 1], b"ping").unwrap_or(false);
                if has_arrived { &passed } else { &lost }.fetch_add(1, Ordering::Relaxed);
            }
        });
        let result = disturb(&|| {
            let before = passed.load(Ordering::Relaxed);
            wait_until("datagrams pass", WAIT, || {
                Ok(passed.load(Ordering::Relaxed) > before + 1000)
            })
            .map(drop)
        });
        is_over.store(true, Ordering::Relaxed);
        result
    })?;
    println!("{passed:?} datagrams passed, {lost:?} were lost");
    ensure!(lost.into_inner() == 0, "datagrams were lost");
    Ok(())
}

fn socket(task: &Place, address: Ipv4Addr) -> Result<UdpSocket> {
    let socket = http::in_namespace(Some(&task.namespace), || Ok(UdpSocket::bind((address, 0))?))?;
    socket.set_read_timeout(Some(scaled_timeout(LOST_AFTER)))?;
    Ok(socket)
}

fn arrives(from: &UdpSocket, to: &UdpSocket, datagram: &[u8]) -> Result<bool> {
    from.send_to(datagram, to.local_addr()?)?;
    Ok(to
        .recv(&mut vec![0; datagram.len()])
        .is_ok_and(|length| length == datagram.len()))
}

fn ipv6_of(task: &Place) -> Result<IpAddr> {
    let shown = output(
        &task.namespace,
        &["ip", "-6", "-o", "address", "show", "scope", "global"],
    )?;
    let address = shown
        .split_whitespace()
        .find_map(|word| word.split_once('/')?.0.parse::<Ipv6Addr>().ok());
    Ok(address.context("a task has no IPv6 address")?.into())
}

mod story {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn transfers_continue_while_udp_is_blocked_opened_and_cut() -> Result<()> {
        with_cluster(
            2,
            |_| {},
            |lab| {
                let open = Link::wan(2, 0.0, 5.0);
                let blocked = Link {
                    block_udp: true,
                    ..open
                };
                lab.node(2).set_link(blocked)?;
                let networks = Network::both(lab, &[])?;
                let transfers = [
                    Transfer::start(&networks[0].route()?, 1)?,
                    Transfer::start(&networks[1].route()?, 1)?,
                ];

                let closed_port =
                    "WireGuard between n1 and n2: probes get no reply; open UDP port 2378";
                for (link, is_cut, note) in [
                    (blocked, false, Some(closed_port)),
                    (open, false, None),
                    (
                        open,
                        true,
                        Some("WireGuard between n1 and n2: packets of 1420 bytes are lost"),
                    ),
                    (open, false, None),
                    (blocked, false, Some(closed_port)),
                ] {
                    lab.node(2).set_link(link)?;
                    cut_udp(lab, is_cut)?;

                    let took = networks
                        .iter()
                        .map(|network| network.wait_for_routes(lab, note.is_none()));
                    println!(
                        "{note:?}: routes changed after {:.1?}",
                        took.sum::<Result<Duration>>()?
                    );
                    transfers.iter().try_for_each(wait_for_progress)?;
                    wait_for_note(lab, note)?;
                }

                transfers.into_iter().try_for_each(Transfer::stop)
            },
        )
    }
}
