//! An HTTP client for single small requests to servers other than registries, such as webhooks.
//!
//! It connects as the registry client does: with the system's certificate authorities, and for HTTPS through
//! `HTTPS_PROXY`. It does not follow redirects. A URL may contain a token, so errors never quote it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::header::{AUTHORIZATION, HOST, HeaderValue, USER_AGENT};
use hyper::{Request, Response, Uri};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::connector::{Connector, Stream, connect_tcp};
use crate::endpoint::{Endpoint, split};
use crate::proxy::{Proxies, split_login};
use crate::tls;

/// Maximum size of a response body in bytes; a larger one is an error.
const BODY_BYTES_MAX: usize = 1 << 20;

/// Sends each request over a new connection. Cheap to clone.
#[derive(Debug, Clone)]
pub struct HttpClient {
    /// An error is deferred to the first HTTPS request, since plain HTTP works on a machine that trusts no CA.
    tls: Result<Arc<ClientConfig>, String>,
    proxies: Arc<Proxies>,
}

impl HttpClient {
    /// Creates a client that also trusts the certificates in `extra_roots_pem`. Blocks while it reads the system roots.
    pub fn new(extra_roots_pem: Option<&str>) -> io::Result<Self> {
        let roots = CertificateDer::pem_slice_iter(extra_roots_pem.unwrap_or_default().as_bytes());
        let roots = roots.collect::<Result<Vec<_>, _>>();
        let roots = roots.map_err(|error| {
            io::Error::other(format!("failed to read a root certificate: {error}"))
        })?;

        let tls = tls::verified_config(roots).map_err(|error| error.to_string());
        Ok(Self {
            tls,
            proxies: Arc::new(Proxies::from_environment()),
        })
    }

