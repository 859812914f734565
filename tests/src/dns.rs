//! A DNS client that asks in the way of a program in a container.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::{Name, RData, RecordType};

/// Address of the DNS server in every container, as with Docker.
pub const RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

/// Pause without an answer after which a query is sent again.
const AGAIN_AFTER: Duration = Duration::from_millis(250);

/// Returns the IPv4 addresses of a name, asked from this thread's network namespace. Empty if the name is unknown.
pub fn resolve(name: &str, limit: Duration) -> Result<BTreeSet<Ipv4Addr>> {
    let address = |data: RData| {
        if let RData::A(address) = data {
            Some(address.0)
        } else {
            None
        }
    };
    Ok(send_query(Name::from_ascii(name)?, RecordType::A, limit)?
        .into_iter()
        .filter_map(address)
        .collect())
}

/// Returns the IPv6 addresses of a name; otherwise as [`resolve`].
pub fn resolve_ipv6(name: &str, limit: Duration) -> Result<BTreeSet<Ipv6Addr>> {
    let address = |data: RData| {
        if let RData::AAAA(address) = data {
            Some(address.0)
        } else {
            None
        }
    };
    Ok(
        send_query(Name::from_ascii(name)?, RecordType::AAAA, limit)?
            .into_iter()
            .filter_map(address)
            .collect(),
    )
}

/// Returns the name of an address, or `None` if it has none; otherwise as [`resolve`].
pub fn name_of(address: impl Into<IpAddr>, limit: Duration) -> Result<Option<String>> {
    let name = |data: RData| {
        if let RData::PTR(name) = data {
            Some(name.0.to_ascii())
        } else {
            None
        }
    };
    let found = send_query(Name::from(address.into()), RecordType::PTR, limit)?
        .into_iter()
        .find_map(name);
    Ok(found.map(|name| name.trim_end_matches('.').to_owned()))
}

/// Sends a query until an answer arrives, because UDP may lose either; fails after `limit`.
fn send_query(name: Name, kind: RecordType, limit: Duration) -> Result<Vec<RData>> {
    let mut question = Message::new(rand::random(), MessageType::Query, OpCode::Query);
    question.add_query(Query::query(name.clone(), kind));
    let bytes = question.to_vec()?;
    let began = Instant::now();
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.set_read_timeout(Some(AGAIN_AFTER))?;
    // A connected socket takes no answers from other addresses.
    socket.connect((RESOLVER, 53))?;
    let mut buffer = [0; 4096];
    while began.elapsed() < limit {
        // While no server listens on the port, the kernel reports that with the next call.
        let received = socket.send(&bytes).and_then(|_| socket.recv(&mut buffer));
        let Ok(length) = received else {
            std::thread::sleep(Duration::from_millis(10));
            continue;
        };
        let answer = Message::from_vec(&buffer[..length]).context("parse the DNS answer")?;
        return Ok(answer
            .answers
            .into_iter()
            .map(|record| record.data)
            .collect());
    }
    bail!("no DNS answer for {name} within {limit:?}")
}
