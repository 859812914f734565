//! Parses the request to create a standalone container as Docker Engine does. Pure. Source: Docker Engine API v1.50,
//! `ContainerCreate`; moby, `daemon/create.go` and `daemon/commit.go`, `merge`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use shoal_containers::driver::container_manager::{Endpoint, NewContainer, StandaloneSettings};
use shoal_protocol::json::{self, Unsupported};
use shoal_protocol::spec::container::{CAPABILITY_ALL, Dns, STDIN_ONCE};
use shoal_protocol::spec::validate::validate_standalone;
use shoal_protocol::spec::{
    ContainerSpec, Healthcheck, Mount, NodeNetwork, STOP_GRACE_NANOS_DEFAULT,
};

use self::host_config::{HostConfig, ignored_warning};
use crate::ApiError;

pub(crate) use self::update::parse_update;

mod host_config;
mod mounts;
mod port_bindings;
mod update;

#[cfg(test)]
mod tests;

/// Upper bound on a container's name in bytes. The name has to be valid in DNS.
const NAME_BYTES_MAX: usize = 253;

/// The stop timeout that represents "wait forever": ten years.
const STOP_TIMEOUT_INFINITE: Duration = Duration::from_hours(3650 * 24);

/// A command, which clients send as a list or as a single string.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum StringOrList {
    One(String),
    Many(Vec<String>),
}

impl From<StringOrList> for Vec<String> {
    fn from(words: StringOrList) -> Self {
        match words {
            StringOrList::One(word) => vec![word],
            StringOrList::Many(words) => words,
        }
    }
}

/// The settings that do not depend on the machine. An image has defaults for them in the same form.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Config {
    image: String,
    hostname: String,
    domainname: String,
    user: String,
    attach_stdin: bool,
    attach_stdout: bool,
    attach_stderr: bool,
    tty: bool,
    open_stdin: bool,
    stdin_once: bool,
    env: Vec<String>,
    cmd: Option<StringOrList>,
    entrypoint: Option<StringOrList>,
    working_dir: String,
    labels: BTreeMap<String, String>,
    exposed_ports: Map<String, Value>,
    volumes: Map<String, Value>,
    healthcheck: Option<Healthcheck>,
    stop_signal: String,
    stop_timeout: Option<i64>,
    network_disabled: bool,
    mac_address: Unsupported,
}

