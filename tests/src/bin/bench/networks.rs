//! Measures connections between tasks through an overlay network, on one node and between two. Compares them with
//! Docker Swarm's overlay network, which is not encrypted here, and with Debian's `wireguard-go`, which is.
//!
//! All clusters run at the same time, and the ways take turns, so that all are measured under the same conditions. The
//! clients run in the network namespace of a task.

use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use shoal_tests::http;
use shoal_tests::lab::hosts::Hosts;
use shoal_tests::lab::network::SWARM;
use shoal_tests::lab::{Guard, IMAGE, Lab, LabConfig, process};
use shoal_tests::shoal::text;
use shoal_tests::wait::wait_for;

use super::swarm::api::call;
use super::{LabArgs, Printer, load_average};
use crate::throughput::{Kind, LIMIT, ROUNDS, Route, compare, wait_open};

/// Environment variable that marks each container with its place, by which its process is found.
const VARIABLE: &str = "BENCH_PLACE";

/// Port of the container that uses its host's network.
const HOST_PORT: u16 = 8088;

/// Timeout for a container to start, and for a request to Docker's API.
const START_WAIT: Duration = Duration::from_secs(60);

/// The first three bytes of the addresses in each network, by which a container's address in it is found.
const SHOAL: [u8; 3] = [10, 77, 1];
const PEER: [u8; 3] = [10, 77, 2];
const WIREGUARD: [u8; 3] = [10, 77, 3];

/// Measures all ways and prints their rates, for shoal's with the ratios to the others.
pub(crate) fn networks(printer: &Printer, args: &LabArgs) -> Result<()> {
    let lab = Guard(Lab::create(LabConfig::new(&args.dir, 2, args.driver)?)?);
    lab.form()?;
    lab.load_image()?;
    serve(&lab)?;
    let hosts = Hosts::create(&args.swarm_dir(), 2)?;
    serve_in_swarm(&hosts)?;
    let _tunnels = [Tunnel::start(1)?, Tunnel::start(2)?];
    connect_tunnels()?;

    let ours = |node| format!("shoal-n{node}");
    let theirs = |host| format!("swarm-n{host}");
    let host = |network: [u8; 3]| Route {
        name: "",
        namespace: SWARM.path(1),
        addresses: vec![(Ipv4Addr::new(network[0], network[1], network[2], 2), HOST_PORT).into()],
    };
    let [a, b, c, _] = SWARM.address(2).octets();
    let ways = [
        route("overlay-between", &ours(1), &ours(2), SHOAL)?,
        route("overlay-within", &ours(1), &format!("{}-b", ours(1)), SHOAL)?,
        route("swarm-between", &theirs(1), &theirs(2), PEER)?,
        route("swarm-within", &theirs(1), &format!("{}-b", theirs(1)), PEER)?,
        Route { name: "wireguard-go", ..host(WIREGUARD) },
        Route { name: "hosts", ..host([a, b, c]) },
    ];
    wait_open(&ways)?;
    for kind in [Kind::Bulk, Kind::Kept, Kind::New] {
        let rates = compare(&ways, kind)?;
        let print = |whom: &str, way: usize, peer: Option<usize>| {
            let name = format!("{}-{}", ways[way].name, kind.name());
            printer.against(whom, &name, rates[way], kind.unit(), ROUNDS, peer.map(|peer| rates[peer]));
        };
        print("Swarm", 0, Some(2));
        print("wireguard-go", 0, Some(4));
        print("the hosts", 0, Some(5));
        print("Swarm", 1, Some(3));
        (2..ways.len()).for_each(|way| print("", way, None));
    }
    eprintln!("load average {}", load_average());
    Ok(())
}

/// Starts two tasks on the first node and one on the second.
fn serve(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let [a, b, c] = SHOAL;
    shoal.ok(&["network", "create", "-d", "overlay", "--subnet", &format!("{a}.{b}.{c}.0/24"), "bench"])?;
    let place = format!("{VARIABLE}=shoal-{{{{.Node.Hostname}}}}");
    let create = ["service", "create", "--network", "bench"];
    shoal.ok(&[&create[..], &["--name", "each", "--mode", "global", "-e", &place, IMAGE]].concat())?;
    let other = format!("{place}-b");
    let on_first = ["--name", "other", "--constraint", "node.hostname==n1", "-e", &other, IMAGE];
    shoal.ok(&[&create[..], &on_first].concat()).map(drop)
}

