//! What a machine reports about itself, and whether it can be a node.

use super::firewall::Firewall;

/// The oldest Linux that the daemon runs on.
const KERNEL_MIN: [u32; 2] = [5, 12];
/// Default port for connections between nodes.
const PORT_DEFAULT: u16 = 2377;
/// Default port of WireGuard.
const WIREGUARD_PORT_DEFAULT: u16 = 2378;

/// The response to the request `facts`. A string is empty if the machine has no such value.
#[derive(Debug)]
pub(super) struct Facts {
    pub(super) system: String,
    pub(super) kernel: String,
    /// The CPU architecture, as `uname -m` prints it.
    pub(super) architecture: String,
    pub(super) firewall: Option<Firewall>,
    has_systemd: bool,
    pub(super) has_dpkg: bool,
    pub(super) has_rpm: bool,
    /// True if a package manager has installed shoal.
    pub(super) is_packaged: bool,
    /// Version of the installed daemon.
    pub(super) version: String,
    /// Digest of the package that `shoal machine` has installed, unless the daemon was replaced since.
    pub(super) digest: String,
    /// The port on which the daemon listens for other nodes.
    pub(super) port: u16,
    /// The UDP port of WireGuard; `None` if it has no fixed one.
    pub(super) wireguard_port: Option<u16>,
    /// True if the daemon's configuration sets `advertise-addr`.
    pub(super) has_advertise_addr: bool,
    /// Identifier of the node, if the machine is a member of a cluster.
    pub(super) node: String,
}

/// The reasons why a machine cannot be set up.
#[derive(Debug, thiserror::Error)]
pub(super) enum UnsupportedMachine {
    #[error("it runs {system} {kernel}, and a node needs Linux {}.{} or newer", KERNEL_MIN[0], KERNEL_MIN[1])]
    Kernel { system: String, kernel: String },
    #[error("it does not run systemd; install shoal manually, as docs/install.md describes")]
    NoSystemd,
}

impl Facts {
    /// Reads lines of the form `NAME=VALUE`.
    pub(super) fn parse(text: &str) -> Self {
        let wireguard_port = value(text, "wireguard")
            .parse()
            .unwrap_or(WIREGUARD_PORT_DEFAULT);

        Self {
            system: value(text, "system").to_owned(),
            kernel: value(text, "kernel").to_owned(),
            architecture: value(text, "architecture").to_owned(),
            firewall: Firewall::parse(value(text, "firewall")),
            has_systemd: value(text, "systemd") == "yes",
            has_dpkg: value(text, "dpkg") == "yes",
            has_rpm: value(text, "rpm") == "yes",
            is_packaged: value(text, "packaged") == "yes",
            version: value(text, "version").to_owned(),
            digest: value(text, "digest").to_owned(),
            port: value(text, "port").parse().unwrap_or(PORT_DEFAULT),
            wireguard_port: (wireguard_port != 0).then_some(wireguard_port),
            has_advertise_addr: value(text, "advertises") == "yes",
            node: value(text, "node").to_owned(),
        }
    }

    /// Fails unless the machine runs a recent Linux with systemd.
    pub(super) fn check(&self) -> Result<(), UnsupportedMachine> {
        let Self { system, kernel, .. } = self;
        let kernel_version = kernel
            .split(|c: char| !c.is_ascii_digit())
            .map_while(|number| number.parse::<u32>().ok());
        if system != "Linux" || kernel_version.lt(KERNEL_MIN) {
            return Err(UnsupportedMachine::Kernel {
                system: system.clone(),
                kernel: kernel.clone(),
            });
        }

        if !self.has_systemd {
            return Err(UnsupportedMachine::NoSystemd);
        }
        Ok(())
    }

    pub(super) fn is_member(&self) -> bool {
        !self.node.is_empty()
    }
}

/// Returns the value of the first line `NAME=VALUE`, or an empty string if there is none.
fn value<'a>(text: &'a str, name: &str) -> &'a str {
    text.lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
        .unwrap_or("")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_needs_a_recent_linux_with_systemd() {
        for (facts, want) in [
            ("system=Linux kernel=6.1.0-18-amd64 systemd=yes", ""),
            ("system=Linux kernel=5.12-rc1 systemd=yes", ""),
            (
                "system=Linux kernel=5.4.200 systemd=yes",
                "needs Linux 5.12",
            ),
            ("system=FreeBSD kernel=14.1", "it runs FreeBSD 14.1"),
            ("system=Linux kernel=6.6.1", "does not run systemd"),
            ("", "needs Linux"),
        ] {
            let error = Facts::parse(&facts.replace(' ', "\n"))
                .check()
                .err()
                .map(|error| error.to_string())
                .unwrap_or_default();
            assert!(
                error.contains(want) && error.is_empty() == want.is_empty(),
                "{facts}: {error}"
            );
        }
    }
}
