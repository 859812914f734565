//! Daemons are killed at random moments while services in networks are created, scaled and removed. Afterwards each
//! node has exactly the network parts that its running tasks need, and none after it has left the cluster.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::Value;
use shoal_tests::http;
use shoal_tests::lab::{Driver, IMAGE, Lab, Node};
use shoal_tests::shoal::{run, text};
use shoal_tests::wait::wait_until;

use crate::{START_WAIT, WAIT, check, cluster, seeded};

/// Number of kills.
const KILLS: usize = 50;

/// Upper bound on the time between the request of a change and the kill, in milliseconds.
const KILL_MS_MAX: u64 = 700;

/// Timeout of a command on one machine and of a request.
const LIMIT: Duration = Duration::from_secs(20);

const NETWORKS: [&str; 3] = ["one", "two", "three"];
const SERVICES: usize = 4;

#[test]
#[ignore = "needs root"]
fn fifty_killed_daemons_leave_nothing_over() -> Result<()> {
    on(Driver::Embedded)
}

fn on(driver: Driver) -> Result<()> {
    let mut random = seeded()?;
    let cluster = cluster(3, driver, |_| {})?;
    cluster.form()?;
    cluster.load_image()?;
    check(&cluster, churn(&cluster, &mut random))
}

fn churn(lab: &Lab, random: &mut StdRng) -> Result<()> {
    for network in NETWORKS {
        lab.node(1)
            .shoal()
            .ok(&["network", "create", "-d", "overlay", network])?;
    }
    for number in 1..=KILLS {
        let victim = lab.node(random.random_range(1..=lab.config.nodes));
        let other = lab.node(victim.index % lab.config.nodes + 1);
        let change = change(other, random)?;
        let moment = Duration::from_millis(random.random_range(0..KILL_MS_MAX));
        thread::scope(|scope| {
            // The result does not matter: the victim may have been the node that orders writes.
            scope.spawn(|| {
                other
                    .shoal()
                    .run(&change.iter().map(String::as_str).collect::<Vec<_>>())
            });
            // The sleep is the randomly drawn moment, not a wait for a condition.
            thread::sleep(moment);
            victim.kill_daemon()?;
            victim.start_and_wait(START_WAIT)
        })?;
        let what = format!(
            "after kill {number}, of node {}, {moment:?} into {change:?}, nothing is left over",
            victim.index
        );
        wait_until(&what, WAIT, || {
            ensure!(lab.all_ready()?, "not all nodes are ready");
            for node in lab.nodes() {
                let needed = needed(node).with_context(|| format!("node {}", node.index))?;
                let found = found(node)?;
                ensure!(
                    found == needed,
                    "node {} has {found:?}, and needs {needed:?}",
                    node.index
                );
            }
            Ok(true)
        })?;
    }
    for node in lab.nodes() {
        let router = router(node)?;
        node.shoal().ok(&["swarm", "leave", "--force"])?;
        has_nothing(node, &router).with_context(|| format!("node {} has left", node.index))?;
    }
    Ok(())
}

/// Returns a random change: creates a service that does not exist, or scales or removes one that does.
fn change(node: Node<'_>, random: &mut StdRng) -> Result<Vec<String>> {
    let name = format!("s{}", random.random_range(0..SERVICES));
    let replicas = random.random_range(0..=4);
    let first = random.random_range(0..NETWORKS.len());
    let networks = [NETWORKS[first], NETWORKS[(first + 1) % NETWORKS.len()]];
    let is_there = node
        .shoal()
        .json(&["service", "ls"])?
        .iter()
        .any(|service| text(service, "Name") == name);
    let words = match (is_there, random.random_bool(0.3)) {
        (true, true) => format!("service rm {name}"),
        (true, false) => format!("service scale -d {name}={replicas}"),
        (false, true) => {
            format!(
                "service create -d --name {name} --replicas {replicas} --network {} {IMAGE}",
                networks[0]
            )
        }
        (false, false) => format!(
            "service create -d --name {name} --replicas {replicas} --network {} --network {} {IMAGE}",
            networks[0], networks[1]
        ),
    };
    Ok(words.split(' ').map(str::to_owned).collect())
}

/// The parts of the cluster's networks that a node has or needs.
#[derive(Debug, Default, PartialEq, Eq)]
struct Parts {
    /// Addresses of the node's tasks in the router's rules.
    tasks: BTreeSet<String>,
    /// The router's own addresses: gateways and virtual addresses.
    own: BTreeSet<String>,
    /// First three bytes of the networks to which the router has routes.
    routes: BTreeSet<String>,
    /// Number of the router's interfaces, without the two that it always has and that to its machine.
    links: usize,
    /// Number of the router's ports in bridges of a Docker Engine.
    ports: usize,
}

