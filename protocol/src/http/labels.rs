//! The service labels that declare HTTP routes: `shoal.http.PORT` and `shoal.http.PORT.OPTION`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Bound;
use std::str::FromStr;
use std::time::Duration;

use crate::object::NAME_CHARS_MAX;
use crate::units::{Nanos, UnitError};

/// Start of every label of a route.
pub const PREFIX: &str = "shoal.http.";

/// Upper bounds on a host name and on each part of it. Source: RFC 1035, 2.3.4.
const HOST_BYTES_MAX: usize = 253;
const DNS_LABEL_BYTES_MAX: usize = 63;
const PATH_BYTES_MAX: usize = 256;

type Labels = BTreeMap<String, String>;

/// A host name and path prefix that route to a port of a service's containers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpRoute {
    /// In lower case and without a trailing dot. A leading `*.` matches one DNS label.
    pub host: String,
    /// Without a trailing slash; empty for all paths.
    pub path: String,
    /// Port inside the containers.
    pub port: u16,
    /// The options, which all routes to that port share.
    pub options: RouteOptions,
}

/// The options of the routes to one port.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RouteOptions {
    /// Source of the certificate.
    pub tls: TlsMode,
    /// Protocol that the containers speak.
    pub protocol: BackendProtocol,
    /// `max-age` of `Strict-Transport-Security`; `None` sends no such header.
    pub hsts: Option<Duration>,
    /// Timeout for a container's response; `None` means the default.
    pub timeout: Option<Duration>,
    /// True if a cookie pins each browser to one task.
    pub is_sticky: bool,
    /// The host name to which requests for any other are redirected.
    pub canonical: Option<String>,
    /// True if tasks get the path without the route's prefix.
    pub strips_prefix: bool,
    /// The path by which a release is judged, as tasks see it; `None` means the route's root.
    pub check: Option<String>,
}

/// The source of a name's certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum TlsMode {
    /// The cluster's ACME directory.
    #[default]
    Auto,
    /// The cluster's private CA.
    Internal,
    /// The secret of this name, which contains the chain and the key.
    Secret(String),
    /// None: the name is served by plain HTTP.
    Off,
}

/// The protocol between an ingress node and a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum BackendProtocol {
    /// HTTP/1.1.
    #[default]
    Http,
    /// HTTP/2 without TLS.
    H2c,
    /// HTTP/1.1 over TLS, with any certificate.
    Https,
}

/// A label that does not declare a valid route.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("label {label}: {source}")]
pub struct RouteLabelError {
    /// The whole name of the label.
    pub label: String,
    /// What is wrong with it.
    pub source: RouteError,
}

/// Why a part of a route is refused, whether in a label or in a flag.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RouteError {
    /// The text is not a port in its one accepted spelling.
    #[error("'{0}' is not a port: expected a container port from 1 to 65535")]
    Port(String),
    /// The text is not `HOST[/PATH]`.
    #[error("'{}' is not a route: {remedy}", .text.escape_debug())]
    Name {
        /// The text as it was given.
        text: String,
        /// What to write instead.
        remedy: &'static str,
    },
    /// A port has options, but no names.
    #[error("port {0} has no host names; add {PREFIX}{0}=NAME")]
    NoNames(u16),
    /// A wildcard needs another source of certificates.
    #[error(
        "ACME over HTTP cannot validate the wildcard {host}; set {PREFIX}{port}.tls to secret:NAME or internal"
    )]
    WildcardWithAcme {
        /// The name with the wildcard.
        host: String,
        /// The port that it routes to.
        port: u16,
    },
    /// Two routes have this host and path.
    #[error("{0} is listed twice; remove one")]
    Duplicate(String),
    /// No option has this name.
    #[error(
        "'{0}' is not an option: expected tls, protocol, hsts, timeout, sticky, canonical, strip-prefix or check"
    )]
    UnknownOption(String),
    /// The value of `tls` is unknown.
    #[error("'{0}' is not a source of certificates: expected auto, internal, secret:NAME or off")]
    Tls(String),
    /// The value of `protocol` is unknown.
    #[error("'{0}' is not a protocol: expected http, h2c or https")]
    Protocol(String),
    /// The value of `sticky` is unknown.
    #[error("expected cookie or off, not '{0}'")]
    Sticky(String),
    /// The value of `strip-prefix` is unknown.
    #[error("expected true or false, not '{0}'")]
    StripPrefix(String),
    /// The value of `canonical` has a wildcard or a path.
    #[error("expected one host name without a path")]
    Canonical,
    /// The value of `check` is not a path.
    #[error("expected a path such as /health, not '{}'", .0.escape_debug())]
    Check(String),
    /// The value of `timeout` is zero.
    #[error("expected a timeout above 0, such as 5m")]
    ZeroTimeout,
    /// The value of `hsts` or `timeout` is not a duration.
    #[error(transparent)]
    Duration(#[from] UnitError),
}

