//! Selection of the daemon by flags and environment variables. Source: Docker's client, `cli/flags/options.go`.

use std::fmt;
use std::path::PathBuf;

use clap::ArgAction;
use clap::builder::BoolishValueParser;
use shoal_protocol::endpoint::{Endpoint, TcpEndpoint};

use super::{Remote, SOCKET_DEFAULT};
use crate::context;
use crate::error::CliError;

const CONTEXT_VARIABLE: &str = "SHOAL_CONTEXT";
/// Environment variables that override the current context, in order of precedence.
pub(crate) const OVERRIDING_VARIABLES: [&str; 3] = ["SHOAL_HOST", CONTEXT_VARIABLE, "DOCKER_HOST"];

/// Flags of all commands that say how to reach the daemon.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct TargetArgs {
    /// Name of the context to use [env: SHOAL_CONTEXT] [default: as set by 'shoal context use']
    #[arg(short, long, value_name = "NAME", conflicts_with = "host")]
    context: Option<String>,
    /// Daemon socket to connect to [env: SHOAL_HOST, DOCKER_HOST] [default: unix:///run/shoal/shoal.sock]
    #[arg(short = 'H', long, value_name = "URL")]
    pub(crate) host: Option<String>,
    /// Use TLS; implied by --tlsverify
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true",
        action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    tls: Option<bool>,
    /// Trust certs signed only by this CA [default: ~/.docker/ca.pem, or that of DOCKER_CERT_PATH]
    #[arg(long, value_name = "FILE")]
    tlscacert: Option<PathBuf>,
    /// Path to TLS certificate file [default: ~/.docker/cert.pem]
    #[arg(long, value_name = "FILE")]
    tlscert: Option<PathBuf>,
    /// Path to TLS key file [default: ~/.docker/key.pem]
    #[arg(long, value_name = "FILE")]
    tlskey: Option<PathBuf>,
    /// Use TLS and verify the remote [env: DOCKER_TLS_VERIFY]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true",
        action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    tlsverify: Option<bool>,
}

/// The address of a daemon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Target {
    /// A Unix socket on this machine.
    Unix(PathBuf),
    /// A TCP port, with certificates if TLS is used.
    Tcp(TcpEndpoint, Option<TlsFiles>),
    /// A Unix socket on another machine.
    Ssh(Remote),
    /// Any manager of the context with this name.
    Context(String),
}

/// The certificates for a TLS connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TlsFiles {
    /// Certificate authority that must have signed the daemon's certificate; `None` accepts any certificate.
    pub(crate) ca: Option<PathBuf>,
    /// Certificate and private key of this client.
    pub(crate) pair: KeyPair,
}

/// The paths of a certificate and its private key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyPair {
    pub(crate) cert: PathBuf,
    pub(crate) key: PathBuf,
    /// True if the user named at least one of the files, which then must exist.
    pub(crate) named: bool,
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "unix://{}", path.display()),
            Self::Tcp(..) => write!(f, "tcp://{}", self.authority()),
            Self::Ssh(remote) => write!(f, "{remote}"),
            Self::Context(name) => write!(f, "the context '{name}'"),
        }
    }
}

impl Target {
    /// Returns the value for the `Host` header. For a Unix socket, this is a placeholder.
    pub(crate) fn authority(&self) -> String {
        match self {
            Self::Unix(_) | Self::Ssh(_) | Self::Context(_) => "shoal".to_owned(),
            Self::Tcp(tcp, tls) => TcpEndpoint {
                port: Some(tcp.port(tls.is_some())),
                ..tcp.clone()
            }
            .to_string(),
        }
    }
}

impl TargetArgs {
    /// Returns the address of the daemon. Reads the current context only if no flag or variable selects a daemon.
    pub(crate) fn target(
        &self,
        variable: impl Fn(&str) -> Option<String>,
        current_context: impl FnOnce() -> Result<Option<String>, CliError>,
    ) -> Result<Target, CliError> {
        let from_variable = OVERRIDING_VARIABLES
            .into_iter()
            .find_map(|name| Some((name, non_empty(variable(name))?)));
        let context = match (&self.host, &self.context, &from_variable) {
            (None, Some(name), _) | (None, None, Some((CONTEXT_VARIABLE, name))) => {
                Some(name.clone())
            }
            (Some(host), ..) | (None, None, Some((_, host))) => {
                return self.target_at(host, SOCKET_DEFAULT, variable);
            }
            (None, None, None) => current_context()?,
        };

        match context.filter(|name| name != context::DEFAULT) {
            Some(name) => self.without_tls(Target::Context(name.clone()), &name),
            None => self.target_at(
                &format!("unix://{SOCKET_DEFAULT}"),
                SOCKET_DEFAULT,
                variable,
            ),
        }
    }

