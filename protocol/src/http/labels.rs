//! The service labels that declare HTTP routes: `shoal.http.PORT` and `shoal.http.PORT.OPTION`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::ops::Bound;
use std::str::FromStr;
use std::time::Duration;

use super::settings::parse_range;
use crate::Kind;
use crate::object::NAME_CHARS_MAX;
use crate::text::units::{Nanos, UnitError};

/// Start of every label of a route.
pub const PREFIX: &str = "shoal.http.";

/// The options that restrict who may visit a route.
pub const ACCESS_OPTIONS: [&str; 2] = ["allow", "users"];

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
    /// The networks of the clients that are admitted, each with its prefix length; `None` admits all.
    pub allow: Option<Vec<(IpAddr, u8)>>,
    /// The secret with the users that are admitted; `None` asks for no password.
    pub users: Option<String>,
    /// The config that is the body of the proxy's own 502, 503 and 504.
    pub error_page: Option<String>,
}

/// The source of a name's certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum TlsMode {
    /// The cluster's ACME directory.
    #[default]
    Auto,
    /// The cluster's ACME directory, which validates the name by a DNS record.
    Dns,
    /// Like [`Self::Dns`], for the wildcard that covers the name. All names of one domain share that certificate.
    Wildcard,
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
        "ACME over HTTP cannot validate the wildcard {host}; set {PREFIX}{port}.tls to dns, secret:NAME or internal"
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
        "'{0}' is not an option: expected tls, protocol, hsts, timeout, sticky, canonical, strip-prefix, check, allow, users or error-page"
    )]
    UnknownOption(String),
    /// The value of `tls` is unknown.
    #[error(
        "'{0}' is not a source of certificates: expected auto, dns, wildcard, internal, secret:NAME or off"
    )]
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
    /// An entry of `allow` is neither an address nor a network.
    #[error("expected addresses or networks such as 192.0.2.7,2001:db8::/48, not '{}'", .0.escape_debug())]
    Allow(String),
    /// The value of `users` or `error-page` is not a name. It is not repeated, as it may be a password.
    #[error("expected the name of a {0}, not its content or its path")]
    FileName(&'static str),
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
    let host = host.trim_suffix('.').to_ascii_lowercase();
    let path = path.trim_suffix('/');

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
    let name = host.trim_prefix("*.");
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

/// Gives the routes in `restored` the access options that they have in `current`. Returns true if that changes a label.
pub(super) fn keep_access_options(restored: &mut Labels, current: &Labels) -> bool {
    let current_routes = parse(current).unwrap_or_default();
    let mut is_changed = false;
    for route in parse(restored).unwrap_or_default() {
        // A version may have changed its port, or its names.
        let by_name = current_routes
            .iter()
            .find(|now| now.host == route.host && now.path == route.path);
        let port_now = by_name.map_or(route.port, |now| now.port);

        for option in ACCESS_OPTIONS {
            if let Some(value) = current.get(&format!("{PREFIX}{port_now}.{option}")) {
                let before =
                    restored.insert(format!("{PREFIX}{}.{option}", route.port), value.clone());
                is_changed |= before.as_ref() != Some(value);
            }
        }
    }
    is_changed
}

/// Returns the secrets and configs that these routes name: for certificates, users and error pages.
pub fn files(labels: &Labels) -> impl Iterator<Item = (Kind, &str)> {
    of_routes(labels).filter_map(|(label, value)| file_of(label, value))
}

/// Renames each secret or config for which `rename` returns a new name.
pub fn rename_files(labels: &mut Labels, rename: impl Fn(Kind, &str) -> Option<String>) {
    for (label, value) in labels {
        if let Some((kind, old)) = file_of(label, value)
            && let Some(new) = rename(kind, old)
        {
            value.replace_range(value.len() - old.len().., &new);
        }
    }
}

/// Returns the secret or config that a label names. The name is the end of the value.
fn file_of<'a>(label: &str, value: &'a str) -> Option<(Kind, &'a str)> {
    let (_, option) = label.strip_prefix(PREFIX)?.split_once('.')?;
    match option {
        "tls" => Some((Kind::Secret, value.strip_prefix("secret:")?)),
        "users" => Some((Kind::Secret, value)),
        "error-page" => Some((Kind::Config, value)),
        _ => None,
    }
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
            ("allow", _) => self.allow = Some(parse_networks(value)?),
            ("users", _) => self.users = Some(parse_file_name(value, "secret")?),
            ("error-page", _) => self.error_page = Some(parse_file_name(value, "config")?),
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

/// Parses a list that is separated by commas or spaces. An empty one is refused, as it is usually an unset variable.
fn parse_networks(text: &str) -> Result<Vec<(IpAddr, u8)>, RouteError> {
    let mut networks = Vec::new();
    for entry in text.split(',').flat_map(str::split_whitespace) {
        networks.push(parse_range(entry).ok_or_else(|| RouteError::Allow(entry.to_owned()))?);
    }

    if networks.is_empty() {
        return Err(RouteError::Allow(text.to_owned()));
    }
    Ok(networks)
}

fn parse_file_name(text: &str, kind: &'static str) -> Result<String, RouteError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    if !(1..=NAME_CHARS_MAX).contains(&text.len()) || !text.bytes().all(is_allowed) {
        return Err(RouteError::FileName(kind));
    }
    Ok(text.to_owned())
}

