//! Fetches a dummy HTTP-01 challenge from each address of a host name, as the CA would, so that a wrong DNS record does
//! not cause a failed validation.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use rustls::pki_types::ServerName;
use shoal_control::network::http::acme::Unreachable;
use shoal_protocol::http::{HTTP_PORT, HTTPS_PORT};
use shoal_proxy::Stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// Timeout for the lookup, and for the requests.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Upper bound on the addresses that are tried.
const ADDRESSES_MAX: usize = 16;
/// Upper bound on the bytes that are read of a response.
const RESPONSE_BYTES_MAX: u64 = 16 * 1024;

/// Checks that every address of `host` responds with the account's thumbprint.
pub(super) async fn run(host: &str, thumbprint: &str) -> Result<(), Unreachable> {
    let Ok(Ok(addresses)) = timeout(TIMEOUT, lookup_host((host, HTTP_PORT))).await else {
        return Err(Unreachable::Unresolved);
    };

    // /etc/hosts gives a machine's own name a loopback address, which says nothing about DNS.
    let addresses = addresses.filter(|address| !address.ip().is_loopback());
    let checks = BTreeSet::from_iter(addresses)
        .into_iter()
        .take(ADDRESSES_MAX)
        .map(|address| check(address, host, thumbprint));
    join_all(checks).await.into_iter().collect()
}

/// Checks one address. Follows a redirect to HTTPS, as a CA does (RFC 8555, 8.3), but not to another host: an untrusted
/// server could otherwise make a manager connect anywhere.
async fn check(address: SocketAddr, host: &str, thumbprint: &str) -> Result<(), Unreachable> {
    let ip = address.ip();
    let token = format!("self-check-{:032x}", rand::random::<u128>());
    let key_authorization = format!("{token}.{thumbprint}");

    match fetch(TcpStream::connect(address), host, &token).await {
        Ok(response) if body_ends_with(&response, &key_authorization) => return Ok(()),
        Ok(response) if redirects_to_https(&response, host) => {}
        Ok(_) => {
            return Err(Unreachable::Address(
                ip,
                "another server responds".to_owned(),
            ));
        }
        Err(error) => return Err(Unreachable::Address(ip, error.to_string())),
    }

    let connect = connect_tls((ip, HTTPS_PORT).into(), host);
    match fetch(connect, host, &token).await {
        Ok(response) if body_ends_with(&response, &key_authorization) => Ok(()),
        Ok(_) => Err(Unreachable::Redirected(
            ip,
            "the response is not from this cluster".to_owned(),
        )),
        Err(error) => Err(Unreachable::Redirected(ip, error.to_string())),
    }
}

fn body_ends_with(response: &str, text: &str) -> bool {
    response.trim_end().ends_with(text)
}

fn redirects_to_https(response: &str, host: &str) -> bool {
    let location = format!("\nlocation: https://{host}");
    response.to_ascii_lowercase().contains(&location)
}

/// Accepts any certificate, as a CA does while it validates.
async fn connect_tls(address: SocketAddr, host: &str) -> io::Result<impl Stream> {
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let connector = TlsConnector::from(Arc::new(shoal_tls::unverified_client()));
    let stream = TcpStream::connect(address).await?;
    connector.connect(name, stream).await
}

async fn fetch(
    connect: impl Future<Output = io::Result<impl Stream>>,
    host: &str,
    token: &str,
) -> io::Result<String> {
    // HTTP/1.0, so that the body is not chunked and ends with the connection.
    let request =
        format!("GET /.well-known/acme-challenge/{token} HTTP/1.0\r\nHost: {host}\r\n\r\n");
    let exchange = async {
        let mut stream = connect.await?;
        stream.write_all(request.as_bytes()).await?;
        stream.flush().await?;

        let mut response = Vec::new();
        let mut limited = stream.take(RESPONSE_BYTES_MAX);
        match limited.read_to_end(&mut response).await {
            // Many servers close TLS without `close_notify`.
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
            _ => Ok(String::from_utf8_lossy_owned(response)),
        }
    };

    timeout(TIMEOUT, exchange).await?
}