/// Returns the labels that belong to routes.
pub fn of_routes(labels: &Labels) -> impl Iterator<Item = (&String, &String)> {
    let from_prefix = labels.range::<str, _>((Bound::Included(PREFIX), Bound::Unbounded));
    from_prefix.take_while(|(label, _)| label.starts_with(PREFIX))
}

/// Parses the routes of a service. The error names the label and the remedy.
pub fn parse(labels: &Labels) -> Result<Vec<HttpRoute>, RouteLabelError> {
    let mut routes = Vec::new();
    let mut seen = BTreeSet::new();
    for (port, (names, options)) in group_by_port(labels)? {
        let in_label = |source| RouteLabelError {
            label: format!("{PREFIX}{port}"),
            source,
        };

        for name in names.split(',') {
            let (host, path) = parse_name(name).map_err(in_label)?;
            if host.starts_with('*') && options.tls == TlsMode::Auto {
                return Err(in_label(RouteError::WildcardWithAcme { host, port }));
            }
            if !seen.insert((host.clone(), path.clone())) {
                return Err(in_label(RouteError::Duplicate(host + &path)));
            }

            routes.push(HttpRoute {
                host,
                path,
                port,
                options: options.clone(),
            });
        }
    }

    Ok(routes)
}

/// Returns the unparsed names and the options of each port.
fn group_by_port(labels: &Labels) -> Result<BTreeMap<u16, (&str, RouteOptions)>, RouteLabelError> {
    let mut ports = BTreeMap::new();
    // A label sorts before those that it is a prefix of, so the names of a port come before its options.
    for (label, value) in of_routes(labels) {
        let in_label = |source| RouteLabelError {
            label: label.clone(),
            source,
        };
        let mut parts = label[PREFIX.len()..].splitn(2, '.');
        let port = parse_port(parts.next().unwrap_or_default()).map_err(in_label)?;

        let Some(option) = parts.next() else {
            ports.insert(port, (value.as_str(), RouteOptions::default()));
            continue;
        };
        let Some((_, options)) = ports.get_mut(&port) else {
            return Err(in_label(RouteError::NoNames(port)));
        };
        options.set(option, value).map_err(in_label)?;
    }

    Ok(ports)
}

/// Parses a container's port. Only one spelling is accepted, so that two labels never mean the same port.
pub fn parse_port(text: &str) -> Result<u16, RouteError> {
    match text.parse() {
        Ok(port) if !text.starts_with(['0', '+']) => Ok(port),
        Ok(_) | Err(_) => Err(RouteError::Port(text.to_owned())),
    }
}

/// Parses `HOST[/PATH]` into a host and a path, normalised as in [`HttpRoute`].
pub fn parse_name(text: &str) -> Result<(String, String), RouteError> {
    let text = text.trim();
    let (host, path) = text.split_at(text.find('/').unwrap_or(text.len()));
    let host = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
    let path = path.strip_suffix('/').unwrap_or(path);

    let remedy = if !host.is_ascii() {
        "write an international name in its xn-- form"
    } else if host.contains(':') {
        "leave out the scheme and the port"
    } else if !is_host_name(&host) {
        "expected a host name such as example.com or *.example.com, and commas between names"
    } else if ends_with_number(&host) {
        "use a host name, or publish a port to reach the service by IP address"
    } else if !is_path_prefix(path) {
        "expected a path prefix such as /api/v1, of letters, digits and -._~@+"
    } else {
        return Ok((host, path.to_owned()));
    };
    Err(RouteError::Name {
        text: text.to_owned(),
        remedy,
    })
}

