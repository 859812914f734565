//! Parses the header in which a TCP load balancer names its client: HAProxy's PROXY protocol, versions 1 and 2.

use std::net::IpAddr;

const V1_SIGNATURE: &[u8] = b"PROXY ";
const V2_SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";

/// Maximum length of a version 1 header, according to the specification.
const V1_BYTES_MAX: usize = 107;

/// Maximum accepted length of a version 2 header, including its extensions, which are skipped.
const V2_BYTES_MAX: usize = 4096;

/// The result of parsing the first bytes of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Parsed {
    /// More bytes are needed.
    Incomplete,
    /// The connection begins with something else.
    Absent,
    Malformed,
    /// A header of `length` bytes. It has no source if the load balancer itself is the client, as in a health check.
    Header {
        length: usize,
        source: Option<IpAddr>,
    },
}

pub(crate) fn parse(bytes: &[u8]) -> Parsed {
    if bytes.starts_with(V1_SIGNATURE) {
        parse_v1(&bytes[..bytes.len().min(V1_BYTES_MAX)]).unwrap_or(Parsed::Malformed)
    } else if let Some(rest) = bytes.strip_prefix(V2_SIGNATURE) {
        parse_v2(rest).unwrap_or(Parsed::Malformed)
    } else if V1_SIGNATURE.starts_with(bytes) || V2_SIGNATURE.starts_with(bytes) {
        Parsed::Incomplete
    } else {
        Parsed::Absent
    }
}

fn parse_v1(bytes: &[u8]) -> Option<Parsed> {
    let Some(end) = bytes.windows(2).position(|pair| pair == b"\r\n") else {
        return (bytes.len() < V1_BYTES_MAX).then_some(Parsed::Incomplete);
    };

    let fields: Vec<&str> = str::from_utf8(&bytes[..end]).ok()?.split(' ').collect();
    let source = match fields[1..] {
        ["UNKNOWN", ..] => None,
        [
            family @ ("TCP4" | "TCP6"),
            source,
            destination,
            source_port,
            destination_port,
        ] => {
            parse_v1_address(family, destination)?;
            source_port.parse::<u16>().ok()?;
            destination_port.parse::<u16>().ok()?;
            Some(parse_v1_address(family, source)?)
        }
        _ => return None,
    };

    Some(Parsed::Header {
        length: end + 2,
        source,
    })
}

/// Parses an address; `None` if it is malformed or does not belong to `family`.
fn parse_v1_address(family: &str, text: &str) -> Option<IpAddr> {
    let address: IpAddr = text.parse().ok()?;
    (address.is_ipv4() == (family == "TCP4")).then_some(address)
}

fn parse_v2(bytes: &[u8]) -> Option<Parsed> {
    const LOCAL: u8 = 0x20;
    const PROXY: u8 = 0x21;
    const UNSPECIFIED: u8 = 0x00;
    const TCP4: u8 = 0x11;
    const TCP6: u8 = 0x21;
    const UNIX_STREAM: u8 = 0x31;

    let Some((&[command, family, high, low], rest)) = bytes.split_first_chunk() else {
        return Some(Parsed::Incomplete);
    };
    let payload_length = usize::from(u16::from_be_bytes([high, low]));
    let length = V2_SIGNATURE.len() + 4 + payload_length;
    if length > V2_BYTES_MAX {
        return None;
    }
    let Some(payload) = rest.get(..payload_length) else {
        return Some(Parsed::Incomplete);
    };

    // The payload begins with two addresses and two ports: 12 bytes for IPv4, and 36 for IPv6.
    let source = match (command, family, payload_length) {
        (LOCAL, _, _) | (PROXY, UNSPECIFIED | UNIX_STREAM, _) => None,
        (PROXY, TCP4, 12..) => Some(IpAddr::from(*payload.first_chunk::<4>()?)),
        (PROXY, TCP6, 36..) => Some(IpAddr::from(*payload.first_chunk::<16>()?)),
        _ => return None,
    };
    Some(Parsed::Header { length, source })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn headers(source: IpAddr, extensions: &[u8]) -> [Vec<u8>; 2] {
        let (name, family, octets) = match source {
            IpAddr::V4(address) => ("TCP4", 0x11, address.octets().to_vec()),
            IpAddr::V6(address) => ("TCP6", 0x21, address.octets().to_vec()),
        };
        let payload = [&octets[..], &vec![1; octets.len() + 4], extensions].concat();
        let length = u16::try_from(payload.len()).unwrap().to_be_bytes();
        let text = format!("PROXY {name} {source} {source} 65535 443\r\n");
        [
            text.into_bytes(),
            [V2_SIGNATURE, &[0x21, family], &length, &payload].concat(),
        ]
    }

    #[test]
    fn other_beginnings() {
        for (bytes, want) in [
            (&b"PROPFIND / HTTP/1.1"[..], Parsed::Absent),
            (b"\x16\x03\x01", Parsed::Absent),
            (
                b"PROXY UNKNOWN\r\nGET",
                Parsed::Header {
                    length: 15,
                    source: None,
                },
            ),
            (
                b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0",
                Parsed::Header {
                    length: 16,
                    source: None,
                },
            ),
            (b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x04abcd", Parsed::Malformed),
            (b"PROXY TCP4 ::1 ::1 1 2\r\n", Parsed::Malformed),
            (
                b"PROXY TCP4 192.0.2.1 192.0.2.2 1 65536\r\n",
                Parsed::Malformed,
            ),
            (b"PROXY \r\n", Parsed::Malformed),
        ] {
            assert_eq!(parse(bytes), want, "{}", bytes.escape_ascii());
        }
    }

    proptest! {
        #[test]
        fn a_header_is_read_however_it_is_split(source: IpAddr, extensions: Vec<u8>, data: Vec<u8>) {
            for header in headers(source, &extensions) {
                let length = header.len();
                prop_assert!((0..length).all(|end| parse(&header[..end]) == Parsed::Incomplete));
                let want = Parsed::Header { length, source: Some(source) };
                prop_assert_eq!(parse(&[header, data.clone()].concat()), want);
            }
        }

        #[test]
        fn a_damaged_header_is_decided_within_the_limit(
            source: IpAddr,
            damage in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 1..4),
            filler: u8,
        ) {
            for mut bytes in headers(source, &[]) {
                for (index, byte) in &damage {
                    *index.get_mut(&mut bytes) = *byte;
                }
                if let Parsed::Header { length, .. } = parse(&bytes) {
                    prop_assert!(length <= bytes.len());
                }
                bytes.resize(V2_BYTES_MAX, filler);
                prop_assert_ne!(parse(&bytes), Parsed::Incomplete);
            }
        }
    }
}
