//! A service of a project. Source: compose-spec, `05-services.md` and `build.md`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::LazyLock;

use serde::Deserialize;
use serde::de::IgnoredAny;
use shoal_protocol::json;
use shoal_protocol::spec::mount::Propagation;
use shoal_protocol::spec::{Isolation, PublishMode, Transport};

use super::deploy::DeviceRequest;
use super::scalars::{Duration, Size};
use super::{Deploy, Labels, Unsupported};
use crate::legacy::Legacy;
use crate::stack::Condition;

/// Variables by name. One without a value is set neither in the file nor in the environment.
pub(crate) type Variables = BTreeMap<String, Option<String>>;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Service {
    pub(crate) image: Option<String>,
    pub(crate) build: Option<Build>,
    pub(crate) platform: Option<String>,
    pub(crate) pull_policy: String,

    pub(crate) entrypoint: Option<Vec<String>>,
    pub(crate) command: Option<Vec<String>>,
    pub(crate) environment: Variables,
    pub(crate) labels: Labels,
    pub(crate) working_dir: String,
    pub(crate) user: String,
    pub(crate) group_add: Vec<String>,
    pub(crate) init: Option<bool>,
    pub(crate) tty: bool,
    pub(crate) stdin_open: bool,
    pub(crate) stop_signal: String,
    pub(crate) stop_grace_period: Option<Duration>,
    pub(crate) healthcheck: Option<Healthcheck>,
    pub(crate) logging: Option<Logging>,

    pub(crate) volumes: Vec<Mount>,
    pub(crate) tmpfs: Vec<String>,
    pub(crate) shm_size: Option<String>,
    pub(crate) read_only: bool,
    pub(crate) secrets: Vec<Reference>,
    pub(crate) configs: Vec<Reference>,

    pub(crate) network_mode: String,
    pub(crate) networks: BTreeMap<String, Attachment>,
    pub(crate) ports: Vec<Port>,
    pub(crate) expose: Vec<String>,
    pub(crate) hostname: String,
    pub(crate) container_name: Option<String>,
    pub(crate) links: Vec<String>,
    /// Each as `NAME:ADDRESS`.
    pub(crate) extra_hosts: Vec<String>,
    pub(crate) dns: Vec<String>,
    pub(crate) dns_search: Vec<String>,
    pub(crate) dns_opt: Vec<String>,

    pub(crate) privileged: bool,
    pub(crate) cap_add: Vec<String>,
    pub(crate) cap_drop: Vec<String>,
    pub(crate) security_opt: Vec<String>,
    pub(crate) credential_spec: json::Unsupported,
    pub(crate) devices: Vec<Device>,
    pub(crate) gpus: Vec<DeviceRequest>,
    pub(crate) runtime: String,
    pub(crate) pid: String,
    pub(crate) ipc: String,
    pub(crate) isolation: Isolation,
    pub(crate) sysctls: Labels,

    pub(crate) cpus: Option<String>,
    pub(crate) cpu_quota: Option<i64>,
    pub(crate) cpu_period: Option<i64>,
    pub(crate) mem_limit: Option<Size>,
    /// A size or a number, as it is written.
    pub(crate) memswap_limit: Option<serde_json::Value>,
    pub(crate) mem_reservation: Option<Size>,
    /// A negative number means no limit.
    pub(crate) pids_limit: Option<i64>,
    pub(crate) oom_score_adj: i32,
    pub(crate) ulimits: BTreeMap<String, Ulimit>,

    pub(crate) depends_on: DependsOn,
    pub(crate) restart: String,
    pub(crate) scale: Option<u64>,
    pub(crate) deploy: Option<Deploy>,

    #[serde(skip)]
    pub(crate) unsupported: Vec<Unsupported>,
    /// How `docker stack` interprets its variables and commands.
    #[serde(skip)]
    pub(crate) legacy: Legacy,
    /// For a step of `pre_start`, the key of the service that it precedes.
    #[serde(skip)]
    pub(crate) step_of: Option<String>,
}

