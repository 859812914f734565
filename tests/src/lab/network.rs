//! Network namespaces, cables and switches, made with iproute2.
//!
//! Host *i* is the namespace `<prefix>-i`. Its `eth0` is a cable to port `p<i>` of the namespace `<prefix>-sw`, where
//! two bridges act as the two switches. A router for NAT, `<prefix>-r<i>`, can take the host's end of the cable, and a
//! shaper can sit between the port and the switch.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;

use crate::http::namespace_path;
use crate::shoal;

/// The network of shoal's nodes.
pub const SHOAL: Network = Network {
    prefix: "shoal",
    subnet: 78,
};

/// The network of the hosts of a Docker Swarm, to compare with.
pub const SWARM: Network = Network {
    prefix: "swarm",
    subnet: 77,
};

/// Host number of the switch itself, from which clients send their requests.
pub(super) const CLIENTS: usize = 254;

/// Timeout of one `ip` command; removing a namespace waits for its last packets.
const IP_WAIT: Duration = Duration::from_secs(30);

/// Upper bound on the frames that wait for a shaper. It is high, so that only the link's own queue drops any.
const TAP_FRAMES_MAX: usize = 10_000;

/// One of the two switches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// The switch of the clients and, at first, of all hosts.
    First,
    /// The switch of the hosts that are cut off together.
    Second,
}

impl Side {
    fn bridge(self) -> &'static str {
        match self {
            Self::First => "br0",
            Self::Second => "br1",
        }
    }
}

/// A network of hosts. A machine has at most one network with a given prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Network {
    prefix: &'static str,
    /// Second byte of the hosts' IPv4 addresses.
    subnet: u8,
}

impl Network {
    /// Returns the name of a host's namespace.
    pub fn namespace(self, index: usize) -> String {
        format!("{}-{index}", self.prefix)
    }

    /// Returns the name of the namespace of the switches and the clients.
    pub fn switch(self) -> String {
        format!("{}-sw", self.prefix)
    }

    /// Returns the name of the namespace of a host's router.
    pub(super) fn router(self, index: usize) -> String {
        format!("{}-r{index}", self.prefix)
    }

    /// Returns a host's IPv4 address.
    pub fn address(self, index: usize) -> Ipv4Addr {
        Ipv4Addr::new(10, self.subnet, 0, u8::try_from(index).unwrap_or(u8::MAX))
    }

    /// Returns a host's IPv6 address.
    pub fn address_v6(self, index: usize) -> Ipv6Addr {
        let index = u16::try_from(index).unwrap_or(u16::MAX);
        Ipv6Addr::new(0xfd00, self.subnet.into(), 0, 0, 0, 0, 0, index)
    }

    /// Creates the switches and `hosts` namespaces, all plugged into the first switch. Removes an older network first.
    pub fn up(self, hosts: usize) -> Result<()> {
        self.down()?;

        ip(&["netns", "add", &self.switch()])?;
        self.ip_at_switch(&["link", "set", "lo", "up"])?;
        for side in [Side::First, Side::Second] {
            self.ip_at_switch(&["link", "add", side.bridge(), "type", "bridge"])?;
            self.ip_at_switch(&["link", "set", side.bridge(), "up"])?;
        }

        // A bridge without an address of its own takes that of a port, and changes it when the port leaves.
        self.ip_at_switch(&[
            "link",
            "set",
            Side::First.bridge(),
            "address",
            &self.mac_text(CLIENTS),
        ])?;
        let address = format!("{}/24", self.address(CLIENTS));
        self.ip_at_switch(&["addr", "add", &address, "dev", Side::First.bridge()])?;
        let address = format!("{}/64", self.address_v6(CLIENTS));
        self.ip_at_switch(&[
            "addr",
            "add",
            &address,
            "dev",
            Side::First.bridge(),
            "nodad",
        ])?;

        (1..=hosts).try_for_each(|index| self.add_host(index, self.namespace(index)))
    }

    /// Returns the hardware address that the switch sees of a host. In hexadecimal it shows the digits of the subnet.
    pub(super) fn mac(self, index: usize) -> [u8; 6] {
        [
            2,
            self.subnet / 10 * 16 + self.subnet % 10,
            0,
            0,
            0,
            u8::try_from(index).unwrap_or(u8::MAX),
        ]
    }

    fn mac_text(self, index: usize) -> String {
        self.mac(index).map(|byte| format!("{byte:02x}")).join(":")
    }

    /// Tells each host the hardware addresses of all others. All namespaces share the kernel's table of learned ones,
    /// which has room for 1,024.
    pub fn add_static_neighbours(self, hosts: usize) -> Result<()> {
        let entry = |other| {
            format!(
                "neigh replace {} lladdr {} dev eth0\n",
                self.address(other),
                self.mac_text(other)
            )
        };
        let entries: String = (1..=hosts).map(entry).collect();
        (1..=hosts).try_for_each(|index| ip_batch(&self.namespace(index), &entries))
    }

