//! Measures connections between tasks on each path of an overlay network, beside Docker Swarm's overlay with and
//! without encryption, and beside wireguard-go between two hosts. Also compares a published port's tunnel with two
//! proxies that WireGuard connects.
//!
//! All clusters run at the same time, and the ways take turns, so that all are measured under the same conditions. The
//! clients run in the network namespace of a task.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use shoal_tests::http;
use shoal_tests::lab::hosts::Hosts;
use shoal_tests::lab::network::SWARM;
use shoal_tests::lab::{Guard, IMAGE, Lab, LabConfig, process};
use shoal_tests::packet_path::{PacketPath, WireGuardGo, has_kernel_wireguard};
use shoal_tests::shoal::text;
use shoal_tests::wait::wait_for;

use crate::haproxy::{HaProxy, Tls};
use crate::selection::Selection;
use crate::swarm::api::call;
use crate::throughput::{Peers, Route, compare};
use crate::{LabArgs, Printer, load_average, wireguard};

/// Environment variable that marks each container with its place, by which its process is found.
const VARIABLE: &str = "BENCH_PLACE";

/// Port of the container that uses its host's network, of the published service, and of the proxies.
const HOST_PORT: u16 = 8088;

/// Timeout for a container to start, and for a request to Docker's API.
const START_WAIT: Duration = Duration::from_secs(60);

/// The networks of each cluster, with the first three bytes of their addresses.
const PLAIN: (&str, [u8; 3]) = ("plain", [10, 77, 1]);
const ENCRYPTED: (&str, [u8; 3]) = ("encrypted", [10, 77, 2]);

/// Each way with those that it is compared with.
const PEERS: [Peers; 6] = [
    ("vxlan", &["swarm", "hosts"]),
    ("wireguard", &["swarm-encrypted", "swarm"]),
    ("wireguard-go", &["swarm"]),
    (
        "stream",
        &["hosts-wireguard-go", "swarm-encrypted", "swarm"],
    ),
    ("within", &["swarm-within"]),
    ("published", &["proxies"]),
];

/// Measures all ways and prints their rates, for shoal's with the ratios to the others.
pub(crate) fn networks(printer: &Printer, args: &LabArgs, selection: &Selection) -> Result<()> {
    let lab = Guard(Lab::create(LabConfig {
        managers: Some(1),
        ..LabConfig::new(&args.dir, 3, args.driver)?
    })?);
    lab.form()?;
    lab.load_image()?;
    let _devices = WireGuardGo::start_if_needed(&lab)?;
    serve(&lab)?;
    // Swarm encrypts in the kernel, so it is a peer only for the kernel's WireGuard.
    let has_wireguard = has_kernel_wireguard()?;
    let hosts = Hosts::create(&args.swarm_dir(), 2)?;
    serve_in_swarm(&hosts, has_wireguard)?;
    let _tunnel = wireguard::connect_hosts(&args.dir)?;

    let wireguard = route(
        if has_wireguard {
            "wireguard"
        } else {
            "wireguard-go"
        },
        "shoal",
        ENCRYPTED,
        "n2",
    )?;
    let near = SocketAddr::from((Ipv4Addr::LOCALHOST, HOST_PORT));
    let far = SocketAddr::new(wireguard.addresses[0].ip(), HOST_PORT);
    let _proxies = [
        HaProxy::start(
            wireguard.namespace.as_deref(),
            &lab.node(1).dir(),
            near,
            &[far],
            Tls::None,
        )?,
        HaProxy::start(
            Some(&find("shoal-encrypted-n2")?),
            &lab.node(2).dir(),
            far,
            &wireguard.addresses,
            Tls::None,
        )?,
    ];

    let first = lab.node(1);
    let mut ways = vec![
        Route {
            name: "published",
            namespace: first.namespace(),
            addresses: vec![(first.address(), HOST_PORT).into()],
        },
        Route {
            name: "proxies",
            namespace: wireguard.namespace.clone(),
            addresses: vec![near],
        },
        wireguard,
        route("stream", "shoal", ENCRYPTED, "n3")?,
        route("vxlan", "shoal", PLAIN, "n2")?,
        route("swarm", "swarm", PLAIN, "n2")?,
        route("within", "shoal", PLAIN, "n1-b")?,
        route("swarm-within", "swarm", PLAIN, "n1-b")?,
        Route {
            name: "hosts",
            namespace: SWARM.path(1),
            addresses: vec![(SWARM.address(2), HOST_PORT).into()],
        },
        Route {
            name: "hosts-wireguard-go",
            namespace: SWARM.path(1),
            addresses: vec![(wireguard::address(2), HOST_PORT).into()],
        },
    ];
    if has_wireguard {
        ways.push(route("swarm-encrypted", "swarm", ENCRYPTED, "n2")?);
    }

    PacketPath::WireGuard.wait_for(first, 1)?;
    PacketPath::Vxlan.wait_for(first, 2)?;
    compare(printer, ways, &PEERS, selection)?;

    eprintln!("load average {}", load_average());
    let has_changed = std::fs::read_to_string(first.log_path())?.contains("path is down");
    ensure!(
        !has_changed,
        "a path went down during the run, so its figures include the stream"
    );
    Ok(())
}

