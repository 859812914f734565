//! Containers without a service, started by Docker's own client in a network of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use shoal_tests::http;
use shoal_tests::lab::{Driver, IMAGE, Lab, Node};
use shoal_tests::shoal::{Output, run};
use shoal_tests::wait::wait_until;

use crate::networks::ipv6;
use crate::networks::overlay::{Place, namespace_with, wait_found};
use crate::{PUBLISHED, START_WAIT, WAIT, check, cluster};

/// Timeout of a command.
const COMMAND_WAIT: Duration = Duration::from_secs(30);

/// Template for `docker inspect` that prints a container's networks and addresses.
const ADDRESSES: &str =
    "{{range $name, $place := .NetworkSettings.Networks}}{{$name}}={{$place.IPAddress}} {{end}}";

#[test]
#[ignore = "needs root"]
fn containers_without_a_service_join_networks_without_an_engine() -> Result<()> {
    on_driver(Driver::Embedded)
}

fn on_driver(driver: Driver) -> Result<()> {
    let cluster = cluster(2, driver, |config| config.use_roles())?;
    cluster.form()?;
    cluster.load_image()?;
    check(&cluster, join_networks(&cluster, driver))
}

fn join_networks(lab: &Lab, driver: Driver) -> Result<()> {
    let one = lab.node(1);
    let two = lab.node(2);
    docker(
        one,
        &[
            "network",
            "create",
            "-d",
            "overlay",
            "--attachable",
            "--ipv6",
            "skynet",
        ],
    )?
    .success()?;
    docker(one, &["network", "create", "-d", "overlay", "closed"])?.success()?;
    lab.node(1).shoal().ok(&[
        "service",
        "create",
        "--name",
        "http",
        "--network",
        "skynet",
        "--replicas",
        "2",
        "--patience",
        "1m",
        IMAGE,
    ])?;
    let http = wait_found(lab, "http", 2)?;
    let task = http
        .values()
        .find(|place| place.node == two.index)
        .context("no task runs on node 2")?;

    let refused = docker(one, &["run", "--rm", "--network", "closed", IMAGE])?;
    ensure!(
        refused.code == 125
            && refused
                .stderr
                .contains("network closed not manually attachable"),
        "{refused:?}"
    );
    let ports = format!("{PUBLISHED}:80");
    let shop = start(
        one,
        "shop",
        &[
            "--network",
            "skynet",
            "--network-alias",
            "buy",
            "-p",
            &ports,
        ],
    )?;
    let id = docker(one, &["inspect", "-f", "{{.Id}}", "shop"])?.success()?;
    for name in ["shop", "buy", &id[..12], "shop.skynet"] {
        wait_name(task, name, Some(shop.address))?;
    }
    ensure!(
        task.get(shop.address)? == "shop",
        "another container has its address"
    );
    let ipv6 = *ipv6::resolve(task, "shop")?
        .first()
        .context("it has no IPv6 address")?;
    ensure!(
        ipv6::get(task, ipv6)? == "shop",
        "another container has its IPv6 address"
    );
    shop.check_reaches(&http)?;
    let published = http::in_namespace(lab.client_namespace().as_deref(), || {
        http::get(SocketAddr::new(one.address(), PUBLISHED), "/", COMMAND_WAIT)
    })?;
    ensure!(
        published
            .fields()
            .get("Task")
            .is_some_and(|task| task == "shop"),
        "its published port leads elsewhere"
    );
    let listed = docker(
        one,
        &[
            "network",
            "inspect",
            "-f",
            "{{range .Containers}}{{.Name}} {{end}}",
            "skynet",
        ],
    )?;
    ensure!(
        listed.success()?.contains("shop"),
        "the network does not list it"
    );

    keeps_its_address(one, task, &shop, &http)?;
    connects_and_disconnects(one, task)?;
    if driver == Driver::Embedded {
        docker(one, &["restart", "shop"])?.success()?;
        wait_until("it answers again", WAIT, || {
            Ok(task.get(shop.address)? == "shop")
        })?;
        docker(one, &["stop", "shop"])?.success()?;
        return wait_name(task, "shop", None);
    }
    leaves_its_address(one, task, &shop)?;
    stays_when_its_node_leaves(one)
}

/// Runs the demo image in a container that answers with its own name instead of a task's identifier.
fn start(node: Node<'_>, name: &str, flags: &[&str]) -> Result<Place> {
    let says = format!("SHOAL_TASK_ID={name}");
    let unique = format!("CONTAINER={}/{name}", node.dir().display());
    docker(
        node,
        &[
            &["run", "-d", "--name", name, "-e", &says, "-e", &unique],
            flags,
            &[IMAGE],
        ]
        .concat(),
    )?
    .success()?;
    let namespace = namespace_with(&unique)?.context("it does not run")?;
    Ok(Place {
        node: node.index,
        namespace,
        address: address(node, name)?.unwrap_or(Ipv4Addr::UNSPECIFIED),
    })
}

