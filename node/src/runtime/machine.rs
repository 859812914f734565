//! Reads the host's name, architecture, addresses and routes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use shoal_protocol::subnet::Subnet;
use shoal_protocol::value::RANGES_MAX;

use crate::addresses::Machine;

/// Returns the machine's host name.
pub fn hostname() -> String {
    rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned()
}

/// Returns the processor architecture as Docker names it, such as `x86_64`.
pub fn architecture() -> String {
    rustix::system::uname()
        .machine()
        .to_string_lossy()
        .into_owned()
}

/// Returns the source address of this machine's default route, of IPv4 if it has both; `None` without a route.
///
/// Connecting a datagram socket sends nothing. The destinations are reserved for documentation (RFC 5737, RFC 3849).
pub fn default_route_address() -> Option<IpAddr> {
    let source = |any: IpAddr, destination: IpAddr| {
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect((destination, 9)).ok()?;
        let ip = socket.local_addr().ok()?.ip();
        let is_link_local = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        (!ip.is_unspecified() && !is_link_local).then_some(ip)
    };
    source(Ipv4Addr::UNSPECIFIED.into(), [192, 0, 2, 1].into()).or_else(|| {
        source(
            Ipv6Addr::UNSPECIFIED.into(),
            Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into(),
        )
    })
}

/// The shortest prefix of a range that counts as used, in bits.
const RANGE_PREFIX_MIN: u8 = 16;

/// Returns the ranges of addresses in the kernel's table of routes, without the wide ones. Source: Linux,
/// `net/ipv4/fib_trie.c`, `fib_route_seq_show`.
fn ranges(routes: &str) -> impl Iterator<Item = Subnet> {
    let number = |field: &str| u32::from_str_radix(field, 16).ok().map(u32::from_be);
    let range = move |line: &str| {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let to = number(fields.get(1)?)?;
        let mask = number(fields.get(7)?)?;
        Some(Subnet::new(
            Ipv4Addr::from_bits(to),
            mask.leading_ones() as u8,
        ))
    };
    routes
        .lines()
        .skip(1)
        .filter_map(range)
        .filter(|range| range.prefix() >= RANGE_PREFIX_MIN)
}

/// Returns the addresses of all interfaces, the source address of the default route, and the ranges that are in use.
pub fn addresses() -> Machine {
    let interfaces = nix::ifaddrs::getifaddrs()
        .into_iter()
        .flatten()
        .filter_map(|interface| {
            let address = interface.address?;
            let v4 = address
                .as_sockaddr_in()
                .map(|address| IpAddr::from(address.ip()));
            let v6 = address
                .as_sockaddr_in6()
                .map(|address| IpAddr::from(address.ip()));
            Some((interface.interface_name, v4.or(v6)?))
        });
    let interfaces: Vec<(String, IpAddr)> = interfaces.collect();
    let own = interfaces.iter().filter_map(|(_, address)| match address {
        IpAddr::V4(address) if !address.is_loopback() => Some(Subnet::new(*address, 32)),
        _ => None,
    });
    let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
    let mut used: Vec<Subnet> = ranges(&routes).collect();
    used.extend(
        own.filter(|own| !used.iter().any(|range| own.is_within(*range)))
            .collect::<Vec<_>>(),
    );
    used.sort_unstable();
    used.dedup();
    used.truncate(RANGES_MAX);
    Machine {
        interfaces,
        route: default_route_address(),
        ranges: used,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_those_of_routes() {
        let routes = "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n\
            eth0\t00000000\tFE01000A\t0003\t0\t0\t0\t00000000\t0\t0\t0\n\
            eth0\t0001000A\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n\
            tun0\t0000000A\t00000000\t0001\t0\t0\t0\t000000FF\t0\t0\t0\n";
        let found: Vec<String> = ranges(routes).map(|range| range.to_string()).collect();
        assert_eq!(
            found,
            ["10.0.1.0/24"],
            "neither the default route nor a company's whole network"
        );
    }
}