fn parse_duration(text: &str) -> Result<Duration, UnitError> {
    let Nanos(nanos) = text.parse()?;
    Ok(Duration::from_nanos(nanos))
}

impl TlsMode {
    /// Returns true if the CA validates the name by a DNS record.
    pub fn uses_dns(&self) -> bool {
        matches!(self, Self::Dns | Self::Wildcard)
    }
}

impl FromStr for TlsMode {
    type Err = RouteError;

    fn from_str(text: &str) -> Result<Self, RouteError> {
        match (text, text.strip_prefix("secret:")) {
            ("auto", _) => Ok(Self::Auto),
            ("dns", _) => Ok(Self::Dns),
            ("wildcard", _) => Ok(Self::Wildcard),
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
            Self::Dns => f.write_str("dns"),
            Self::Wildcard => f.write_str("wildcard"),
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

    fn labels(text: &str) -> Labels {
        let pairs = text.split(';').filter_map(|pair| pair.split_once('='));
        pairs
            .map(|(label, value)| (format!("{PREFIX}{label}"), value.to_owned()))
            .collect()
    }

    fn parsed(text: &str) -> Result<Vec<HttpRoute>, RouteLabelError> {
        parse(&labels(text))
    }

    #[test]
    fn a_rollback_lifts_no_restriction() {
        for (restored, current, want) in [
            ("80=a.com", "80=a.com;80.users=new", "80=a.com;80.users=new"),
            (
                "80=a.com;80.users=old",
                "81=a.com;81.users=new",
                "80=a.com;80.users=new",
            ),
            ("80=a.com", "80=b.com;80.allow=::1", "80=a.com;80.allow=::1"),
            ("80=a.com;80.users=old", "80=a.com", "80=a.com;80.users=old"),
            ("80=a.com", "80=a.com;81=b.com;81.users=new", "80=a.com"),
        ] {
            let mut kept = labels(restored);
            assert_eq!(
                keep_access_options(&mut kept, &labels(current)),
                want != restored
            );
            assert_eq!(kept, labels(want));
        }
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
            ("80=a.com;80.allow=", "expected addresses or networks"),
            ("80=a.com;80.allow=192.0.2.1,office", "not 'office'"),
            ("80=a.com;80.users=ada:hunter2", "the name of a secret"),
            ("80=a.com;80.error-page=./down.html", "the name of a config"),
        ] {
            let error = parsed(labels).unwrap_err().to_string();
            assert!(error.contains(remedy), "{labels}: {error}");
        }
    }

    #[test]
    fn the_files_of_routes_are_listed_and_renamed_by_their_kind() {
        let mut labels = labels("80=a.com;80.tls=secret:a;80.users=b;80.error-page=b");
        rename_files(&mut labels, |kind, name| {
            (kind == Kind::Secret).then(|| format!("shop_{name}"))
        });

        assert_eq!(
            Vec::from_iter(files(&labels)),
            [
                (Kind::Config, "b"),
                (Kind::Secret, "shop_a"),
                (Kind::Secret, "shop_b")
            ]
        );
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
