//! Port numbers that belong to one test, although tests run in parallel processes.
//!
//! A port that was found by binding port 0 is not safe once it is closed. The kernel may give it to another test, which
//! then receives this test's traffic.

use std::fs;
use std::net::{TcpListener, UdpSocket};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use parking_lot::Mutex;

use super::LOCALHOST;

/// One abstract Unix socket per reserved port. It is a lock that the kernel releases when the process exits.
static LOCKS: Mutex<Vec<UnixDatagram>> = Mutex::new(Vec::new());

/// Reserves a free TCP and UDP port outside the ephemeral range, for the rest of this process.
pub(in crate::ingress) fn reserve_port() -> u16 {
    let range = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap();
    let bounds: Vec<u16> = range
        .split_whitespace()
        .map(|bound| bound.parse().unwrap())
        .collect();
    let ephemeral = bounds[0]..=bounds[1];
    let mut candidates = (1024..=u16::MAX)
        .rev()
        .filter(|port| !ephemeral.contains(port));
    candidates
        .find(|port| try_reserve(*port))
        .expect("no port outside net.ipv4.ip_local_port_range is free")
}

fn try_reserve(port: u16) -> bool {
    let name = SocketAddr::from_abstract_name(format!("shoal-test-port-{port}")).unwrap();
    let Ok(lock) = UnixDatagram::bind_addr(&name) else {
        return false;
    };
    let is_free =
        TcpListener::bind((LOCALHOST, port)).is_ok() && UdpSocket::bind((LOCALHOST, port)).is_ok();
    LOCKS.lock().extend(is_free.then_some(lock));
    is_free
}
