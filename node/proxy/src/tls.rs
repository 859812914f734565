//! The TLS settings for client connections.

use std::fmt;
use std::sync::Arc;

use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs::Ticketer;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use tracing::warn;

use crate::router::Router;

/// The ALPN identifier of HTTP/2.
pub(crate) const ALPN_H2: &[u8] = b"h2";

/// Returns an acceptor for TLS 1.2 and 1.3 that takes its certificates from the current table.
pub(crate) fn acceptor(router: watch::Receiver<Arc<Router>>, is_for_proxies: bool) -> TlsAcceptor {
    let mut config = ServerConfig::builder_with_provider(shoal_tls::provider())
        .with_safe_default_protocol_versions()
        .expect("aws-lc has cipher suites for the default versions")
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(Resolver {
            router,
            is_for_proxies,
        }));
    config.alpn_protocols = vec![ALPN_H2.to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()];

    match Ticketer::new() {
        Ok(ticketer) => config.ticketer = ticketer,
        Err(error) => {
            warn!(%error, "failed to make a key for TLS session tickets; few sessions will be resumed")
        }
    }
    Arc::new(config).into()
}

/// Only trusted proxies get a default certificate. A CDN that forces HTTPS needs one to forward the first ACME
/// challenge.
struct Resolver {
    router: watch::Receiver<Arc<Router>>,
    is_for_proxies: bool,
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let router = self.router.borrow();
        let name = hello
            .server_name()
            .unwrap_or_default()
            .trim_end_matches('.');
        match router.certificate(name) {
            None if self.is_for_proxies => router.interim_certificate.clone(),
            own => own.cloned(),
        }
    }
}

impl fmt::Debug for Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Resolver").finish_non_exhaustive()
    }
}
