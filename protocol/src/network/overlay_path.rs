//! The messages that nodes exchange to let their kernels carry the packets of overlay networks.

use std::collections::BTreeMap;
use std::fmt;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::id::NodeId;

/// A kind of path on which the kernel carries packets between two nodes, in UDP. The faster one sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PathKind {
    /// Not encrypted, and only for networks that ask for it. Source: RFC 7348.
    Vxlan,
    /// Encrypted and authenticated.
    WireGuard,
}

impl PathKind {
    /// All kinds, the faster one first.
    pub const ALL: [Self; 2] = [Self::Vxlan, Self::WireGuard];

    /// Returns the name in tables and metrics.
    pub fn label(self) -> &'static str {
        match self {
            Self::Vxlan => "vxlan",
            Self::WireGuard => "wireguard",
        }
    }

    /// Returns the address at which a node's router responds to probes on this kind of path. It is from the reserved
    /// block 240.0.0.0/4 (RFC 1112), and has 26 bits of the node's ID.
    pub fn router_address(self, node: NodeId) -> Ipv4Addr {
        let block = match self {
            Self::WireGuard => 240,
            Self::Vxlan => 244,
        };
        Ipv4Addr::from_bits((block << 24) | (node.0 as u32 & 0x03ff_ffff))
    }
}

impl fmt::Display for PathKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Vxlan => "VXLAN",
            Self::WireGuard => "WireGuard",
        })
    }
}

/// What a sender needs for a device to accept its packets: WireGuard's public key, or for VXLAN a MAC address followed
/// by zeros.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PathKey(pub [u8; 32]);

impl PathKey {
    /// Returns the key that stands for a MAC address.
    pub fn from_mac(mac: [u8; 6]) -> Self {
        let mut key = [0; 32];
        key[..6].copy_from_slice(&mac);
        Self(key)
    }

    /// Returns the MAC address in this key, forced to be unicast and locally administered.
    pub fn mac(self) -> [u8; 6] {
        let [a, b, c, d, e, f, ..] = self.0;
        [(a & 0xfc) | 0x02, b, c, d, e, f]
    }

    /// Derives the MAC address that one sender has to use from this key, the secret of a VXLAN device.
    pub fn mac_for(self, sender: NodeId) -> [u8; 6] {
        let hash = Sha256::new()
            .chain_update(self.0)
            .chain_update(sender.0.to_be_bytes())
            .finalize();
        Self(hash.into()).mac()
    }
}

/// A device that receives packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listener {
    /// Its UDP port.
    pub port: u16,
    /// Its key.
    pub key: PathKey,
}

/// The paths on which one node accepts packets from another.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The sender's devices.
    pub listeners: BTreeMap<PathKind, Listener>,
    /// MTU of the machine's route to the receiver in bytes; `None` if it is not known yet.
    pub mtu: Option<u16>,
}

/// A message about paths. It travels on the stream of packets, so the link authenticates its sender. It may be lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Signal {
    /// Replaces the sender's earlier offer, and asks for a [`Signal::Answer`].
    Offer(Offer),
    /// Replaces the sender's earlier offer, and confirms the receiver's.
    Answer(Offer),
    /// The sender has removed its paths to the receiver.
    Close,
}

/// The reason why a path is not used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Obstacle {
    /// The kernel has no such devices.
    Unsupported,
    /// Another process uses this UDP port.
    PortInUse(u16),
    /// The device could not be set up for another reason, which is in the node's log.
    Failed,
    /// Probes to this UDP port get no response.
    Blocked(u16),
    /// Small probes get a response, but those of this many bytes do not.
    TooLarge(u16),
}

/// The obstacles to a node's paths, each with the first peer that it affects; `None` if it affects all.
pub type Obstacles = BTreeMap<(PathKind, Obstacle), Option<NodeId>>;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    #[test]
    fn golden_bytes() {
        let listeners = [(
            PathKind::WireGuard,
            Listener {
                port: 9,
                key: PathKey([7; 32]),
            },
        )]
        .into();
        let signal = Signal::Answer(Offer {
            listeners,
            mtu: None,
        });
        let want = [&[codec::VERSION, 1, 1, 1, 9][..], &[7; 32], &[0]].concat();
        assert_eq!(codec::encode(&signal).unwrap(), want);
        assert_eq!(codec::decode::<Signal>(&want).unwrap(), signal);
        assert_eq!(
            PathKind::WireGuard.router_address(NodeId(u128::MAX)),
            Ipv4Addr::new(243, 255, 255, 255)
        );
        assert_eq!(
            PathKind::Vxlan.router_address(NodeId(1)),
            Ipv4Addr::new(244, 0, 0, 1)
        );
    }
}
