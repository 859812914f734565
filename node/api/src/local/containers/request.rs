//! Reads the request for a standalone container as Docker Engine does. Pure. Source: Docker Engine API v1.50,
//! `ContainerCreate`; moby, `daemon/create.go` and `daemon/commit.go`, `merge`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use shoal_containers::driver::keeper::{Endpoint, NewContainer, OwnSettings};
use shoal_protocol::json::{self, Unsupported};
use shoal_protocol::spec::container::{CAPABILITY_ALL, Dns, STDIN_ONCE};
use shoal_protocol::spec::validate::validate_standalone;
use shoal_protocol::spec::{ContainerSpec, Healthcheck, Mount, NodeNetwork, STOP_GRACE_NANOS_DEFAULT};

use self::host_config::{HostConfig, without_effect};
use crate::ApiError;

pub(crate) use self::update::read_update;

mod host_config;
mod mounts;
mod port_bindings;
mod update;

#[cfg(test)]
mod tests;

/// Upper bound on a container's name in bytes. Others look it up in the DNS.
const NAME_BYTES_MAX: usize = 253;

/// The grace that stands for none that ends: ten years.
const GRACE_ENDLESS: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// A command, which clients send as a list or as one word.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum Words {
    One(String),
    Many(Vec<String>),
}

impl From<Words> for Vec<String> {
    fn from(words: Words) -> Self {
        match words {
            Words::One(word) => vec![word],
            Words::Many(words) => words,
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
    cmd: Option<Words>,
    entrypoint: Option<Words>,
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

/// A container's wishes for one network. Source: Docker Engine API v1.50, `EndpointSettings`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct EndpointConfig {
    #[serde(rename = "IPAMConfig")]
    addresses: Addresses,
    aliases: Vec<String>,
    links: Vec<String>,
    driver_opts: Unsupported,
    mac_address: Unsupported,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct Addresses {
    #[serde(rename = "IPv4Address")]
    ipv4: String,
    #[serde(rename = "IPv6Address")]
    ipv6: Unsupported,
    #[serde(rename = "LinkLocalIPs")]
    link_local: Unsupported,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Networking {
    endpoints_config: BTreeMap<String, Option<EndpointConfig>>,
}

/// A request for a standalone container.
#[derive(Debug)]
pub(crate) struct Wished {
    config: Config,
    host: HostConfig,
    /// `HostConfig` as the client sent it.
    sent: Map<String, Value>,
    networking: Networking,
}

/// The networks that a request names.
#[derive(Debug, Default)]
pub(crate) struct Named {
    pub(crate) mode: NodeNetwork,
    pub(crate) has_bridge: bool,
    /// All that are not predefined, by name or identifier. The one that leads out is the first.
    pub(crate) networks: Vec<(String, EndpointConfig)>,
}

impl Wished {
    pub(crate) fn read(body: &str) -> Result<Self, ApiError> {
        let mut body: Map<String, Value> =
            serde_json::from_str(body).map_err(|error| ApiError::invalid(format!("invalid JSON: {error}")))?;
        let mut part = |name| json::take(&mut body, name).unwrap_or_else(|| json!({}));
        let host = part("HostConfig");
        let networking = part("NetworkingConfig");
        let invalid = |error: json::JsonError| ApiError::invalid(format!("invalid JSON: {error}"));
        let wished = Self {
            sent: host.as_object().cloned().unwrap_or_default(),
            host: json::read_value(host).map_err(invalid)?,
            networking: json::read_value(networking).map_err(invalid)?,
            config: json::read_value(body.into()).map_err(invalid)?,
        };
        if wished.config.image.is_empty() {
            return Err(ApiError::invalid("config cannot be empty in order to create a container: it needs an Image"));
        }
        wished.host.refuse_unsupported().map(|()| wished)
    }

    pub(crate) fn image(&self) -> &str {
        &self.config.image
    }

    /// Returns the containers whose mounts it gets too, each with whether it may only read them.
    pub(crate) fn volumes_from(&self) -> impl Iterator<Item = (&str, bool)> {
        let read = |text| str::split_once(text, ':').map_or((text, false), |(name, mode)| (name, mode == "ro"));
        self.host.volumes_from.iter().map(String::as_str).map(read)
    }

    /// Returns a text for each setting that has no effect, and without which the container works.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut endpoints = self.networking.endpoints_config.values().flatten();
        let has_mac = self.config.mac_address.is_given || endpoints.any(|endpoint| endpoint.mac_address.is_given);
        let own = [(has_mac, "MacAddress"), (!self.config.domainname.is_empty(), "Domainname")];
        let ignored = own.into_iter().filter(|(is_given, _)| *is_given).map(|(_, name)| name);
        let ignored = ignored.chain(self.host.ignored(&self.sent));
        ignored.map(without_effect).collect()
    }

    pub(crate) fn networks(&self) -> Result<Named, ApiError> {
        let name_of = |name: &str| if matches!(name, "" | "default") { "bridge" } else { name }.to_owned();
        let given = self.networking.endpoints_config.iter();
        let mut given: BTreeMap<_, _> =
            given.map(|(name, endpoint)| (name_of(name), endpoint.clone().unwrap_or_default())).collect();
        let mode = if self.config.network_disabled { "none" } else { &self.host.network_mode };
        if mode.starts_with("container:") {
            return Err(ApiError::meaningless("the network of another container", "connect both to one network"));
        }
        // Without a mode, the networks of the endpoints take the place of the default.
        let first = Some(name_of(mode)).filter(|_| !matches!(mode, "" | "default") || given.is_empty());
        let first = first.map(|first| given.remove_entry(&first).unwrap_or((first, EndpointConfig::default())));
        let mut named = Named::default();
        for (name, mut endpoint) in first.into_iter().chain(given) {
            match NodeNetwork::named(&name) {
                Some(NodeNetwork::Bridge) => endpoint.check_for_bridge().map(|()| named.has_bridge = true)?,
                Some(mode) => named.mode = mode,
                None => {
                    endpoint.links.extend(self.host.links.iter().cloned());
                    named.networks.push((name, endpoint));
                }
            }
        }
        if named.mode != NodeNetwork::Bridge && !named.networks.is_empty() {
            let mode = named.mode.name();
            return Err(ApiError::invalid(format!("a container in the network {mode} cannot be in another one")));
        }
        if named.networks.is_empty() && !self.host.links.is_empty() {
            return Err(ApiError::meaningless("--link in the network bridge", "connect both containers to a network"));
        }
        Ok(named)
    }

    /// Returns the container, without its endpoints. `image` is the configuration of its image, and `inherited` are the
    /// mounts of other containers.
    pub(crate) fn container(
        &self,
        id: String,
        name: String,
        named: &Named,
        image: &str,
        inherited: Vec<Mount>,
    ) -> Result<NewContainer, ApiError> {
        let image =
            serde_json::from_str::<Value>(image).ok().and_then(|mut image| image.get_mut("config").map(Value::take));
        // The driver names what is wrong with an image's own settings.
        let image: Config = image.and_then(|image| json::read_value(image).ok()).unwrap_or_default();
        let config = &self.config;
        let host = &self.host;
        let (entrypoint, cmd) = config.command(&image);
        let exposed: Map<_, _> = image.exposed_ports.into_iter().chain(config.exposed_ports.clone()).collect();
        let labels: BTreeMap<_, _> = image.labels.into_iter().chain(config.labels.clone()).collect();
        let name_of = |variable: &str| variable.split('=').next().map(str::to_owned);
        let own: BTreeSet<_> = config.env.iter().map(|variable| name_of(variable)).collect();
        let of_image = image.env.iter().filter(|variable| !own.contains(&name_of(variable)));
        let shown = json!({
            "Config": {
                "AttachStdin": config.attach_stdin, "AttachStdout": config.attach_stdout,
                "AttachStderr": config.attach_stderr, "Domainname": config.domainname,
                "Entrypoint": Some(&entrypoint).filter(|words| !words.is_empty()),
                "Volumes": Some(&config.volumes).filter(|volumes| !volumes.is_empty()),
                "Env": config.env.iter().chain(of_image).collect::<Vec<_>>(),
                "ExposedPorts": exposed, "StopTimeout": config.stop_timeout,
            },
            "HostConfig": self.sent,
        });
        let spec = ContainerSpec {
            labels: labels.into_iter().chain(config.stdin_once.then(|| (STDIN_ONCE.into(), "true".into()))).collect(),
            // An empty word stands for none, where no word stands for the image's.
            command: if entrypoint.is_empty() { vec![String::new()] } else { entrypoint },
            args: cmd,
            mounts: mounts::mounts(host, config.volumes.keys(), inherited).map_err(ApiError::invalid)?,
            ..self.spec()?
        };
        let limits = host.limits();
        validate_standalone(&spec, &limits).map_err(|error| ApiError::invalid(error.to_string()))?;
        let settings = OwnSettings {
            restart: host.restart().map_err(ApiError::invalid)?,
            removes_itself: host.auto_remove,
            is_privileged: host.privileged,
            has_bridge: named.has_bridge,
            ports: port_bindings::read(host, exposed.keys()).map_err(ApiError::invalid)?,
            tmpfs_options: mounts::further_tmpfs_options(host),
            shown,
        };
        let grace = |seconds| u64::try_from(seconds).map_or(GRACE_ENDLESS, Duration::from_secs).min(GRACE_ENDLESS);
        let stop_grace = config.stop_timeout.map_or(Duration::from_nanos(STOP_GRACE_NANOS_DEFAULT), grace);
        let spec = ContainerSpec { mounts: spec.mounts.iter().map(Mount::cleaned).collect(), ..spec };
        let network = named.mode;
        let log_driver = host.log_driver();
        let endpoints = Vec::new();
        Ok(NewContainer { id, name, spec, network, stop_grace, log_driver, limits, settings, endpoints })
    }

    /// Returns the settings that a task has in the same form.
    fn spec(&self) -> Result<ContainerSpec, ApiError> {
        let config = &self.config;
        let host = &self.host;
        let dns =
            Dns { nameservers: host.dns.clone(), search: host.dns_search.clone(), options: host.dns_options.clone() };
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
            capability_add: if host.privileged { vec![CAPABILITY_ALL.to_owned()] } else { host.cap_add.clone() },
            capability_drop: if host.privileged { Vec::new() } else { host.cap_drop.clone() },
            ulimits: host.ulimits.clone(),
            oom_score_adj: host.oom_score_adj,
            ..ContainerSpec::default()
        })
    }
}

impl Config {
    /// Returns entrypoint and command. An entrypoint of the request does without the image's command.
    fn command(&self, image: &Self) -> (Vec<String>, Vec<String>) {
        let words = |words: &Option<Words>| words.clone().map(Vec::from).unwrap_or_default();
        let own = words(&self.entrypoint);
        let cmd = words(&self.cmd);
        let cmd = if cmd.is_empty() && own.is_empty() { words(&image.cmd) } else { cmd };
        let entrypoint = if self.entrypoint.is_some() { own } else { words(&image.entrypoint) };
        (if entrypoint == [""] { Vec::new() } else { entrypoint }, cmd)
    }
}

impl EndpointConfig {
    /// Returns the membership in a network of this node, or in one of the cluster.
    pub(crate) fn endpoint(&self, is_local: bool) -> Result<Endpoint, ApiError> {
        self.refuse_unsupported()?;
        let Addresses { ipv4, ipv6, .. } = &self.addresses;
        if ipv6.is_given {
            return Err(ApiError::meaningless("choosing an IPv6 address", "it follows from the IPv4 address"));
        }
        let chosen = Some(ipv4).filter(|ipv4| !ipv4.is_empty()).map(|ipv4| ipv4.parse()).transpose();
        let chosen = chosen.map_err(|_| ApiError::invalid(format!("invalid IPv4 address: {ipv4}")))?;
        if !is_local && (chosen.is_some() || !self.links.is_empty()) {
            return Err(ApiError::unsupported("a chosen address or a link in a network of the cluster"));
        }
        // `inspect` shows a link as `/container:/own/alias`, and clients send that back.
        let link = |link: &String| {
            let (target, alias) = link.split_once(':').unwrap_or((link, link));
            let last = |path: &str| path.rsplit('/').next().unwrap_or_default().to_owned();
            (last(alias), last(target))
        };
        let aliases = self.aliases.clone();
        let links = self.links.iter().map(link).collect();
        Ok(Endpoint { is_local, chosen, aliases, links, interface: 0 })
    }

