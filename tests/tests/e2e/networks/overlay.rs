//! Overlay networks: services find each other by name, and reach each other on whatever nodes their tasks run.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde_json::Value;
use shoal_tests::lab::{Driver, IMAGE, Lab, Node};
use shoal_tests::shoal::text;
use shoal_tests::wait::wait_until;
use shoal_tests::{dns, http};

use crate::containers::leftovers::{output, router};
use crate::{CREATE, START_WAIT, WAIT, check, cluster, formed};

/// The port on which tasks answer datagrams.
const UDP_PORT: u16 = 5353;

/// Timeout of a request that is retried or expected to fail.
const LIMIT: Duration = Duration::from_secs(2);

/// Number of requests that reach each of three tasks almost certainly.
const SAMPLE_REQUESTS: usize = 50;

/// Pause between the requests of one client, of which there are three.
const BETWEEN_REQUESTS: Duration = Duration::from_millis(15);

/// Timeout of a DNS query. Names that no network has are looked up at the machine's servers, which may not answer.
const DNS_WAIT: Duration = Duration::from_secs(15);

fn check_service_discovery(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    for network in ["skynet", "apart"] {
        shoal.ok(&["network", "create", "-d", "overlay", network])?;
    }
    for (name, network, replicas) in [
        ("http", "skynet", "3"),
        ("shop", "skynet", "1"),
        ("db", "apart", "1"),
    ] {
        let args = [
            "--name",
            name,
            "--network",
            network,
            "--replicas",
            replicas,
            "--patience",
            "1m",
        ];
        shoal.ok(&[
            &CREATE[..],
            &args,
            &["-e", &format!("UDP_PORT={UDP_PORT}"), IMAGE],
        ]
        .concat())?;
    }

    let http = wait_found(lab, "http", 3)?;
    for (task, place) in &http {
        place
            .check_reaches(&http)
            .with_context(|| format!("task {task} on node {}", place.node))?;
    }

    let shop = wait_found(lab, "shop", 1)?;
    let db = wait_found(lab, "db", 1)?;
    let shop = shop.values().next().context("no shop")?;
    let db = db.values().next().context("no db")?;
    ensure!(
        shop.resolve("db")?.is_none(),
        "a name was found in another network"
    );
    ensure!(
        shop.get(db.address).is_err(),
        "a task of another network answered"
    );

    // Each node with a container in a network reaches each task in it, and the answers find their way back.
    wait_until("all tasks are reached from everywhere", WAIT, || {
        shoal.ok(&["network", "check"]).map(|_| true)
    })?;
    let own = db.virtual_address("db")?;
    db.get_within(own, WAIT)
        .context("the only task of a service asks for its own name")?;

    for node in lab.nodes() {
        let metrics = http::unix(&node.socket(), "GET", "/metrics", "", WAIT)?;
        let metrics = String::from_utf8_lossy_owned(metrics.body);
        for direction in ["sent", "received"] {
            let name = format!("shoal_overlay_packets_total{{direction=\"{direction}\"}} ");
            let count = metrics
                .lines()
                .find_map(|line| line.strip_prefix(&*name)?.parse::<u64>().ok());
            ensure!(
                count.is_some_and(|count| count > 0),
                "node {} has {direction} {count:?} packets",
                node.index
            );
        }
    }

    wait_until(
        "all tasks are connected with their routers directly",
        WAIT,
        || {
            http.values()
                .map(|place| is_direct(lab, place))
                .collect::<Result<Vec<_>>>()
                .map(|are| !are.contains(&false))
        },
    )?;

    check_network_repair(lab, &http)?;
    check_daemon_restarts(lab, &http)?;
    let http = if lab.config.driver == Driver::Docker {
        check_engine_restart(lab, &http)?
    } else {
        http
    };
    // The engine that was restarted may have run the shop.
    let shop = wait_found(lab, "shop", 1)?;
    check_node_loss(lab, &http, shop.values().next().context("no shop")?)?;
    check_leave_removes_router(lab)
}

/// A container with its address in a network.
pub(crate) struct Place {
    pub(crate) node: usize,
    pub(crate) namespace: PathBuf,
    pub(crate) address: Ipv4Addr,
}

impl Place {
    /// Returns the addresses of a name, or `None` if the name is unknown.
    pub(crate) fn resolve(&self, name: &str) -> Result<Option<BTreeSet<Ipv4Addr>>> {
        let addresses = http::in_namespace(Some(&self.namespace), || dns::resolve(name, DNS_WAIT))?;
        Ok((!addresses.is_empty()).then_some(addresses))
    }

