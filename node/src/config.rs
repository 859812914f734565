//! The daemon's settings: flags, environment variables and defaults.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use clap::{ArgAction, Parser, ValueEnum};
use shoal_containers::driver::images::{InsecureRegistry, Mirror, RegistrySettings};
use shoal_control::membership::bootstrap::FOUNDERS_MIN;
use shoal_control::membership::topology::MESH_LIMIT_DEFAULT;
use shoal_control::storage::images::GcPolicy;
use shoal_control::storage::log_retention;
use shoal_protocol::endpoint::Endpoint;
use shoal_protocol::network::subnet::Subnet;
use shoal_protocol::spec::{GenericResources, SpecError};
use shoal_protocol::text::units::Bytes;

use shoal_api::server::listen::TlsFiles;

use self::values::{Address, Label, Retention, memory_reserve, metrics_addr};

pub mod credentials;
pub mod file;
#[cfg(test)]
mod manual_examples;
pub mod preflight;
#[cfg(test)]
mod reference;
pub mod values;

/// Default port for connections between nodes; the same as in Docker Swarm.
pub const PORT_DEFAULT: u16 = 2377;

/// Default UDP port of WireGuard. The usual port is left free for the machine's own VPN.
const WIREGUARD_PORT_DEFAULT: u16 = 2378;

/// Default socket of the API.
pub const HOST_DEFAULT: &str = "unix:///run/shoal/shoal.sock";

/// Default files for TLS on the API's TCP ports. Docker has them in `~/.docker`.
const TLSCACERT_DEFAULT: &str = "/etc/shoal/ca.pem";
const TLSCERT_DEFAULT: &str = "/etc/shoal/cert.pem";
const TLSKEY_DEFAULT: &str = "/etc/shoal/key.pem";

/// Footer of the help text: the invocations that clap does not list.
const AFTER_HELP: &str = "'shoald config' prints the effective configuration.\n\
                          'shoald check-host' checks that this machine can run tasks.\n\
                          'shoald end-containers' stops the containers of this node after the daemon has exited.\n\
                          'shoald --version --verbose' lists the components with their versions and licences.";

