//! Forwards DNS queries for external names to the upstream servers.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use super::PORT;
use crate::resolv_conf::{NameServer, ResolvConf};

/// Timeout for a server, after which the next one is tried.
const SERVER_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of servers that are tried; later ones are ignored. Source: resolv.conf(5).
const SERVERS_MAX: usize = 3;

/// Response codes after which the next server is tried: SERVFAIL and REFUSED. Source: RFC 1035, 4.1.1.
const REFUSALS: [u8; 2] = [2, 5];

/// Returns the host's DNS servers. The default is the host itself. Source: resolv.conf(5).
pub(super) fn host_servers() -> Vec<NameServer> {
    let servers = ResolvConf::from_host().servers;
    if servers.is_empty() {
        return vec![Ipv4Addr::LOCALHOST.into()];
    }
    servers
}

/// Forwards a query to each server in turn, from the current thread's network namespace, until one resolves it. If none
/// does, returns the first refusal.
pub(super) async fn forward(
    query: Vec<u8>,
    servers: Vec<NameServer>,
    is_tcp: bool,
) -> Option<Vec<u8>> {
    forward_to_port(PORT, query, servers, is_tcp).await
}

async fn forward_to_port(
    port: u16,
    query: Vec<u8>,
    servers: Vec<NameServer>,
    is_tcp: bool,
) -> Option<Vec<u8>> {
    let mut refusal = None;
    for server in servers.iter().take(SERVERS_MAX) {
        let Ok(address) = server.socket_address(port) else {
            continue;
        };

        let exchange = async {
            if is_tcp {
                query_tcp(&query, address).await
            } else {
                query_udp(&query, address).await
            }
        };
        match timeout(SERVER_TIMEOUT, exchange).await {
            Ok(Ok(response)) if is_refusal(&response) => refusal = refusal.or(Some(response)),
            Ok(Ok(response)) => return Some(response),
            Ok(Err(_)) | Err(_) => {}
        }
    }
    refusal
}

fn is_refusal(response: &[u8]) -> bool {
    response
        .get(3)
        .is_none_or(|flags| REFUSALS.contains(&(flags & 0xf)))
}

async fn query_udp(query: &[u8], server: SocketAddr) -> io::Result<Vec<u8>> {
    let any: IpAddr = if server.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;

    let mut response = vec![0; usize::from(u16::MAX)];
    loop {
        let length = socket.recv(&mut response).await?;
        // Datagrams with another query's ID are ignored.
        if response[..length].get(..2) == query.get(..2) {
            response.truncate(length);
            return Ok(response);
        }
    }
}

async fn query_tcp(query: &[u8], server: SocketAddr) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(query.len()).map_err(io::Error::other)?;
    stream.write_u16(length).await?;
    stream.write_all(query).await?;

    let mut response = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut response).await?;
    Ok(response)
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