/// A container's settings for one network. Source: Docker Engine API v1.50, `EndpointSettings`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct EndpointConfig {
    #[serde(rename = "IPAMConfig")]
    addresses: IpamConfig,
    aliases: Vec<String>,
    links: Vec<String>,
    driver_opts: Unsupported,
    mac_address: Unsupported,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct IpamConfig {
    #[serde(rename = "IPv4Address")]
    ipv4: String,
    #[serde(rename = "IPv6Address")]
    ipv6: Unsupported,
    #[serde(rename = "LinkLocalIPs")]
    link_local: Unsupported,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct NetworkingConfig {
    endpoints_config: BTreeMap<String, Option<EndpointConfig>>,
}

/// A request for a standalone container.
#[derive(Debug)]
pub(crate) struct CreateRequest {
    config: Config,
    host: HostConfig,
    /// `HostConfig` as the client sent it.
    raw_host_config: Map<String, Value>,
    networking: NetworkingConfig,
}

/// The networks that a request names.
#[derive(Debug, Default)]
pub(crate) struct RequestedNetworks {
    pub(crate) mode: NodeNetwork,
    pub(crate) has_bridge: bool,
    /// The user-defined networks, by name or ID. The first one provides the default route.
    pub(crate) networks: Vec<(String, EndpointConfig)>,
}

impl CreateRequest {
    pub(crate) fn parse(body: &str) -> Result<Self, ApiError> {
        let mut body: Map<String, Value> = serde_json::from_str(body).map_err(invalid_json)?;
        let host = json::take(&mut body, "HostConfig").unwrap_or_else(|| json!({}));
        let networking = json::take(&mut body, "NetworkingConfig").unwrap_or_else(|| json!({}));
        let requested = Self {
            raw_host_config: host.as_object().cloned().unwrap_or_default(),
            host: json::read_value(host).map_err(invalid_json)?,
            networking: json::read_value(networking).map_err(invalid_json)?,
            config: json::read_value(body.into()).map_err(invalid_json)?,
        };

        if requested.config.image.is_empty() {
            return Err(ApiError::invalid(
                "config cannot be empty in order to create a container: it needs an Image",
            ));
        }
        requested.host.refuse_unsupported()?;
        Ok(requested)
    }

    pub(crate) fn image(&self) -> &str {
        &self.config.image
    }

    /// Returns the containers of `--volumes-from`, each with its read-only flag.
    pub(crate) fn volumes_from(&self) -> impl Iterator<Item = (&str, bool)> {
        self.host
            .volumes_from
            .iter()
            .map(|text| match text.split_once(':') {
                Some((name, mode)) => (name, mode == "ro"),
                None => (text.as_str(), false),
            })
    }

    /// Returns a warning for each setting that is ignored because the container works without it.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut ignored = Vec::new();
        let mut endpoints = self.networking.endpoints_config.values().flatten();
        if self.config.mac_address.is_set || endpoints.any(|endpoint| endpoint.mac_address.is_set) {
            ignored.push("MacAddress");
        }
        if !self.config.domainname.is_empty() {
            ignored.push("Domainname");
        }
        ignored.extend(self.host.ignored(&self.raw_host_config));

        ignored.into_iter().map(ignored_warning).collect()
    }

    /// Returns the networks that the container is to join. Fails for a combination that is not supported.
    pub(crate) fn networks(&self) -> Result<RequestedNetworks, ApiError> {
        let mode = if self.config.network_disabled {
            "none"
        } else {
            &self.host.network_mode
        };
        if mode.starts_with("container:") {
            return Err(ApiError::unsupported_with_hint(
                "the network of another container",
                "connect both to one network",
            ));
        }

        let mut requested = RequestedNetworks::default();
        for (name, mut endpoint) in self.endpoints(mode) {
            match NodeNetwork::named(&name) {
                Some(NodeNetwork::Bridge) => {
                    endpoint.check_for_bridge()?;
                    requested.has_bridge = true;
                }
                Some(mode) => requested.mode = mode,
                None => {
                    endpoint.links.extend(self.host.links.iter().cloned());
                    requested.networks.push((name, endpoint));
                }
            }
        }

        if requested.mode != NodeNetwork::Bridge && !requested.networks.is_empty() {
            let mode = requested.mode.name();
            return Err(ApiError::invalid(format!(
                "a container in the network {mode} cannot be in another one"
            )));
        }
        if requested.networks.is_empty() && !self.host.links.is_empty() {
            return Err(ApiError::unsupported_with_hint(
                "--link in the network bridge",
                "connect both containers to a network",
            ));
        }
        Ok(requested)
    }

    /// Returns the container's endpoints by network name, starting with that of the network `mode`.
    fn endpoints(&self, mode: &str) -> Vec<(String, EndpointConfig)> {
        let mut configured = BTreeMap::new();
        for (name, endpoint) in &self.networking.endpoints_config {
            configured.insert(network_name(name), endpoint.clone().unwrap_or_default());
        }

        let mut endpoints = Vec::new();
        // Without a mode, the networks of the endpoints replace the default one.
        if !matches!(mode, "" | "default") || configured.is_empty() {
            let name = network_name(mode);
            let endpoint = configured.remove(&name).unwrap_or_default();
            endpoints.push((name, endpoint));
        }
        endpoints.extend(configured);
        endpoints
    }

    /// Returns the container, without its endpoints. `image` is the configuration of its image, and `inherited` are the
    /// mounts of other containers.
    pub(crate) fn container(
        &self,
        id: String,
        name: String,
        requested_networks: &RequestedNetworks,
        image: &str,
        inherited: Vec<Mount>,
    ) -> Result<NewContainer, ApiError> {
        // The driver reports errors in the image's configuration.
        let image = Config::of_image(image).unwrap_or_default();
        let config = &self.config;
        let host = &self.host;
        let (entrypoint, cmd) = config.command(&image);
        if entrypoint.is_empty() && cmd.is_empty() {
            return Err(ApiError::invalid("no command specified"));
        }

        let mut exposed = image.exposed_ports;
        exposed.extend(config.exposed_ports.clone());
        let mut labels = image.labels;
        labels.extend(config.labels.clone());
        if config.stdin_once {
            labels.insert(STDIN_ONCE.into(), "true".into());
        }
        let shown = self.shown(&entrypoint, &image.env, &exposed);

        let mut spec = ContainerSpec {
            labels,
            // `[""]` means no entrypoint; an empty list would mean the image's.
            command: if entrypoint.is_empty() {
                vec![String::new()]
            } else {
                entrypoint
            },
            args: cmd,
            mounts: mounts::collect(host, config.volumes.keys(), inherited).map_err(invalid)?,
            ..self.spec()?
        };
        let limits = host.limits();
        validate_standalone(&spec, &limits).map_err(invalid)?;
        spec.mounts = spec.mounts.iter().map(Mount::cleaned).collect();

        let settings = StandaloneSettings {
            restart: host.restart().map_err(invalid)?,
            removes_itself: host.auto_remove,
            has_bridge: requested_networks.has_bridge,
            ports: port_bindings::parse(host, exposed.keys()).map_err(invalid)?,
            shown,
        };
        Ok(NewContainer {
            id,
            name,
            spec,
            network: requested_networks.mode,
            stop_grace: config.stop_grace(),
            log_driver: host.log_driver(),
            limits,
            settings,
            endpoints: Vec::new(),
        })
    }

    /// Returns the settings that are stored for `docker inspect` to show.
    fn shown(
        &self,
        entrypoint: &[String],
        image_env: &[String],
        exposed: &Map<String, Value>,
    ) -> Value {
        let config = &self.config;
        let overridden: BTreeSet<_> = config
            .env
            .iter()
            .map(|variable| variable_name(variable))
            .collect();
        let from_image = image_env
            .iter()
            .filter(|variable| !overridden.contains(variable_name(variable)));
        let env: Vec<_> = config.env.iter().chain(from_image).collect();

        json!({
            "Config": {
                "AttachStdin": config.attach_stdin,
                "AttachStdout": config.attach_stdout,
                "AttachStderr": config.attach_stderr,
                "Domainname": config.domainname,
                "Entrypoint": Some(entrypoint).filter(|words| !words.is_empty()),
                "Volumes": Some(&config.volumes).filter(|volumes| !volumes.is_empty()),
                "Env": env,
                "ExposedPorts": exposed,
                "StopTimeout": config.stop_timeout,
            },
            "HostConfig": self.raw_host_config,
        })
    }

    /// Returns the settings that standalone containers have in common with tasks.
    fn spec(&self) -> Result<ContainerSpec, ApiError> {
        let config = &self.config;
        let host = &self.host;
        let dns = Dns {
            nameservers: host.dns.clone(),
            search: host.dns_search.clone(),
            options: host.dns_options.clone(),
        };
        let (capability_add, capability_drop) = if host.privileged {
            (vec![CAPABILITY_ALL.to_owned()], Vec::new())
        } else {
            (host.cap_add.clone(), host.cap_drop.clone())
        };

        Ok(ContainerSpec {
            image: config.image.clone(),
            hostname: config.hostname.clone(),
            env: config.env.clone(),
            dir: config.working_dir.clone(),
            user: config.user.clone(),
            groups: host.group_add.clone(),
            privileges: Some(host.privileges()?),
            init: host.init,
            stop_signal: config.stop_signal.clone(),
            tty: config.tty,
            open_stdin: config.open_stdin,
            read_only: host.readonly_rootfs,
            healthcheck: config.healthcheck.clone(),
            hosts: host.hosts(),
            dns: dns.into(),
            sysctls: host.sysctls.clone(),
            capability_add,
            capability_drop,
            ulimits: host.ulimits.clone(),
            oom_score_adj: host.oom_score_adj,
            privileged: host.privileged,
            devices: host.devices.clone(),
            ..ContainerSpec::default()
        })
    }
}

