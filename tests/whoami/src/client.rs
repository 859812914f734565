//! Sends a request to another service, which it finds by name through the DNS server in `/etc/resolv.conf` (RFC 1035).
//! The DNS client is written by hand, because a statically linked program does not have the C library's resolver.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::process::ExitCode;
use std::time::Duration;

/// Timeout of each step.
const LIMIT: Duration = Duration::from_secs(2);
/// Upper bound on the bytes of an answer.
const ANSWER_BYTES_MAX: u64 = 64 * 1024;
/// Upper bounds on the bytes of a name and of one of its labels.
const NAME_BYTES_MAX: usize = 253;
const LABEL_BYTES_MAX: usize = 63;

/// Prints a service's answer, for `whoami ask NAME`.
pub fn print(name: &str) -> ExitCode {
    match call(name) {
        Ok(answer) => {
            print!("{answer}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("whoami: failed to ask {name}: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Returns a service's answer to `GET /` on port 80.
pub fn call(name: &str) -> io::Result<String> {
    let address = resolve(name)?;
    let mut stream = TcpStream::connect_timeout(&(address, 80).into(), LIMIT)?;
    stream.set_read_timeout(Some(LIMIT))?;
    write!(
        stream,
        "GET / HTTP/1.1\r\nHost: {name}\r\nConnection: close\r\n\r\n"
    )?;
    let mut answer = String::new();
    stream.take(ANSWER_BYTES_MAX).read_to_string(&mut answer)?;
    let (_, body) = answer
        .split_once("\r\n\r\n")
        .ok_or(io::ErrorKind::InvalidData)?;
    Ok(format!("Address: {address}\n{body}"))
}

fn resolve(name: &str) -> io::Result<Ipv4Addr> {
    let settings = fs::read_to_string("/etc/resolv.conf")?;
    let server = settings
        .lines()
        .find_map(|line| line.strip_prefix("nameserver "))
        .ok_or(io::ErrorKind::NotFound)?;
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.set_read_timeout(Some(LIMIT))?;
    socket.connect((
        server
            .trim()
            .parse::<Ipv4Addr>()
            .map_err(io::Error::other)?,
        53,
    ))?;
    socket.send(&question(name)?)?;
    let mut answer = [0; 512];
    let count = socket.recv(&mut answer)?;
    address(&answer[..count]).ok_or_else(|| io::Error::other(format!("unknown name '{name}'")))
}

/// Writes a DNS query for the IPv4 address of a name.
fn question(name: &str) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        if label.is_empty() || label.len() > LABEL_BYTES_MAX || name.len() > NAME_BYTES_MAX {
            return Err(io::Error::other("not a valid name"));
        }
        bytes.push(label.len() as u8);
        bytes.extend(label.bytes());
    }
    bytes.extend([0, 0, 1, 0, 1]);
    Ok(bytes)
}

/// Returns the first IPv4 address in an answer to one query.
fn address(answer: &[u8]) -> Option<Ipv4Addr> {
    let mut at = after_name(answer, 12)? + 4;
    loop {
        let data = after_name(answer, at)? + 10;
        let kind = answer.get(data - 10..data - 8)?;
        let length = answer.get(data - 2..data)?;
        let end = data + usize::from(u16::from_be_bytes([length[0], length[1]]));
        if let ([0, 1], Ok(address)) = (kind, <[u8; 4]>::try_from(answer.get(data..end)?)) {
            return Some(address.into());
        }
        at = end;
    }
}

/// Returns the offset after the name that starts at `at`.
fn after_name(answer: &[u8], mut at: usize) -> Option<usize> {
    loop {
        match *answer.get(at)? {
            0 => return Some(at + 1),
            length if length >= 0xc0 => return Some(at + 2), // a pointer to the rest of the name
            length => at += 1 + usize::from(length),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_found_in_answers() {
        let mut answer = question("back.shop").unwrap();
        assert_eq!(address(&answer), None);
        // The first record is an alias, the second one its address.
        answer.extend([0xc0, 12, 0, 5, 0, 1, 0, 0, 0, 1, 0, 2, 0xc0, 12]);
        answer.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 1, 0, 4, 10, 0, 1, 254]);
        assert_eq!(address(&answer), Some(Ipv4Addr::new(10, 0, 1, 254)));
        for end in 0..answer.len() {
            assert_eq!(address(&answer[..end]), None, "cut after {end} bytes");
        }
        for name in ["", "a..b", &"a".repeat(64), &"a.".repeat(200)] {
            assert!(question(name).is_err(), "{name}");
        }
    }
}
