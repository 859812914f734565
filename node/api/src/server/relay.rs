//! Forwards requests to the engine or to another node, and joins the two connections if they are upgraded: for `exec`,
//! `attach` and a build's session.

use std::io;
use std::time::Duration;

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Uri, Version, header};
use axum::response::Response;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::ApiError;
use crate::listen::Hangup;

/// Headers that concern a single connection. Source: RFC 9110, section 7.6.1.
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

/// Time that a client has to close its end after the other side has closed.
pub(crate) const CLOSE_MAX: Duration = Duration::from_secs(2);

/// Bytes that are read at once.
const BUFFER_BYTES: usize = 32 * 1024;

/// In a request: the time after which its client is dropped if it takes no data.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StallMax(pub(crate) Duration);

/// Removes the headers that concern a single connection.
pub(crate) fn remove_hop_by_hop(headers: &mut HeaderMap) {
    for name in HOP_BY_HOP {
        headers.remove(name);
    }
}

/// Returns a client's request in the form in which it is forwarded: without the headers that concern the client's
/// connection.
pub(crate) fn outgoing(request: Request) -> Result<Request, ApiError> {
    let (mut parts, body) = request.into_parts();
    let upgrade = parts.headers.get(header::UPGRADE).cloned();
    remove_hop_by_hop(&mut parts.headers);
    // This node answers `Expect: 100-continue` itself, as soon as the other side reads the body.
    parts.headers.remove(header::EXPECT);
    if let Some(protocol) = upgrade {
        parts.headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        parts.headers.insert(header::UPGRADE, protocol);
    }
    parts.headers.entry(header::HOST).or_insert(HeaderValue::from_static("docker"));
    let path = parts.uri.path_and_query().map_or("/", |path| path.as_str());
    let uri: Uri = path.parse().map_err(|_| ApiError::invalid("the path is malformed"))?;
    let mut request = Request::new(body);
    *request.method_mut() = parts.method;
    *request.uri_mut() = uri;
    *request.version_mut() = Version::HTTP_11;
    *request.headers_mut() = parts.headers;
    Ok(request)
}

/// A client that has asked for an upgrade of its connection.
pub(crate) struct Client {
    upgrade: OnUpgrade,
    hangup: Option<Hangup>,
    stall_max: Option<Duration>,
}

impl Client {
    /// Returns the client of a request; `None` if it did not ask for an upgrade.
    pub(crate) fn from_request(request: &mut Request) -> Option<Self> {
        let hangup = request.extensions().get::<Hangup>().cloned();
        let stall_max = request.extensions().get::<StallMax>().map(|StallMax(time)| *time);
        let asks = request.headers().contains_key(header::UPGRADE);
        asks.then(|| Self { upgrade: hyper::upgrade::on(request), hangup, stall_max })
    }

    /// Joins the client with the other side, which has accepted the upgrade. `held` is dropped when their connection
    /// ends.
    pub(crate) fn join<B>(self, answer: &mut Response<B>, held: impl Send + 'static) {
        let far = hyper::upgrade::on(answer);
        tokio::spawn(async move {
            let _held = held;
            match futures::future::try_join(self.upgrade, far).await {
                Ok((client, far)) => carry(TokioIo::new(client), TokioIo::new(far), self.hangup, self.stall_max).await,
                Err(error) => tracing::debug!(%error, "failed to upgrade a connection"),
            }
        });
    }
}

/// Copies bytes in both directions until the other side has finished or the client is gone.
///
/// A client that has finished sending may still read: `echo x | docker exec -i …` waits for the output. So the end of
/// its input is passed on, and `hangup` detects if the client disconnects.
async fn carry<C, F>(client: C, far: F, hangup: Option<Hangup>, stall_max: Option<Duration>)
where
    C: AsyncRead + AsyncWrite,
    F: AsyncRead + AsyncWrite,
{
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (mut from_far, mut to_far) = tokio::io::split(far);
    let inbound = async {
        // The other side may still send data after it has stopped reading.
        let _ = tokio::io::copy(&mut from_client, &mut to_far).await;
        let _ = to_far.shutdown().await;
        let _ = tokio::io::copy(&mut from_client, &mut tokio::io::sink()).await;
        match hangup {
            Some(hangup) => hangup.gone().await,
            None => std::future::pending().await,
        }
    };
    let outbound = async {
        let mut buffer = vec![0; BUFFER_BYTES];
        while let Ok(count @ 1..) = from_far.read(&mut buffer).await {
            if write_within(&mut to_client, &buffer[..count], stall_max).await.is_err() {
                return;
            }
        }
        let _ = to_client.shutdown().await;
    };
    tokio::select! {
        () = inbound => {}
        () = outbound => {}
    }
    drain(&mut from_client, CLOSE_MAX).await;
}

/// Writes and flushes some bytes. Fails if that takes longer than `limit`.
pub(crate) async fn write_within(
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

/// Reads and drops what a client still sends after the last data to it. Closing with unread input would reset the
/// connection, and the client could lose data that it has not read yet.
pub(crate) async fn drain(client: &mut (impl AsyncRead + Unpin), limit: Duration) {
    let rest = async { tokio::io::copy(client, &mut tokio::io::sink()).await };
    let _ = tokio::time::timeout(limit, rest).await;
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use axum::http::Method;

    use super::*;

    #[test]
    fn headers_of_the_clients_connection_are_not_passed_on() {
        let request = |headers: &[(&str, &str)]| {
            let request = Request::builder().method(Method::POST).uri("http://there/v1.41/build?t=a%20b");
            let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
            outgoing(request.body(Body::empty()).unwrap()).unwrap()
        };
        let plain = request(&[
            ("connection", "keep-alive"),
            ("keep-alive", "5"),
            ("transfer-encoding", "chunked"),
            ("expect", "100-continue"),
            ("x-registry-auth", "e30="),
        ]);
        assert_eq!(plain.uri(), "/v1.41/build?t=a%20b");
        let headers: Vec<_> =
            plain.headers().iter().map(|(name, value)| (name.as_str(), value.to_str().unwrap())).collect();
        assert_eq!(headers, [("x-registry-auth", "e30="), ("host", "docker")]);
        let upgrade = request(&[("connection", "Upgrade"), ("upgrade", "h2c"), ("host", "api")]);
        assert_eq!(
            (&upgrade.headers()["connection"], &upgrade.headers()["upgrade"]),
            (&"Upgrade".parse().unwrap(), &"h2c".parse().unwrap())
        );
        assert_eq!(upgrade.headers()["host"], "api");
    }
}
