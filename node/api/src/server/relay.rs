//! Reverse proxy helpers for requests to the engine or a peer: hop-by-hop headers, and splicing of upgraded connections
//! for `exec`, `attach` and build sessions.

use std::io;
use std::time::Duration;

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, Version, header};
use axum::response::{IntoResponse, Response};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

use super::linger::drain;
use super::listen::Hangup;
use crate::ApiError;

/// The hop-by-hop headers. Source: RFC 9110, section 7.6.1.
const HOP_BY_HOP: [HeaderName; 8] = [
    header::CONNECTION,
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
    HeaderName::from_static("keep-alive"),
];

/// Time that a client has to close its end after the upstream has closed.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Size of the copy buffer.
const BUFFER_BYTES: usize = 32 * 1024;

/// A request extension: the timeout after which a client that does not read is dropped.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WriteTimeout(pub(crate) Duration);

/// Removes the hop-by-hop headers.
pub(crate) fn remove_hop_by_hop(headers: &mut HeaderMap) {
    for name in HOP_BY_HOP {
        headers.remove(name);
    }
}

/// Converts a client's request into the request for the upstream, without hop-by-hop headers.
pub(crate) fn upstream_request(request: Request) -> Result<Request, ApiError> {
    let (parts, body) = request.into_parts();

    let mut headers = parts.headers;
    let upgrade = headers.get(header::UPGRADE).cloned();
    remove_hop_by_hop(&mut headers);
    // This node responds to `Expect: 100-continue` itself, as soon as the upstream reads the body.
    headers.remove(header::EXPECT);
    if let Some(protocol) = upgrade {
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(header::UPGRADE, protocol);
    }
    headers
        .entry(header::HOST)
        .or_insert(HeaderValue::from_static("docker"));

    let path = parts.uri.path_and_query().map_or("/", |path| path.as_str());
    let uri: Uri = path
        .parse()
        .map_err(|_| ApiError::invalid("the path is malformed"))?;

    let mut request = Request::new(body);
    *request.method_mut() = parts.method;
    *request.uri_mut() = uri;
    *request.version_mut() = Version::HTTP_11;
    *request.headers_mut() = headers;
    Ok(request)
}

/// A client that has asked for an upgrade of its connection.
pub(crate) struct PendingUpgrade {
    upgrade: OnUpgrade,
    hangup: Option<Hangup>,
    write_timeout: Option<Duration>,
}

impl PendingUpgrade {
    /// Returns the client of a request; `None` if it did not ask for an upgrade.
    pub(crate) fn from_request(request: &mut Request) -> Option<Self> {
        if !request.headers().contains_key(header::UPGRADE) {
            return None;
        }

        let hangup = request.extensions().get::<Hangup>().cloned();
        let write_timeout = request
            .extensions()
            .get::<WriteTimeout>()
            .map(|WriteTimeout(timeout)| *timeout);
        Some(Self {
            upgrade: hyper::upgrade::on(request),
            hangup,
            write_timeout,
        })
    }

