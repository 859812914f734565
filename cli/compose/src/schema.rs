//! The schema of Compose files: their keys, in the order in which Docker's client prints them.
//!
//! Source: docker/cli, `config_schema_v3.13.json` and `compose/types`; the rest of the keys is from compose-spec,
//! `schema/compose-spec.json`.

use Kind::{
    Any, Bool, Bytes, Command, Count, DependsOn, Devices, Duration, Environment, External,
    FileMode, Gpus, HealthTest, Hosts, Integer, Labels, Mounts, Named, Networks, Object, Objects,
    OneOf, Options, Ports, Ratio, Shorthand, Shorthands, Size, Text, TextOrNumber, Texts,
    TextsOrNumbers, TextsOrOne, Ulimits,
};

/// The type of a value, which determines the forms in which it may be written.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Kind {
    Text,
    /// One of these strings.
    OneOf(&'static [&'static str]),
    /// A string that may also be written as a number.
    TextOrNumber,
    Bool,
    Integer,
    /// Permission bits, which are octal when written as a string.
    FileMode,
    Ratio,
    Duration,
    Size,
    /// A size that is printed as a number.
    Bytes,
    Texts,
    TextsOrOne,
    TextsOrNumbers,
    /// A list of words, or a string that is split as a shell would split it.
    Command,
    /// A list of words, or a command for the container's shell.
    HealthTest,
    /// `NAME=VALUE` as a list or a mapping.
    Labels,
    /// Like `Labels`, but a name without a value takes its value from the environment.
    Environment,
    /// A mapping to strings and numbers.
    Options,
    Hosts,
    Ports,
    Mounts,
    Devices,
    /// `all`, or a list of requests for devices.
    Gpus,
    /// A whole number, or `all`, which becomes -1.
    Count,
    Networks,
    Ulimits,
    /// `true`, or the older form with a name.
    External,
    /// A service's `depends_on`.
    DependsOn,
    Object(&'static [Field]),
    /// A list of objects.
    Objects(&'static [Field]),
    /// Objects by name. The body of an empty one may be omitted.
    Named(&'static [Field]),
    /// Any value, kept unchanged.
    Any,
    /// An object, or a string that is the value of its first field.
    Shorthand(&'static [Field]),
    /// A `Shorthand`, or a list of them.
    Shorthands(&'static [Field]),
}

impl Kind {
    /// Returns the fields of the objects that a value consists of.
    pub(crate) fn fields(&self) -> &'static [Field] {
        match self {
            Object(fields) | Objects(fields) | Named(fields) | Shorthand(fields)
            | Shorthands(fields) => fields,
            DependsOn => DEPENDENCY,
            Devices => DEVICE,
            Gpus => DEVICE_REQUEST,
            Mounts => MOUNT,
            Networks => ATTACHMENT,
            Ports => PORT,
            Ulimits => ULIMIT,
            _ => &[],
        }
    }

    /// Reports whether a value is a mapping from user-defined names to objects.
    pub(crate) fn is_keyed(&self) -> bool {
        matches!(self, Named(_) | DependsOn | Networks | Ulimits)
    }
}

/// What a deployment does with a key.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Support {
    /// The key works, or a cluster has no need for it.
    Supported,
    /// These values work. Any other is refused with this remedy.
    Only(&'static [&'static str], &'static str),
    /// The key has no effect, which is harmless: it neither confines the container nor does a program need it. A warning
    /// gives this remedy.
    Ignored(&'static str),
    /// The file is refused with this remedy.
    Refused(&'static str),
}

/// A key of an object.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Field {
    pub(crate) name: &'static str,
    pub(crate) kind: Kind,
    /// True if a zero or empty value differs from a missing one.
    pub(crate) keeps_zero: bool,
    pub(crate) support: Support,
}

pub(crate) fn find<'a>(fields: &'a [Field], name: &str) -> Option<&'a Field> {
    fields.iter().find(|field| field.name == name)
}

const fn field(name: &'static str, kind: Kind) -> Field {
    Field {
        name,
        kind,
        keeps_zero: false,
        support: Support::Supported,
    }
}

const fn with_zero(name: &'static str, kind: Kind) -> Field {
    Field {
        keeps_zero: true,
        ..field(name, kind)
    }
}

const fn ignored(name: &'static str, kind: Kind, remedy: &'static str) -> Field {
    Field {
        support: Support::Ignored(remedy),
        ..field(name, kind)
    }
}

const fn only(name: &'static str, values: &'static [&'static str], remedy: &'static str) -> Field {
    Field {
        support: Support::Only(values, remedy),
        ..field(name, Text)
    }
}

const fn refused(name: &'static str, kind: Kind, remedy: &'static str) -> Field {
    Field {
        support: Support::Refused(remedy),
        ..field(name, kind)
    }
}

/// A whole file.
pub(crate) const FILE: &[Field] = &[
    field("version", TextOrNumber),
    field("services", Named(SERVICE)),
    field("networks", Named(NETWORK)),
    field("volumes", Named(VOLUME)),
    field("secrets", Named(FILE_OBJECT)),
    field("configs", Named(FILE_OBJECT)),
    field("name", Any),
    field("include", Shorthands(INCLUDE)),
    field("models", Any),
];

const INCLUDE: &[Field] = &[
    field("path", TextsOrOne),
    field("env_file", TextsOrOne),
    field("project_directory", Text),
];

const RESOURCES: &str = "set limits with deploy.resources";
const LIMITS_ONLY: &str =
    "only CPUs, memory and processes can be limited; use deploy.resources, and remove the key";
const NO_SHARING: &str = "a task can share a namespace only with its node; write 'host', or run both programs in one container";
const OWN_CGROUPS: &str = "a task sees only its own cgroups; remove the key, and mount /sys/fs/cgroup to read those of the node";
const ADDRESSES: &str = "the cluster assigns addresses; remove the key, and use the service's name wherever the address appears";
const INTERFACES: &str = "the cluster names and orders a task's interfaces; remove the key";
const MAC_ADDRESSES: &str = "the cluster assigns MAC addresses; remove the key, or use 'network_mode: host' for those of the node";

/// A service of a file.
pub(crate) const SERVICE: &[Field] = &[
    with_zero("build", Shorthand(BUILD)),
    field("cap_add", Texts),
    field("cap_drop", Texts),
    only("cgroupns_mode", &["private"], OWN_CGROUPS),
    refused("cgroup_parent", Text, LIMITS_ONLY),
    with_zero("command", Command),
    field("configs", Shorthands(REFERENCE)),
    field("container_name", Text),
    field("credential_spec", Object(CREDENTIALS)),
    field("depends_on", DependsOn),
    field("deploy", Object(DEPLOY)),
    field("devices", Devices),
    field("dns", TextsOrOne),
    field("dns_search", TextsOrOne),
    refused(
        "domainname",
        Text,
        "remove it, and write the full name as hostname, such as mail.example.com",
    ),
    with_zero("entrypoint", Command),
    field("environment", Environment),
    field("env_file", Shorthands(ENV_FILE)),
    field("expose", TextsOrNumbers),
    refused(
        "external_links",
        Texts,
        "join the network of the other service, and call it by its name",
    ),
    field("extra_hosts", Hosts),
    field("hostname", Text),
    with_zero("healthcheck", Object(HEALTHCHECK)),
    field("image", Text),
    with_zero("init", Bool),
    only("ipc", &["host", "private", "shareable"], NO_SHARING),
    field("isolation", Text),
    field("labels", Labels),
    field("links", Texts),
    with_zero("logging", Object(LOGGING)),
    refused("mac_address", Text, MAC_ADDRESSES),
    field("network_mode", Text),
    field("networks", Networks),
    only("pid", &["host", "private"], NO_SHARING),
    field("ports", Ports),
    field("privileged", Bool),
    field("read_only", Bool),
    field("restart", Text),
    field("secrets", Shorthands(REFERENCE)),
    field("security_opt", Texts),
    field("shm_size", TextOrNumber),
    field("stdin_open", Bool),
    with_zero("stop_grace_period", Duration),
    field("stop_signal", Text),
    field("sysctls", Labels),
    field("tmpfs", TextsOrOne),
    field("tty", Bool),
    field("ulimits", Ulimits),
    field("user", Text),
    only(
        "userns_mode",
        &["host"],
        "tasks have the users of their node; remove the key",
    ),
    field("volumes", Mounts),
    field("working_dir", Text),
    // Docker's client does not know the keys below, or refuses them.
    field("cpus", TextOrNumber),
    field("dns_opt", Texts),
    field("group_add", TextsOrNumbers),
    field("mem_limit", Size),
    field("mem_reservation", Size),
    field("pids_limit", Integer),
    with_zero("scale", Integer),
    field("profiles", Texts),
    field(
        "extends",
        Shorthand(&[field("service", Text), field("file", Text)]),
    ),
    field("label_file", TextsOrOne),
    field("oom_score_adj", Integer),
    ignored("annotations", Labels, "use labels"),
    field("attach", Any),
    refused("blkio_config", Any, LIMITS_ONLY),
    only("cgroup", &["private"], OWN_CGROUPS),
    ignored("cpu_count", Any, LIMITS_ONLY),
    ignored("cpu_percent", Any, LIMITS_ONLY),
    field("cpu_period", Integer),
    refused("cpu_rt_period", Any, LIMITS_ONLY),
    refused("cpu_rt_runtime", Any, LIMITS_ONLY),
    field("develop", Any),
    refused("device_cgroup_rules", Any, "list the devices under devices"),
    ignored("mem_swappiness", Any, LIMITS_ONLY),
    ignored("oom_kill_disable", Any, LIMITS_ONLY),
    field("platform", Text),
    field("pull_policy", Text),
    field("pull_refresh_after", Any),
    only(
        "runtime",
        &["runc", "io.containerd.runc.v2", "nvidia"],
        "tasks have the default runtime of their node, and no sandbox besides; remove the key to accept that",
    ),
    refused("storage_opt", Any, LIMITS_ONLY),
    only(
        "uts",
        &["private"],
        "a task has a host name of its own; replace the key with hostname: '{{.Node.Hostname}}'",
    ),
    ignored("cpu_shares", Any, LIMITS_ONLY),
    field("memswap_limit", Any),
    field("cpu_quota", Integer),
    refused("cpuset", Any, RESOURCES),
    field("gpus", Gpus),
    refused(
        "models",
        Any,
        "language models are not run by a cluster: leave them out",
    ),
    refused(
        "provider",
        Any,
        "a cluster only runs containers: give the service an image",
    ),
    refused(
        "post_start",
        Any,
        "a cluster runs no hooks: put the command into the image's entrypoint",
    ),
    field("pre_start", Objects(PRE_START)),
    refused(
        "pre_stop",
        Any,
        "a cluster runs no hooks: handle the stop signal in the application",
    ),
    refused("use_api_socket", Any, "mount the socket with volumes"),
    refused(
        "volume_driver",
        Any,
        "define the volume under the top-level volumes, and name its driver there",
    ),
    refused(
        "volumes_from",
        Any,
        "define a volume under the top-level volumes, and mount it in both services",
    ),
];

/// A step of `pre_start`.
const PRE_START: &[Field] = &[
    with_zero("command", Command),
    field("image", Text),
    field("user", Text),
    with_zero("privileged", Bool),
    field("working_dir", Text),
    field("environment", Environment),
    field("per_replica", Bool),
];

/// The `build` section. Other keys are kept unchecked, since they only matter to a build.
pub(crate) const BUILD: &[Field] = &[
    field("context", Text),
    field("dockerfile", Text),
    field("args", Environment),
    field("labels", Labels),
    field("cache_from", TextsOrOne),
    field("extra_hosts", Hosts),
    field("network", Text),
    field("target", Text),
    field("additional_contexts", Labels),
    field("dockerfile_inline", Text),
    field("no_cache", Bool),
    field("platforms", Texts),
    field("pull", Bool),
    field("secrets", Shorthands(REFERENCE)),
    field("ssh", Labels),
    field("tags", Texts),
];

const ENV_FILE: &[Field] = &[
    field("path", Text),
    with_zero("required", Bool),
    field("format", OneOf(&["raw"])),
];

const DEPENDENCY: &[Field] = &[
    field(
        "condition",
        OneOf(&[
            "service_started",
            "service_healthy",
            "service_completed_successfully",
        ]),
    ),
    with_zero("required", Bool),
    field("restart", Bool),
];

/// The long form of a device.
pub(crate) const DEVICE: &[Field] = &[
    field("source", Text),
    field("target", Text),
    field("permissions", Text),
];

const CREDENTIALS: &[Field] = &[
    field("config", Text),
    field("file", Text),
    field("registry", Text),
];

const HEALTHCHECK: &[Field] = &[
    field("test", HealthTest),
    with_zero("timeout", Duration),
    with_zero("interval", Duration),
    with_zero("retries", Integer),
    with_zero("start_period", Duration),
    with_zero("start_interval", Duration),
    field("disable", Bool),
];

const LOGGING: &[Field] = &[field("driver", Text), field("options", Options)];

const DEPLOY: &[Field] = &[
    field("mode", Text),
    with_zero("replicas", Integer),
    field("labels", Labels),
    with_zero("update_config", Object(UPDATE)),
    with_zero("rollback_config", Object(UPDATE)),
    field(
        "resources",
        Object(&[
            with_zero("limits", Object(LIMITS)),
            with_zero("reservations", Object(RESERVATIONS)),
        ]),
    ),
    with_zero("restart_policy", Object(RESTART)),
    field("placement", Object(PLACEMENT)),
    field("endpoint_mode", Text),
];

const UPDATE: &[Field] = &[
    with_zero("parallelism", Integer),
    field("delay", Duration),
    field("failure_action", OneOf(&["pause", "continue", "rollback"])),
    field("monitor", Duration),
    field("max_failure_ratio", Ratio),
    field("order", OneOf(&["start-first", "stop-first"])),
];

const LIMITS: &[Field] = &[
    field("cpus", TextOrNumber),
    field("memory", Size),
    field("pids", Integer),
];

const RESERVATIONS: &[Field] = &[
    field("cpus", TextOrNumber),
    field("memory", Size),
    field(
        "generic_resources",
        Objects(&[with_zero("discrete_resource_spec", Object(DISCRETE))]),
    ),
    field("devices", Objects(DEVICE_REQUEST)),
];

const DEVICE_REQUEST: &[Field] = &[
    field("capabilities", Texts),
    field("driver", Text),
    with_zero("count", Count),
    field("device_ids", TextsOrNumbers),
    refused(
        "options",
        Any,
        "CDI devices have no options; remove the key",
    ),
];

const DISCRETE: &[Field] = &[with_zero("kind", Text), with_zero("value", Integer)];

const RESTART: &[Field] = &[
    field(
        "condition",
        OneOf(&[
            "none",
            "on-failure",
            "any",
            "no",
            "always",
            "unless-stopped",
        ]),
    ),
    with_zero("delay", Duration),
    with_zero("max_attempts", Integer),
    with_zero("window", Duration),
];

const PLACEMENT: &[Field] = &[
    field("constraints", Texts),
    field("preferences", Objects(&[field("spread", Text)])),
    field("max_replicas_per_node", Integer),
];

/// The settings of a service in one network.
const ATTACHMENT: &[Field] = &[
    field("aliases", Texts),
    field("driver_opts", Options),
    refused(
        "ipv4_address",
        Text,
        "the cluster assigns addresses; remove the key, and use the service's name wherever the address appears. For \
         a DNS server, publish port 53 and use a node's address",
    ),
    refused("ipv6_address", Text, ADDRESSES),
    ignored("gw_priority", Any, INTERFACES),
    refused("interface_name", Any, INTERFACES),
    refused("link_local_ips", Any, ADDRESSES),
    refused("mac_address", Any, MAC_ADDRESSES),
    ignored("priority", Any, INTERFACES),
];

/// The long form of a published port.
pub(crate) const PORT: &[Field] = &[
    field("mode", Text),
    field("target", Integer),
    field("published", TextOrNumber),
    field("protocol", Text),
    field("name", Any),
    field("app_protocol", Any),
    field("host_ip", Text),
];

/// The long form of a mount.
pub(crate) const MOUNT: &[Field] = &[
    field("type", Text),
    field("source", Text),
    field("target", Text),
    field("read_only", Bool),
    field("consistency", Text),
    with_zero(
        "bind",
        Object(&[
            field(
                "propagation",
                OneOf(&[
                    "private", "rprivate", "shared", "rshared", "slave", "rslave",
                ]),
            ),
            with_zero("create_host_path", Bool),
            field("selinux", Any),
            field("recursive", Text),
        ]),
    ),
    with_zero(
        "volume",
        Object(&[
            field("nocopy", Bool),
            field("subpath", Text),
            ignored(
                "labels",
                Labels,
                "label the volume under the top-level volumes",
            ),
        ]),
    ),
    with_zero("image", Object(&[field("subpath", Text)])),
    with_zero(
        "tmpfs",
        Object(&[field("size", Bytes), field("mode", FileMode)]),
    ),
    with_zero("cluster", Object(&[])),
];

/// The long form of a secret or config of a service.
const REFERENCE: &[Field] = &[
    field("source", Text),
    field("target", Text),
    field("uid", TextOrNumber),
    field("gid", TextOrNumber),
    with_zero("mode", FileMode),
];

/// The long form of a ulimit.
const ULIMIT: &[Field] = &[with_zero("soft", Integer), with_zero("hard", Integer)];

/// A network of a file.
pub(crate) const NETWORK: &[Field] = &[
    field("name", Text),
    field("driver", Text),
    field("driver_opts", Options),
    field(
        "ipam",
        Object(&[
            field("driver", Text),
            field("config", Objects(SUBNET)),
            ignored("options", Any, "there are no IPAM drivers; remove the key"),
        ]),
    ),
    field("external", External),
    field("internal", Bool),
    field("attachable", Bool),
    field("labels", Labels),
    with_zero("enable_ipv4", Bool),
    field("enable_ipv6", Bool),
];

const SUBNET: &[Field] = &[
    field("subnet", Text),
    field("ip_range", Text),
    field("gateway", Text),
    refused(
        "aux_addresses",
        Any,
        "addresses for other devices are not supported: leave them out of ip_range",
    ),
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