/// Returns the parts that the tasks on a node need. Fails while a task is being started or stopped.
fn needed(node: Node<'_>) -> Result<Parts> {
    let tasks = get(node, "/tasks")?;
    let services = get(node, "/services")?;
    let id = node.id()?;
    let mut parts = Parts::default();
    let mut running = BTreeSet::new();
    let mut networks = BTreeSet::new();
    for task in list(&tasks) {
        let is_running = task["Status"]["State"] == "running";
        ensure!(
            is_running == (task["DesiredState"] == "running"),
            "task {} is on its way",
            text(task, "ID")
        );
        if is_running && task["NodeID"] == *id {
            running.insert(text(task, "ID").to_owned());
            for place in list(&task["NetworksAttachments"]) {
                networks.insert(text(&place["Network"], "ID").to_owned());
                parts.tasks.insert(without_prefix(
                    place["Addresses"][0].as_str().context("no address")?,
                ));
            }
        }
    }
    let containers: BTreeSet<String> = node.tasks().into_keys().collect();
    ensure!(
        running == containers,
        "{containers:?} run, and {running:?} shall"
    );
    for network in &networks {
        let gateway = text(
            &get(node, &format!("/networks/{network}"))?["IPAM"]["Config"][0],
            "Gateway",
        )
        .to_owned();
        parts.routes.insert(block(&gateway));
        parts.own.insert(gateway);
    }
    let virtual_addresses =
        list(&services).flat_map(|service| list(&service["Endpoint"]["VirtualIPs"]));
    let of_networks =
        virtual_addresses.filter(|address| networks.contains(text(address, "NetworkID")));
    parts
        .own
        .extend(of_networks.map(|address| without_prefix(text(address, "Addr"))));
    (parts.links, parts.ports) = match node.lab.config.driver {
        Driver::Embedded => (parts.tasks.len(), 0),
        Driver::Docker => (parts.tasks.len() + networks.len(), networks.len()),
    };
    Ok(parts)
}

/// Returns the parts that a node has.
fn found(node: Node<'_>) -> Result<Parts> {
    let router = router(node)?;
    if !router.exists() {
        return Ok(Parts::default());
    }
    let own = output(
        &router,
        &[
            "ip", "-4", "-o", "addr", "show", "dev", "lo", "scope", "global",
        ],
    )?;
    let routes = output(&router, &["ip", "route"])?;
    let rules = output(&router, &["nft", "list", "map", "ip", "shoal", "own"])?;
    let elements = rules
        .split_once("elements = {")
        .map_or("", |(_, elements)| elements);
    let links = output(&router, &["ip", "-br", "link"])?;
    let destination = |route: &str| {
        block(
            route
                .trim_start_matches("unreachable ")
                .split(['/', ' '])
                .next()
                .unwrap_or(""),
        )
    };
    Ok(Parts {
        // An element is `10.0.1.2 . 10.0.1.2 : 10.0.1.1`: a task that reaches itself, and the client address that it
        // sees then.
        tasks: elements
            .split(',')
            .filter_map(|way| Some(way.trim().split_once(" . ")?.0.to_owned()))
            .collect(),
        own: own
            .lines()
            .filter_map(|line| line.split_whitespace().nth(3))
            .map(without_prefix)
            .collect(),
        routes: routes.lines().map(destination).collect(),
        links: links
            .lines()
            .filter(|link| !link.starts_with("machine@"))
            .count()
            .saturating_sub(2),
        ports: links_of_machine(node)?
            .iter()
            .filter(|name| name.starts_with("shu"))
            .count(),
    })
}

/// Checks that a node that has left has no router, and that the machine has no interfaces or rules of shoal.
fn has_nothing(node: Node<'_>, router: &Path) -> Result<()> {
    ensure!(!router.exists(), "the router is left");
    let links = links_of_machine(node)?;
    ensure!(
        links.iter().all(|name| !name.starts_with("sh")),
        "interfaces are left: {links:?}"
    );
    let tables = output(
        &node.namespace().context("no namespace")?,
        &["nft", "list", "tables"],
    )?;
    ensure!(!tables.contains("shoal"), "packet rules are left: {tables}");
    Ok(())
}

/// Returns the network namespace of a node's router.
pub(crate) fn router(node: Node<'_>) -> Result<PathBuf> {
    Ok(Path::new("/run/shoal").join(format!("router-{}", &node.id()?[..8])))
}

fn links_of_machine(node: Node<'_>) -> Result<Vec<String>> {
    let links = output(
        &node.namespace().context("no namespace")?,
        &["ip", "-br", "link"],
    )?;
    Ok(links
        .lines()
        .filter_map(|line| line.split(['@', ' ']).next())
        .map(str::to_owned)
        .collect())
}

/// Runs a command in a network namespace and returns its output.
pub(crate) fn output(namespace: &Path, words: &[&str]) -> Result<String> {
    let mut command = Command::new("nsenter");
    command
        .arg(format!("--net={}", namespace.display()))
        .args(words);
    run(command, LIMIT)?
        .success()
        .with_context(|| words.join(" "))
}

fn get(node: Node<'_>, path: &str) -> Result<Value> {
    Ok(serde_json::from_slice(
        &http::unix(&node.socket(), "GET", path, "", LIMIT)?.body,
    )?)
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn without_prefix(address: &str) -> String {
    address.split('/').next().unwrap_or_default().to_owned()
}

fn block(address: &str) -> String {
    address
        .rsplit_once('.')
        .map_or(address, |(block, _)| block)
        .to_owned()
}

mod twin {
    use super::*;

    #[test]
    #[ignore = "needs root and Docker Engine"]
    fn fifty_killed_daemons_leave_nothing_over_on_the_docker_driver() -> Result<()> {
        on(Driver::Docker)
    }
}
