//! The routes, backends and certificates that the owner tells the proxy to serve.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rustls::sign::CertifiedKey;
use serde::{Deserialize, Serialize};
use shoal_balancer::Rollout;

use crate::passwords::Users;

/// All settings that may change while the proxy runs. Keys, users and pages are not serialized.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Table {
    /// Of two routes with the same host and path, the first is served.
    pub routes: Vec<Route>,
    /// Certificates, keyed by [`Route::host`].
    #[serde(skip)]
    pub certificates: BTreeMap<String, Arc<CertifiedKey>>,
    /// Lists of users, keyed by [`Access::users`].
    #[serde(skip)]
    pub users: BTreeMap<u128, Arc<Users>>,
    /// Error pages, keyed by [`Route::error_page`].
    #[serde(skip)]
    pub error_pages: BTreeMap<u128, Bytes>,
    /// The hosts whose HTTP-01 challenges the proxy responds to, each with the thumbprint of the ACME account.
    pub challenges: BTreeMap<String, String>,
    /// Proxies in front of this one, whose `X-Forwarded-*` headers are trusted: addresses with prefix lengths.
    pub trusted_proxies: Vec<(IpAddr, u8)>,
    /// Whether trusted proxies may begin a connection with a PROXY protocol header.
    pub proxy_protocol: bool,
    /// Whether `X-Forwarded-Host` and `-Prefix` are removed even if they come from a trusted proxy.
    pub ignores_forwarded_host: bool,
    /// The certificate that trusted proxies get for a name that has none, or if they send no SNI.
    #[serde(skip)]
    pub interim_certificate: Option<Arc<CertifiedKey>>,
    /// Whether the health check fails for hosts that have no route.
    pub cut_off: bool,
    /// The nodes that are about to close their connections. Upgraded connections and event streams, which never end by
    /// themselves, are closed when their backends on these nodes leave the table.
    pub restarting: BTreeSet<u128>,
    /// The tasks that were told to stop. No request is to blame if they close its connection.
    pub stopping: BTreeSet<u128>,
}

/// A host and a path prefix, and the backends that serve them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// In lowercase, without a trailing dot. `*.example.com` matches one label, unless that name has its own routes.
    pub host: String,
    /// A prefix of whole segments: `/api` matches `/api/users` but not `/apis`. Empty or `/` for all paths.
    pub path: String,
    /// Name of the service, for metrics and the access log.
    pub service: String,
    /// Whether requests without TLS are redirected to HTTPS.
    pub https: bool,
    pub protocol: Protocol,
    /// The `max-age` of `Strict-Transport-Security`; `None` adds no such header.
    pub hsts: Option<Duration>,
    /// Maximum idle time before the response head arrives; `None` for [`crate::Limits::response_timeout`].
    pub timeout: Option<Duration>,
    /// Whether each request is logged.
    pub access_log: bool,
    pub backends: Vec<Backend>,
    /// True if there will be backends soon. Requests wait for them.
    pub expects_backends: bool,
    /// True if it has no backends because this node cannot reach the other nodes. The health check then fails.
    pub cut_off: bool,
    /// Whether a cookie pins each browser to one backend.
    pub sticky: bool,
    /// The host to which requests for any other host are redirected.
    pub canonical: Option<String>,
    /// Whether backends get the path without the prefix.
    pub strip_prefix: bool,
    /// The path on which new tasks are probed, as they see it; `None` means the root.
    pub check: Option<String>,
    pub access: Access,
    /// The body of the proxy's own 502, 503 and 504. Without it, that is one line of text.
    pub error_page: Option<u128>,
}

/// Who may visit a route. A visitor has to meet all conditions; the default has none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    /// The networks of the clients that are admitted: addresses with prefix lengths. `None` admits all.
    pub networks: Option<Vec<(IpAddr, u8)>>,
    /// Whether visitors have to log in. Nobody can while the table lacks the users.
    pub needs_password: bool,
    pub users: Option<u128>,
}

/// The protocol that the backends of a route speak.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Protocol {
    #[default]
    Http1,
    /// HTTP/2 without TLS, by prior knowledge (RFC 9113, 3.3).
    H2c,
    /// HTTP/1.1 over TLS. Any certificate is accepted, as the connector has already chosen the peer.
    Https,
}

/// A task behind a route.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backend {
    pub endpoint: Endpoint,
    /// Name of the task in logs, such as `web.1`.
    pub name: String,
    /// True if the task runs on this node; it is then preferred to an equally loaded one.
    pub local: bool,
    /// True if the task's node is suspect; it is then used only if no other one is left.
    pub suspect: bool,
    /// Its role in an update of its service.
    pub rollout: Rollout,
}

/// Identifies a backend to the [`crate::Connector`]. The proxy only compares endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Endpoint {
    pub node: u128,
    pub task: u128,
    pub address: SocketAddr,
}

/// Whether a listener or a client uses TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scheme {
    Http,
    Https,
}

impl Scheme {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Https => "https",
        }
    }
}