    /// Parses `host` as the address of a daemon. `socket` is the default path for `ssh://`.
    pub(crate) fn target_at(
        &self,
        host: &str,
        socket: &str,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Target, CliError> {
        if let Some(remote) = host.strip_prefix("ssh://") {
            let remote = Remote::parse(remote, socket).map_err(|why| invalid_host(host, why))?;
            return self.without_tls(Target::Ssh(remote), host);
        }

        let endpoint: Endpoint = host.parse().map_err(|why| invalid_host(host, why))?;
        match endpoint {
            Endpoint::Unix(path) => self.without_tls(Target::Unix(path), host),
            Endpoint::Tcp(tcp) => {
                let tls = self.tls(|name| non_empty(variable(name)))?;
                Ok(Target::Tcp(tcp, tls))
            }
        }
    }

    /// Returns `target`, which does not support TLS. Fails if a TLS flag was given.
    fn without_tls(&self, target: Target, host: &str) -> Result<Target, CliError> {
        match self.flag_for_tcp() {
            None => Ok(target),
            Some(flag) => Err(CliError::Misused(format!(
                "{flag} is for a daemon at tcp://HOST[:PORT], not for '{host}'"
            ))),
        }
    }

    /// Returns the first given flag that has no effect on a Unix socket.
    fn flag_for_tcp(&self) -> Option<&'static str> {
        let flags = [
            ("--tlsverify", self.tlsverify == Some(true)),
            ("--tls", self.tls == Some(true)),
            ("--tlscacert", self.tlscacert.is_some()),
            ("--tlscert", self.tlscert.is_some()),
            ("--tlskey", self.tlskey.is_some()),
        ];
        flags
            .into_iter()
            .find_map(|(flag, set)| set.then_some(flag))
    }

    fn tls(&self, variable: impl Fn(&str) -> Option<String>) -> Result<Option<TlsFiles>, CliError> {
        // As in Docker's client, any value of the variables enables TLS, and so does --tlsverify=false, without
        // verifying the daemon.
        let verify = self
            .tlsverify
            .unwrap_or_else(|| variable("DOCKER_TLS_VERIFY").is_some());
        let uses_tls = verify
            || self.tlsverify.is_some()
            || self.tls.unwrap_or_else(|| variable("DOCKER_TLS").is_some());
        if !uses_tls {
            return match self.flag_for_tcp() {
                None => Ok(None),
                Some(flag) => Err(CliError::Misused(format!(
                    "{flag} needs --tlsverify (or --tls)"
                ))),
            };
        }

        let directory = certificate_directory(variable);
        let ca = self
            .tlscacert
            .clone()
            .unwrap_or_else(|| directory.join("ca.pem"));
        let cert = self
            .tlscert
            .clone()
            .unwrap_or_else(|| directory.join("cert.pem"));
        let key = self
            .tlskey
            .clone()
            .unwrap_or_else(|| directory.join("key.pem"));
        Ok(Some(TlsFiles {
            ca: verify.then_some(ca),
            pair: KeyPair {
                cert,
                key,
                named: self.tlscert.is_some() || self.tlskey.is_some(),
            },
        }))
    }
}

/// Returns the directory of the certificates and keys that no flag names.
fn certificate_directory(variable: impl Fn(&str) -> Option<String>) -> PathBuf {
    if let Some(directory) = variable("DOCKER_CERT_PATH").or_else(|| variable("DOCKER_CONFIG")) {
        return PathBuf::from(directory);
    }
    match variable("HOME") {
        Some(home) => PathBuf::from(home).join(".docker"),
        None => PathBuf::new(),
    }
}

/// Treats an empty environment variable as unset.
fn non_empty(value: Option<String>) -> Option<String> {
    value.filter(|value| !value.is_empty())
}