/// Returns the container's address in the network, according to the engine.
fn address(node: Node<'_>, container: &str) -> Result<Option<Ipv4Addr>> {
    let shown = docker(node, &["inspect", "-f", ADDRESSES, container])?.success()?;
    let address = shown
        .split_whitespace()
        .find_map(|place| place.strip_prefix("skynet="));
    Ok(address.map(str::parse).transpose()?)
}

fn wait_name(asker: &Place, name: &str, want: Option<Ipv4Addr>) -> Result<()> {
    let want = want.map(|address| BTreeSet::from([address]));
    wait_until(&format!("{name} means {want:?}"), WAIT, || {
        Ok(asker.resolve(name)? == want)
    })
    .map(drop)
}

/// A restarted daemon finds the container, and does not give its address to another one.
fn keeps_its_address(
    node: Node<'_>,
    task: &Place,
    shop: &Place,
    http: &BTreeMap<String, Place>,
) -> Result<()> {
    node.kill_daemon()?;
    node.start_and_wait(START_WAIT)?;
    let other = start(node, "other", &["--network", "skynet"])?;
    ensure!(
        other.address != shop.address,
        "two containers have one address"
    );
    wait_name(task, "other", Some(other.address))?;
    wait_name(task, "shop", Some(shop.address))?;
    ensure!(
        task.get(shop.address)? == "shop",
        "it is not reached any more"
    );
    shop.check_reaches(http)?;
    let refused = docker(node, &["network", "rm", "closed", "skynet"])?;
    ensure!(
        refused.stderr.contains("in use by"),
        "a network was removed that containers are in: {refused:?}"
    );
    docker(node, &["rm", "-f", "other"])?.success().map(drop)
}

fn connects_and_disconnects(node: Node<'_>, task: &Place) -> Result<()> {
    start(node, "late", &[])?;
    docker(
        node,
        &["network", "connect", "--alias", "later", "skynet", "late"],
    )?
    .success()?;
    let late = address(node, "late")?.context("it is not in the network")?;
    wait_name(task, "later", Some(late))?;
    ensure!(
        task.get(late)? == "late",
        "another container has its address"
    );
    docker(node, &["network", "disconnect", "skynet", "late"])?.success()?;
    wait_name(task, "late", None)
}

/// The address of a container that was removed without the daemon becomes free for the next one.
fn leaves_its_address(node: Node<'_>, task: &Place, shop: &Place) -> Result<()> {
    let engine = format!("unix://{}", node.dir().join("engine/docker.sock").display());
    let mut remove = Command::new("docker");
    remove.args(["-H", &engine, "rm", "-f", "shop"]);
    run(remove, COMMAND_WAIT)?.success()?;
    wait_name(task, "shop", None)?;
    // Addresses rest for a minute before they are given to others.
    wait_until(
        "its address is given to another container",
        WAIT * 2,
        || {
            let next = start(node, "next", &["--network", "skynet"])?;
            let is_free = next.address == shop.address;
            if !is_free {
                docker(node, &["rm", "-f", "next"])?.success()?;
            }
            Ok(is_free)
        },
    )
    .map(drop)
}

/// Checks that a container keeps running without the network after its node has left the cluster, and that the network
/// is removed.
fn stays_when_its_node_leaves(node: Node<'_>) -> Result<()> {
    docker(node, &["swarm", "leave", "--force"])?.success()?;
    let running = docker(node, &["ps", "--format", "{{.Names}}: {{.Networks}}"])?.success()?;
    ensure!(
        running.lines().any(|line| line == "next: bridge"),
        "{running}"
    );
    let networks = docker(node, &["network", "ls", "--format", "{{.Name}}"])?.success()?;
    ensure!(
        networks.lines().eq(["bridge", "host", "none"]),
        "{networks}"
    );
    Ok(())
}

/// Runs Docker's client against a node.
fn docker(node: Node<'_>, args: &[&str]) -> Result<Output> {
    let mut command = Command::new("docker");
    command
        .arg("-H")
        .arg(format!("unix://{}", node.socket().display()))
        .args(args);
    run(command, COMMAND_WAIT)
}

mod docker {
    use super::*;

    #[test]
    #[ignore = "needs root and Docker Engine"]
    fn containers_without_a_service_join_networks() -> Result<()> {
        on_driver(Driver::Docker)
    }
}
