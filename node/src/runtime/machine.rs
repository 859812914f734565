//! Reads the host's name, architecture, addresses and routes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use shoal_protocol::network::subnet::Subnet;
use shoal_protocol::value::RANGES_MAX;

use crate::addresses::Machine;

/// Returns the machine's host name.
pub fn hostname() -> String {
    rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned()
}

/// Returns the CPU architecture as Docker names it, such as `x86_64`.
pub fn architecture() -> String {
    rustix::system::uname()
        .machine()
        .to_string_lossy()
        .into_owned()
}

/// Returns the source address of this machine's default route, preferring IPv4; `None` without a route.
///
/// The destinations are reserved for documentation (RFC 5737, RFC 3849).
pub fn default_route_address() -> Option<IpAddr> {
    source_address(Ipv4Addr::new(192, 0, 2, 1).into())
        .or_else(|| source_address(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into()))
}

/// Returns the address from which this machine reaches `destination`; `None` without a route.
pub fn source_address(destination: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = match destination {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };

    // Connecting a datagram socket selects a route, and sends nothing.
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((destination, 9)).ok()?;
    let ip = socket.local_addr().ok()?.ip();

    let is_link_local = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    (!ip.is_unspecified() && !is_link_local).then_some(ip)
}

/// Returns a note if the machine has a default route for IPv6 only, which networks lack by default.
pub fn ipv6_only_note() -> Option<String> {
    let note = "this node has no default route for IPv4, so its containers reach no hosts outside the cluster \
                unless their network has IPv6; set 'enable_ipv6: true' for it, or use 'shoal network create --ipv6'";
    default_route_address()?.is_ipv6().then(|| note.to_owned())
}

/// The shortest prefix of a range that counts as used, in bits.
const RANGE_PREFIX_MIN: u8 = 16;

/// Returns the address ranges in all of the kernel's routing tables, except the wide ones. VPNs such as Tailscale have
/// their own table. Source: Linux, `net/ipv4/fib_trie.c`, `fib_trie_seq_show`.
fn ranges(tries: &str) -> Vec<Subnet> {
    let mut ranges = Vec::new();
    let mut leaf: Option<Ipv4Addr> = None;

    for line in tries.lines() {
        let words: Vec<&str> = line.split_ascii_whitespace().collect();
        match words[..] {
            // A leaf names an address, and is followed by a line for each of its routes: "/prefix scope type".
            ["|--", address] => leaf = address.parse().ok(),
            // These are the machine's own and broadcast addresses, not routes to a network.
            [_, _, "LOCAL" | "BROADCAST", ..] => {}
            [prefix, ..] => {
                if let Some(address) = leaf
                    && let Some(Ok(prefix @ RANGE_PREFIX_MIN..=32)) =
                        prefix.strip_prefix('/').map(str::parse)
                {
                    ranges.push(Subnet::new(address, prefix));
                }
            }
            [] => {}
        }
    }

    ranges
}

/// Returns the addresses of all interfaces, the source address of the default route, and the ranges that are in use.
pub fn addresses() -> Machine {
    let interfaces = interface_addresses();
    let ranges = used_ranges(&interfaces);
    Machine {
        interfaces,
        route: default_route_address(),
        ranges,
    }
}

fn interface_addresses() -> Vec<(String, IpAddr)> {
    let Ok(interfaces) = nix::ifaddrs::getifaddrs() else {
        return Vec::new();
    };

    interfaces
        .filter_map(|interface| {
            let address = interface.address?;
            let v4 = address
                .as_sockaddr_in()
                .map(|address| IpAddr::from(address.ip()));
            let v6 = address
                .as_sockaddr_in6()
                .map(|address| IpAddr::from(address.ip()));
            Some((interface.interface_name, v4.or(v6)?))
        })
        .collect()
}

/// Returns the IPv4 ranges of the routes, plus the interface addresses that no route covers.
fn used_ranges(interfaces: &[(String, IpAddr)]) -> Vec<Subnet> {
    let routes = std::fs::read_to_string("/proc/net/fib_trie").unwrap_or_default();
    let mut used = ranges(&routes);

    let own = interfaces.iter().filter_map(|(_, address)| match address {
        IpAddr::V4(address) if !address.is_loopback() => Some(Subnet::new(*address, 32)),
        _ => None,
    });
    let uncovered: Vec<Subnet> = own
        .filter(|own| !used.iter().any(|range| own.is_within(*range)))
        .collect();
    used.extend(uncovered);

    summarize(used)
}

/// Widens the narrowest ranges until all fit into a status. A VPN may have a route for each of its hosts, and a range that
/// is left out would count as free.
fn summarize(mut used: Vec<Subnet>) -> Vec<Subnet> {
    for prefix in (0..=32).rev() {
        for range in &mut used {
            *range = Subnet::new(range.host(0), range.prefix().min(prefix));
        }
        used.sort_unstable();
        used.dedup();
        if used.len() <= RANGES_MAX {
            break;
        }
    }
    used
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_those_of_routes() {
        let routes = "Id 52:
              |-- 10.7.0.0
                 /16 universe UNICAST
            Main:
              +-- 0.0.0.0/0 3 0 5
                 |-- 0.0.0.0
                    /0 universe UNICAST
                 |-- 10.0.0.0
                    /8 link UNICAST
                 +-- 10.0.1.0/24 2 0 2
                    |-- 10.0.1.0
                       /32 link BROADCAST
                       /24 link UNICAST
                    |-- 10.0.1.2
                       /32 host LOCAL";
        let found: Vec<String> = ranges(routes)
            .iter()
            .map(|range| range.to_string())
            .collect();
        assert_eq!(
            found,
            ["10.7.0.0/16", "10.0.1.0/24"],
            "neither the default route nor a company's whole network"
        );
    }

    #[test]
    fn more_routes_than_fit_into_a_status_are_all_covered() {
        let hosts = Vec::from_iter(
            (0..=255).map(|third| Subnet::new(Ipv4Addr::new(10, 248, third, 7), 32)),
        );
        let ranges = summarize(hosts.clone());

        assert_eq!(ranges.len(), RANGES_MAX);
        assert!(
            hosts
                .iter()
                .all(|host| ranges.iter().any(|range| host.is_within(*range)))
        );
        assert_eq!(summarize(hosts[..3].to_vec()), hosts[..3]);
    }
}