/// Returns true for a DNS name, which may begin with a wildcard.
fn is_host_name(host: &str) -> bool {
    let name = host.strip_prefix("*.").unwrap_or(host);
    host.len() <= HOST_BYTES_MAX && name.split('.').all(is_dns_label)
}

fn is_dns_label(label: &str) -> bool {
    (1..=DNS_LABEL_BYTES_MAX).contains(&label.len())
        && label.trim_matches('-') == label
        && label
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

/// Returns true if the last label is numeric, as in an IPv4 address.
fn ends_with_number(host: &str) -> bool {
    let last = host.rsplit('.').next();
    last.is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()))
}

fn is_path_prefix(path: &str) -> bool {
    path.len() <= PATH_BYTES_MAX && path.split('/').skip(1).all(is_path_segment)
}

/// Returns true for an absolute path, which may have a query.
fn is_request_target(text: &str) -> bool {
    text.starts_with('/')
        && text.len() <= PATH_BYTES_MAX
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-._~@+/?=&%:,".contains(&byte))
}

fn is_path_segment(segment: &str) -> bool {
    !["", ".", ".."].contains(&segment)
        && segment
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-._~@+".contains(&byte))
}

/// Returns the names of the secrets that hold the certificates of these routes.
pub fn secrets(labels: &Labels) -> impl Iterator<Item = &str> {
    of_routes(labels).filter_map(|(label, value)| secret_of(label, value))
}

/// Renames each secret for which `rename` returns a new name.
pub fn rename_secrets(labels: &mut Labels, rename: impl Fn(&str) -> Option<String>) {
    for (label, value) in labels {
        if let Some(name) = secret_of(label, value).and_then(&rename) {
            *value = TlsMode::Secret(name).to_string();
        }
    }
}

fn secret_of<'a>(label: &str, value: &'a str) -> Option<&'a str> {
    if !label.starts_with(PREFIX) || !label.ends_with(".tls") {
        return None;
    }
    value.strip_prefix("secret:")
}

impl RouteOptions {
    /// Sets an option from the last part of its label, and its value.
    pub fn set(&mut self, option: &str, value: &str) -> Result<(), RouteError> {
        match (option, value) {
            ("tls", _) => self.tls = value.parse()?,
            ("protocol", "http") => self.protocol = BackendProtocol::Http,
            ("protocol", "h2c") => self.protocol = BackendProtocol::H2c,
            ("protocol", "https") => self.protocol = BackendProtocol::Https,
            ("protocol", _) => return Err(RouteError::Protocol(value.to_owned())),
            ("sticky", "cookie" | "off") => self.is_sticky = value == "cookie",
            ("sticky", _) => return Err(RouteError::Sticky(value.to_owned())),
            ("strip-prefix", "true" | "false") => self.strips_prefix = value == "true",
            ("strip-prefix", _) => return Err(RouteError::StripPrefix(value.to_owned())),
            ("canonical", _) => {
                let (host, path) = parse_name(value)?;
                if host.starts_with('*') || !path.is_empty() {
                    return Err(RouteError::Canonical);
                }
                self.canonical = Some(host);
            }
            ("check", _) if is_request_target(value) => self.check = Some(value.to_owned()),
            ("check", _) => return Err(RouteError::Check(value.to_owned())),
            ("hsts", _) => self.hsts = Some(parse_duration(value)?),
            ("timeout", _) => {
                let timeout = parse_duration(value)?;
                if timeout.is_zero() {
                    return Err(RouteError::ZeroTimeout);
                }
                self.timeout = Some(timeout);
            }
            _ => return Err(RouteError::UnknownOption(option.to_owned())),
        }
        Ok(())
    }
}

fn parse_duration(text: &str) -> Result<Duration, UnitError> {
    let Nanos(nanos) = text.parse()?;
    Ok(Duration::from_nanos(nanos))
}