/// Run a node of a shoal cluster
#[derive(Debug, Clone, Parser)]
#[command(name = "shoald", version, max_term_width = 100, after_help = AFTER_HELP)]
pub struct Config {
    /// Configuration file, which flags and environment variables override [default: /etc/shoal/shoald.toml, if it
    /// exists]
    #[arg(
        long = "config",
        id = "config",
        env = "SHOALD_CONFIG",
        value_name = "FILE"
    )]
    pub config_file: Option<PathBuf>,

    /// Check the configuration and exit
    #[arg(long)]
    pub validate: bool,

    /// Root directory of persistent state, images and containers
    #[arg(
        long,
        env = "SHOALD_DATA_DIR",
        default_value = "/var/lib/shoal",
        value_name = "DIR"
    )]
    pub data_dir: PathBuf,

    /// Socket to serve the API on, as unix://PATH or tcp://HOST:PORT (may be repeated)
    #[arg(short = 'H', long = "host", env = "SHOALD_HOST", default_value = HOST_DEFAULT, value_name = "URL",
        value_delimiter = ',')]
    pub hosts: Vec<Endpoint>,

    /// Read-only socket for state, events and logs, without secrets and tokens, as unix://PATH or tcp://HOST:PORT
    /// (may be repeated)
    #[arg(
        long = "read-only-host",
        env = "SHOALD_READ_ONLY_HOST",
        value_name = "URL",
        value_delimiter = ','
    )]
    pub read_only_hosts: Vec<Endpoint>,

    /// Let every worker read the logs of this node's tasks, not only those of services that ran on it
    #[arg(long, env = "SHOALD_WORKERS_READ_ALL_LOGS", value_name = "BOOL", default_value_t = false,
        action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true",
        value_parser = clap::builder::BoolishValueParser::new())]
    pub workers_read_all_logs: bool,

    /// Pull images from other nodes before trying the registry, serve this node's images to them, and keep spare images
    #[arg(long, env = "SHOALD_IMAGE_SHARING", value_name = "BOOL", default_value_t = true,
        action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true",
        value_parser = clap::builder::BoolishValueParser::new())]
    pub image_sharing: bool,

    /// Order certificates from Let's Encrypt unless the cluster names another CA; turn it off on test machines
    #[arg(long, env = "SHOALD_LETS_ENCRYPT", value_name = "BOOL", default_value_t = true,
        action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true",
        value_parser = clap::builder::BoolishValueParser::new())]
    pub lets_encrypt: bool,

    /// Address and port to serve /metrics on, without TLS or authentication
    #[arg(long, env = "SHOALD_METRICS_ADDR", value_name = "HOST:PORT", value_parser = metrics_addr)]
    pub metrics_addr: Option<SocketAddr>,

    /// Use TLS for the API over TCP; implied by --tlsverify
    #[arg(long, env = "SHOALD_TLS", value_name = "BOOL", default_value_t = false, action = ArgAction::Set,
        num_args = 0..=1, require_equals = true, default_missing_value = "true",
        value_parser = clap::builder::BoolishValueParser::new())]
    pub tls: bool,

    /// Use TLS and require a client certificate signed by --tlscacert
    #[arg(long, env = "SHOALD_TLSVERIFY", value_name = "BOOL", default_value_t = false, action = ArgAction::Set,
        num_args = 0..=1, require_equals = true, default_missing_value = "true",
        value_parser = clap::builder::BoolishValueParser::new())]
    pub tlsverify: bool,

    /// Trust client certs signed only by this CA [default: /etc/shoal/ca.pem]
    #[arg(long, env = "SHOALD_TLSCACERT", value_name = "FILE")]
    pub tlscacert: Option<PathBuf>,

    /// Path to TLS certificate file [default: /etc/shoal/cert.pem]
    #[arg(long, env = "SHOALD_TLSCERT", value_name = "FILE")]
    pub tlscert: Option<PathBuf>,

    /// Path to TLS key file [default: /etc/shoal/key.pem]
    #[arg(long, env = "SHOALD_TLSKEY", value_name = "FILE")]
    pub tlskey: Option<PathBuf>,

    /// Listen address for connections from other nodes
    #[arg(long, env = "SHOALD_LISTEN_ADDR", default_value_t = SocketAddr::from((Ipv4Addr::UNSPECIFIED, PORT_DEFAULT)),
        value_name = "IP:PORT")]
    pub listen_addr: SocketAddr,

    /// Advertised address [default: the listen address; or else the address from which a peer reaches its seeds, or
    /// that of the default route]
    #[arg(long, env = "SHOALD_ADVERTISE_ADDR", value_name = "IP[:PORT]")]
    pub advertise_addr: Option<Address>,

    /// Listen address for published ports [default: all addresses, or the advertised address if it is a loopback
    /// address]
    #[arg(long, env = "SHOALD_PUBLISH_ADDR", value_name = "IP")]
    pub publish_addr: Option<IpAddr>,

    /// Use multicast on the local link (UDP port 2377) to find nodes whose addresses have changed
    #[arg(long, env = "SHOALD_MULTICAST", value_name = "BOOL", default_value_t = true, action = ArgAction::Set,
        num_args = 0..=1, require_equals = true, default_missing_value = "true",
        value_parser = clap::builder::BoolishValueParser::new())]
    pub multicast: bool,

    /// UDP port on which WireGuard carries the packets of overlay networks; 0 sends them over the TCP port instead
    #[arg(long, env = "SHOALD_WIREGUARD_PORT", value_name = "PORT", default_value_t = WIREGUARD_PORT_DEFAULT)]
    pub wireguard_port: u16,

    /// Container driver; 'auto' chooses when the node first joins a cluster, and keeps its choice
    #[arg(long, env = "SHOALD_DRIVER", default_value = "auto", value_enum)]
    pub driver: DriverChoice,

    /// Socket of the Docker Engine that the docker driver uses
    #[arg(
        long,
        env = "SHOALD_DOCKER_HOST",
        default_value = "unix:///var/run/docker.sock",
        value_name = "URL"
    )]
    pub docker_host: String,

    /// Address pool from which the embedded driver takes a free /24 subnet for this node's containers
    #[arg(
        long,
        env = "SHOALD_CONTAINER_POOL",
        default_value = "10.212.0.0/16",
        value_name = "CIDR"
    )]
    pub container_pool: Subnet,

    /// Registry that the embedded driver may use without TLS or with an untrusted certificate (may be repeated)
    #[arg(
        long = "insecure-registry",
        env = "SHOALD_INSECURE_REGISTRY",
        value_name = "HOST[:PORT]",
        value_delimiter = ','
    )]
    pub insecure_registries: Vec<InsecureRegistry>,

    /// Registry mirror that the embedded driver tries first for Docker Hub images (may be repeated)
    #[arg(
        long = "registry-mirror",
        env = "SHOALD_REGISTRY_MIRROR",
        value_name = "URL",
        value_delimiter = ','
    )]
    pub registry_mirrors: Vec<Mirror>,

    /// Limit on the processes of a container whose service has none, with the embedded driver [default: half of the
    /// machine's]
    #[arg(
        long,
        env = "SHOALD_DEFAULT_PIDS_LIMIT",
        default_value_t = 0,
        hide_default_value = true,
        value_name = "N"
    )]
    pub default_pids_limit: u64,

    /// Stop a container that has written more than this outside of its volumes, such as 10g; 0 means no limit (without
    /// Docker Engine)
    #[arg(
        long,
        env = "SHOALD_CONTAINER_WRITE_LIMIT",
        default_value = "0",
        value_name = "SIZE"
    )]
    pub container_write_limit: Bytes,

    /// Memory to keep for the system, such as 2g: tasks cannot reserve it and, without Docker Engine, cannot use it
    /// [default: a twentieth, from 256m to 1g; 0 with Docker Engine]
    #[arg(long, env = "SHOALD_RESERVED_MEMORY", value_name = "SIZE", value_parser = memory_reserve)]
    pub reserved_memory: Option<Bytes>,

    /// How long to keep an image that no container, service or stored revision needs, such as 168h; 'off' keeps it
    /// forever
    #[arg(
        long,
        env = "SHOALD_IMAGE_RETENTION",
        default_value = "168h",
        value_name = "DURATION"
    )]
    pub image_retention: Retention,

    /// Percentage of free disk space below which unused images are removed immediately; 0 keeps them
    #[arg(long, env = "SHOALD_IMAGE_MIN_FREE", value_name = "PERCENT", default_value_t = 10,
        value_parser = clap::value_parser!(u64).range(0..=99))]
    pub image_min_free: u64,

    /// Also remove unused images that were loaded from archives, although they may be in no registry (without Docker
    /// Engine)
    #[arg(long, env = "SHOALD_IMAGE_REMOVE_LOADED", value_name = "BOOL", default_value_t = false,
        action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true",
        value_parser = clap::builder::BoolishValueParser::new())]
    pub image_remove_loaded: bool,

    /// How long to keep the output of removed tasks; with 'off', only the size limit applies
    #[arg(
        long,
        env = "SHOALD_LOG_RETENTION",
        default_value = "336h",
        value_name = "DURATION"
    )]
    pub log_retention: Retention,

    /// Maximum size of the output of removed tasks that this node keeps; 0 keeps none
    #[arg(
        long,
        env = "SHOALD_LOG_ARCHIVE_SIZE",
        default_value = "256m",
        value_name = "SIZE"
    )]
    pub log_archive_size: Bytes,

    /// Name of this node [default: the machine's host name]
    #[arg(long, env = "SHOALD_HOSTNAME", value_name = "NAME")]
    pub hostname: Option<String>,

    /// Engine label of this node, for placement constraints on engine.labels (may be repeated)
    #[arg(
        long = "label",
        env = "SHOALD_LABEL",
        value_name = "KEY=VALUE",
        value_delimiter = ','
    )]
    pub labels: Vec<Label>,

    /// Advertise a user-defined resource, as KIND=NUMBER or KIND=NAME (may be repeated)
    #[arg(
        long = "generic-resource",
        alias = "node-generic-resource",
        env = "SHOALD_GENERIC_RESOURCE",
        value_name = "KIND=VALUE",
        value_delimiter = ','
    )]
    pub generic_resources: Vec<String>,

    /// Directory with CDI files, which describe GPUs and other devices (may be repeated); Docker Engine has its own setting
    #[arg(
        long = "cdi-spec-dir",
        env = "SHOALD_CDI_SPEC_DIR",
        value_name = "DIR",
        value_delimiter = ',',
        default_values = shoal_containers::cdi::DIRECTORIES
    )]
    pub cdi_spec_dirs: Vec<PathBuf>,

    /// Initialize a cluster, unless this node is already in one
    #[arg(long, env = "SHOALD_INIT", conflicts_with = "join", value_parser = clap::builder::BoolishValueParser::new())]
    pub init: bool,

    /// Join the cluster of the node at this address, unless this node is already in a cluster (may be repeated)
    #[arg(
        long,
        env = "SHOALD_JOIN",
        value_name = "HOST[:PORT]",
        value_delimiter = ','
    )]
    pub join: Vec<String>,

    /// Join token
    #[arg(
        long,
        env = "SHOALD_TOKEN",
        value_name = "TOKEN",
        hide_env_values = true,
        conflicts_with = "token_file"
    )]
    pub token: Option<String>,

    /// File with the join token
    #[arg(long, env = "SHOALD_TOKEN_FILE", value_name = "FILE")]
    pub token_file: Option<PathBuf>,

    /// File with the cluster secret, 64 random hexadecimal digits: with it this node joins as a peer, without a token
    #[arg(long, env = "SHOALD_CLUSTER_SECRET_FILE", value_name = "FILE", conflicts_with_all = ["token", "token_file"])]
    pub cluster_secret_file: Option<PathBuf>,

    /// Bootstrap a cluster once the addresses of --join reach at least this many peers, and none of them is in one
    #[arg(long, env = "SHOALD_BOOTSTRAP_EXPECT", value_name = "NODES")]
    pub bootstrap_expect: Option<usize>,

    /// Drain this node on SIGTERM before the daemon exits; the next start makes it active again
    #[arg(long, env = "SHOALD_DRAIN_ON_EXIT", value_name = "BOOL", default_value_t = false, action = ArgAction::Set,
        num_args = 0..=1, require_equals = true, default_missing_value = "true",
        value_parser = clap::builder::BoolishValueParser::new())]
    pub drain_on_exit: bool,

    /// Maximum time that --drain-on-exit waits for tasks to stop
    #[arg(long, env = "SHOALD_DRAIN_TIMEOUT", value_name = "SECONDS", default_value_t = 60,
        value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub drain_timeout: u64,

    /// Time for which routes are still served after a machine that shuts down has withdrawn from load balancers and DNS
    #[arg(long, env = "SHOALD_SHUTDOWN_DELAY", value_name = "SECONDS", default_value_t = 10,
        value_parser = clap::value_parser!(u64).range(0..=600))]
    pub shutdown_delay: u64,

    /// Time after which another manager replaces a voter that does not respond
    #[arg(long, env = "SHOALD_VOTER_TIMEOUT", value_name = "SECONDS", default_value_t = 30,
        value_parser = clap::value_parser!(u64).range(5..=86_400))]
    pub voter_timeout: u64,

    /// Largest cluster size at which all nodes keep links to each other. In a larger cluster, workers keep links to the
    /// managers and a few others, and open more when they have traffic for them
    #[arg(long, env = "SHOALD_MESH_LIMIT", value_name = "NODES", default_value_t = MESH_LIMIT_DEFAULT)]
    pub mesh_limit: usize,

    /// Log level (error, warn, info, debug or trace), or a filter such as info,shoal_node::transport=debug
    #[arg(
        long,
        env = "SHOALD_LOG_LEVEL",
        default_value = "info",
        value_name = "LEVEL"
    )]
    pub log_level: String,

    /// Log format
    #[arg(long, env = "SHOALD_LOG_FORMAT", default_value = "text", value_enum)]
    pub log_format: LogFormat,
}

