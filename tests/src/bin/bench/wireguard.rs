//! wireguard-go between the two hosts of a Docker Swarm, as the peer of the overlay's stream: both encrypt IP packets in
//! user space.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use shoal_tests::lab::network::SWARM;
use shoal_tests::packet_path::WireGuardGo;
use shoal_tests::{http, shoal};

const PORT: u16 = 51820;

/// Timeout of a command.
const WAIT: Duration = Duration::from_secs(30);

/// Returns the address of a host inside the tunnel.
pub(crate) fn address(host: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 9, host as u8)
}

/// Connects hosts 1 and 2, until the returned value is dropped. Their keys are files in `dir`.
pub(crate) fn connect_hosts(dir: &Path) -> Result<WireGuardGo> {
    let mut devices = WireGuardGo::default();
    for host in [1, 2] {
        let device = device(host);
        devices.start(SWARM.path(host).as_deref(), &device)?;

        let key = dir.join(format!("{device}.key"));
        fs::write(&key, run(host, "wg genkey")?)?;
        let key = key.display();
        run(
            host,
            &format!("wg set {device} listen-port {PORT} private-key {key}"),
        )?;
        run(
            host,
            &format!("ip address add {}/24 dev {device}", address(host)),
        )?;
        run(host, &format!("ip link set {device} up"))?;
    }

    for (host, other) in [(1, 2), (2, 1)] {
        let key = run(other, &format!("wg show {} public-key", device(other)))?;
        let add_peer = format!(
            "wg set {} peer {key} endpoint {}:{PORT} allowed-ips {}",
            device(host),
            SWARM.address(other),
            address(other)
        );
        run(host, &add_peer)?;
    }
    Ok(devices)
}

fn device(host: usize) -> String {
    format!("bench-wg{host}")
}

/// Runs a command line in the network namespace of a host, and returns its output.
fn run(host: usize, line: &str) -> Result<String> {
    let mut words = line.split(' ');
    let mut command = Command::new(words.next().context("empty command")?);
    command.args(words);

    let output = http::in_namespace(SWARM.path(host).as_deref(), || shoal::run(command, WAIT))
        .context("failed to configure WireGuard: install the Debian package 'wireguard-tools'")?;
    Ok(output.success()?.trim().to_owned())
}