impl FromStr for TlsMode {
    type Err = RouteError;

    fn from_str(text: &str) -> Result<Self, RouteError> {
        match (text, text.strip_prefix("secret:")) {
            ("auto", _) => Ok(Self::Auto),
            ("internal", _) => Ok(Self::Internal),
            ("off", _) => Ok(Self::Off),
            (_, Some(name)) if (1..=NAME_CHARS_MAX).contains(&name.len()) => {
                Ok(Self::Secret(name.to_owned()))
            }
            _ => Err(RouteError::Tls(text.to_owned())),
        }
    }
}

impl fmt::Display for TlsMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Auto => f.write_str("auto"),
            Self::Internal => f.write_str("internal"),
            Self::Secret(name) => write!(f, "secret:{name}"),
            Self::Off => f.write_str("off"),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parsed(labels: &str) -> Result<Vec<HttpRoute>, RouteLabelError> {
        let pairs = labels.split(';').filter_map(|pair| pair.split_once('='));
        parse(
            &pairs
                .map(|(label, value)| (format!("{PREFIX}{label}"), value.to_owned()))
                .collect(),
        )
    }

    #[test]
    fn names_are_normalized_and_get_the_options_of_their_port() {
        let routes =
            parsed("80=Example.COM., example.com/Api/;8080=*.lan;8080.tls=secret:lan").unwrap();
        let show = |route: &HttpRoute| {
            format!(
                "{}{}:{} {}",
                route.host, route.path, route.port, route.options.tls
            )
        };
        let shown: Vec<String> = routes.iter().map(show).collect();
        assert_eq!(
            shown,
            [
                "example.com:80 auto",
                "example.com/Api:80 auto",
                "*.lan:8080 secret:lan"
            ]
        );
    }

    #[test]
    fn a_malformed_label_is_refused_with_its_remedy() {
        for (labels, remedy) in [
            ("web=a.com", "expected a container port"),
            ("080=a.com", "expected a container port"),
            ("80=", "expected a host name"),
            ("80=a.com b.com", "commas between names"),
            ("80=a.*.com", "expected a host name"),
            ("80=https://a.com", "leave out the scheme"),
            ("80=bücher.de", "xn--"),
            ("80=192.0.2.1", "publish a port"),
            ("80=a.com/api/*", "expected a path prefix"),
            ("80=a.com/../b", "expected a path prefix"),
            ("80=*.a.com", "secret:NAME or internal"),
            ("80=a.com;81=A.com/", "listed twice"),
            ("80.tls=off", "add shoal.http.80=NAME"),
            ("80=a.com;80.tls=true", "expected auto"),
            ("80=a.com;80.ssl=off", "expected tls"),
            ("80=a.com;80.timeout=0", "above 0"),
            ("80=a.com;80.sticky=true", "cookie or off"),
            ("80=a.com;80.check=health", "a path such as /health"),
            ("80=a.com;80.strip-prefix=/api", "true or false"),
            ("80=a.com;80.canonical=*.a.com", "one host name"),
        ] {
            let error = parsed(labels).unwrap_err().to_string();
            assert!(error.contains(remedy), "{labels}: {error}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]

        #[test]
        fn any_labels_are_refused_or_give_names_in_normal_form(
            name in r"(\*\.)?([aB1]{1,3}[.-]?){1,3}(/[aB.]{0,3}){0,2}([*,./: ]|(?s:.)){0,2}",
            option in r"(;80\.(tls|hsts|timeout|protocol|.?)=(off|secret:.?|h2c|[0-9.]{0,25}[hms]|.{0,4}))?(;.?.?=a)?",
        ) {
            for HttpRoute { host, path, .. } in parsed(&format!("80={name}{option}")).unwrap_or_default() {
                // Host names become file names and labels of metrics.
                prop_assert!(!host.starts_with('.') && !host.contains(['/', '"', '\\', '\n', '\0']));
                prop_assert_eq!(parse_name(&format!("{host}{path}")), Ok((host, path)));
            }
        }
    }
}