/// Print the effective configuration of a daemon with the same flags, environment variables and file
#[derive(Debug, Clone, Parser)]
#[command(name = "shoald config", version, max_term_width = 100)]
pub struct ShowConfig {
    /// Check the configuration instead of printing it
    #[arg(long)]
    pub check: bool,

    #[command(flatten)]
    config: Config,
}

impl ShowConfig {
    /// Name of the subcommand.
    pub const SUBCOMMAND: &str = "config";
}

/// The driver that runs the containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum DriverChoice {
    /// Docker Engine if it is available, else embedded
    Auto,
    /// Docker Engine
    Docker,
    /// Built-in runtime, without an engine
    Embedded,
    /// Simulated containers, for tests
    #[value(hide = true)]
    Fake,
}

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Readable text
    Text,
    /// One JSON object per line
    Json,
}

/// An invalid combination of flags.
#[derive(Debug, thiserror::Error)]
pub enum FlagError {
    #[error("--token and --token-file need --join with the address of a member")]
    TokenWithoutJoin,
    #[error("--join needs --token or --token-file, or --cluster-secret-file")]
    JoinWithoutCredential,
    #[error("--cluster-secret-file needs --join with the addresses of seeds")]
    SecretWithoutJoin,
    #[error("--bootstrap-expect needs --cluster-secret-file and --join")]
    BootstrapWithoutSecret,
    #[error(
        "--bootstrap-expect has to be at least {FOUNDERS_MIN}; for one machine, run 'shoal init' and 'shoal \
         cluster-secret --rotate'"
    )]
    TooFewFounders,
    #[error(
        "--bootstrap-expect {0} needs the addresses of {0} machines in --join, as the founders are the seeds"
    )]
    TooFewSeeds(usize),
    #[error("--generic-resource: {0}")]
    GenericResource(SpecError),
    #[error(
        "--host and --docker-host name the same socket; move the engine to another one and pass that as --docker-host"
    )]
    SharedSocket,
    #[error("--tls and --tlsverify are for the API over TCP: --host names no tcp://HOST[:PORT]")]
    TlsWithoutTcp,
    #[error("--tlscert and --tlskey need --tlsverify (or --tls)")]
    CertificateWithoutTls,
    #[error("--tlscacert needs --tlsverify: without it client certificates are not checked")]
    CaWithoutVerify,
}