fn invalid_host(host: &str, why: impl fmt::Display) -> CliError {
    CliError::Misused(format!("'{host}' is not the address of a daemon: {why}"))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Flags {
        #[command(flatten)]
        target: TargetArgs,
    }

    fn target(flags: &[&str], variables: &[(&str, &str)]) -> Result<Target, CliError> {
        let flags = Flags::try_parse_from([&["shoal"], flags].concat()).unwrap();
        let all = [variables, &[("HOME", "/root")]].concat();
        let variable = |name: &str| {
            all.iter()
                .find(|(key, _)| *key == name)
                .map(|(_, value)| (*value).to_owned())
        };
        flags
            .target
            .target(variable, || Ok(variable("current context")))
    }

    #[test]
    fn the_daemon_is_named_by_flag_or_variable() {
        for (flags, variables, want) in [
            (&[][..], &[][..], "unix:///run/shoal/shoal.sock"),
            (&[], &[("DOCKER_HOST", "unix:///d.sock")], "unix:///d.sock"),
            (
                &[],
                &[
                    ("DOCKER_HOST", "unix:///d.sock"),
                    ("SHOAL_HOST", "unix:///s.sock"),
                ],
                "unix:///s.sock",
            ),
            (
                &[],
                &[("SHOAL_HOST", ""), ("DOCKER_TLS_VERIFY", "1")],
                "unix:///run/shoal/shoal.sock",
            ),
            (
                &["-H", "tcp://"],
                &[("SHOAL_HOST", "unix:///s.sock")],
                "tcp://localhost:2375",
            ),
            (
                &[],
                &[("DOCKER_HOST", "ssh://me@h")],
                "ssh://me@h/run/shoal/shoal.sock",
            ),
            (&["-H", "tcp://[::1]", "--tls"], &[], "tcp://[::1]:2376"),
            (
                &[],
                &[("DOCKER_HOST", "tcp://h"), ("DOCKER_TLS_VERIFY", "0")],
                "tcp://h:2376",
            ),
            (
                &["--tlsverify=false"],
                &[("DOCKER_HOST", "tcp://h:9")],
                "tcp://h:9",
            ),
            (&[], &[("current context", "a")], "the context 'a'"),
            (
                &[],
                &[("current context", "a"), ("DOCKER_HOST", "unix:///d.sock")],
                "unix:///d.sock",
            ),
            (
                &[],
                &[("SHOAL_CONTEXT", "b"), ("DOCKER_HOST", "unix:///d.sock")],
                "the context 'b'",
            ),
            (
                &["-c", "c"],
                &[("SHOAL_HOST", "unix:///s.sock")],
                "the context 'c'",
            ),
            (
                &["-c", "default"],
                &[("current context", "a")],
                "unix:///run/shoal/shoal.sock",
            ),
        ] {
            assert_eq!(
                target(flags, variables).unwrap().to_string(),
                want,
                "{flags:?} {variables:?}"
            );
        }
    }

    #[test]
    fn certificates_are_where_docker_has_them() {
        let files = |flags: &[&str], variables: &[(&str, &str)]| match target(
            &[&["-H", "tcp://h"], flags].concat(),
            variables,
        )
        .unwrap()
        {
            Target::Tcp(_, tls) => tls,
            Target::Unix(_) | Target::Ssh(_) | Target::Context(_) => {
                panic!("no socket was asked for")
            }
        };
        assert_eq!(files(&[], &[]), None);
        assert_eq!(files(&["--tls=false"], &[("DOCKER_TLS", "1")]), None);
        let usual = files(&["--tlsverify"], &[]).unwrap();
        assert_eq!(usual.ca, Some("/root/.docker/ca.pem".into()));
        assert_eq!(
            (usual.pair.cert, usual.pair.named),
            ("/root/.docker/cert.pem".into(), false)
        );
        let other = files(
            &["--tlskey", "k"],
            &[("DOCKER_TLS_VERIFY", "1"), ("DOCKER_CERT_PATH", "/certs")],
        )
        .unwrap();
        assert_eq!(other.ca, Some("/certs/ca.pem".into()));
        assert_eq!((other.pair.key, other.pair.named), ("k".into(), true));
        for flags in [&["--tls"][..], &["--tlsverify=false"]] {
            assert_eq!(
                files(flags, &[("DOCKER_TLS_VERIFY", "")]).unwrap().ca,
                None,
                "{flags:?}"
            );
        }
    }

    #[test]
    fn hosts_and_flags_that_cannot_work_are_refused() {
        for (flags, want) in [
            (
                &["--tlsverify"][..],
                "--tlsverify is for a daemon at tcp://",
            ),
            (
                &["-H", "tcp://h", "--tlscert", "c"],
                "--tlscert needs --tlsverify",
            ),
            (&["-H", "/run/x.sock"], "did you mean 'unix:///run/x.sock'?"),
            (&["-H", "unix://relative"], "must be absolute"),
            (&["-H", "ssh://"], "expected ssh://[USER@]HOST"),
            (
                &["-H", "ssh://h", "--tls"],
                "--tls is for a daemon at tcp://",
            ),
        ] {
            let error = target(flags, &[]).unwrap_err();
            assert_eq!(error.exit_status(), 2, "{flags:?}");
            assert!(error.to_string().contains(want), "{flags:?}: {error}");
        }
    }
}
