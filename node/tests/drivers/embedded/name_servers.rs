//! Small DNS servers (RFC 1035) on the test's own machine, each with one behaviour.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::thread;

use anyhow::Context;

/// The one host that they know: an address for documentation (RFC 5737).
pub(crate) const HOST: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 10);

/// The address of the wildcard record.
pub(crate) const WILDCARD_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 99);

const PORT: u16 = 53;
const A: u16 = 1;
const AAAA: u16 = 28;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Behaviour {
    /// Knows `host.example`, and says that there is nothing else.
    Answers,
    /// Has a record for every name.
    Wildcard,
    Refuses,
    Fails,
    /// Takes queries and never answers.
    Silent,
    /// Says over UDP that the answer is too long for that.
    Truncates,
    /// Refuses queries for IPv6 addresses.
    RefusesIpv6,
}

/// Starts a server, which ends with the process.
pub(crate) fn serve(address: IpAddr, behaviour: Behaviour) -> anyhow::Result<()> {
    let socket = UdpSocket::bind((address, PORT)).with_context(|| format!("{address}"))?;
    let listener = TcpListener::bind((address, PORT))?;
    thread::spawn(move || {
        let mut query = [0; 4096];
        while let Ok((length, client)) = socket.recv_from(&mut query) {
            if let Some(answer) = answer(&query[..length], behaviour, false) {
                let _ = socket.send_to(&answer, client);
            }
        }
    });
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let _ = serve_tcp(stream, behaviour); // the client may have gone
        }
    });
    Ok(())
}

fn serve_tcp(mut stream: TcpStream, behaviour: Behaviour) -> Option<()> {
    let mut length = [0; 2];
    stream.read_exact(&mut length).ok()?;
    let mut query = vec![0; usize::from(u16::from_be_bytes(length))];
    stream.read_exact(&mut query).ok()?;
    let answer = answer(&query, behaviour, true)?;
    let length = u16::try_from(answer.len()).ok()?.to_be_bytes();
    stream.write_all(&[&length, &answer[..]].concat()).ok()
}

fn answer(query: &[u8], behaviour: Behaviour, is_stream: bool) -> Option<Vec<u8>> {
    let mut name = String::new();
    let mut at = 12;
    while let label @ 1.. = usize::from(*query.get(at)?) {
        name += &format!(
            "{}.",
            String::from_utf8_lossy(query.get(at + 1..=at + label)?)
        );
        at += label + 1;
    }
    let kind = u16::from_be_bytes([*query.get(at + 1)?, *query.get(at + 2)?]);
    let known = match behaviour {
        Behaviour::Wildcard => Some(WILDCARD_ADDRESS),
        _ => name.eq_ignore_ascii_case("host.example.").then_some(HOST),
    };
    let (is_cut, code) = match behaviour {
        Behaviour::Silent => return None,
        Behaviour::Fails => (false, 2),
        Behaviour::Refuses => (false, 5),
        Behaviour::RefusesIpv6 if kind == AAAA => (false, 5),
        Behaviour::Truncates if !is_stream => (true, 0),
        _ => (false, if known.is_some() { 0 } else { 3 }),
    };
    let address = known.filter(|_| kind == A && code == 0 && !is_cut);
    let mut answer = query.get(..2)?.to_vec();
    answer.extend([
        0x81 | if is_cut { 2 } else { 0 },
        0x80 | code,
        0,
        1,
        0,
        u8::from(address.is_some()),
        0,
        0,
        0,
        0,
    ]);
    answer.extend(query.get(12..at + 5)?);
    if let Some(address) = address {
        // The name of the query, type A, class IN, one minute.
        answer.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4]);
        answer.extend(address.octets());
    }
    Some(answer)
}
