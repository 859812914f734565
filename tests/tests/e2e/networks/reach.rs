//! Who reaches whom: tasks in networks of their own, internal ones and none, on one node and on two, the machine, and
//! published ports.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use shoal_tests::http;
use shoal_tests::lab::{Driver, IMAGE, Lab, Link, PORT};
use shoal_tests::wait::wait_until;

use crate::containers::leftovers::output;
use crate::networks::overlay::{namespace, object};
use crate::{CREATE, PUBLISHED, WAIT, check, cluster};

/// Timeout of a connection. Most of those that fail get no answer.
const LIMIT: Duration = Duration::from_millis(700);

/// The port that a task has on its node alone.
const HOST_PORT: u16 = 8925;

/// Each service with its node and network; one without is on its node's bridge alone.
const SERVICES: [(&str, usize, &str); 7] = [
    ("red-1", 1, "red"),
    ("red-2", 2, "red"),
    ("blue-1", 1, "blue"),
    ("inner-1", 1, "inner"),
    ("inner-2", 2, "inner"),
    ("shut-1", 1, "shut"),
    ("plain-1", 1, ""),
];

/// Who asks, and what answers. `machine` is the address that a node has on its bridge, and `node-2` that in the nodes'
/// own network.
const REACHED: [(&str, &[&str]); 7] = [
    (
        "red-1",
        &["red-1", "red-2", "machine", "node-2", "published"],
    ),
    (
        "red-2",
        &["red-1", "red-2", "machine", "node-2", "published"],
    ),
    ("blue-1", &["blue-1", "machine", "node-2", "published"]),
    ("inner-1", &["inner-1", "inner-2"]),
    ("inner-2", &["inner-1", "inner-2"]),
    ("shut-1", &["shut-1"]),
    ("plain-1", &["machine", "node-2", "published"]),
];

/// The network namespace of each task, by its service.
type Namespaces = BTreeMap<&'static str, PathBuf>;

/// Guards against CVE-2024-29018: internal networks leak.
#[test]
#[ignore = "needs root"]
fn tasks_reach_their_own_networks_alone() -> Result<()> {
    on(Driver::Embedded)
}

fn on(driver: Driver) -> Result<()> {
    let cluster = cluster(2, driver, |_| {})?;
    // Packets take the stream here, whatever the kernel has. `packet_paths` checks the other paths.
    cluster.node(2).set_link(Link {
        block_udp: true,
        ..Link::default()
    })?;
    cluster.form()?;
    cluster.load_image()?;
    check(
        &cluster,
        create(&cluster, &[]).and_then(|()| check_matrix(&cluster)),
    )
}

/// Checks who reaches whom among the services of [`create`].
pub(crate) fn check_matrix(lab: &Lab) -> Result<()> {
    sees_its_client(lab)?;
    let (namespaces, mut targets) = find(lab)?;
    for ((name, reached), (_, node, _)) in REACHED.into_iter().zip(SERVICES) {
        let within = namespaces.get(name).context("it was found")?;
        targets.insert(
            "machine",
            SocketAddr::new(machine(lab, node)?.into(), PUBLISHED),
        );
        let answers = |to: &SocketAddr| {
            http::in_namespace(Some(within), || {
                Ok(TcpStream::connect_timeout(to, LIMIT).is_ok())
            })
            .unwrap_or(false)
        };
        let found: Vec<&str> = targets
            .iter()
            .filter(|(_, to)| answers(to))
            .map(|(target, _)| *target)
            .collect();
        let mut wanted = reached.to_vec();
        wanted.sort_unstable();
        ensure!(
            found == wanted,
            "{name} reaches {found:?} and not {wanted:?}"
        );
    }
    Ok(())
}

/// Creates the services, and their networks with further flags.
pub(crate) fn create(lab: &Lab, network_flags: &[&str]) -> Result<()> {
    let shoal = lab.node(1).shoal();
    for (network, flags) in [
        ("red", &[][..]),
        ("blue", &[]),
        ("inner", &["--internal"]),
        ("shut", &["--internal"]),
    ] {
        shoal.ok(&[
            &["network", "create", "-d", "overlay"],
            flags,
            network_flags,
            &[network],
        ]
        .concat())?;
    }
    for (name, node, network) in SERVICES {
        let place = format!("node.hostname==n{node}");
        let network = if network.is_empty() {
            vec![]
        } else {
            vec!["--network", network]
        };
        shoal.ok(&[
            &CREATE[..],
            &["--name", name, "--constraint", &place],
            &network,
            &[IMAGE],
        ]
        .concat())?;
    }
    let published = format!("{PUBLISHED}:80");
    shoal.ok(&[
        &CREATE[..],
        &["--name", "published", "-p", &published, IMAGE],
    ]
    .concat())?;
    let port = format!("published={HOST_PORT},target=80,mode=host");
    let place = ["--constraint", "node.hostname==n1"];
    shoal
        .ok(&[
            &CREATE[..],
            &["--name", "seen", "-p", &port],
            &place,
            &[IMAGE],
        ]
        .concat())
        .map(drop)
}

