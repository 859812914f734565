//! Parses the request to create a standalone container as Docker Engine does. Pure. Source: Docker Engine API v1.50,
//! `ContainerCreate`; moby, `daemon/create.go` and `daemon/commit.go`, `merge`.

use std::collections::{BTreeMap, BTreeSet};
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
const STOP_TIMEOUT_INFINITE: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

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
        let mut body: Map<String, Value> = serde_json::from_str(body)
            .map_err(|error| ApiError::invalid(format!("invalid JSON: {error}")))?;
        let mut part = |name| json::take(&mut body, name).unwrap_or_else(|| json!({}));
        let host = part("HostConfig");
        let networking = part("NetworkingConfig");
        let invalid = |error: json::JsonError| ApiError::invalid(format!("invalid JSON: {error}"));
        let requested = Self {
            raw_host_config: host.as_object().cloned().unwrap_or_default(),
            host: json::read_value(host).map_err(invalid)?,
            networking: json::read_value(networking).map_err(invalid)?,
            config: json::read_value(body.into()).map_err(invalid)?,
        };
        if requested.config.image.is_empty() {
            return Err(ApiError::invalid(
                "config cannot be empty in order to create a container: it needs an Image",
            ));
        }
        requested.host.refuse_unsupported().map(|()| requested)
    }

    pub(crate) fn image(&self) -> &str {
        &self.config.image
    }

    /// Returns the containers of `--volumes-from`, each with its read-only flag.
    pub(crate) fn volumes_from(&self) -> impl Iterator<Item = (&str, bool)> {
        let read = |text| {
            str::split_once(text, ':').map_or((text, false), |(name, mode)| (name, mode == "ro"))
        };
        self.host.volumes_from.iter().map(String::as_str).map(read)
    }

    /// Returns a warning for each setting that is ignored because the container works without it.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut endpoints = self.networking.endpoints_config.values().flatten();
        let has_mac =
            self.config.mac_address.is_set || endpoints.any(|endpoint| endpoint.mac_address.is_set);
        let explicit = [
            (has_mac, "MacAddress"),
            (!self.config.domainname.is_empty(), "Domainname"),
        ];
        let ignored = explicit
            .into_iter()
            .filter(|(is_given, _)| *is_given)
            .map(|(_, name)| name);
        let ignored = ignored.chain(self.host.ignored(&self.raw_host_config));
        ignored.map(ignored_warning).collect()
    }

    pub(crate) fn networks(&self) -> Result<RequestedNetworks, ApiError> {
        let name_of = |name: &str| {
            if matches!(name, "" | "default") {
                "bridge"
            } else {
                name
            }
            .to_owned()
        };
        let given = self.networking.endpoints_config.iter();
        let mut given: BTreeMap<_, _> = given
            .map(|(name, endpoint)| (name_of(name), endpoint.clone().unwrap_or_default()))
            .collect();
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
        // Without a mode, the networks of the endpoints replace the default one.
        let first =
            Some(name_of(mode)).filter(|_| !matches!(mode, "" | "default") || given.is_empty());
        let first = first.map(|first| {
            given
                .remove_entry(&first)
                .unwrap_or((first, EndpointConfig::default()))
        });
        let mut requested_networks = RequestedNetworks::default();
        for (name, mut endpoint) in first.into_iter().chain(given) {
            match NodeNetwork::named(&name) {
                Some(NodeNetwork::Bridge) => endpoint
                    .check_for_bridge()
                    .map(|()| requested_networks.has_bridge = true)?,
                Some(mode) => requested_networks.mode = mode,
                None => {
                    endpoint.links.extend(self.host.links.iter().cloned());
                    requested_networks.networks.push((name, endpoint));
                }
            }
        }
        if requested_networks.mode != NodeNetwork::Bridge && !requested_networks.networks.is_empty()
        {
            let mode = requested_networks.mode.name();
            return Err(ApiError::invalid(format!(
                "a container in the network {mode} cannot be in another one"
            )));
        }
        if requested_networks.networks.is_empty() && !self.host.links.is_empty() {
            return Err(ApiError::unsupported_with_hint(
                "--link in the network bridge",
                "connect both containers to a network",
            ));
        }
        Ok(requested_networks)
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
        let image = serde_json::from_str::<Value>(image)
            .ok()
            .and_then(|mut image| image.get_mut("config").map(Value::take));
        // The driver reports errors in the image's configuration.
        let image: Config = image
            .and_then(|image| json::read_value(image).ok())
            .unwrap_or_default();
        let config = &self.config;
        let host = &self.host;
        let (entrypoint, cmd) = config.command(&image);
        if entrypoint.is_empty() && cmd.is_empty() {
            return Err(ApiError::invalid("no command specified"));
        }
        let exposed: Map<_, _> = image
            .exposed_ports
            .into_iter()
            .chain(config.exposed_ports.clone())
            .collect();
        let labels: BTreeMap<_, _> = image
            .labels
            .into_iter()
            .chain(config.labels.clone())
            .collect();
        let name_of = |variable: &str| variable.split('=').next().map(str::to_owned);
        let explicit: BTreeSet<_> = config
            .env
            .iter()
            .map(|variable| name_of(variable))
            .collect();
        let from_image = image
            .env
            .iter()
            .filter(|variable| !explicit.contains(&name_of(variable)));
        let shown = json!({
            "Config": {
                "AttachStdin": config.attach_stdin, "AttachStdout": config.attach_stdout,
                "AttachStderr": config.attach_stderr, "Domainname": config.domainname,
                "Entrypoint": Some(&entrypoint).filter(|words| !words.is_empty()),
                "Volumes": Some(&config.volumes).filter(|volumes| !volumes.is_empty()),
                "Env": config.env.iter().chain(from_image).collect::<Vec<_>>(),
                "ExposedPorts": exposed, "StopTimeout": config.stop_timeout,
            },
            "HostConfig": self.raw_host_config,
        });
        let spec = ContainerSpec {
            labels: labels
                .into_iter()
                .chain(
                    config
                        .stdin_once
                        .then(|| (STDIN_ONCE.into(), "true".into())),
                )
                .collect(),
            // `[""]` means no entrypoint; an empty list would mean the image's.
            command: if entrypoint.is_empty() {
                vec![String::new()]
            } else {
                entrypoint
            },
            args: cmd,
            mounts: mounts::collect(host, config.volumes.keys(), inherited)
                .map_err(ApiError::invalid)?,
            ..self.spec()?
        };
        let limits = host.limits();
        validate_standalone(&spec, &limits)
            .map_err(|error| ApiError::invalid(error.to_string()))?;
        let settings = StandaloneSettings {
            restart: host.restart().map_err(ApiError::invalid)?,
            removes_itself: host.auto_remove,
            is_privileged: host.privileged,
            has_bridge: requested_networks.has_bridge,
            ports: port_bindings::parse(host, exposed.keys()).map_err(ApiError::invalid)?,
            shown,
        };
        let grace = |seconds| {
            u64::try_from(seconds)
                .map_or(STOP_TIMEOUT_INFINITE, Duration::from_secs)
                .min(STOP_TIMEOUT_INFINITE)
        };
        let stop_grace = config
            .stop_timeout
            .map_or(Duration::from_nanos(STOP_GRACE_NANOS_DEFAULT), grace);
        let spec = ContainerSpec {
            mounts: spec.mounts.iter().map(Mount::cleaned).collect(),
            ..spec
        };
        let network = requested_networks.mode;
        let log_driver = host.log_driver();
        let endpoints = Vec::new();
        Ok(NewContainer {
            id,
            name,
            spec,
            network,
            stop_grace,
            log_driver,
            limits,
            settings,
            endpoints,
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
            capability_add: if host.privileged {
                vec![CAPABILITY_ALL.to_owned()]
            } else {
                host.cap_add.clone()
            },
            capability_drop: if host.privileged {
                Vec::new()
            } else {
                host.cap_drop.clone()
            },
            ulimits: host.ulimits.clone(),
            oom_score_adj: host.oom_score_adj,
            privileged: host.privileged,
            devices: host.devices.clone(),
            ..ContainerSpec::default()
        })
    }
}

