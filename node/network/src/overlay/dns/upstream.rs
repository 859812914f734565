//! Forwards DNS queries for external names to the upstream servers.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use super::PORT;
use crate::resolv_conf::{NameServer, ResolvConf};

/// Timeout for a server, after which the next one is asked.
const SERVER_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of servers that are asked, the first ones. Source: resolv.conf(5).
const SERVERS_MAX: usize = 3;

/// Response codes after which another server may do better: SERVFAIL and REFUSED. Source: RFC 1035, 4.1.1.
const REFUSALS: [u8; 2] = [2, 5];

/// Returns the servers that programs on this machine ask. Source: resolv.conf(5), which names the machine itself as the
/// default.
pub(super) fn host_servers() -> Vec<NameServer> {
    match ResolvConf::from_host().servers {
        none if none.is_empty() => vec![Ipv4Addr::LOCALHOST.into()],
        some => some,
    }
}

/// Forwards a query to one server after the other, from this task's network, until one has an answer. If none has,
/// returns the first refusal.
pub(super) async fn forward(
    question: Vec<u8>,
    servers: Vec<NameServer>,
    is_tcp: bool,
) -> Option<Vec<u8>> {
    forward_to_port(PORT, question, servers, is_tcp).await
}

async fn forward_to_port(
    port: u16,
    question: Vec<u8>,
    servers: Vec<NameServer>,
    is_tcp: bool,
) -> Option<Vec<u8>> {
    let mut refusal = None;
    for server in servers
        .iter()
        .take(SERVERS_MAX)
        .filter_map(|server| server.socket_address(port).ok())
    {
        let exchange = async {
            if is_tcp {
                query_tcp(&question, server).await
            } else {
                query_udp(&question, server).await
            }
        };
        match timeout(SERVER_TIMEOUT, exchange).await {
            Ok(Ok(answer)) if is_refusal(&answer) => refusal = refusal.or(Some(answer)),
            Ok(Ok(answer)) => return Some(answer),
            Ok(Err(_)) | Err(_) => {}
        }
    }
    refusal
}

fn is_refusal(answer: &[u8]) -> bool {
    answer
        .get(3)
        .is_none_or(|flags| REFUSALS.contains(&(flags & 0xf)))
}

async fn query_udp(question: &[u8], server: SocketAddr) -> io::Result<Vec<u8>> {
    let any: IpAddr = if server.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(question).await?;
    let mut answer = vec![0; usize::from(u16::MAX)];
    loop {
        let length = socket.recv(&mut answer).await?;
        // Datagrams with another query's ID are ignored.
        if answer[..length].get(..2) == question.get(..2) {
            answer.truncate(length);
            return Ok(answer);
        }
    }
}

async fn query_tcp(question: &[u8], server: SocketAddr) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    stream
        .write_u16(u16::try_from(question.len()).map_err(io::Error::other)?)
        .await?;
    stream.write_all(question).await?;
    let mut answer = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut answer).await?;
    Ok(answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts servers at addresses of their own. Each answers with its response code and its number; `None` is silent.
    async fn servers(codes: &[Option<u8>]) -> (u16, Vec<NameServer>) {
        let mut port = 0;
        let mut servers = Vec::new();
        for (number, code) in (1..).zip(codes.iter().copied()) {
            let address = Ipv4Addr::new(127, 0, 53, number);
            let socket = UdpSocket::bind((address, port)).await.unwrap();
            port = socket.local_addr().unwrap().port();
            servers.push(address.into());
            tokio::spawn(async move {
                let mut question = [0; 512];
                while let Ok((_, client)) = socket.recv_from(&mut question).await {
                    if let Some(code) = code {
                        let answer = [question[0], question[1], 0x81, 0x80 | code, number];
                        socket.send_to(&answer, client).await.unwrap();
                    }
                }
            });
        }
        (port, servers)
    }

    #[tokio::test]
    async fn the_next_server_is_asked_until_one_has_an_answer() {
        for (name, codes, want) in [
            ("the first has it", &[Some(0), Some(0)][..], Some(1)),
            ("it has no such name", &[Some(3), Some(0)], Some(1)),
            ("it fails", &[Some(2), Some(0)], Some(2)),
            ("it refuses", &[Some(5), Some(3)], Some(2)),
            ("it is silent", &[None, Some(0)], Some(2)),
            ("none has it", &[Some(5), Some(2)], Some(1)),
            (
                "the fourth is not asked",
                &[Some(5), Some(5), Some(5), Some(0)],
                Some(1),
            ),
            ("there is none", &[], None),
        ] {
            let (port, servers) = servers(codes).await;
            let answer = forward_to_port(port, vec![7, 9, 0, 0], servers, false).await;
            assert_eq!(answer.map(|answer| answer[4]), want, "{name}");
        }
    }
}
