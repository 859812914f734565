//! A router that translates a node's IPv4 address, made with nftables.
//!
//! The router takes the node's place at the switch, and its address. The node has 192.168.1.*i*: as in real homes, all
//! private networks have the same prefix, and none reaches another.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use super::Node;
use super::network::{CLIENTS, SHOAL, ip_batch};
use crate::{http, shoal};

/// Upper bound on the nodes of a test cluster with NAT. The addresses above are the second ones of the routers.
pub(super) const NODES_MAX: usize = 100;

const NFT_WAIT: Duration = Duration::from_secs(30);

/// The way in which a router translates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Nat {
    /// Only answers come in, and source ports are kept, as with a home router
    Masquerade,
    /// Only answers come in, and each flow gets a random source port
    Symmetric,
    /// Everything for the public address comes in, as with a cloud provider
    OneToOne,
}

impl Node<'_> {
    /// Returns true if the node is behind a router.
    pub fn is_behind_nat(self) -> bool {
        self.lab.config.nat.contains_key(&self.index)
    }

    /// Returns the address of the node's own interface. Behind NAT it differs from [`Node::address`].
    pub fn local_address(self) -> IpAddr {
        if self.is_behind_nat() {
            private_address(self.index).into()
        } else {
            self.address()
        }
    }

    /// Changes how the node's router translates new connections.
    pub fn set_nat(self, nat: Nat) -> Result<()> {
        let rules = rules(nat, self.local_address());
        http::in_namespace(Some(&http::namespace_path(&self.router()?)), || {
            fs::write("/proc/sys/net/ipv4/ip_forward", "1")?;
            let mut command = Command::new("nft");
            command.args(["-f", "-"]);
            shoal::run_with(command, rules, NFT_WAIT)?
                .success()
                .context("load the router's rules")?;
            // Otherwise a connection that began at an earlier address would be translated again, and reset by its peer.
            Ok(fs::write(
                "/proc/sys/net/netfilter/nf_conntrack_tcp_loose",
                "0",
            )?)
        })
    }

    /// Gives the node's router the other one of its two public addresses, and returns that. Open connections fall
    /// silent.
    pub fn change_address(self) -> Result<IpAddr> {
        let old = self.address();
        let first = SHOAL.address(self.index);
        let new = if old == first {
            SHOAL.address(NODES_MAX + self.index)
        } else {
            first
        };
        let gateway = SHOAL.address(CLIENTS);
        let commands = format!(
            "addr del {old}/24 dev eth0
             addr add {new}/24 dev eth0
             route replace default via {gateway}"
        );
        ip_batch(&self.router()?, &commands)?;
        fs::write(self.address_file(), new.to_string())?;
        Ok(new.into())
    }

    /// Returns the public address that [`Node::change_address`] has set last.
    pub(super) fn changed_address(self) -> Option<IpAddr> {
        self.is_behind_nat()
            .then(|| fs::read_to_string(self.address_file()).ok()?.parse().ok())?
    }

    /// Puts a router between the node and the switch.
    pub(super) fn insert_router(self, nat: Nat) -> Result<()> {
        let host = SHOAL.namespace(self.index);
        let address = self.local_address();
        let gateway = private_address(CLIENTS);
        SHOAL.move_cable_to_router(self.index)?;
        let commands = format!(
            "link add lan type veth peer name eth0 netns {host}
             addr add {gateway}/24 dev lan
             link set lan up"
        );
        ip_batch(&self.router()?, &commands)?;
        let commands = format!(
            "addr add {address}/24 dev eth0
             link set eth0 up
             route add default via {gateway}"
        );
        ip_batch(&host, &commands)?;
        ip_batch(
            &SHOAL.switch(),
            &format!("route replace blackhole {address}"),
        )?;
        self.set_nat(nat)
    }

    fn router(self) -> Result<String> {
        ensure!(
            self.is_behind_nat(),
            "node {0} is not behind NAT: create the cluster with --nat {0}",
            self.index
        );
        Ok(SHOAL.router(self.index))
    }

    fn address_file(self) -> PathBuf {
        self.dir().join("public-address")
    }
}

fn private_address(index: usize) -> Ipv4Addr {
    Ipv4Addr::new(192, 168, 1, u8::try_from(index).unwrap_or(u8::MAX))
}

/// Returns a router's rules. It answers nothing itself, and only packets with its present address pass outside.
fn rules(nat: Nat, node: IpAddr) -> String {
    let (inbound, outbound) = match nat {
        Nat::Masquerade => ("accept".to_owned(), "masquerade"),
        Nat::Symmetric => ("accept".to_owned(), "masquerade fully-random"),
        Nat::OneToOne => (format!("dnat to {node}"), "masquerade"),
    };
    format!(
        "table ip router
        delete table ip router
        table ip router {{
            chain arriving {{ type filter hook prerouting priority raw; iif eth0 fib daddr type != local drop; }}
            chain inbound {{ type nat hook prerouting priority dstnat; iif eth0 {inbound}; }}
            chain own {{ type filter hook input priority filter; iif eth0 drop; }}
            chain outbound {{ type nat hook postrouting priority srcnat; oif eth0 {outbound}; }}
            chain leaving {{ type filter hook postrouting priority 200; oif eth0 fib saddr type != local drop; }}
        }}\n"
    )
}