impl Config {
    /// Returns entrypoint and command. An entrypoint in the request discards the image's command.
    fn command(&self, image: &Self) -> (Vec<String>, Vec<String>) {
        let words = |words: &Option<StringOrList>| words.clone().map(Vec::from).unwrap_or_default();
        let explicit = words(&self.entrypoint);
        let cmd = words(&self.cmd);
        let cmd = if cmd.is_empty() && explicit.is_empty() {
            words(&image.cmd)
        } else {
            cmd
        };
        let entrypoint = if self.entrypoint.is_some() {
            explicit
        } else {
            words(&image.entrypoint)
        };
        (
            if entrypoint == [""] {
                Vec::new()
            } else {
                entrypoint
            },
            cmd,
        )
    }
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
        let chosen = Some(ipv4)
            .filter(|ipv4| !ipv4.is_empty())
            .map(|ipv4| ipv4.parse())
            .transpose();
        let chosen =
            chosen.map_err(|_| ApiError::invalid(format!("invalid IPv4 address: {ipv4}")))?;
        if !is_local && (chosen.is_some() || !self.links.is_empty()) {
            return Err(ApiError::unsupported(
                "a static address or a link in an overlay network",
            ));
        }
        // `inspect` shows a link as `/container:/own/alias`, and clients send that back.
        let link = |link: &String| {
            let (target, alias) = link.split_once(':').unwrap_or((link, link));
            let last = |path: &str| path.rsplit('/').next().unwrap_or_default().to_owned();
            (last(alias), last(target))
        };
        let aliases = self.aliases.clone();
        let links = self.links.iter().map(link).collect();
        Ok(Endpoint {
            is_local,
            chosen,
            aliases,
            links,
            interface: 0,
        })
    }

    /// Rejects settings that the default bridge does not support, with Docker's messages.
    pub(crate) fn check_for_bridge(&self) -> Result<(), ApiError> {
        let only = |what| {
            Err(ApiError::invalid(format!(
                "{what} is supported only for containers in user defined networks"
            )))
        };
        match self {
            _ if !self.aliases.is_empty() => only("network-scoped alias"),
            _ if !self.addresses.ipv4.is_empty() || self.addresses.ipv6.is_set => {
                only("user specified IP address")
            }
            _ => self.refuse_unsupported(),
        }
    }

    /// Rejects link-local addresses and driver options.
    fn refuse_unsupported(&self) -> Result<(), ApiError> {
        let given = [
            (self.addresses.link_local, "--link-local-ip"),
            (self.driver_opts, "--driver-opt"),
        ];
        let flag = given.into_iter().find(|(setting, _)| setting.is_set);
        flag.map_or(Ok(()), |(_, flag)| {
            Err(ApiError::unsupported_with_hint(
                flag,
                "it needs a node with Docker Engine",
            ))
        })
    }
}

/// Validates a container name, and strips the leading slash that Docker allows.
pub(crate) fn validate_name(requested: &str) -> Result<String, ApiError> {
    let name = requested.strip_prefix('/').unwrap_or(requested);
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    let starts_alphanumeric = name.starts_with(|first: char| first.is_ascii_alphanumeric());
    if starts_alphanumeric
        && (2..=NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(is_plain)
    {
        return Ok(name.to_owned());
    }
    Err(ApiError::invalid(format!(
        "Invalid container name ({requested}), only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed"
    )))
}
