//! The keys of Compose files, in the order in which Docker's client prints them.
//!
//! Source: docker/cli, `config_schema_v3.13.json` and `compose/types`; the rest of the keys is from compose-spec,
//! `schema/compose-spec.json`.

use Kind::{
    Any, Bool, Bytes, Command, Duration, Environment, External, Files, Hosts, Ignored, Labels, Mounts, Named, Networks,
    Number, Object, Objects, Options, Order, Ports, Ratio, Refused, Size, Test, Text, Texts, TextsOrNumbers,
    TextsOrOne, Ulimits, Whole, Word,
};

/// What is expected under a key, and thereby the forms that it may have.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Kind {
    Text,
    /// One of these texts.
    Word(&'static [&'static str]),
    /// A text that may also be written as a number.
    Number,
    Bool,
    Whole,
    Ratio,
    Duration,
    Size,
    /// A size that is printed as a number.
    Bytes,
    Texts,
    TextsOrOne,
    TextsOrNumbers,
    /// Words, or a text that is split as a shell does.
    Command,
    /// Words, or a command for the container's shell.
    Test,
    /// `NAME=VALUE` as a list or a mapping.
    Labels,
    /// Same, but a name without a value takes that of the environment.
    Environment,
    /// A mapping to texts and numbers.
    Options,
    Hosts,
    Ports,
    Mounts,
    /// Secrets or configs of a service.
    Files,
    Networks,
    Ulimits,
    /// `true`, or the older form with a name.
    External,
    /// A service's `depends_on`.
    Order,
    Object(&'static [Field]),
    /// A list of objects.
    Objects(&'static [Field]),
    /// Objects by name; an empty one may be left out.
    Named(&'static [Field]),
    /// Anything, kept as it is.
    Any,
    /// Has no effect in a cluster, so a warning names it.
    Ignored,
    /// Would be missed, so the file is refused with this reason.
    Refused(&'static str),
}

/// A key of an object.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Field {
    pub(crate) name: &'static str,
    pub(crate) kind: Kind,
    /// True if zero says something else than a missing value.
    pub(crate) keeps_zero: bool,
}

const fn field(name: &'static str, kind: Kind) -> Field {
    Field { name, kind, keeps_zero: false }
}

const fn kept(name: &'static str, kind: Kind) -> Field {
    Field { name, kind, keeps_zero: true }
}

/// A whole file.
pub(crate) const FILE: &[Field] = &[
    field("version", Any),
    field("services", Named(SERVICE)),
    field("networks", Named(NETWORK)),
    field("volumes", Named(VOLUME)),
    field("secrets", Named(FILE_OBJECT)),
    field("configs", Named(FILE_OBJECT)),
    field("name", Any),
    field("include", Any),
    field("models", Refused("language models are not run by a cluster: leave them out")),
];

const RESOURCES: &str = "set limits with deploy.resources";

/// A service of a file.
pub(crate) const SERVICE: &[Field] = &[
    field("build", Object(BUILD)),
    field("cap_add", Texts),
    field("cap_drop", Texts),
    field("cgroupns_mode", Text),
    field("cgroup_parent", Text),
    field("command", Command),
    field("configs", Files),
    field("container_name", Text),
    field("credential_spec", Object(CREDENTIALS)),
    field("depends_on", Order),
    field("deploy", Object(DEPLOY)),
    field("devices", Any),
    field("dns", TextsOrOne),
    field("dns_search", TextsOrOne),
    field("domainname", Text),
    field("entrypoint", Command),
    field("environment", Environment),
    field("env_file", Any),
    field("expose", TextsOrNumbers),
    field("external_links", Texts),
    field("extra_hosts", Hosts),
    field("hostname", Text),
    kept("healthcheck", Object(HEALTHCHECK)),
    field("image", Text),
    kept("init", Bool),
    field("ipc", Text),
    field("isolation", Text),
    field("labels", Labels),
    field("links", Texts),
    kept("logging", Object(LOGGING)),
    field("mac_address", Text),
    field("network_mode", Text),
    field("networks", Networks),
    field("pid", Text),
    field("ports", Ports),
    field("privileged", Bool),
    field("read_only", Bool),
    field("restart", Text),
    field("secrets", Files),
    field("security_opt", Texts),
    field("shm_size", Number),
    field("stdin_open", Bool),
    kept("stop_grace_period", Duration),
    field("stop_signal", Text),
    field("sysctls", Labels),
    field("tmpfs", TextsOrOne),
    field("tty", Bool),
    field("ulimits", Ulimits),
    field("user", Text),
    field("userns_mode", Text),
    field("volumes", Mounts),
    field("working_dir", Text),
    // Docker's client does not know those below, or refuses them.
    field("cpus", Number),
    field("dns_opt", Texts),
    field("group_add", TextsOrNumbers),
    field("mem_limit", Size),
    field("mem_reservation", Size),
    field("pids_limit", Whole),
    kept("scale", Whole),
    field("profiles", Texts),
    field("extends", Any),
    field("label_file", Ignored),
    field("oom_score_adj", Ignored),
    field("annotations", Ignored),
    field("attach", Ignored),
    field("blkio_config", Ignored),
    field("cgroup", Ignored),
    field("cpu_count", Ignored),
    field("cpu_percent", Ignored),
    field("cpu_period", Ignored),
    field("cpu_rt_period", Ignored),
    field("cpu_rt_runtime", Ignored),
    field("develop", Ignored),
    field("device_cgroup_rules", Ignored),
    field("mem_swappiness", Ignored),
    field("oom_kill_disable", Ignored),
    field("platform", Ignored),
    field("pull_policy", Ignored),
    field("pull_refresh_after", Ignored),
    field("runtime", Ignored),
    field("storage_opt", Ignored),
    field("uts", Ignored),
    field("cpu_shares", Ignored),
    field("memswap_limit", Ignored),
    field("cpu_quota", Refused(RESOURCES)),
    field("cpuset", Refused(RESOURCES)),
    field("gpus", Refused("reserve them with deploy.resources.reservations.generic_resources")),
    field("models", Refused("language models are not run by a cluster: leave them out")),
    field("provider", Refused("a cluster only runs containers: give the service an image")),
    field("post_start", Refused("a cluster runs no hooks: put the command into the image's entrypoint")),
    field("pre_start", Refused("a cluster runs no hooks: put the command into the image's entrypoint")),
    field("pre_stop", Refused("a cluster runs no hooks: handle the stop signal in the program")),
    field("use_api_socket", Refused("mount the socket with volumes")),
    field("volume_driver", Refused("define the volume under the top-level volumes, and name its driver there")),
    field("volumes_from", Refused("define a volume under the top-level volumes, and mount it in both services")),
];

const BUILD: &[Field] = &[
    field("context", Text),
    field("dockerfile", Text),
    field("args", Environment),
    field("labels", Labels),
    field("cache_from", TextsOrOne),
    field("extra_hosts", Hosts),
    field("network", Text),
    field("target", Text),
];

const CREDENTIALS: &[Field] = &[field("config", Text), field("file", Text), field("registry", Text)];

const HEALTHCHECK: &[Field] = &[
    field("test", Test),
    kept("timeout", Duration),
    kept("interval", Duration),
    kept("retries", Whole),
    kept("start_period", Duration),
    kept("start_interval", Duration),
    field("disable", Bool),
];

const LOGGING: &[Field] = &[field("driver", Text), field("options", Options)];

const DEPLOY: &[Field] = &[
    field("mode", Text),
    kept("replicas", Whole),
    field("labels", Labels),
    kept("update_config", Object(UPDATE)),
    kept("rollback_config", Object(UPDATE)),
    field("resources", Object(&[kept("limits", Object(LIMITS)), kept("reservations", Object(RESERVATIONS))])),
    kept("restart_policy", Object(RESTART)),
    field("placement", Object(PLACEMENT)),
    field("endpoint_mode", Text),
];

const UPDATE: &[Field] = &[
    kept("parallelism", Whole),
    field("delay", Duration),
    field("failure_action", Word(&["pause", "continue", "rollback"])),
    field("monitor", Duration),
    field("max_failure_ratio", Ratio),
    field("order", Word(&["start-first", "stop-first"])),
];

const LIMITS: &[Field] = &[field("cpus", Number), field("memory", Size), field("pids", Whole)];

const RESERVATIONS: &[Field] = &[
    field("cpus", Number),
    field("memory", Size),
    field("generic_resources", Objects(&[kept("discrete_resource_spec", Object(DISCRETE))])),
    field("devices", Refused("reserve devices with generic_resources")),
];

const DISCRETE: &[Field] = &[kept("kind", Text), kept("value", Whole)];

const RESTART: &[Field] = &[
    field("condition", Word(&["none", "on-failure", "any"])),
    kept("delay", Duration),
    kept("max_attempts", Whole),
    kept("window", Duration),
];

const PLACEMENT: &[Field] = &[
    field("constraints", Texts),
    field("preferences", Objects(&[field("spread", Text)])),
    field("max_replicas_per_node", Whole),
];

/// A service in a network.
pub(crate) const ATTACHMENT: &[Field] = &[
    field("aliases", Texts),
    field("driver_opts", Options),
    field("ipv4_address", Text),
    field("ipv6_address", Text),
    field("gw_priority", Ignored),
    field("interface_name", Ignored),
    field("link_local_ips", Ignored),
    field("mac_address", Ignored),
    field("priority", Ignored),
];

/// The long form of a published port.
pub(crate) const PORT: &[Field] = &[
    field("mode", Text),
    field("target", Whole),
    field("published", Whole),
    field("protocol", Text),
    field("name", Ignored),
    field("app_protocol", Ignored),
    field("host_ip", Any),
];

/// The long form of a mount.
pub(crate) const MOUNT: &[Field] = &[
    field("type", Text),
    field("source", Text),
    field("target", Text),
    field("read_only", Bool),
    field("consistency", Text),
    kept(
        "bind",
        Object(&[
            field("propagation", Word(&["private", "rprivate", "shared", "rshared", "slave", "rslave"])),
            field("create_host_path", Ignored),
            field("selinux", Ignored),
            field("recursive", Ignored),
        ]),
    ),
    kept("volume", Object(&[field("nocopy", Bool), field("subpath", Text), field("labels", Ignored)])),
    kept("image", Object(&[field("subpath", Text)])),
    kept("tmpfs", Object(&[field("size", Bytes), field("mode", Ignored)])),
    kept("cluster", Object(&[])),
];

/// The long form of a secret or config of a service.
pub(crate) const REFERENCE: &[Field] =
    &[field("source", Text), field("target", Text), field("uid", Number), field("gid", Number), kept("mode", Whole)];

/// The long form of a ulimit.
pub(crate) const ULIMIT: &[Field] = &[kept("soft", Whole), kept("hard", Whole)];

const NETWORK: &[Field] = &[
    field("name", Text),
    field("driver", Text),
    field("driver_opts", Options),
    field("ipam", Object(&[field("driver", Text), field("config", Objects(SUBNET)), field("options", Ignored)])),
    field("external", External),
    field("internal", Bool),
    field("attachable", Bool),
    field("labels", Labels),
    kept("enable_ipv4", Bool),
    field("enable_ipv6", Bool),
];

const SUBNET: &[Field] = &[
    field("subnet", Text),
    field("ip_range", Text),
    field("gateway", Text),
    field("aux_addresses", Refused("addresses for other devices are not supported: leave them out of ip_range")),
];

const VOLUME: &[Field] = &[
    field("name", Text),
    field("driver", Text),
    field("driver_opts", Options),
    field("external", External),
    field("labels", Labels),
];

/// A secret or config.
const FILE_OBJECT: &[Field] = &[
    field("name", Text),
    field("file", Text),
    field("external", External),
    field("labels", Labels),
    field("driver", Text),
    field("driver_opts", Options),
    field("template_driver", Text),
    field("content", Text),
    field("environment", Text),
];

/// Keys of services that Docker's client names in a warning: they have no effect in a cluster.
pub(crate) const UNSUPPORTED: &[&str] = &[
    "build",
    "cgroup_parent",
    "cgroupns_mode",
    "devices",
    "domainname",
    "external_links",
    "ipc",
    "links",
    "mac_address",
    "network_mode",
    "pid",
    "privileged",
    "security_opt",
    "shm_size",
    "tmpfs",
    "userns_mode",
];

/// Keys of services that are not needed, with the reason.
pub(crate) const DEPRECATED: &[(&str, &str)] = &[
    ("container_name", "containers are named after their service and slot"),
    ("expose", "services in the same network reach all ports of each other"),
];
