//! A workload across one link of a test cluster, ways to fill that link, and a count of the harm that a disturbance
//! does. Benchmarks and tests of real links share it.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};

use crate::lab::network::{SHOAL, ip_batch};
use crate::lab::{IMAGE, Lab, Link, Node, process};
use crate::shoal::text;
use crate::traffic::{Requests, Route, Transfer};
use crate::wait::{wait_for, wait_until};
use crate::{dns, evidence, http, pack_image};

/// The series of a daemon's metrics that counts the leases which it failed to renew.
pub const LEASES_EXPIRED: &str = r#"shoal_leases_lost_total{reason="expired"}"#;

const NETWORK: &str = "wan";

/// A service that starts with a task on each node, and whose tasks may move.
const CANARY: &str = "canary";

/// The port that the far task publishes, and the port in its namespace to which that leads.
const PORT: u16 = 5201;

/// UDP port of the hosts' own VXLAN. The standard one is left to the daemons.
const VXLAN_PORT: u16 = 14789;

/// Number of connections that fill a link.
const FLOWS: usize = 4;

const WAIT: Duration = Duration::from_secs(90);

/// A kind of traffic from the far node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bulk {
    /// From task to task.
    Overlay,
    /// To clients of a port that the near node publishes.
    Download,
    /// An image for the other nodes. A worker may not send one, so it receives one instead.
    Image,
    /// A volume that moves to the near node.
    Volume,
    /// From host to host, unknown to shoal.
    Foreign,
}

impl Bulk {
    /// All kinds.
    pub const ALL: [Self; 5] = [
        Self::Overlay,
        Self::Download,
        Self::Image,
        Self::Volume,
        Self::Foreign,
    ];
}

/// What a disturbance has cost. The default is nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Harm {
    /// Number of times that one node has declared another failed.
    pub verdicts: u64,
    /// Number of tasks that were created to replace others.
    pub replaced: usize,
    /// Number of leases that have expired.
    pub leases_lost: u64,
    /// The errors of the connections through shoal that broke, while one between the hosts did not.
    pub resets: Vec<String>,
}

/// Two nodes with a task each, and the routes between them. Transfers go from the far node to the near one.
#[derive(Debug)]
pub struct Testbed<'a> {
    /// A manager whose link is perfect.
    pub near: Node<'a>,
    /// The node behind the link.
    pub far: Node<'a>,
    /// From the far task to the near one.
    pub overlay: Route,
    /// From a client through a port of the near node to the far task.
    pub published: Route,
    /// From the far host to the near one.
    pub hosts: Route,
}

impl<'a> Testbed<'a> {
    /// Calls [`Testbed::between`] for the first and the last node.
    pub fn deploy(lab: &'a Lab, network_flags: &[&str]) -> Result<Self> {
        Self::between(lab.node(1), lab.node(lab.config.nodes), network_flags)
    }

    /// Deploys the workload in a cluster that has the demo image, with further flags for `network create`.
    pub fn between(near: Node<'a>, far: Node<'a>, network_flags: &[&str]) -> Result<Self> {
        let lab = near.lab;
        let shoal = near.shoal();
        shoal.ok(&[
            &["network", "create", "-d", "overlay"],
            network_flags,
            &[NETWORK],
        ]
        .concat())?;
        shoal.ok(&[
            "service",
            "create",
            "-d",
            "--name",
            CANARY,
            "--replicas",
            &lab.config.nodes.to_string(),
            IMAGE,
        ])?;
        wait_until("each node runs a task", WAIT, || {
            Ok(lab.nodes().all(|node| !node.tasks().is_empty()))
        })?;
        let near_task = start_task(near, near, &["--name", "near"])?;
        let far_task = start_task(
            near,
            far,
            &["--name", "far", "-p", &format!("{PORT}:{PORT}")],
        )?;
        let resolve = || {
            http::in_namespace(Some(&far_task), || {
                Ok(dns::resolve("tasks.near", WAIT)?.first().copied())
            })
        };
        let (address, _) = wait_for("the near task has a name", WAIT, resolve)?;
        let clients = lab
            .client_namespace()
            .context("the test cluster has no switch")?;
        let overlay = Route::new(&far_task, &near_task, address.into())?;
        let published = Route::published(
            &clients,
            &far_task,
            SocketAddr::new(near.address(), PORT),
            PORT,
        )?;
        wait_until("the near node knows of the far task", WAIT, || {
            Ok(evidence::replicas(lab, near.index, "far")? == "1/1")
        })?;
        for route in [&overlay, &published] {
            wait_for("a route is open", WAIT, || route.connect().map(Some))?;
        }
        Ok(Self {
            near,
            far,
            overlay,
            published,
            hosts: between_hosts(far, near, near.address())?,
        })
    }