impl Config {
    /// Checks for flags that require or exclude each other.
    pub fn validate(&self) -> Result<(), FlagError> {
        let has_token = self.token.is_some() || self.token_file.is_some();
        if self.join.is_empty() && has_token {
            return Err(FlagError::TokenWithoutJoin);
        }
        if !self.join.is_empty() && !has_token && self.cluster_secret_file.is_none() {
            return Err(FlagError::JoinWithoutCredential);
        }
        self.validate_bootstrap()?;

        self.generic_resources()
            .map_err(FlagError::GenericResource)?;
        if self.driver == DriverChoice::Docker && self.serves_docker_socket() {
            return Err(FlagError::SharedSocket);
        }
        self.validate_tls()
    }

    /// Rejects a configuration of peers that could never bootstrap a cluster, or could bootstrap a second one.
    fn validate_bootstrap(&self) -> Result<(), FlagError> {
        if self.cluster_secret_file.is_some() && self.join.is_empty() {
            return Err(FlagError::SecretWithoutJoin);
        }

        let Some(expected) = self.bootstrap_expect else {
            return Ok(());
        };
        if self.cluster_secret_file.is_none() {
            return Err(FlagError::BootstrapWithoutSecret);
        }
        if expected < FOUNDERS_MIN {
            return Err(FlagError::TooFewFounders);
        }

        // A host name may resolve to any number of addresses.
        let has_name = self
            .join
            .iter()
            .any(|seed| seed.parse::<Address>().is_err());
        if self.join.len() < expected && !has_name {
            return Err(FlagError::TooFewSeeds(expected));
        }
        Ok(())
    }

