//! HTTP routes: the labels that declare them, the cluster's settings for them, and their status in the API.

use serde::{Deserialize, Serialize};

pub mod access;
pub mod labels;
mod settings;
pub mod users;

pub use labels::{BackendProtocol, HttpRoute, RouteOptions, TlsMode};
pub use settings::{AcmeSettings, HttpSettings, HttpSettingsError, LETS_ENCRYPT};

/// Node label that selects the nodes that serve routes: `true` or `false`.
pub const INGRESS_NODE_LABEL: &str = "shoal.front-door";
/// Node label with the addresses at which visitors reach the node, separated by commas.
pub const PUBLIC_ADDRESS_LABEL: &str = "shoal.public-address";
/// Port on which ingress nodes serve HTTP.
pub const HTTP_PORT: u16 = 80;
/// Port on which ingress nodes serve HTTPS.
pub const HTTPS_PORT: u16 = 443;

/// The requests to a host name that one node has served. Source: shoal's own API, `GET /shoal/routes/log`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NodeRequests {
    /// Identifier of the node.
    #[serde(rename = "ID")]
    pub id: String,
    /// Host name of the node.
    pub hostname: String,
    /// The requests that have ended since the cursor of the query.
    pub requests: Vec<RouteRequest>,
    /// The cursor for the next query; `None` if the node serves no routes.
    pub cursor: Option<u64>,
    /// True if requests were dropped since the cursor of the query.
    pub has_gap: bool,
    /// Why the node's requests are not known; empty if they are.
    pub error: String,
}

/// A request to a route.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct RouteRequest {
    /// Time of its end, in nanoseconds since 1970.
    pub time_ns: u64,
    /// Address of the client.
    pub client: String,
    /// The method.
    pub method: String,
    /// The host and the path, without the query.
    pub target: String,
    /// The status of the response; 499 if the client left before it.
    pub status: u16,
    /// Size of the response's body.
    pub bytes: u64,
    /// Time from the head of the request to the end of the response.
    pub duration_ns: u64,
    /// Name of the task that responded; empty if none did.
    pub task: String,
    /// The type of the proxy's own error, as in `Proxy-Status`; empty if there was none.
    pub error: String,
}

/// The state of a route. Source: shoal's own API, `GET /shoal/routes`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct RouteStatus {
    /// Host name, which may be a wildcard.
    pub host: String,
    /// Path prefix; empty for all paths.
    pub path: String,
    /// Name of the service.
    pub service: String,
    /// Identifier of the service.
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// Port inside the containers.
    pub port: u16,
    /// Number of healthy tasks.
    pub backends: usize,
    /// Source of the certificate, as in the label.
    #[serde(rename = "TLS")]
    pub tls: String,
    /// Issuer of the certificate that is served; empty without one.
    pub issuer: String,
    /// Expiry of that certificate in seconds since 1970.
    pub not_after: Option<u64>,
    /// Whole days until then.
    pub days_left: Option<u64>,
    /// What is wrong, and the remedy; empty if nothing is.
    pub problem: String,
    /// Why a certificate that is due cannot be ordered now; empty if it can.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub order_delay: String,
}

impl RouteStatus {
    /// Returns the host name with the path prefix.
    pub fn name(&self) -> String {
        format!("{}{}", self.host, self.path)
    }

    /// Returns the texts for a table: name, service, backends, issuer, days left and problem.
    pub fn cells(&self) -> [String; 6] {
        let issuer = match self.not_after {
            Some(_) => &self.issuer,
            None if self.tls.parse() == Ok(TlsMode::Off) => "(no TLS)",
            None => "(pending)",
        };
        let days = self
            .days_left
            .map(|days| days.to_string())
            .unwrap_or_default();

        [
            self.name(),
            self.service.clone(),
            self.backends.to_string(),
            issuer.to_owned(),
            days,
            self.problem.clone(),
        ]
    }
}

/// A request to probe the application behind a route once. Source: shoal's own API, `POST /shoal/routes/check`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct CheckRequest {
    /// Host name of the route.
    pub host: String,
    /// Its path prefix.
    pub path: String,
    /// The status of the same check before a release.
    pub earlier: Option<u16>,
}

/// The result of a [`CheckRequest`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct CheckResult {
    /// Status of the application's response; `None` if there was none.
    pub status: Option<u16>,
    /// Why there was no response; empty if there was one.
    pub error: String,
    /// True if a new version would not pass with this result.
    pub is_rejected: bool,
}

/// A request to replace keys before they are due. Source: shoal's own API, `POST /shoal/routes/renew`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct RenewRequest {
    /// Host name that gets a new key and certificate; empty for none.
    pub host: String,
    /// True to have the CA revoke that name's current certificate once it is replaced.
    pub revoke: bool,
    /// True to register another ACME account.
    pub new_account: bool,
    /// True to replace the root of the private CA.
    pub new_root: bool,
}