/// Joins two engines into a swarm and starts the same containers in an overlay network. Starts one more in the network
/// of the second host.
fn serve_in_swarm(hosts: &Hosts) -> Result<()> {
    let ask = |host, path: &str, body: &Value| call(&hosts.socket(host), "POST", path, body, START_WAIT);
    let own = |host| json!({"ListenAddr": "0.0.0.0:2377", "AdvertiseAddr": SWARM.address(host).to_string()});
    ask(1, "/swarm/init", &own(1))?;
    let tokens = call(&hosts.socket(1), "GET", "/swarm", &Value::Null, START_WAIT)?;
    let mut join = own(2);
    join["RemoteAddrs"] = json!([format!("{}:2377", SWARM.address(1))]);
    join["JoinToken"] = tokens["JoinTokens"]["Worker"].clone();
    ask(2, "/swarm/join", &join)?;
    let [a, b, c] = PEER;
    let addresses = json!({"Config": [{"Subnet": format!("{a}.{b}.{c}.0/24")}]});
    let network = json!({"Name": "bench", "Driver": "overlay", "Attachable": true, "IPAM": addresses});
    ask(1, "/networks/create", &network)?;
    for (host, network, place) in [(1, "bench", "n1"), (1, "bench", "n1-b"), (2, "bench", "n2"), (2, "host", "n2-host")]
    {
        let port = if network == "host" { HOST_PORT } else { 80 };
        let told = [format!("{VARIABLE}=swarm-{place}"), format!("PORT={port}")];
        let container = json!({"Image": IMAGE, "Env": told, "HostConfig": {"NetworkMode": network}});
        let created = ask(host, "/containers/create", &container)?;
        ask(host, &format!("/containers/{}/start", text(&created, "Id")), &Value::Null)?;
    }
    Ok(())
}

/// Waits until two containers run. Returns the way from one to the other.
fn route(name: &'static str, from: &str, to: &str, network: [u8; 3]) -> Result<Route> {
    let find = |place: &str| {
        let told = format!("{VARIABLE}={place}");
        let (namespace, _) = wait_for(&told, START_WAIT, || Ok(process::told(&told).map(process::network)))?;
        Ok::<_, anyhow::Error>(namespace)
    };
    let address = address_within(&find(to)?, network)?;
    Ok(Route { name, namespace: Some(find(from)?), addresses: vec![SocketAddr::new(address.into(), 80)] })
}

fn address_within(namespace: &Path, network: [u8; 3]) -> Result<Ipv4Addr> {
    let output = http::in_namespace(Some(namespace), || {
        Command::new("ip").args(["-4", "-o", "addr", "show", "scope", "global"]).output().context("run ip")
    })?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let mut addresses = text.split_whitespace().filter_map(|word| word.split_once('/')?.0.parse::<Ipv4Addr>().ok());
    addresses.find(|address| address.octets()[..3] == network).with_context(|| format!("no address in {text}"))
}

/// One end of a tunnel of `wireguard-go` between the hosts.
struct Tunnel(Child);

impl Tunnel {
    fn start(host: usize) -> Result<Self> {
        // A run that was killed leaves its socket, on which nobody answers.
        let _ = std::fs::remove_file(socket(host));
        let started = http::in_namespace(SWARM.path(host).as_deref(), || {
            let mut command = Command::new("wireguard-go");
            command.args(["--foreground", &interface(host)]).stdout(Stdio::null()).stderr(Stdio::null());
            command
                .spawn()
                .context("failed to start wireguard-go: install the Debian packages wireguard-go, wireguard-tools")
        })?;
        Ok(Self(started))
    }
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the socket at which `wireguard-go` takes its configuration.
fn socket(host: usize) -> PathBuf {
    PathBuf::from(format!("/var/run/wireguard/{}.sock", interface(host)))
}

fn interface(host: usize) -> String {
    format!("bench{host}")
}

/// Configures both ends of the tunnel with addresses and each other's keys.
fn connect_tunnels() -> Result<()> {
    let keys = [wg(1, &["genkey"], "")?, wg(2, &["genkey"], "")?];
    let [a, b, c] = WIREGUARD;
    for (host, other) in [(1, 2), (2, 1)] {
        let name = interface(host);
        wait_for("wireguard-go listens", LIMIT, || Ok(socket(host).exists().then_some(())))?;
        let peer = wg(other, &["pubkey"], &keys[other - 1])?;
        let endpoint = format!("{}:51820", SWARM.address(other));
        let set = ["set", &name, "listen-port", "51820", "private-key", "/dev/stdin", "peer", &peer];
        wg(host, &[&set[..], &["endpoint", &endpoint, "allowed-ips", "0.0.0.0/0"]].concat(), &keys[host - 1])?;
        for args in [format!("addr add {a}.{b}.{c}.{host}/24 dev {name}"), format!("link set {name} up")] {
            run(host, "ip", &args.split(' ').collect::<Vec<_>>(), "")?;
        }
    }
    Ok(())
}

fn wg(host: usize, args: &[&str], input: &str) -> Result<String> {
    run(host, "wg", args, input)
}

fn run(host: usize, program: &str, args: &[&str], input: &str) -> Result<String> {
    http::in_namespace(SWARM.path(host).as_deref(), || {
        let mut command = Command::new(program);
        let mut child = command.args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context("run wg")?;
        child.stdin.take().context("no input")?.write_all(input.as_bytes())?;
        let output = child.wait_with_output()?;
        ensure!(output.status.success(), "{program} {} failed", args.join(" "));
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    })
}