    /// Rejects TLS flags that would have no effect: an operator who sets one expects it to protect something.
    fn validate_tls(&self) -> Result<(), FlagError> {
        let uses_tls = self.tls || self.tlsverify;
        let uses_tcp = self
            .all_hosts()
            .any(|(host, _)| matches!(host, Endpoint::Tcp(_)));

        if uses_tls && !uses_tcp {
            return Err(FlagError::TlsWithoutTcp);
        }
        if !uses_tls && (self.tlscert.is_some() || self.tlskey.is_some()) {
            return Err(FlagError::CertificateWithoutTls);
        }
        if !self.tlsverify && self.tlscacert.is_some() {
            return Err(FlagError::CaWithoutVerify);
        }
        Ok(())
    }

    /// Returns the certificate and key files for the API over TCP; `None` without TLS.
    pub fn tls_files(&self) -> Option<TlsFiles> {
        if !self.tls && !self.tlsverify {
            return None;
        }

        Some(TlsFiles {
            cert: path_or(&self.tlscert, TLSCERT_DEFAULT),
            key: path_or(&self.tlskey, TLSKEY_DEFAULT),
            client_ca: self
                .tlsverify
                .then(|| path_or(&self.tlscacert, TLSCACERT_DEFAULT)),
        })
    }

    /// Returns all API endpoints, each with whether it is read-only.
    pub fn all_hosts(&self) -> impl Iterator<Item = (&Endpoint, bool)> {
        let read_only = self.read_only_hosts.iter().map(|host| (host, true));
        self.hosts.iter().map(|host| (host, false)).chain(read_only)
    }