    pub(crate) fn virtual_address(&self, service: &str) -> Result<Ipv4Addr> {
        let addresses = self.resolve(service)?.unwrap_or_default();
        addresses.first().copied().context("no virtual address")
    }

    /// Opens a UDP socket that is connected to an address.
    fn socket(&self, address: Ipv4Addr) -> Result<UdpSocket> {
        let socket = http::in_namespace(Some(&self.namespace), || {
            Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?)
        })?;
        socket.connect((address, UDP_PORT))?;
        socket.set_read_timeout(Some(Duration::from_millis(200)))?;
        Ok(socket)
    }

    /// Returns the task that answers at an address.
    pub(crate) fn get(&self, address: Ipv4Addr) -> Result<String> {
        self.get_within(address, LIMIT)
    }

    fn get_within(&self, address: Ipv4Addr, limit: Duration) -> Result<String> {
        let address = SocketAddr::new(IpAddr::V4(address), 80);
        let answer = http::in_namespace(Some(&self.namespace), || http::get(address, "/", limit))?;
        answer.fields().remove("Task").context("no task answered")
    }

    /// Checks that this container reaches all tasks of the service `http`, by their own addresses and by the virtual
    /// one.
    pub(crate) fn check_reaches(&self, tasks: &BTreeMap<String, Place>) -> Result<()> {
        let addresses = tasks.values().map(|place| place.address).collect();
        ensure!(
            self.resolve("tasks.http")? == Some(addresses),
            "tasks.http is {:?}",
            self.resolve("tasks.http")?
        );
        for (task, place) in tasks {
            ensure!(
                self.get_within(place.address, WAIT)? == *task,
                "another task has {}",
                place.address
            );
        }

        let shared = self
            .resolve("http")?
            .filter(|shared| shared.len() == 1)
            .context("no virtual address")?;
        let shared = shared.into_iter().next().context("no virtual address")?;
        ensure!(
            self.resolve("http.skynet")? == Some(BTreeSet::from([shared])),
            "the network's name changes the answer"
        );

        let mut left: BTreeSet<&String> = tasks.keys().collect();
        wait_until("each task answers at the virtual address", WAIT, || {
            left.remove(&self.get(shared)?);
            Ok(left.is_empty())
        })
        .map(drop)
    }
}

/// Waits until all tasks of a service run and find each other by name.
pub(crate) fn wait_found(
    lab: &Lab,
    service: &str,
    replicas: usize,
) -> Result<BTreeMap<String, Place>> {
    let mut found = BTreeMap::new();
    wait_until(
        &format!("{replicas} tasks of {service} are found"),
        WAIT,
        || {
            found = lab
                .running()
                .map(|node| places(node, service))
                .collect::<Result<Vec<_>>>()?
                .into_iter()
                .flatten()
                .collect();
            if found.len() != replicas {
                bail!("{} run", found.len());
            }
            let known = found.values().map(|place| place.address).collect();
            let name = format!("tasks.{service}");
            Ok(found
                .values()
                .map(|place| place.resolve(&name))
                .collect::<Result<Vec<_>>>()?
                .iter()
                .all(|answer| answer.as_ref() == Some(&known)))
        },
    )?;
    Ok(found)
}

pub(crate) fn places(node: Node<'_>, service: &str) -> Result<Vec<(String, Place)>> {
    let mut places = Vec::new();
    for task in node.tasks().into_keys() {
        let task_object = object(node, &format!("/tasks/{task}"))?;
        let owner = object(
            node,
            &format!("/services/{}", text(&task_object, "ServiceID")),
        )?;
        let address = task_object["NetworksAttachments"][0]["Addresses"][0]
            .as_str()
            .unwrap_or_default();
        let (Some((address, _)), Some(namespace)) = (address.split_once('/'), namespace(&task)?)
        else {
            continue;
        };
        if owner["Spec"]["Name"] == service && task_object["DesiredState"] == "running" {
            places.push((
                task,
                Place {
                    node: node.index,
                    namespace,
                    address: address.parse()?,
                },
            ));
        }
    }
    Ok(places)
}

/// Returns the network namespace of a task.
pub(crate) fn namespace(task: &str) -> Result<Option<PathBuf>> {
    namespace_with(&format!("SHOAL_TASK_ID={task}"))
}