    /// Fails in Docker's words for wishes that the predefined network does not grant.
    pub(crate) fn check_for_bridge(&self) -> Result<(), ApiError> {
        let only =
            |what| Err(ApiError::invalid(format!("{what} is supported only for containers in user defined networks")));
        match self {
            _ if !self.aliases.is_empty() => only("network-scoped alias"),
            _ if !self.addresses.ipv4.is_empty() || self.addresses.ipv6.is_given => only("user specified IP address"),
            _ => self.refuse_unsupported(),
        }
    }

    /// Refuses what would give the interface further addresses, another name or other settings.
    fn refuse_unsupported(&self) -> Result<(), ApiError> {
        let given = [(self.addresses.link_local, "--link-local-ip"), (self.driver_opts, "--driver-opt")];
        let flag = given.into_iter().find(|(setting, _)| setting.is_given);
        flag.map_or(Ok(()), |(_, flag)| Err(ApiError::meaningless(flag, "it needs a node with Docker Engine")))
    }
}

/// Returns a container's name without the slash that Docker allows before it.
pub(crate) fn name(wished: &str) -> Result<String, ApiError> {
    let name = wished.strip_prefix('/').unwrap_or(wished);
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    let begins_well = name.starts_with(|first: char| first.is_ascii_alphanumeric());
    if begins_well && (2..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_plain) {
        return Ok(name.to_owned());
    }
    Err(ApiError::invalid(format!("Invalid container name ({wished}), only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed")))
}