    /// Splices the client's connection with a TCP connection. Returns the response that accepts the upgrade.
    pub(crate) fn accept(self, upstream: TcpStream) -> Response {
        tokio::spawn(async move {
            match self.upgrade.await {
                Ok(client) => {
                    let client = TokioIo::new(client);
                    copy_bidirectional(client, upstream, self.hangup, self.write_timeout).await
                }
                Err(error) => tracing::debug!(%error, "failed to upgrade a connection"),
            }
        });

        let headers = [(header::CONNECTION, "Upgrade"), (header::UPGRADE, "tcp")];
        (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
    }

    /// Splices the client's connection with the upstream's, which has accepted the upgrade. `guard` is dropped when
    /// they close.
    pub(crate) fn splice<B>(self, response: &mut Response<B>, guard: impl Send + 'static) {
        let upstream = hyper::upgrade::on(response);
        tokio::spawn(async move {
            let _guard = guard;
            match futures::future::try_join(self.upgrade, upstream).await {
                Ok((client, upstream)) => {
                    let client = TokioIo::new(client);
                    let upstream = TokioIo::new(upstream);
                    copy_bidirectional(client, upstream, self.hangup, self.write_timeout).await
                }
                Err(error) => tracing::debug!(%error, "failed to upgrade a connection"),
            }
        });
    }
}

/// Copies bytes in both directions until the upstream has finished or the client is gone.
///
/// A client that has finished sending may still read: `echo x | docker exec -i …` waits for the output. So the end of
/// its input is forwarded as a half-close, and `hangup` detects when the client disconnects.
async fn copy_bidirectional<C, F>(
    client: C,
    upstream: F,
    hangup: Option<Hangup>,
    write_timeout: Option<Duration>,
) where
    C: AsyncRead + AsyncWrite,
    F: AsyncRead + AsyncWrite,
{
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (mut from_upstream, mut to_upstream) = tokio::io::split(upstream);

    let inbound = async {
        // The upstream may still send data after it has stopped reading.
        let _ = tokio::io::copy(&mut from_client, &mut to_upstream).await;
        let _ = to_upstream.shutdown().await;
        let _ = tokio::io::copy(&mut from_client, &mut tokio::io::sink()).await;
        match hangup {
            Some(hangup) => hangup.closed().await,
            None => std::future::pending().await,
        }
    };

    let outbound = async {
        let mut buffer = vec![0; BUFFER_BYTES];
        while let Ok(count @ 1..) = from_upstream.read(&mut buffer).await {
            let written = write_with_timeout(&mut to_client, &buffer[..count], write_timeout).await;
            if let Err(error) = written {
                tracing::debug!(%error, "failed to write to an upgraded connection; dropping the client");
                return;
            }
        }
        let _ = to_client.shutdown().await;
    };

    tokio::select! {
        () = inbound => {}
        () = outbound => {}
    }
    drain(&mut from_client, CLOSE_TIMEOUT).await;
}

/// Writes and flushes some bytes. Fails if that takes longer than `limit`.
pub(crate) async fn write_with_timeout(
    client: &mut (impl AsyncWrite + Unpin),
    bytes: &[u8],
    limit: Option<Duration>,
) -> io::Result<()> {
    let write = async {
        client.write_all(bytes).await?;
        client.flush().await
    };
    match limit {
        Some(limit) => tokio::time::timeout(limit, write).await?,
        None => write.await,
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use axum::http::Method;

    use super::*;

    #[test]
    fn hop_by_hop_headers_are_not_forwarded() {
        let request = |headers: &[(&str, &str)]| {
            let request = Request::builder()
                .method(Method::POST)
                .uri("http://there/v1.41/build?t=a%20b");
            let request = headers.iter().fold(request, |request, (name, value)| {
                request.header(*name, *value)
            });
            upstream_request(request.body(Body::empty()).unwrap()).unwrap()
        };
        let plain = request(&[
            ("connection", "keep-alive"),
            ("keep-alive", "5"),
            ("transfer-encoding", "chunked"),
            ("expect", "100-continue"),
            ("x-registry-auth", "e30="),
        ]);
        assert_eq!(plain.uri(), "/v1.41/build?t=a%20b");
        let headers: Vec<_> = plain
            .headers()
            .iter()
            .map(|(name, value)| (name.as_str(), value.to_str().unwrap()))
            .collect();
        assert_eq!(headers, [("x-registry-auth", "e30="), ("host", "docker")]);
        let upgrade = request(&[
            ("connection", "Upgrade"),
            ("upgrade", "h2c"),
            ("host", "api"),
        ]);
        assert_eq!(
            (
                &upgrade.headers()["connection"],
                &upgrade.headers()["upgrade"]
            ),
            (&"Upgrade".parse().unwrap(), &"h2c".parse().unwrap())
        );
        assert_eq!(upgrade.headers()["host"], "api");
    }
}
