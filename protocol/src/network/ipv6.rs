//! IPv6 in the cluster's networks: each IPv4 address of a network has an IPv6 address that ends with it.
//!
//! So addresses are assigned for IPv4 only, and nothing has to be stored for IPv6.

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::id::ObjectId;
use crate::network::subnet::Subnet;

/// A block of IPv6 addresses, such as `fd00:1::/64`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Ipv6Subnet {
    address: Ipv6Addr,
    prefix: u8,
}

/// Error for a string that is not a block of IPv6 addresses.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("'{0}' is not a block of IPv6 addresses such as fd00:1::/64")]
pub struct InvalidIpv6Subnet(String);

impl Ipv6Subnet {
    /// The longest network prefix that leaves space for an IPv4 address.
    pub const PREFIX_MAX: u8 = 96;

    /// Returns the default block of a network: a /64 of unique local addresses, derived from its identifier. Source:
    /// RFC 4193.
    pub fn default_for(network: ObjectId) -> Self {
        let hash = Sha256::new()
            .chain_update(b"shoal IPv6 subnet")
            .chain_update(network.0.to_le_bytes())
            .finalize();

        let mut octets = [0; 16];
        octets[0] = 0xfd;
        octets[1..8].copy_from_slice(&hash[..7]);
        Self {
            address: octets.into(),
            prefix: 64,
        }
    }

    /// Returns the first address of the block.
    pub fn first(self) -> Ipv6Addr {
        self.address
    }

    /// Returns the length of the network prefix in bits.
    pub fn prefix(self) -> u8 {
        self.prefix
    }

    /// Returns true if the address lies in the block.
    pub fn contains(self, address: Ipv6Addr) -> bool {
        address.to_bits() & mask(self.prefix) == self.address.to_bits()
    }

    /// Maps an IPv4 address to its IPv6 address in the block.
    pub fn ipv6_of(self, address: Ipv4Addr) -> Ipv6Addr {
        Ipv6Addr::from_bits(self.address.to_bits() | u128::from(address.to_bits()))
    }

    /// Maps an IPv6 address back to its IPv4 address; `None` if it has none.
    pub fn ipv4_of(self, address: Ipv6Addr) -> Option<Ipv4Addr> {
        let ipv4 = Ipv4Addr::from_bits(address.to_bits() as u32); // the last 32 bits
        (self.ipv6_of(ipv4) == address).then_some(ipv4)
    }

    /// Maps a block of IPv4 addresses to the corresponding part of this block.
    pub fn map_subnet(self, subnet: Subnet) -> Self {
        Self {
            address: self.ipv6_of(subnet.host(0)),
            prefix: Self::PREFIX_MAX + subnet.prefix(),
        }
    }
}

impl fmt::Display for Ipv6Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix)
    }
}

impl FromStr for Ipv6Subnet {
    type Err = InvalidIpv6Subnet;

    fn from_str(text: &str) -> Result<Self, InvalidIpv6Subnet> {
        parse_cidr(text).ok_or_else(|| InvalidIpv6Subnet(text.chars().take(64).collect()))
    }
}

fn parse_cidr(text: &str) -> Option<Ipv6Subnet> {
    let (address, prefix) = text.split_once('/')?;
    let address: Ipv6Addr = address.parse().ok()?;
    let prefix = prefix.parse().ok().filter(|prefix| *prefix <= 128)?;

    // As with IPv4, bits set after the prefix are more likely a mistake than intended.
    let is_aligned = address.to_bits() & mask(prefix) == address.to_bits();
    is_aligned.then_some(Ipv6Subnet { address, prefix })
}

impl TryFrom<String> for Ipv6Subnet {
    type Error = InvalidIpv6Subnet;
    fn try_from(text: String) -> Result<Self, InvalidIpv6Subnet> {
        text.parse()
    }
}

impl From<Ipv6Subnet> for String {
    fn from(subnet: Ipv6Subnet) -> Self {
        subnet.to_string()
    }
}

fn mask(prefix: u8) -> u128 {
    u128::MAX.checked_shl(128 - u32::from(prefix)).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv4_and_ipv6_addresses_map_to_each_other() {
        let subnet: Ipv6Subnet = "fd00:1::/64".parse().unwrap();
        let ipv4 = Ipv4Addr::new(10, 0, 1, 2);
        let ipv6 = "fd00:1::a00:102".parse().unwrap();
        assert_eq!(
            (subnet.ipv6_of(ipv4), subnet.ipv4_of(ipv6)),
            (ipv6, Some(ipv4))
        );
        for elsewhere in ["fd00:2::a00:102", "fd00:1::1:a00:102", "fe80::1"] {
            assert_eq!(
                subnet.ipv4_of(elsewhere.parse().unwrap()),
                None,
                "{elsewhere}"
            );
        }
        let part = subnet.map_subnet("10.0.1.0/24".parse().unwrap());
        assert_eq!(part.to_string(), "fd00:1::a00:100/120");
        assert!(part.contains(ipv6) && !part.contains("fd00:1::a00:202".parse().unwrap()));
    }

    #[test]
    fn each_network_has_addresses_of_its_own() {
        let subnet = Ipv6Subnet::default_for(ObjectId(1));
        assert_eq!(subnet.to_string().parse(), Ok(subnet));
        assert!(subnet.first().is_unique_local() && subnet.prefix() == 64);
        assert_ne!(subnet, Ipv6Subnet::default_for(ObjectId(2)));
    }

    #[test]
    fn blocks_are_read_strictly() {
        for text in [
            "fd00::",
            "fd00::1/64",
            "fd00::/129",
            "10.0.0.0/24",
            "x/64",
            "",
        ] {
            assert!(text.parse::<Ipv6Subnet>().is_err(), "{text}");
        }
        assert_eq!("::/0".parse::<Ipv6Subnet>().unwrap().to_string(), "::/0");
    }
}
