//! Connects to a host that may have several addresses, some of them dead. Source: RFC 8305, "Happy Eyeballs Version 2".

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

/// Head start of an address before the next one is tried beside it. Source: RFC 8305, "Connection Attempt Delay".
const HEAD_START: Duration = Duration::from_millis(250);
/// Upper bound on the addresses that are tried; further ones are ignored.
const ADDRESSES_MAX: usize = 16;

/// Connects to the first address of a host that answers. The caller limits the time.
pub(super) async fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    first(alternating(lookup_host((host, port)).await?.collect())).await
}

/// Orders addresses so that one of each family is among the first two.
fn alternating(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let is_preferred = addresses.first().is_some_and(SocketAddr::is_ipv6);
    let (preferred, others): (Vec<_>, Vec<_>) =
        addresses.into_iter().partition(|address| address.is_ipv6() == is_preferred);
    let mut preferred = preferred.into_iter();
    let mut others = others.into_iter();
    let pairs = std::iter::from_fn(|| {
        let pair = [preferred.next(), others.next()];
        pair.iter().any(Option::is_some).then_some(pair)
    });
    pairs.flatten().flatten().take(ADDRESSES_MAX).collect()
}

/// Connects to all addresses, each a little later than the one before it, and returns the first connection.
async fn first(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let mut waiting = addresses.into_iter();
    let mut running = FuturesUnordered::new();
    let mut failure = None;
    loop {
        running.extend(waiting.next().map(TcpStream::connect));
        match timeout(HEAD_START, running.next()).await {
            Ok(Some(Ok(stream))) => return Ok(stream),
            Ok(Some(Err(error))) => failure = failure.or(Some(error)),
            Ok(None) => return Err(failure.unwrap_or_else(|| io::Error::other("the name has no address"))),
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use rustix::net::{AddressFamily, SocketType, bind, getsockname, listen, socket};
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn families_take_turns() {
        let addresses = |texts: &[&str]| texts.iter().map(|text| text.parse().unwrap()).collect::<Vec<SocketAddr>>();
        let a6 = "[::1]:1";
        let b6 = "[::2]:1";
        let c6 = "[::3]:1";
        let a4 = "127.0.0.1:1";
        for (given, want) in
            [(&[a6, b6, c6, a4][..], &[a6, a4, b6, c6][..]), (&[a4, a6, b6], &[a4, a6, b6]), (&[a4], &[a4]), (&[], &[])]
        {
            assert_eq!(alternating(addresses(given)), addresses(want));
        }
        assert_eq!(alternating(addresses(&[a4; 100])).len(), ADDRESSES_MAX);
    }

    #[tokio::test]
    async fn a_dead_address_does_not_hide_a_living_one() {
        // A listener whose queue is full ignores further connections, as a host does that is behind a broken route.
        let dead = socket(AddressFamily::INET, SocketType::STREAM, None).unwrap();
        bind(&dead, &"127.0.0.1:0".parse::<SocketAddr>().unwrap()).unwrap();
        listen(&dead, 0).unwrap();
        let dead_address = SocketAddr::try_from(getsockname(&dead).unwrap()).unwrap();
        let mut queue = Vec::new();
        while let Ok(stream) = timeout(HEAD_START, TcpStream::connect(dead_address)).await {
            queue.push(stream.unwrap());
        }
        let living = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let refused = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        let living_address = living.local_addr().unwrap();
        let found = timeout(Duration::from_secs(20), first(vec![dead_address, refused, living_address])).await.unwrap();
        assert_eq!(found.unwrap().peer_addr().unwrap(), living_address);
        assert_eq!(first(vec![refused]).await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        assert!(first(Vec::new()).await.is_err());
    }
}
