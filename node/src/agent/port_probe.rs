//! Probes whether a container accepts connections on a port and, if it does not, finds where it listens instead.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use shoal_control::task::readiness::PortState;
use shoal_network::overlay::RESOLVER;
use shoal_network::overlay::listeners::listeners_of;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::connection_drain::{LISTEN, read_socket_tables};

/// How long one probe keeps trying, and the delay between its attempts.
const DURATION: Duration = Duration::from_secs(1);
const INTERVAL: Duration = Duration::from_millis(50);

/// Probes an address of the container that has the process `pid`.
pub(super) async fn run(address: SocketAddr, pid: u32) -> PortState {
    let accepted = async {
        while TcpStream::connect(address).await.is_err() {
            sleep(INTERVAL).await;
        }
    };
    match timeout(DURATION, accepted).await {
        Ok(()) => PortState::Open,
        Err(_) => PortState::Closed(listeners(&read_socket_tables(pid).await)),
    }
}

/// Returns where the container with the process `pid` listens; `None` if its tables cannot be read.
pub(super) async fn scan(pid: u32) -> Option<Vec<SocketAddr>> {
    if let Ok(Ok(mut found)) = tokio::task::spawn_blocking(move || listeners_of(pid)).await {
        found.retain(|address| address.ip() != RESOLVER);
        return Some(found);
    }

    // The kernel may lack the module tcp_diag.
    let tables = read_socket_tables(pid).await;
    // A table without sockets still has its heading.
    (!tables.is_empty()).then(|| listeners(&tables))
}

/// Returns the listening sockets, except that of the node's DNS resolver. Source: proc_net(5).
fn listeners(tables: &str) -> Vec<SocketAddr> {
    let mut found = BTreeSet::new();
    for line in tables.lines() {
        if let [_, local, _, LISTEN, ..] = Vec::from_iter(line.split_whitespace())[..] {
            found.extend(parse_address(local).filter(|address| address.ip() != RESOLVER));
        }
    }
    found.into_iter().collect()
}

/// Parses an address that the kernel has printed as 32-bit words in native byte order.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;
    let mut bytes = hex::decode(words).ok()?;
    if cfg!(target_endian = "little") {
        for word in bytes.chunks_mut(4) {
            word.reverse();
        }
    }

    let ip = match <[u8; 4]>::try_from(&*bytes) {
        Ok(v4) => IpAddr::from(v4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
    };
    let port = u16::from_str_radix(port, 16).ok()?;
    Some(SocketAddr::new(ip.to_canonical(), port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_listening_sockets_of_the_program_are_found() {
        let tables = "sl local_address rem_address st\n\
            0: 0100007F:0BB8 00000000:0000 0A 0\n\
            1: 0B00007F:3BF9 00000000:0000 0A 0\n\
            2: 0201000A:C000 0401000A:1538 01 0\n\
            0: 00000000000000000000000001000000:0050 00000000000000000000000000000000:0000 0A 0";
        assert_eq!(
            format!("{:?}", listeners(tables)),
            "[127.0.0.1:3000, [::1]:80]"
        );
    }
}