/// Finds a container's network namespace by a variable of its processes, because an engine's process IDs differ in this
/// PID namespace. It sees the containers of all tests that run.
pub(crate) fn namespace_with(wanted: &str) -> Result<Option<PathBuf>> {
    for entry in fs::read_dir("/proc")? {
        let process = entry?.path();
        let variables = fs::read(process.join("environ")).unwrap_or_default();
        if variables
            .split(|byte| *byte == 0)
            .any(|variable| variable == wanted.as_bytes())
        {
            return Ok(Some(process.join("ns/net")));
        }
    }
    Ok(None)
}

pub(crate) fn object(node: Node<'_>, path: &str) -> Result<Value> {
    Ok(serde_json::from_slice(
        &http::unix(&node.socket(), "GET", path, "", WAIT)?.body,
    )?)
}

/// Returns true if packets of a task go to its node's router without passing a bridge.
fn is_direct(lab: &Lab, place: &Place) -> Result<bool> {
    let route = output(
        &router(lab.node(place.node))?,
        &["ip", "route", "get", &place.address.to_string()],
    )?;
    Ok(route.contains(" dev c"))
}

/// Interfaces and packet rules that somebody removes by hand come back, while tasks ask each other all the time.
fn check_network_repair(lab: &Lab, http: &BTreeMap<String, Place>) -> Result<()> {
    let victim = http.values().next().context("no task")?;
    let node = lab.node(victim.node);
    let shared = victim.virtual_address("http")?;

    // The router's interfaces begin with `t` to other nodes, with `c` to containers and with `n` to an engine's
    // bridges.
    let links = "for link in $(ip -br link | grep -o '^[tcn][0-9a-z]*'); do ip link delete $link || exit 1; done";
    output(
        &router(node)?,
        &["sh", "-c", &format!("nft flush ruleset && {links}")],
    )?;

    // The engine's own rules stay, as it does not set them again.
    let family = if lab.config.driver == Driver::Docker {
        "bridge"
    } else {
        "inet"
    };
    let machine = node.namespace().context("no namespace")?;
    let table = format!("shoal-{}", &node.id()?[..8]);
    output(&machine, &["nft", "delete", "table", family, &table])?;

    let is_over = AtomicBool::new(false);
    let took = thread::scope(|scope| {
        for place in http.values() {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    let _ = place.get(shared); // fails until the networks are repaired
                    thread::sleep(BETWEEN_REQUESTS);
                }
            });
        }
        let took = wait_until("all tasks reach each other again", WAIT, || {
            let pairs = http
                .values()
                .flat_map(|place| http.values().map(move |other| (place, other)));
            pairs
                .map(|(place, other)| place.get(other.address))
                .collect::<Result<Vec<_>>>()?;
            Ok(true)
        });
        is_over.store(true, Ordering::Relaxed);
        took
    })?;

    wait_until("the machine's own rules are back", WAIT, || {
        output(&machine, &["nft", "list", "table", family, &table]).map(|_| true)
    })?;
    println!(
        "the networks of node {} were repaired after {took:?}",
        node.index
    );
    http.values()
        .try_for_each(|place| place.check_reaches(http))
}

/// A restarted daemon adopts its tasks with their addresses, and answers their DNS queries again.
fn check_daemon_restarts(lab: &Lab, http: &BTreeMap<String, Place>) -> Result<()> {
    for node in lab.nodes() {
        node.kill_daemon()?;
        node.start_and_wait(START_WAIT)?;
    }
    wait_until("all nodes are ready", WAIT, || lab.all_ready())?;

    let again = wait_found(lab, "http", 3)?;
    let places = |tasks: &BTreeMap<String, Place>| {
        tasks
            .iter()
            .map(|(task, place)| (task.clone(), place.address))
            .collect::<Vec<_>>()
    };
    ensure!(places(&again) == places(http), "tasks or addresses changed");
    again
        .values()
        .try_for_each(|place| place.check_reaches(&again))
}