impl Service {
    /// Returns the `deploy` section, or an empty one if there is none.
    pub(crate) fn deploy(&self) -> &Deploy {
        static EMPTY: LazyLock<Deploy> = LazyLock::new(Deploy::default);
        self.deploy.as_ref().unwrap_or(&EMPTY)
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Build {
    pub(crate) context: String,
    pub(crate) dockerfile: Option<String>,
    pub(crate) dockerfile_inline: Option<String>,
    pub(crate) args: Variables,
    pub(crate) labels: Labels,
    pub(crate) additional_contexts: Labels,
    pub(crate) target: Option<String>,
    pub(crate) network: Option<String>,
    pub(crate) platforms: Vec<String>,
    pub(crate) cache_from: Vec<String>,
    pub(crate) extra_hosts: Vec<String>,
    /// Paths of keys or sockets by ID. An empty one means the user's agent.
    pub(crate) ssh: Labels,
    pub(crate) tags: Vec<String>,
    pub(crate) secrets: Vec<Reference>,
    pub(crate) no_cache: bool,
    pub(crate) pull: bool,
    #[serde(skip)]
    pub(crate) unknown_keys: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Healthcheck {
    pub(crate) test: Vec<String>,
    pub(crate) timeout: Duration,
    pub(crate) interval: Duration,
    pub(crate) retries: u64,
    pub(crate) start_period: Duration,
    pub(crate) start_interval: Duration,
    pub(crate) disable: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Logging {
    pub(crate) driver: String,
    pub(crate) options: Labels,
}

/// An entry of `volumes`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Mount {
    #[serde(rename = "type")]
    pub(crate) kind: String,
    pub(crate) source: String,
    pub(crate) target: String,
    pub(crate) read_only: bool,
    pub(crate) consistency: String,
    pub(crate) bind: Option<BindOptions>,
    pub(crate) volume: Option<VolumeOptions>,
    pub(crate) tmpfs: Option<TmpfsOptions>,
    pub(crate) image: Option<IgnoredAny>,
    pub(crate) cluster: Option<IgnoredAny>,
    /// See [`crate::tree::WRITTEN_SOURCE`].
    #[serde(rename = "#source")]
    pub(crate) written_source: String,
    /// See [`crate::tree::SHORT_SYNTAX`].
    #[serde(rename = "#short")]
    pub(crate) is_short_syntax: bool,
    /// See [`crate::tree::READ_WRITE`].
    #[serde(rename = "#rw")]
    pub(crate) is_read_write: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct BindOptions {
    pub(crate) propagation: Propagation,
    pub(crate) create_host_path: Option<bool>,
    pub(crate) recursive: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct VolumeOptions {
    pub(crate) nocopy: bool,
    pub(crate) subpath: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct TmpfsOptions {
    /// In bytes.
    pub(crate) size: u64,
    pub(crate) mode: u32,
}

/// A service's reference to a secret or config.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Reference {
    pub(crate) source: String,
    pub(crate) target: Option<String>,
    pub(crate) uid: Option<String>,
    pub(crate) gid: Option<String>,
    pub(crate) mode: Option<i64>,
}

/// The settings of a service in one network.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Attachment {
    pub(crate) aliases: Vec<String>,
    pub(crate) driver_opts: Labels,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Port {
    pub(crate) target: u16,
    /// `None` if the cluster chooses a number.
    pub(crate) published: Option<u16>,
    pub(crate) protocol: Transport,
    pub(crate) mode: PublishMode,
    /// `None` means all addresses.
    pub(crate) host_ip: Option<IpAddr>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Device {
    pub(crate) source: String,
    pub(crate) target: String,
    pub(crate) permissions: String,
}

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(untagged, expecting = "expected a number, or both soft and hard")]
pub(crate) enum Ulimit {
    Both(i64),
    Each { soft: i64, hard: i64 },
}

#[derive(Debug, Deserialize)]
#[serde(untagged)]
pub(crate) enum DependsOn {
    /// The short syntax, which only orders services.
    Keys(Vec<String>),
    Conditions(BTreeMap<String, Dependency>),
}

impl Default for DependsOn {
    fn default() -> Self {
        Self::Keys(Vec::new())
    }
}

impl DependsOn {
    /// Returns the keys of the services, each with its settings if the long syntax is used.
    pub(crate) fn entries(&self) -> Vec<(&str, Option<&Dependency>)> {
        match self {
            Self::Keys(keys) => keys.iter().map(|key| (key.as_str(), None)).collect(),
            Self::Conditions(conditions) => conditions
                .iter()
                .map(|(key, settings)| (key.as_str(), Some(settings)))
                .collect(),
        }
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Dependency {
    pub(crate) condition: Condition,
    pub(crate) required: Option<bool>,
}