/// Resolves the aliases of the default network.
fn network_name(name: &str) -> String {
    match name {
        "" | "default" => "bridge".to_owned(),
        name => name.to_owned(),
    }
}

/// Returns the name in `NAME[=VALUE]`.
fn variable_name(variable: &str) -> &str {
    variable.split_once('=').map_or(variable, |(name, _)| name)
}

impl Config {
    /// Parses the defaults in an image's configuration; `None` if they are missing or malformed.
    fn of_image(image: &str) -> Option<Self> {
        let mut image: Value = serde_json::from_str(image).ok()?;
        json::read_value(image.get_mut("config")?.take()).ok()
    }

    /// Returns entrypoint and command. An entrypoint in the request discards the image's command.
    fn command(&self, image: &Self) -> (Vec<String>, Vec<String>) {
        let mut entrypoint = words(&self.entrypoint);
        let mut cmd = words(&self.cmd);
        if cmd.is_empty() && entrypoint.is_empty() {
            cmd = words(&image.cmd);
        }

        if self.entrypoint.is_none() {
            entrypoint = words(&image.entrypoint);
        }
        if entrypoint == [""] {
            entrypoint.clear();
        }
        (entrypoint, cmd)
    }

    /// Returns the time between the stop signal and SIGKILL. A negative `StopTimeout` means "wait forever".
    fn stop_grace(&self) -> Duration {
        let Some(seconds) = self.stop_timeout else {
            return Duration::from_nanos(STOP_GRACE_NANOS_DEFAULT);
        };
        match u64::try_from(seconds) {
            Ok(seconds) => Duration::from_secs(seconds).min(STOP_TIMEOUT_INFINITE),
            Err(_) => STOP_TIMEOUT_INFINITE,
        }
    }
}

