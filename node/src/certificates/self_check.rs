//! Fetches a made-up HTTP-01 challenge from each address of a name, as the CA would. So a wrong DNS record costs no
//! failed validation.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use shoal_control::http::acme::Unreachable;
use shoal_protocol::http::HTTP_PORT;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

/// Timeout for the lookup, and for the requests.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Upper bound on the addresses that are tried.
const ADDRESSES_MAX: usize = 16;
/// Upper bound on the bytes that are read of a response.
const RESPONSE_BYTES_MAX: u64 = 16 * 1024;

/// Checks that every address of `host` answers with the account's thumbprint.
pub(super) async fn run(host: &str, thumbprint: &str) -> Result<(), Unreachable> {
    let Ok(Ok(addresses)) = timeout(TIMEOUT, lookup_host((host, HTTP_PORT))).await else {
        return Err(Unreachable::Unresolved);
    };
    // /etc/hosts gives a machine's own name a loopback address, which says nothing about DNS.
    let addresses = addresses.filter(|address| !address.ip().is_loopback());
    let checks = BTreeSet::from_iter(addresses)
        .into_iter()
        .take(ADDRESSES_MAX)
        .map(|address| async move {
            let fetched = timeout(TIMEOUT, fetch(address, host, thumbprint)).await;
            fetched
                .map_err(io::Error::from)
                .flatten()
                .map_err(|error| Unreachable::Address(address.ip(), error.to_string()))
        });
    join_all(checks).await.into_iter().collect()
}

async fn fetch(address: SocketAddr, host: &str, thumbprint: &str) -> io::Result<()> {
    let token = format!("self-check-{:032x}", rand::random::<u128>());
    // HTTP/1.0, so that the body is not chunked and ends with the connection.
    let request =
        format!("GET /.well-known/acme-challenge/{token} HTTP/1.0\r\nHost: {host}\r\n\r\n");
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(request.as_bytes()).await?;
    let mut response = Vec::new();
    stream
        .take(RESPONSE_BYTES_MAX)
        .read_to_end(&mut response)
        .await?;
    let is_ours = response
        .trim_ascii_end()
        .ends_with(format!("{token}.{thumbprint}").as_bytes());
    if is_ours {
        Ok(())
    } else {
        Err(io::Error::other("another server answers"))
    }
}
