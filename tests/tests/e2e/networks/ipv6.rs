//! Overlay networks with IPv6: services have an address of each family, and both lead to the same tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use shoal_tests::lab::{Driver, IMAGE, Lab, Layout, Node};
use shoal_tests::wait::wait_until;
use shoal_tests::{dns, http};

use crate::networks::overlay::{Place, wait_found};
use crate::{CREATE, START_WAIT, WAIT, check, cluster};

/// Timeout of a connection and of a request.
const LIMIT: Duration = Duration::from_secs(2);

/// The network's subnet, which does not overlap with the nodes' addresses.
const SUBNET: &str = "fd5a:1::/64";

#[test]
#[ignore = "needs root"]
fn services_reach_each_other_over_ipv6() -> Result<()> {
    run(Driver::Embedded)
}

fn run(driver: Driver) -> Result<()> {
    // The nodes have only IPv6 addresses for each other, but carry both families for their tasks.
    let cluster = cluster(3, driver, |config| config.layout = Layout::NamespacesV6)?;
    cluster.form()?;
    cluster.load_image()?;
    check(&cluster, talk(&cluster))
}

fn talk(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    shoal.ok(&[
        "network", "create", "-d", "overlay", "--ipv6", "--subnet", SUBNET, "skynet",
    ])?;
    for (name, replicas) in [("http", "3"), ("shop", "1")] {
        let service = [
            "--name",
            name,
            "--network",
            "skynet",
            "--replicas",
            replicas,
            // The same tasks must outlast the crash of their daemon. By default they are replaced within a second.
            "--patience=15s",
            IMAGE,
        ];
        shoal.ok(&[&CREATE[..], &service].concat())?;
    }
    let http = wait_found(lab, "http", 3)?;
    let shop = wait_found(lab, "shop", 1)?;
    // From each node. Tasks of the service itself must reach themselves, too.
    let all_reach_all = || {
        let mut places = http.values().chain(shop.values());
        places.try_for_each(|place| {
            reaches_all(place, &http).with_context(|| format!("from node {}", place.node))
        })
    };
    all_reach_all()?;
    for node in lab.nodes() {
        hears_routers(node)?;
        node.kill_daemon()?;
        node.start_and_wait(START_WAIT)?;
    }
    wait_until("all nodes are ready", WAIT, || lab.all_ready())?;
    wait_found(lab, "http", 3)?;
    all_reach_all().context("after the daemons were started again")?;
    wait_until("all tasks are reached from everywhere", WAIT, || {
        Ok(shoal.ok(&["network", "check"]).is_ok())
    })?;
    let shop = shop.values().next().context("no shop")?;
    let own = *resolve(shop, "shop")?
        .first()
        .context("no virtual address")?;
    get(shop, own).context("the only task of a service asks for its own name")?;
    ensure!(shop.resolve("http")?.is_some(), "IPv4 is gone");
    reaches_outside(lab, shop)?;
    loses_a_node(lab, shop, &http)
}

/// Checks that a task reaches another machine from its own machine's address, unless its network is internal.
fn reaches_outside(lab: &Lab, shop: &Place) -> Result<()> {
    let other = lab.node(shop.node % 3 + 1);
    let server = http::in_namespace(other.namespace().as_deref(), || {
        Ok(TcpListener::bind((other.address(), 0))?)
    })?;
    let address = server.local_addr()?;
    let connect = |namespace: &Path| {
        http::in_namespace(Some(namespace), || {
            Ok(TcpStream::connect_timeout(&address, WAIT)?)
        })
    };

    let _connection = connect(&shop.namespace).context("failed to reach another machine")?;
    ensure!(server.accept()?.1.ip() == lab.node(shop.node).address());

    // A machine without a route for IPv4 sends a reset. Unlike its ICMP errors, that has no rate limit.
    http::in_namespace(lab.node(shop.node).namespace().as_deref(), || {
        let removal = ["-4", "route", "del", "default"];
        ensure!(Command::new("ip").args(removal).status()?.success());
        Ok(())
    })?;
    let unroutable = http::in_namespace(Some(&shop.namespace), || {
        Ok(TcpStream::connect_timeout(
            &"198.51.100.7:80".parse()?,
            WAIT,
        ))
    })?;
    let error = unroutable.err().map(|error| error.kind());
    ensure!(error == Some(ErrorKind::ConnectionRefused), "{error:?}");

    let shoal = lab.node(1).shoal();
    shoal.ok(&[
        "network",
        "create",
        "-d",
        "overlay",
        "--ipv6",
        "--internal",
        "closed",
    ])?;
    shoal.ok(&[&CREATE[..], &["--name=inner", "--network=closed", IMAGE]].concat())?;
    // Some engines resolve no name in an internal network.
    let task = shoal.ok(&["service", "ps", "--quiet", "--no-trunc", "inner"])?;
    let inner = super::overlay::namespace(task.trim())?.context("its task does not run")?;
    ensure!(connect(&inner).is_err());
    Ok(())
}