/// While a node's engine restarts, requests go to the other nodes: those that fail begin within one second. Then the
/// node's tasks are back. Returns all tasks.
fn check_engine_restart(
    lab: &Lab,
    http: &BTreeMap<String, Place>,
) -> Result<BTreeMap<String, Place>> {
    let victim = http.values().next().context("no task")?.node;
    let client = http
        .values()
        .find(|place| place.node != victim)
        .context("all run on one node")?;
    let shared = client.virtual_address("http")?;
    let is_over = AtomicBool::new(false);
    let stopped = Instant::now();
    let (failed, found) = thread::scope(|scope| {
        let asking = scope.spawn(|| {
            let mut failed = Vec::new();
            while !is_over.load(Ordering::Relaxed) {
                let began = stopped.elapsed();
                if client.get(shared).is_err() {
                    failed.push(began);
                }
                thread::sleep(BETWEEN_REQUESTS);
            }
            failed
        });
        let found = lab
            .node(victim)
            .restart_engine()
            .and_then(|()| wait_found(lab, "http", 3));
        is_over.store(true, Ordering::Relaxed);
        (asking.join(), found)
    });
    let failed = failed.map_err(|_| anyhow!("the client panicked"))?;
    println!(
        "requests failed after {failed:?}; all tasks were back after {:?}",
        stopped.elapsed()
    );
    let failing = failed
        .last()
        .zip(failed.first())
        .map_or(Duration::ZERO, |(last, first)| *last - *first);
    ensure!(
        failing < Duration::from_secs(1),
        "requests failed for {failing:?} while an engine restarted"
    );
    found
}

/// After the death of a node, names no longer lead to its tasks and new connections do not go to them. Datagrams of
/// a client that went there reach another task, although the client's port stays the same.
fn check_node_loss(lab: &Lab, http: &BTreeMap<String, Place>, shop: &Place) -> Result<()> {
    lab.node(1)
        .shoal()
        .ok(&["service", "update", "--detach", "--patience", "0s", "http"])?;
    let shared = shop.virtual_address("http")?;

    let mut remote_flow = None;
    wait_until("datagrams go to another node", WAIT, || {
        let socket = shop.socket(shared)?;
        let task = round_trip(&socket).context("no task answered a datagram")?;
        let node = http.get(&task).context("an unknown task answered")?.node;
        remote_flow = Some((node, socket)).filter(|(node, _)| *node != shop.node);
        Ok(remote_flow.is_some())
    })?;
    let (victim, socket) = remote_flow.context("all run on one node")?;

    lab.node(victim).crash()?;
    let lost: BTreeSet<&String> = http
        .iter()
        .filter(|(_, place)| place.node == victim)
        .map(|(task, _)| task)
        .collect();
    wait_until(
        "datagrams from the same port reach another task",
        WAIT,
        || Ok(round_trip(&socket).is_some_and(|task| !lost.contains(&task))),
    )?;

    let left = wait_found(lab, "http", 3)?;
    ensure!(
        left.keys().all(|task| !lost.contains(task)),
        "a lost task is found"
    );

    wait_until("the client reaches the current tasks", WAIT, || {
        shop.check_reaches(&left).map(|()| true)
    })?;
    for _ in 0..SAMPLE_REQUESTS {
        let task = shop
            .get_within(shared, WAIT)
            .context("a request failed after the failover")?;
        ensure!(!lost.contains(&task), "a lost task answered");
    }
    Ok(())
}

/// Sends a datagram. Returns the task that answers, or `None` after the timeout.
fn round_trip(socket: &UdpSocket) -> Option<String> {
    socket.send(b"who?").ok()?;
    let mut answer = [0; 4096];
    let count = socket.recv(&mut answer).ok()?;
    let text = String::from_utf8_lossy(&answer[..count]);
    text.lines()
        .find_map(|line| line.strip_prefix("Task: "))
        .map(str::to_owned)
}

/// A node that leaves the cluster removes its router.
fn check_leave_removes_router(lab: &Lab) -> Result<()> {
    let node = lab.running().last().context("no node runs")?;
    let router = router(node)?;
    ensure!(
        router.exists(),
        "there was no router at {}",
        router.display()
    );
    node.shoal().ok(&["swarm", "leave", "--force"])?;
    ensure!(!router.exists(), "{} is left", router.display());
    Ok(())
}

mod central {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn services_find_each_other_by_name() -> Result<()> {
        let cluster = formed(3)?;
        check(&cluster, check_service_discovery(&cluster))
    }
}

mod twin {
    use super::*;

    #[test]
    #[ignore = "needs root and Docker Engine"]
    fn services_find_each_other_by_name_with_engines() -> Result<()> {
        let cluster = cluster(3, Driver::Docker, |_| {})?;
        cluster.form()?;
        cluster.load_image()?;
        check(&cluster, check_service_discovery(&cluster))
    }
}
