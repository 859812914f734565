//! The paths of packets between the nodes of a test cluster. Where the kernel has no WireGuard, Debian's `wireguard-go`
//! stands in for it.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};

use crate::http;
use crate::lab::{Lab, Node};
use crate::wait::wait_until;

const WAIT: Duration = Duration::from_secs(60);

/// A path on which the kernel carries packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PacketPath {
    /// The default.
    WireGuard,
    /// For networks without encryption.
    Vxlan,
}

impl PacketPath {
    /// Returns the flags of `network create` that ask for this path.
    pub fn flags(self) -> &'static [&'static str] {
        match self {
            Self::WireGuard => &[],
            Self::Vxlan => &["--opt", "shoal.encryption=off"],
        }
    }

    /// Waits until a node uses this path to so many others.
    pub fn wait_for(self, node: Node<'_>, peers: u64) -> Result<Duration> {
        let kind = format!("{self:?}").to_lowercase();
        let series = format!("shoal_overlay_paths{{kind=\"{kind}\",state=\"up\"}}");
        wait_until(
            &format!("node {} has {peers} paths by {kind}", node.index),
            WAIT,
            || Ok(node.metric(&series)? == peers),
        )
    }
}

/// Returns whether the kernel can create WireGuard devices.
pub fn has_kernel_wireguard() -> Result<bool> {
    let output = Command::new("unshare")
        .args(["--net", "ip", "link", "add", "wg0", "type", "wireguard"])
        .output()?;
    Ok(output.status.success())
}

/// One `wireguard-go` for each node, with its socket. They end when this is dropped.
#[derive(Debug, Default)]
pub struct WireGuardGo(Vec<(Child, PathBuf)>);

impl WireGuardGo {
    /// Starts them unless the kernel has WireGuard. Call this before the nodes share a network.
    pub fn start_if_needed(lab: &Lab) -> Result<Self> {
        let mut devices = Self::default();
        if has_kernel_wireguard()? {
            return Ok(devices);
        }
        for node in lab.nodes() {
            let name = format!("shw-{}", &node.id()?[..8]);
            devices.start(node.namespace().as_deref(), &name)?;
        }
        Ok(devices)
    }

    /// Adds a device in a network namespace. Its name must be unique on the machine.
    pub fn start(&mut self, namespace: Option<&Path>, name: &str) -> Result<()> {
        let child = http::in_namespace(namespace, || {
            Command::new("wireguard-go")
                .args(["--foreground", name])
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
                .context("failed to start wireguard-go: install the Debian package of that name")
        })?;

        let socket = PathBuf::from(format!("/var/run/wireguard/{name}.sock"));
        self.0.push((child, socket.clone()));
        wait_until("wireguard-go listens", WAIT, || Ok(socket.exists()))?;
        Ok(())
    }
}

impl Drop for WireGuardGo {
    fn drop(&mut self) {
        for (child, socket) in &mut self.0 {
            // It ends by itself when its device is removed.
            let _ = child.kill();
            let _ = child.wait();
            let _ = std::fs::remove_file(socket);
        }
    }
}