/// Returns the network namespace of each task, and the addresses to try.
fn find(lab: &Lab) -> Result<(Namespaces, BTreeMap<&'static str, SocketAddr>)> {
    let other = lab.node(2).address();
    let targets = [("node-2", PORT), ("published", PUBLISHED)];
    let mut targets: BTreeMap<&str, SocketAddr> = targets
        .into_iter()
        .map(|(name, port)| (name, SocketAddr::new(other, port)))
        .collect();
    let mut namespaces = BTreeMap::new();
    for (name, _, network) in SERVICES {
        let task = lab
            .node(1)
            .shoal()
            .ok(&["service", "ps", "--no-trunc", "-q", name])?;
        let within = namespace(task.trim())?.with_context(|| format!("{name} does not run"))?;
        if !network.is_empty() {
            let shown = object(lab.node(1), &format!("/tasks/{}", task.trim()))?;
            let shown = shown["NetworksAttachments"][0]["Addresses"][0]
                .as_str()
                .unwrap_or_default();
            let address = shown
                .split_once('/')
                .with_context(|| format!("{name} has no address"))?
                .0;
            targets.insert(name, SocketAddr::new(address.parse()?, 80));
            shows_its_network(&within, address, network).with_context(|| name.to_owned())?;
        }
        namespaces.insert(name, within);
    }
    Ok((namespaces, targets))
}

/// Checks that a program finds one address for itself, which its neighbours reach, wherever it looks: at its
/// interfaces, and on its way out.
fn shows_its_network(container: &Path, address: &str, network: &str) -> Result<()> {
    let shown = output(
        container,
        &["ip", "-4", "-o", "address", "show", "up", "scope", "global"],
    )?;
    let words: Vec<&str> = shown.split_whitespace().collect();
    ensure!(
        words.get(1..4) == Some(&["eth0", "inet", &format!("{address}/24")]),
        "{shown}"
    );
    ensure!(shown.lines().count() == 1, "{shown}");
    let way = output(container, &["ip", "-4", "route", "get", "192.0.2.1"]).unwrap_or_default();
    // An engine gives containers of internal networks a default route, too, but the router refuses what comes there.
    let is_internal = ["inner", "shut"].contains(&network);
    ensure!(
        is_internal || way.contains(&format!(" dev eth0 src {address} ")),
        "{way}"
    );
    Ok(())
}

/// Returns the address that a node has on the bridge of its containers.
fn machine(lab: &Lab, node: usize) -> Result<Ipv4Addr> {
    let namespace = lab.node(node).namespace().context("no namespace")?;
    let shown = output(&namespace, &["ip", "-4", "-o", "address", "show"])?;
    let bridge = shown
        .lines()
        .find(|line| line.contains(" shl-"))
        .context("a node has no bridge")?;
    let address = bridge
        .split_whitespace()
        .find_map(|word| word.split_once('/')?.0.parse().ok());
    address.context("a bridge has no address")
}

/// Checks that a task sees which machine calls its port in host mode.
fn sees_its_client(lab: &Lab) -> Result<()> {
    let to = SocketAddr::new(lab.node(1).address(), HOST_PORT);
    let from = lab.node(2);
    wait_until("a task sees its client's address", WAIT, || {
        let answer = http::in_namespace(from.namespace().as_deref(), || {
            http::get(to, "/client", LIMIT)
        })?;
        let client = answer.fields().remove("Client").context("no client")?;
        let client = client.trim_start_matches("[::ffff:").to_owned();
        Ok(client.starts_with(&format!("{}", from.address())))
    })
    .map(drop)
}

mod twin {
    use super::*;

    #[test]
    #[ignore = "needs root and Docker Engine"]
    fn tasks_reach_their_own_networks_alone_with_engines() -> Result<()> {
        on(Driver::Docker)
    }
}
