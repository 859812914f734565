//! What a machine says about itself, and whether it can be a node.

use super::firewall::Firewall;

/// The oldest Linux that the daemon runs on.
const KERNEL_MIN: [u32; 2] = [5, 12];
/// Default port for connections between nodes.
const PORT_DEFAULT: u16 = 2377;
/// Default port of WireGuard.
const WIREGUARD_PORT_DEFAULT: u16 = 2378;

/// The answer to the request `facts`. A text is empty if the machine has no such thing.
#[derive(Debug)]
pub(super) struct Facts {
    pub(super) system: String,
    pub(super) kernel: String,
    /// The processor, as `uname -m` calls it.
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

impl Facts {
    /// Reads lines of the form `NAME=VALUE`.
    pub(super) fn parse(text: &str) -> Self {
        let value = |name: &str| {
            text.lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
                .unwrap_or("")
        };
        Self {
            system: value("system").to_owned(),
            kernel: value("kernel").to_owned(),
            architecture: value("architecture").to_owned(),
            firewall: Firewall::parse(value("firewall")),
            has_systemd: value("systemd") == "yes",
            has_dpkg: value("dpkg") == "yes",
            has_rpm: value("rpm") == "yes",
            is_packaged: value("packaged") == "yes",
            version: value("version").to_owned(),
            digest: value("digest").to_owned(),
            port: value("port").parse().unwrap_or(PORT_DEFAULT),
            wireguard_port: Some(value("wireguard").parse().unwrap_or(WIREGUARD_PORT_DEFAULT))
                .filter(|port| *port != 0),
            has_advertise_addr: value("advertises") == "yes",
            node: value("node").to_owned(),
        }
    }

    /// Fails with the reason why the machine cannot be set up.
    pub(super) fn check(&self) -> Result<(), String> {
        let Self { system, kernel, .. } = self;
        let numbers = kernel
            .split(|c: char| !c.is_ascii_digit())
            .map_while(|number| number.parse::<u32>().ok());
        if system != "Linux" || numbers.lt(KERNEL_MIN) {
            let [major, minor] = KERNEL_MIN;
            return Err(format!(
                "it runs {system} {kernel}, and a node needs Linux {major}.{minor} or newer"
            ));
        }
        if !self.has_systemd {
            return Err(
                "it does not run systemd; install shoal by hand, as docs/install.md describes"
                    .to_owned(),
            );
        }
        Ok(())
    }

    pub(super) fn is_member(&self) -> bool {
        !self.node.is_empty()
    }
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
                .unwrap_or_default();
            assert!(
                error.contains(want) && error.is_empty() == want.is_empty(),
                "{facts}: {error}"
            );
        }
    }
}