    /// Creates the namespace `name` with the cable and the addresses of host `index`.
    fn add_host(self, index: usize, name: String) -> Result<()> {
        let port = port(index);
        let mac = self.mac_text(index);
        let address = format!("{}/24", self.address(index));
        let gateway = self.address(CLIENTS).to_string();

        ip(&["netns", "add", &name])?;
        self.ip_at_switch(&[
            "link", "add", &port, "type", "veth", "peer", "name", "eth0", "address", &mac, "netns",
            &name,
        ])?;
        self.plug(index, Side::First)?;

        ip(&["-n", &name, "link", "set", "lo", "up"])?;
        ip(&["-n", &name, "addr", "add", &address, "dev", "eth0"])?;
        let address = format!("{}/64", self.address_v6(index));
        ip(&["-n", &name, "addr", "add", &address, "dev", "eth0", "nodad"])?;
        ip(&["-n", &name, "link", "set", "eth0", "up"])?;
        ip(&["-n", &name, "route", "add", "default", "via", &gateway])
    }

    /// Replaces the namespace of a host that lost its power, so that nothing of the old one's kernel state is left.
    pub fn renew(self, index: usize) -> Result<()> {
        ip(&["netns", "del", &self.namespace(index)])?;
        self.ip_at_switch(&["link", "del", &port(index)])?;
        self.add_host(index, self.namespace(index))
    }

    /// Gives a host's cable and addresses to a new namespace for its router.
    pub(super) fn move_cable_to_router(self, index: usize) -> Result<()> {
        self.ip_at_switch(&["link", "del", &port(index)])?;
        self.add_host(index, self.router(index))
    }

    /// Bridges a host's cable to the first of its [`taps`], and plugs the second into the first switch in its place.
    pub(super) fn route_through_taps(self, index: usize) -> Result<()> {
        let [inner, outer] = taps(index);
        let port = port(index);
        let bridge = format!("join{index}");
        let switch = Side::First.bridge();

        if !self.has_device(&bridge) {
            self.ip_at_switch(&[
                "link",
                "add",
                &bridge,
                "type",
                "bridge",
                "mcast_snooping",
                "0",
            ])?;
        }

        // With ARP the new bridge would answer for the clients' address.
        let commands = format!(
            "link set {bridge} arp off up
             link set {inner} txqueuelen {TAP_FRAMES_MAX} master {bridge} up
             link set {outer} txqueuelen {TAP_FRAMES_MAX} master {switch} up
             link set {port} master {bridge}"
        );
        ip_batch(&self.switch(), &commands)
    }

    /// Plugs a host's cable into a switch.
    pub fn plug(self, index: usize, side: Side) -> Result<()> {
        let port = port(index);
        let [_, outer] = taps(index);
        let plug = if self.has_device(&outer) {
            &outer
        } else {
            &port
        };
        ip_batch(
            &self.switch(),
            &format!(
                "link set {plug} master {}\nlink set {port} up",
                side.bridge()
            ),
        )
    }

    /// Unplugs a host's cable.
    pub fn unplug(self, index: usize) -> Result<()> {
        self.ip_at_switch(&["link", "set", &port(index), "down"])
    }

    /// Removes every namespace whose name [`Network::up`] could have given, also those of an earlier run.
    pub fn down(self) -> Result<()> {
        let Ok(entries) = std::fs::read_dir("/run/netns") else {
            return Ok(());
        };
        for entry in entries.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let rest = name
                .strip_prefix(self.prefix)
                .and_then(|rest| rest.strip_prefix('-'));
            if rest.is_some_and(|rest| {
                rest == "sw" || rest.trim_start_matches('r').parse::<u8>().is_ok()
            }) {
                ip(&["netns", "del", &name])?;
            }
        }
        Ok(())
    }

    /// Returns the path of a host's namespace, if it exists.
    pub fn path(self, index: usize) -> Option<PathBuf> {
        Some(namespace_path(&self.namespace(index))).filter(|path| path.exists())
    }

    fn has_device(self, name: &str) -> bool {
        self.ip_at_switch(&["link", "show", "dev", name]).is_ok()
    }

    fn ip_at_switch(self, args: &[&str]) -> Result<()> {
        ip(&[&["-n", &self.switch()], args].concat())
    }
}

fn port(index: usize) -> String {
    format!("p{index}")
}

/// Returns the names of a shaper's devices: towards the host, and towards the switch.
pub(super) fn taps(index: usize) -> [String; 2] {
    [format!("inner{index}"), format!("outer{index}")]
}

/// Runs commands of `ip`, one in each line, in a named namespace.
pub(crate) fn ip_batch(namespace: &str, commands: &str) -> Result<()> {
    let mut command = Command::new("ip");
    command.args(["-n", namespace, "-batch", "-"]);
    let output = shoal::run_with(command, format!("{commands}\n"), IP_WAIT)?;
    output
        .success()
        .map(drop)
        .map_err(|error| error.context(format!("ip in {namespace}: {commands}")))
}

fn ip(args: &[&str]) -> Result<()> {
    let mut command = Command::new("ip");
    command.args(args);
    let output = shoal::run(command, IP_WAIT)?;
    output
        .success()
        .map(|_| ())
        .map_err(|error| error.context(format!("ip {}", args.join(" "))))
}