    /// Returns the path of the API's first Unix socket; `None` if there are only TCP ports.
    pub fn socket(&self) -> Option<PathBuf> {
        self.hosts.iter().find_map(|host| match host {
            Endpoint::Unix(path) => Some(path.clone()),
            Endpoint::Tcp(_) => None,
        })
    }

    /// Returns true if this daemon serves its own API on the socket where Docker Engine is expected, so that no engine
    /// can be there.
    pub fn serves_docker_socket(&self) -> bool {
        self.all_hosts().any(|(host, _)| {
            host.to_string().replace("/var/run/", "/run/")
                == self.docker_host.replace("/var/run/", "/run/")
        })
    }

    /// Returns the path of the file with this node's ID, which exists while the node is in a cluster.
    pub fn node_id_file(&self) -> PathBuf {
        self.data_dir.join("node-id")
    }

    /// Returns the labels by key.
    pub fn engine_labels(&self) -> BTreeMap<String, String> {
        self.labels
            .iter()
            .map(|label| (label.key.clone(), label.value.clone()))
            .collect()
    }

    /// Returns the settings for registries.
    pub fn registries(&self) -> RegistrySettings {
        RegistrySettings {
            insecure: self.insecure_registries.clone(),
            mirrors: self.registry_mirrors.clone(),
        }
    }

    /// Returns the flags for a process that logs as this one does.
    pub fn log_flags(&self) -> Vec<String> {
        let format = match self.log_format {
            LogFormat::Text => "text",
            LogFormat::Json => "json",
        };
        vec![
            format!("--log-level={}", self.log_level),
            format!("--log-format={format}"),
        ]
    }

    /// Returns the rules for garbage collection of unused images.
    pub fn image_rules(&self) -> GcPolicy {
        GcPolicy {
            retention: self.image_retention.0,
            free_percent: self.image_min_free,
            removes_loaded: self.image_remove_loaded,
            demand: None,
        }
    }