fn words(command: &Option<StringOrList>) -> Vec<String> {
    command.clone().map(Vec::from).unwrap_or_default()
}

impl EndpointConfig {
    /// Returns the endpoint in a local network, or in an overlay network.
    pub(crate) fn endpoint(&self, is_local: bool) -> Result<Endpoint, ApiError> {
        self.refuse_unsupported()?;
        let IpamConfig { ipv4, ipv6, .. } = &self.addresses;
        if ipv6.is_set {
            return Err(ApiError::unsupported_with_hint(
                "choosing an IPv6 address",
                "it is derived from the IPv4 address",
            ));
        }

        let chosen = match ipv4.parse() {
            Ok(address) => Some(address),
            Err(_) if ipv4.is_empty() => None,
            Err(_) => return Err(ApiError::invalid(format!("invalid IPv4 address: {ipv4}"))),
        };
        if !is_local && (chosen.is_some() || !self.links.is_empty()) {
            return Err(ApiError::unsupported(
                "a static address or a link in an overlay network",
            ));
        }

        Ok(Endpoint {
            is_local,
            chosen,
            aliases: self.aliases.clone(),
            links: self.links.iter().map(|link| parse_link(link)).collect(),
            interface: 0,
        })
    }

    /// Rejects settings that the default bridge does not support, with Docker's messages.
    pub(crate) fn check_for_bridge(&self) -> Result<(), ApiError> {
        let setting = if !self.aliases.is_empty() {
            "network-scoped alias"
        } else if !self.addresses.ipv4.is_empty() || self.addresses.ipv6.is_set {
            "user specified IP address"
        } else {
            return self.refuse_unsupported();
        };
        Err(ApiError::invalid(format!(
            "{setting} is supported only for containers in user defined networks"
        )))
    }

    /// Rejects link-local addresses and driver options.
    fn refuse_unsupported(&self) -> Result<(), ApiError> {
        if self.addresses.link_local.is_set {
            return Err(needs_engine("--link-local-ip"));
        }
        if self.driver_opts.is_set {
            return Err(needs_engine("--driver-opt"));
        }
        Ok(())
    }
}

/// Parses `CONTAINER[:ALIAS]` into the alias and the container's name.
fn parse_link(link: &str) -> (String, String) {
    let (target, alias) = link.split_once(':').unwrap_or((link, link));
    // `inspect` shows a link as `/container:/own/alias`, and clients send that back.
    (last_segment(alias), last_segment(target))
}

fn last_segment(path: &str) -> String {
    path.rsplit('/').next().unwrap_or_default().to_owned()
}

/// Validates a container name, and strips the leading slash that Docker allows.
pub(crate) fn validate_name(requested: &str) -> Result<String, ApiError> {
    let name = requested.trim_prefix('/');
    let is_valid = name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && (2..=NAME_BYTES_MAX).contains(&name.len())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));

    if !is_valid {
        return Err(ApiError::invalid(format!(
            "Invalid container name ({requested}), only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed"
        )));
    }
    Ok(name.to_owned())
}

fn invalid(error: impl Display) -> ApiError {
    ApiError::invalid(error.to_string())
}

fn invalid_json(error: impl Display) -> ApiError {
    ApiError::invalid(format!("invalid JSON: {error}"))
}

/// Returns the error for a setting that only Docker Engine supports.
fn needs_engine(setting: &str) -> ApiError {
    ApiError::unsupported_with_hint(setting, "it needs a node with Docker Engine")
}