/// Starts a task in each network on each node, a second one on the first node, and a published one on the second. The
/// third node has no WireGuard.
fn serve(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    // A machine that is busy with the load must not replace the tasks.
    shoal.ok(&["swarm", "update", "--dispatcher-heartbeat", "20s"])?;
    lab.node(3).stop()?;
    lab.node(3).start_with(&["--wireguard-port=0".to_owned()])?;
    let create = |name: &str, flags: &[&str]| {
        shoal
            .ok(&[
                &["service", "create", "-d", "--name", name],
                flags,
                &[IMAGE],
            ]
            .concat())
            .map(drop)
    };
    for ((name, [a, b, c]), path) in [
        (PLAIN, PacketPath::Vxlan),
        (ENCRYPTED, PacketPath::WireGuard),
    ] {
        let subnet = format!("{a}.{b}.{c}.0/24");
        shoal.ok(&[
            &[
                "network", "create", "-d", "overlay", "--subnet", &subnet, name,
            ],
            path.flags(),
        ]
        .concat())?;
        let place = format!("{VARIABLE}=shoal-{name}-{{{{.Node.Hostname}}}}");
        create(name, &["--network", name, "--mode", "global", "-e", &place])?;
    }
    let place = format!("{VARIABLE}=shoal-plain-n1-b");
    create(
        "other",
        &[
            "--network",
            PLAIN.0,
            "--constraint",
            "node.hostname==n1",
            "-e",
            &place,
        ],
    )?;
    create(
        "published",
        &[
            "--constraint",
            "node.hostname==n2",
            "-p",
            &format!("{HOST_PORT}:80"),
        ],
    )
}

/// Joins two engines into a swarm and starts the same containers in overlay networks. Starts one more in the network of
/// the second host.
fn serve_in_swarm(hosts: &Hosts, with_encryption: bool) -> Result<()> {
    let ask =
        |host, path: &str, body: &Value| call(&hosts.socket(host), "POST", path, body, START_WAIT);
    let own = |host| json!({"ListenAddr": "0.0.0.0:2377", "AdvertiseAddr": SWARM.address(host).to_string()});
    let mut init = own(1);
    // A busy emulator misses heartbeats of five seconds.
    init["Spec"] = json!({"Dispatcher": {"HeartbeatPeriod": Duration::from_secs(120).as_nanos()}});
    ask(1, "/swarm/init", &init)?;
    let tokens = call(&hosts.socket(1), "GET", "/swarm", &Value::Null, START_WAIT)?;
    let mut join = own(2);
    join["RemoteAddrs"] = json!([format!("{}:2377", SWARM.address(1))]);
    join["JoinToken"] = tokens["JoinTokens"]["Worker"].clone();
    ask(2, "/swarm/join", &join)?;
    for ((name, [a, b, c]), options) in [(PLAIN, json!({})), (ENCRYPTED, json!({"encrypted": ""}))]
    {
        let ipam = json!({"Config": [{"Subnet": format!("{a}.{b}.{c}.0/24")}]});
        let network = json!({"Name": name, "Driver": "overlay", "Attachable": true, "IPAM": ipam, "Options": options});
        ask(1, "/networks/create", &network)?;
    }
    let mut containers = vec![
        (1, PLAIN.0, "n1"),
        (1, PLAIN.0, "n1-b"),
        (2, PLAIN.0, "n2"),
        (2, "host", "n2"),
    ];
    if with_encryption {
        containers.extend([(1, ENCRYPTED.0, "n1"), (2, ENCRYPTED.0, "n2")]);
    }
    for (host, network, place) in containers {
        let port = if network == "host" { HOST_PORT } else { 80 };
        let told = [
            format!("{VARIABLE}=swarm-{network}-{place}"),
            format!("PORT={port}"),
        ];
        let container =
            json!({"Image": IMAGE, "Env": told, "HostConfig": {"NetworkMode": network}});
        let created = ask(host, "/containers/create", &container)?;
        let start = format!("/containers/{}/start", text(&created, "Id"));
        // On a slow machine the engine may give up before Swarm has attached the container.
        wait_for("a container of Swarm starts", START_WAIT, || {
            ask(host, &start, &Value::Null).map(Some)
        })?;
    }
    Ok(())
}

/// Returns the way from a cluster's container on the first node to the one at the place `to`.
fn route(
    name: &'static str,
    cluster: &str,
    (network, prefix): (&str, [u8; 3]),
    to: &str,
) -> Result<Route> {
    let address = address_within(&find(&format!("{cluster}-{network}-{to}"))?, prefix)?;
    Ok(Route {
        name,
        namespace: Some(find(&format!("{cluster}-{network}-n1"))?),
        addresses: vec![(address, 80).into()],
    })
}

/// Waits until a container runs. Returns its network namespace.
fn find(place: &str) -> Result<PathBuf> {
    let told = format!("{VARIABLE}={place}");
    Ok(wait_for(&told, START_WAIT, || {
        Ok(process::with_variable(&told).map(process::network))
    })?
    .0)
}

fn address_within(namespace: &Path, network: [u8; 3]) -> Result<Ipv4Addr> {
    let output = http::in_namespace(Some(namespace), || {
        Command::new("ip")
            .args(["-4", "-o", "addr", "show", "scope", "global"])
            .output()
            .context("run ip")
    })?;
    let text = String::from_utf8_lossy_owned(output.stdout);
    let mut addresses = text
        .split_whitespace()
        .filter_map(|word| word.split_once('/')?.0.parse::<Ipv4Addr>().ok());
    addresses
        .find(|address| address.octets()[..3] == network)
        .with_context(|| format!("no address in {text}"))
}