    /// Returns the limits on the output of removed tasks.
    pub fn log_policy(&self) -> log_retention::Policy {
        log_retention::Policy {
            age_max: self.log_retention.0,
            bytes_max: self.log_archive_size.0,
        }
    }

    /// Returns the generic resources that the node offers.
    pub fn generic_resources(&self) -> Result<GenericResources, SpecError> {
        GenericResources::parse(self.generic_resources.iter().map(String::as_str))
    }

    /// Returns the address to advertise to other nodes, given the address of the default route.
    pub fn advertised(&self, route: Option<IpAddr>) -> Option<SocketAddr> {
        let listen = self.listen_addr;
        match self.advertise_addr {
            Some(Address { ip, port }) => Some(SocketAddr::new(ip, port.unwrap_or(listen.port()))),
            None if !listen.ip().is_unspecified() => Some(listen),
            None => route.map(|ip| SocketAddr::new(ip, listen.port())),
        }
    }

    /// Returns the address on which published ports listen; `None` means all addresses, as with Docker. An address that
    /// the user gives when joining a cluster is ignored here.
    pub fn publish_address(&self) -> Option<IpAddr> {
        let advertised = self.advertised(None).map(|address| address.ip());
        self.publish_addr.or(advertised.filter(IpAddr::is_loopback))
    }
}