/// Linux ignores router advertisements once it forwards IPv6, so a machine could lose its default route. Checks that
/// the daemon prevents that.
fn hears_routers(node: Node<'_>) -> Result<()> {
    let read = |name: &str| {
        let path = format!("/proc/sys/net/ipv6/conf/{name}");
        http::in_namespace(node.namespace().as_deref(), || {
            Ok(fs::read_to_string(path)?.trim().to_owned())
        })
    };
    let forwards = read("all/forwarding")?;
    let hears = read("eth0/accept_ra")?;
    ensure!(
        forwards == "0" || hears == "2",
        "forwarding is {forwards}, accept_ra is {hears}"
    );
    Ok(())
}

/// Returns the IPv6 addresses of a name.
pub(crate) fn resolve(place: &Place, name: &str) -> Result<BTreeSet<Ipv6Addr>> {
    http::in_namespace(Some(&place.namespace), || dns::resolve_ipv6(name, WAIT))
}

/// Returns the task that answers at an address.
pub(crate) fn get(place: &Place, address: Ipv6Addr) -> Result<String> {
    let address = SocketAddr::new(address.into(), 80);
    let answer = http::in_namespace(Some(&place.namespace), || http::get(address, "/", LIMIT))?;
    answer.fields().remove("Task").context("no task answered")
}

/// Checks that `place` reaches all tasks of the service `http`, by their own addresses and by the virtual one.
fn reaches_all(place: &Place, http: &BTreeMap<String, Place>) -> Result<()> {
    let all: BTreeSet<String> = http.keys().cloned().collect();
    let addresses = resolve(place, "tasks.http")?;
    let answered: BTreeSet<String> = addresses
        .iter()
        .map(|address| get(place, *address))
        .collect::<Result<_>>()?;
    ensure!(
        addresses.len() == all.len() && answered == all,
        "{answered:?} answered at {addresses:?}"
    );
    let first = *addresses.first().context("no address")?;
    let name = http::in_namespace(Some(&place.namespace), || dns::name_of(first, WAIT))?;
    let task = get(place, first)?;
    ensure!(
        name.as_ref().is_some_and(|name| name.contains(&task)),
        "the name of {first} is {name:?}, not of {task}"
    );
    let shared = resolve(place, "http")?;
    ensure!(
        shared.len() == 1 && shared.is_disjoint(&addresses),
        "the virtual addresses are {shared:?}"
    );
    let mut left = all;
    wait_until("each task answers at the virtual address", WAIT, || {
        for address in &shared {
            left.remove(&get(place, *address)?);
        }
        Ok(left.is_empty())
    })
    .map(drop)
}

/// After the death of a node, the names no longer lead to its tasks but to their replacements.
fn loses_a_node(lab: &Lab, shop: &Place, http: &BTreeMap<String, Place>) -> Result<()> {
    let lost = http
        .values()
        .find(|place| place.node != shop.node)
        .context("all run on one node")?;
    let before = resolve(shop, "tasks.http")?;
    lab.node(lost.node).crash()?;
    wait_until("a lost task leaves", WAIT, || {
        Ok(!before.is_subset(&resolve(shop, "tasks.http")?))
    })?;
    reaches_all(shop, &wait_found(lab, "http", 3)?)
}

mod twin {
    use super::*;

    #[test]
    #[ignore = "needs root and Docker Engine"]
    fn services_reach_each_other_over_ipv6_with_engines() -> Result<()> {
        run(Driver::Docker)
    }
}