    /// Joins the two hosts by the kernel's VXLAN, and returns the route through that. Neither may be behind NAT.
    pub fn vxlan(&self) -> Result<Route> {
        let address = |end| Ipv4Addr::new(10, 79, 0, end);
        for (node, peer, own) in [
            (self.near, self.far, address(1)),
            (self.far, self.near, address(2)),
        ] {
            let remote = peer.address();
            let commands = format!(
                "link add peer0 type vxlan id 1 remote {remote} dstport {VXLAN_PORT} dev eth0
                 addr add {own}/30 dev peer0
                 link set peer0 up"
            );
            ip_batch(&SHOAL.namespace(node.index), &commands)?;
        }
        between_hosts(self.far, self.near, address(1).into())
    }

    /// Runs `disturb` beside a kept connection on each route, waits until the cluster has recovered, and returns the
    /// harm. Fails if the connection between the hosts broke, as nothing can be concluded then.
    pub fn observe(&self, disturb: impl FnOnce() -> Result<()>) -> Result<Harm> {
        let verdicts = || self.sum(r#"shoal_health_changes_total{health="failed"}"#);
        let leases_lost = || self.sum(LEASES_EXPIRED);
        let verdicts_before = verdicts()?;
        let leases_before = leases_lost()?;
        let tasks_before = self.tasks()?;
        let control = Requests::start(&self.hosts)?;
        let kept = [
            ("overlay", Requests::start(&self.overlay)?),
            ("published", Requests::start(&self.published)?),
        ];
        disturb()?;
        control.stop().context("between the hosts")?;
        let error = |(name, requests): (&str, Requests)| {
            Some(format!("{name}: {:#}", requests.stop().err()?))
        };
        let resets = kept.into_iter().filter_map(error).collect();
        wait_until("all nodes are ready", WAIT, || self.near.lab.all_ready())?;
        Ok(Harm {
            verdicts: verdicts()? - verdicts_before,
            replaced: self.tasks()?.difference(&tasks_before).count(),
            leases_lost: leases_lost()? - leases_before,
            resets,
        })
    }

    /// Sends as much as the far node's uplink carries in `length`. Traffic without an end of its own stops then.
    pub fn fill(&self, bulk: Bulk, length: Duration) -> Result<()> {
        let mbit = self
            .far
            .link()?
            .up_mbit
            .context("an uplink without a limit cannot be filled")?;
        let bytes = (mbit * 1e6 / 8.0 * length.as_secs_f64()) as u64;
        let route = match bulk {
            Bulk::Overlay => &self.overlay,
            Bulk::Download => &self.published,
            Bulk::Foreign => &self.hosts,
            Bulk::Image => return self.send_image(bytes / (self.far.lab.config.nodes as u64 - 1)),
            Bulk::Volume => return self.move_volumes(1, bytes).map(drop),
        };
        let transfer = Transfer::start(route, FLOWS)?;
        ensure!(transfer.mbit_during(length) > 0.0, "nothing has arrived");
        transfer.stop()
    }

    /// Moves `count` new volumes of `bytes` each to the near node at once. Returns the time that the commands took.
    pub fn move_volumes(&self, count: usize, bytes: u64) -> Result<Duration> {
        let shoal = &self.near.shoal();
        let data = noise(bytes)?;
        let names: Vec<String> = (0..count)
            .map(|_| Ok(hex::encode(noise(8)?)))
            .collect::<Result<_>>()?;
        for name in &names {
            self.far.shoal().ok(&["volume", "create", name])?;
            fs::write(file_in_volume(self.far, name)?, &data)?;
        }
        let to = &format!("n{}", self.near.index);
        let start = Instant::now();
        std::thread::scope(|scope| {
            let moves = names
                .iter()
                .map(|name| scope.spawn(move || shoal.ok(&["volume", "move", name, to])));
            let moves: Vec<_> = moves.collect();
            moves.into_iter().try_for_each(|thread| {
                thread
                    .join()
                    .map_err(|_| anyhow!("a move panicked"))?
                    .map(drop)
            })
        })?;
        let took = start.elapsed();
        for name in &names {
            ensure!(
                fs::read(file_in_volume(self.near, name)?)? == data,
                "volume {name} has changed on its way"
            );
        }
        Ok(took)
    }

    /// Silences the far node for good. Returns the time until another node runs a task in place of its own.
    pub fn lose_far_node(self) -> Result<Duration> {
        let others = || {
            self.near
                .lab
                .nodes()
                .filter(|node| node.index != self.far.index)
        };
        let count = || others().map(|node| node.tasks().len()).sum::<usize>();
        let before = count();
        self.far.set_link(Link {
            outage: true,
            ..self.far.link()?
        })?;
        wait_until("the far node's task is replaced", WAIT, || {
            Ok(count() > before)
        })
    }

    fn send_image(&self, bytes: u64) -> Result<()> {
        let archive = self.far.dir().join("noise.tar");
        fs::write(
            &archive,
            pack_image::pack("shoal/noise", &noise(bytes)?, "amd64")?,
        )?;
        let sender = if self.far.is_manager() {
            self.far
        } else {
            self.near
        };
        sender
            .shoal()
            .ok(&["image", "load", "--all", "-i", &archive.to_string_lossy()])
            .map(drop)
    }

    /// Returns all tasks that the services have had.
    fn tasks(&self) -> Result<BTreeSet<String>> {
        let tasks = self
            .near
            .shoal()
            .ok(&["service", "ps", "-q", CANARY, "near", "far"])?;
        Ok(tasks.lines().map(str::to_owned).collect())
    }

    fn sum(&self, series: &str) -> Result<u64> {
        self.near.lab.nodes().map(|node| node.metric(series)).sum()
    }
}

/// Starts a task that stays on `node` even if that is declared failed. Returns its network namespace.
fn start_task(manager: Node<'_>, node: Node<'_>, flags: &[&str]) -> Result<PathBuf> {
    let mark = format!("WAN_NODE={}", node.id()?);
    let place = format!("node.hostname==n{}", node.index);
    let create = [
        "service",
        "create",
        "-d",
        "--network",
        NETWORK,
        "--on-node-loss",
        "wait",
        "--constraint",
        &place,
    ];
    manager
        .shoal()
        .ok(&[&create[..], flags, &["-e", &mark, IMAGE]].concat())?;
    Ok(wait_for("a task runs", WAIT, || {
        Ok(process::with_variable(&mark).map(process::network))
    })?
    .0)
}

fn between_hosts(client: Node<'_>, server: Node<'_>, address: IpAddr) -> Result<Route> {
    let (client, server) = client
        .namespace()
        .zip(server.namespace())
        .context("the nodes have no namespaces")?;
    Route::new(&client, &server, address)
}

fn file_in_volume(node: Node<'_>, volume: &str) -> Result<PathBuf> {
    let answer = http::unix(
        &node.socket(),
        "GET",
        &format!("/volumes/{volume}"),
        "",
        WAIT,
    )?;
    ensure!(
        answer.status == 200,
        "node {} has no volume {volume}",
        node.index
    );
    Ok(Path::new(text(&serde_json::from_slice(&answer.body)?, "Mountpoint")).join("noise"))
}

/// Returns bytes that no compression makes fewer.
pub fn noise(bytes: u64) -> Result<Vec<u8>> {
    let mut noise = Vec::new();
    File::open("/dev/urandom")?
        .take(bytes)
        .read_to_end(&mut noise)?;
    Ok(noise)
}