fn path_or(path: &Option<PathBuf>, default: &str) -> PathBuf {
    path.clone().unwrap_or_else(|| default.into())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn parse(arguments: &[&str]) -> Result<Config, String> {
        let arguments = std::iter::once(&"shoald").chain(arguments);
        let config = Config::try_parse_from(arguments).map_err(|error| error.to_string())?;
        config.validate().map_err(|error| error.to_string())?;
        Ok(config)
    }

    #[test]
    fn addresses_follow_from_each_other() {
        let route = Some(IpAddr::from([192, 0, 2, 7]));
        for (arguments, advertised, publishes) in [
            (&[][..], "192.0.2.7:2377", None),
            (
                &["--listen-addr", "127.0.0.2:2377"],
                "127.0.0.2:2377",
                Some("127.0.0.2"),
            ),
            (&["--advertise-addr", "10.0.0.5"], "10.0.0.5:2377", None),
            (&["--advertise-addr", "10.0.0.5:99"], "10.0.0.5:99", None),
            (
                &["--advertise-addr", "127.0.0.1"],
                "127.0.0.1:2377",
                Some("127.0.0.1"),
            ),
            (
                &["--listen-addr", "127.0.0.1:1", "--publish-addr", "0.0.0.0"],
                "127.0.0.1:1",
                Some("0.0.0.0"),
            ),
        ] {
            let config = parse(arguments).unwrap();
            let got = config.advertised(route).unwrap();
            assert_eq!(got.to_string(), advertised, "{arguments:?}");
            assert_eq!(
                config.publish_address().map(|ip| ip.to_string()).as_deref(),
                publishes,
                "{arguments:?}"
            );
        }
    }

    #[test]
    fn the_daemons_own_socket_is_not_taken_for_an_engine() {
        for (arguments, want) in [
            (&[][..], false),
            (&["--host", "unix:///var/run/docker.sock"], true),
            (&["--host", "unix:///run/docker.sock"], true),
            (
                &[
                    "--host",
                    "unix:///run/docker.sock",
                    "--docker-host",
                    "unix:///run/engine.sock",
                ],
                false,
            ),
            (&["--read-only-host", "unix:///run/docker.sock"], true),
        ] {
            assert_eq!(
                parse(arguments).unwrap().serves_docker_socket(),
                want,
                "{arguments:?}"
            );
        }
    }

    #[test]
    fn generic_resources_are_numbers_or_names() {
        for arguments in [
            &[
                "--generic-resource",
                "gpu=UUID1,gpu=UUID2",
                "--generic-resource",
                "ssd=2",
            ][..],
            &[
                "--node-generic-resource=ssd=2",
                "--node-generic-resource=gpu=UUID2",
                "--generic-resource=gpu=UUID1",
            ],
        ] {
            let got = parse(arguments).unwrap().generic_resources().unwrap();
            assert_eq!(
                got.variables(),
                ["DOCKER_RESOURCE_GPU=UUID1,UUID2", "DOCKER_RESOURCE_SSD=2"],
                "{arguments:?}"
            );
        }
    }

    #[test]
    fn image_retention_defaults_to_a_week() {
        let rules = |arguments: &[&str]| parse(arguments).unwrap().image_rules();
        let week = GcPolicy {
            retention: Some(Duration::from_secs(604_800)),
            free_percent: 10,
            removes_loaded: false,
            demand: None,
        };
        assert_eq!(rules(&[]), week);
        for never in ["off", "0", "0s"] {
            let off = rules(&[
                "--image-retention",
                never,
                "--image-min-free",
                "0",
                "--image-remove-loaded",
            ]);
            assert!(off.is_disabled() && off.removes_loaded, "{never}");
        }
        assert_eq!(
            rules(&["--image-retention", "1h30m"]).retention,
            Some(Duration::from_secs(5400))
        );
    }

    #[test]
    fn multicast_is_on_unless_it_is_switched_off() {
        for (arguments, want) in [
            (&[][..], true),
            (&["--multicast"], true),
            (&["--multicast=true"], true),
            (&["--multicast=false"], false),
        ] {
            assert_eq!(parse(arguments).unwrap().multicast, want, "{arguments:?}");
        }
    }

    #[test]
    fn certificates_are_those_of_the_flags_or_in_the_usual_place() {
        let files = |arguments: &[&str]| {
            parse(&[&["-H", "tcp://"], arguments].concat())
                .unwrap()
                .tls_files()
        };
        assert_eq!(files(&[]), None);
        assert_eq!(files(&["--tls=false"]), None);
        assert_eq!(files(&["--tls"]).unwrap().client_ca, None);
        let usual = files(&["--tlsverify"]).unwrap();
        assert_eq!(usual.cert, PathBuf::from("/etc/shoal/cert.pem"));
        assert_eq!(usual.client_ca, Some("/etc/shoal/ca.pem".into()));
        assert_eq!(
            files(&["--tlsverify", "--tlskey", "k"]).unwrap().key,
            PathBuf::from("k")
        );
    }

    #[test]
    fn flags_that_cannot_work_are_refused() {
        for arguments in [
            &["--metrics-addr", "9323"][..],
            &["--join", "10.0.0.1"],
            &["--token", "x"],
            &["--cluster-secret-file", "x"],
            &["--join", "a", "--cluster-secret-file", "x", "--token", "x"],
            &["--join", "a", "--token", "x", "--bootstrap-expect", "3"],
            &[
                "--join",
                "a",
                "--cluster-secret-file",
                "x",
                "--bootstrap-expect",
                "1",
            ],
            &[
                "--join",
                "10.0.0.1,10.0.0.2",
                "--cluster-secret-file",
                "x",
                "--bootstrap-expect",
                "3",
            ],
            &["--registry-mirror", "mirror.example"],
            &["--init", "--join", "10.0.0.1", "--token", "x"],
            &["-H", "http://127.0.0.1:2375"],
            &["-H", "unix://relative"],
            &["--tlsverify"],
            &["--tls"],
            &["-H", "tcp://", "--tlscert", "x"],
            &["-H", "tcp://", "--tls", "--tlscacert", "x"],
            &["-H", "tcp://", "--tlsverify=maybe"],
            &["--advertise-addr", "0.0.0.0"],
            &["--advertise-addr", "host"],
            &["--label", "=x"],
            &["--generic-resource", "gpu"],
            &["--generic-resource", "gpu=1,gpu=UUID1"],
            &["--image-retention", "a week"],
            &["--image-min-free", "100"],
            &["--container-write-limit", "half"],
            &["--reserved-memory", "900000g"],
            &["--config"],
        ] {
            assert!(parse(arguments).is_err(), "{arguments:?}");
        }
    }
}
