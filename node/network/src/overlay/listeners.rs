//! Lists the listening TCP sockets of a container. Source: sock_diag(7).
//!
//! `/proc/PID/net/tcp` has them too, but each read of it walks the whole machine's table of connections, which takes
//! milliseconds even if that is empty.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use rustix::net::netlink::SOCK_DIAG;
use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType, send, socket_with};

use super::{dump, namespace};
use crate::kernel::parse_address;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const TCP_LISTEN: u32 = 10;

/// Size of the netlink header and an `inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 72;

/// Returns the addresses on which anything listens in the network namespace of a process. This call blocks.
pub fn listeners_of(pid: u32) -> io::Result<Vec<SocketAddr>> {
    list(&namespace::run_in(&namespace::of_process(pid)?, open)?)
}

fn open() -> io::Result<OwnedFd> {
    Ok(socket_with(
        AddressFamily::NETLINK,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        Some(SOCK_DIAG),
    )?)
}

fn list(socket: &OwnedFd) -> io::Result<Vec<SocketAddr>> {
    let mut found = Vec::new();
    for (family, address_bytes) in [(libc::AF_INET, 4), (libc::AF_INET6, 16)] {
        send(socket, &request(family as u8), SendFlags::empty())?;
        dump::read(socket, |message| {
            found.extend(local_address(message, address_bytes))
        })?;
    }
    Ok(found)
}

fn request(family: u8) -> Vec<u8> {
    let mut bytes = REQUEST_BYTES.to_ne_bytes().to_vec();
    bytes.extend(
        [SOCK_DIAG_BY_FAMILY, dump::REQUEST_DUMP]
            .map(u16::to_ne_bytes)
            .concat(),
    );
    bytes.extend([0; 8]); // sequence number and port ID

    bytes.extend([family, libc::IPPROTO_TCP as u8, 0, 0]);
    bytes.extend((1_u32 << TCP_LISTEN).to_ne_bytes());
    bytes.resize(REQUEST_BYTES as usize, 0); // any socket
    bytes
}

/// Reads `idiag_src` and `idiag_sport` of an `inet_diag_msg`.
fn local_address(message: &[u8], address_bytes: usize) -> Option<SocketAddr> {
    let port = u16::from_be_bytes(*message.get(4..)?.first_chunk()?);
    let ip = parse_address(message.get(8..8 + address_bytes)?)?;
    Some(SocketAddr::new(ip.to_canonical(), port))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_listener_is_listed_and_its_client_is_not() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();

        let found = list(&open().unwrap()).unwrap();

        assert!(found.contains(&listener.local_addr().unwrap()), "{found:?}");
        assert!(!found.contains(&client.local_addr().unwrap()), "{found:?}");
    }
}