    /// Sends a request with an absolute URL and reads the whole response, all within `time_limit`. A `USER:PASSWORD@`
    /// in the URL becomes basic authentication.
    pub async fn send(
        &self,
        request: Request<Bytes>,
        time_limit: Duration,
    ) -> io::Result<Response<Bytes>> {
        match tokio::time::timeout(time_limit, self.exchange(request, time_limit)).await {
            Ok(result) => result,
            Err(_) => Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("no response within {time_limit:?}"),
            )),
        }
    }

    async fn exchange(
        &self,
        mut request: Request<Bytes>,
        time_limit: Duration,
    ) -> io::Result<Response<Bytes>> {
        let url = request.uri().clone();
        let authority = url.authority().map_or("", |authority| authority.as_str());
        let (authorization, address) = split_login(authority);
        let stream = self.connect(url.scheme_str(), address, time_limit).await?;

        // The request target has only the path and the query. The rest of the URL moves into headers.
        let query = match url.query() {
            Some(query) => format!("?{query}"),
            None => String::new(),
        };
        *request.uri_mut() =
            Uri::try_from(format!("{}{query}", url.path())).map_err(io::Error::other)?;

        let headers = request.headers_mut();
        headers.insert(
            HOST,
            HeaderValue::from_str(address).map_err(io::Error::other)?,
        );
        headers
            .entry(USER_AGENT)
            .or_insert(HeaderValue::from_static(concat!(
                "shoal/",
                env!("CARGO_PKG_VERSION")
            )));
        if let Some(authorization) = authorization {
            headers.append(AUTHORIZATION, authorization);
        }

        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .map_err(io::Error::other)?;
        let read = async move {
            let response = sender
                .send_request(request.map(Full::new))
                .await
                .map_err(io::Error::other)?;
            let (parts, body) = response.into_parts();
            let body = Limited::new(body, BODY_BYTES_MAX)
                .collect()
                .await
                .map_err(io::Error::other)?;
            Ok::<_, io::Error>(Response::from_parts(parts, body.to_bytes()))
        };
        let drive = async move {
            // A connection error surfaces through the response.
            let _ = connection.await;
            std::future::pending().await
        };

        tokio::select! {
            response = read => response,
            never = drive => never,
        }
    }

    async fn connect(
        &self,
        scheme: Option<&str>,
        address: &str,
        time_limit: Duration,
    ) -> io::Result<Box<dyn Stream>> {
        let (host, port) = split(address);
        let endpoint = Endpoint {
            host,
            port,
            is_insecure: false,
        };

        match scheme {
            // Without this check, an out-of-range port would fall back to the default port.
            Some("https" | "http") if endpoint.authority() != address => Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "the port of the URL is not valid",
            )),
            Some("https") => {
                let tls = self.tls.clone().map_err(io::Error::other)?;
                let proxy = self.proxies.get(&endpoint)?.cloned();
                let connector = Connector {
                    endpoint,
                    tls,
                    proxy,
                    registry: address.to_owned(),
                };
                connector.connect_tls(time_limit).await
            }
            Some("http") => {
                let port = endpoint.port(false);
                let stream = connect_tcp(&endpoint.host, port, None, time_limit).await?;
                Ok(Box::new(stream))
            }
            _ => Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "the URL must start with https:// or http://",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use rustls::ServerConfig;
    use rustls::pki_types::PrivatePkcs8KeyDer;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn get(url: &str) -> Request<Bytes> {
        Request::get(url).body(Bytes::new()).unwrap()
    }

    /// Answers one request with a body of `bytes`, and returns the request's head.
    async fn answer(mut stream: impl Stream, bytes: usize) -> String {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap().into());
        }
        let response = format!(
            "HTTP/1.1 200 OK\r\ncontent-length: {bytes}\r\n\r\n{}",
            "x".repeat(bytes)
        );
        // The client hangs up on a body that is too large.
        let _ = stream.write_all(response.as_bytes()).await;
        let _ = stream.shutdown().await;
        head
    }

    #[tokio::test]
    async fn a_login_in_the_url_becomes_a_header_and_responses_are_bounded() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let url = format!("http://me:p%40ss@{address}?a=b");
        let client = HttpClient::new(None).unwrap();
        for (bytes, want) in [(2, Some(2)), (BODY_BYTES_MAX + 1, None)] {
            let serve = async { answer(listener.accept().await.unwrap().0, bytes).await };
            let (head, response) = tokio::join!(serve, client.send(get(&url), TIMEOUT));
            assert!(
                head.starts_with(&format!("GET /?a=b HTTP/1.1\r\nhost: {address}\r\n")),
                "{head}"
            );
            assert!(
                head.contains("authorization: Basic bWU6cEBzcw==\r\n"),
                "{head}"
            );
            assert_eq!(response.ok().map(|response| response.body().len()), want);
        }
        let silence = client
            .send(get(&url), Duration::from_millis(20))
            .await
            .unwrap_err();
        assert_eq!(silence.kind(), io::ErrorKind::TimedOut);
        let other = client
            .send(get(&format!("ftp://{address}/")), TIMEOUT)
            .await
            .unwrap_err();
        assert_eq!(other.kind(), io::ErrorKind::InvalidInput);
    }

    #[tokio::test]
    async fn https_needs_a_trusted_certificate() {
        let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let key = PrivatePkcs8KeyDer::from(own.signing_key.serialize_der());
        let config = ServerConfig::builder_with_provider(shoal_tls::provider())
            .with_safe_default_protocol_versions();
        let config = config
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![own.cert.der().clone()], key.into());
        let acceptor = TlsAcceptor::from(Arc::new(config.unwrap()));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}/", listener.local_addr().unwrap());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                if let Ok(stream) = acceptor.accept(stream).await {
                    answer(stream, 2).await;
                }
            }
        });
        for root in [None, Some(own.cert.pem())] {
            let response = HttpClient::new(root.as_deref())
                .unwrap()
                .send(get(&url), TIMEOUT)
                .await;
            assert_eq!(response.is_ok(), root.is_some(), "{response:?}");
        }
    }
}
