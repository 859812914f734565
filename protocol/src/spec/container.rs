//! The container of a task: its settings and their checks. Source: Docker Engine API v1.50, `TaskSpec.ContainerSpec`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::device::{self, DeviceMapping};
use super::device_request::{self, DeviceRequest};
use super::error::{SpecError, invalid, unsupported};
use super::{ConfigReference, Healthcheck, Maybe, Mount, SecretReference, is_zero};
use crate::json::Unsupported;

/// Default time in nanoseconds between the stop signal and SIGKILL. Source: Docker, `--stop-grace-period`.
pub const STOP_GRACE_NANOS_DEFAULT: u64 = 10_000_000_000;

/// Kernel parameters that belong to an IPC namespace, besides `fs.mqueue.*`. Source: runc, `validate.sysctl`.
const IPC_SYSCTLS: [&str; 8] = [
    "kernel.msgmax",
    "kernel.msgmnb",
    "kernel.msgmni",
    "kernel.sem",
    "kernel.shmall",
    "kernel.shmmax",
    "kernel.shmmni",
    "kernel.shm_rmid_forced",
];

/// All capabilities of Linux, in the kernel's order. Source: capabilities(7), Linux 5.9.
pub const CAPABILITIES: [&str; 41] = [
    "CAP_CHOWN",
    "CAP_DAC_OVERRIDE",
    "CAP_DAC_READ_SEARCH",
    "CAP_FOWNER",
    "CAP_FSETID",
    "CAP_KILL",
    "CAP_SETGID",
    "CAP_SETUID",
    "CAP_SETPCAP",
    "CAP_LINUX_IMMUTABLE",
    "CAP_NET_BIND_SERVICE",
    "CAP_NET_BROADCAST",
    "CAP_NET_ADMIN",
    "CAP_NET_RAW",
    "CAP_IPC_LOCK",
    "CAP_IPC_OWNER",
    "CAP_SYS_MODULE",
    "CAP_SYS_RAWIO",
    "CAP_SYS_CHROOT",
    "CAP_SYS_PTRACE",
    "CAP_SYS_PACCT",
    "CAP_SYS_ADMIN",
    "CAP_SYS_BOOT",
    "CAP_SYS_NICE",
    "CAP_SYS_RESOURCE",
    "CAP_SYS_TIME",
    "CAP_SYS_TTY_CONFIG",
    "CAP_MKNOD",
    "CAP_LEASE",
    "CAP_AUDIT_WRITE",
    "CAP_AUDIT_CONTROL",
    "CAP_SETFCAP",
    "CAP_MAC_OVERRIDE",
    "CAP_MAC_ADMIN",
    "CAP_SYSLOG",
    "CAP_WAKE_ALARM",
    "CAP_BLOCK_SUSPEND",
    "CAP_AUDIT_READ",
    "CAP_PERFMON",
    "CAP_BPF",
    "CAP_CHECKPOINT_RESTORE",
];

/// Stands for all capabilities in a list of them.
pub const CAPABILITY_ALL: &str = "ALL";

/// Names of the resource limits of a process. Source: docker/go-units, `ulimitNameMapping`.
pub const ULIMITS: [&str; 15] = [
    "core",
    "cpu",
    "data",
    "fsize",
    "locks",
    "memlock",
    "msgqueue",
    "nice",
    "nofile",
    "nproc",
    "rss",
    "rtprio",
    "rttime",
    "sigpending",
    "stack",
];

/// Stands for the node's own address in entries for `/etc/hosts`.
pub const HOST_GATEWAY: &str = "host-gateway";

/// Label that closes a container's stdin when the first attached client closes its own. It replaces Docker's
/// `StdinOnce`, which service specs lack.
pub const STDIN_ONCE: &str = "shoal.stdin-once";

/// Label that holds back a container's output until a client attaches, so that the client gets every byte. It replaces
/// the `attach` that `docker run` sends before `start`.
pub const AWAIT_CLIENT: &str = "shoal.await-client";

/// Time after which such a container stops waiting for a client.
pub const AWAIT_CLIENT_MAX: std::time::Duration = std::time::Duration::from_secs(30);

/// The settings of a container. Empty strings and lists mean the image's own setting.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ContainerSpec {
    /// Reference of the image.
    #[serde(skip_serializing_if = "is_zero")]
    pub image: String,
    /// What the tag in `image` resolved to when the service was written, so that all tasks run the same image: a
    /// reference with a digest, or the IDs of a loaded image, one for each platform. Empty if each node resolves
    /// `image` itself. The daemon fills it in unless a client restores an earlier spec, and shows it only on request.
    #[serde(skip_serializing_if = "is_zero")]
    pub resolved_images: Vec<String>,
    /// Labels of the container.
    #[serde(skip_serializing_if = "is_zero")]
    pub labels: BTreeMap<String, String>,
    /// Entrypoint; replaces that of the image, and its command. A single empty word only removes the entrypoint.
    #[serde(skip_serializing_if = "is_zero")]
    pub command: Vec<String>,
    /// Command; replaces that of the image.
    #[serde(skip_serializing_if = "is_zero")]
    pub args: Vec<String>,
    /// Host name inside the container.
    #[serde(skip_serializing_if = "is_zero")]
    pub hostname: String,
    /// Environment variables, each as `NAME=VALUE`.
    #[serde(skip_serializing_if = "is_zero")]
    pub env: Vec<String>,
    /// Working directory of the process.
    #[serde(skip_serializing_if = "is_zero")]
    pub dir: String,
    /// User of the process: `user`, `uid`, `user:group` or `uid:gid`.
    #[serde(skip_serializing_if = "is_zero")]
    pub user: String,
    /// Names or numbers of additional groups of the user.
    #[serde(skip_serializing_if = "is_zero")]
    pub groups: Vec<String>,
    /// Restrictions of the container's privileges.
    #[serde(skip_serializing_if = "is_zero")]
    pub privileges: Option<Privileges>,
    /// True to run an init process as the first one, which forwards signals and reaps orphans.
    #[serde(skip_serializing_if = "is_zero")]
    pub init: Option<bool>,
    /// Signal that asks the container to exit; empty means the image's, else `SIGTERM`.
    #[serde(skip_serializing_if = "is_zero")]
    pub stop_signal: String,
    /// True if the container has a terminal.
    #[serde(rename = "TTY", skip_serializing_if = "is_zero")]
    pub tty: bool,
    /// True to keep the standard input open, although nothing is written to it.
    #[serde(skip_serializing_if = "is_zero")]
    pub open_stdin: bool,
    /// True if the root file system is read-only.
    #[serde(skip_serializing_if = "is_zero")]
    pub read_only: bool,
    /// Files, directories and volumes that are mounted into the container.
    #[serde(skip_serializing_if = "is_zero")]
    pub mounts: Vec<Mount>,
    /// Nanoseconds between the stop signal and SIGKILL; `None` means 10 s.
    #[serde(skip_serializing_if = "is_zero")]
    pub stop_grace_period: Option<u64>,
    /// Health check of the container; `None` means that of the image.
    #[serde(skip_serializing_if = "is_zero")]
    pub healthcheck: Option<Healthcheck>,
    /// Additional lines for `/etc/hosts`, each as `ADDRESS NAME [ALIAS…]`.
    #[serde(skip_serializing_if = "is_zero")]
    pub hosts: Vec<String>,
    /// Settings for name resolution.
    #[serde(rename = "DNSConfig", skip_serializing_if = "Maybe::is_absent")]
    pub dns: Maybe<Dns>,
    /// Secrets that are mounted as files.
    #[serde(skip_serializing_if = "is_zero")]
    pub secrets: Vec<SecretReference>,
    /// Configs that are mounted as files.
    #[serde(skip_serializing_if = "is_zero")]
    pub configs: Vec<ConfigReference>,
    /// Isolation technology. Without effect, because Linux has only one; kept and shown.
    pub isolation: Isolation,
    /// Kernel parameters for the container's namespaces.
    #[serde(skip_serializing_if = "is_zero")]
    pub sysctls: BTreeMap<String, String>,
    /// Capabilities in addition to the default ones: names with or without `CAP_`, or [`CAPABILITY_ALL`].
    #[serde(skip_serializing_if = "is_zero")]
    pub capability_add: Vec<String>,
    /// Capabilities to drop, in the same form. Those in `capability_add` are kept.
    #[serde(skip_serializing_if = "is_zero")]
    pub capability_drop: Vec<String>,
    /// Resource limits of each process.
    #[serde(skip_serializing_if = "is_zero")]
    pub ulimits: Vec<Ulimit>,
    /// Adjustment of the kernel's choice of processes to kill when memory runs out, from -1000 to 1000.
    #[serde(skip_serializing_if = "is_zero")]
    pub oom_score_adj: i32,
    /// True if the container has all capabilities and devices, and no confinement. Swarm's spec lacks this field.
    #[serde(skip_serializing_if = "is_zero")]
    pub privileged: bool,
    /// Devices of the node that the container may use. Swarm's spec lacks this field.
    #[serde(skip_serializing_if = "is_zero")]
    pub devices: Vec<DeviceMapping>,
    /// GPUs and other CDI devices that the container needs. Swarm's spec lacks this field.
    #[serde(skip_serializing_if = "is_zero")]
    pub device_requests: Vec<DeviceRequest>,
    /// The namespace of the container's process IDs. Swarm's spec lacks this field.
    #[serde(skip_serializing_if = "is_zero")]
    pub pid_mode: NamespaceMode,
    /// The namespace of the container's shared memory, semaphores and message queues, with `/dev/shm` and
    /// `/dev/mqueue`. Swarm's spec lacks this field.
    #[serde(skip_serializing_if = "is_zero")]
    pub ipc_mode: NamespaceMode,
}

/// Whether a container has a namespace of its own. Source: Docker Engine API v1.50, `HostConfig.PidMode` and `IpcMode`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NamespaceMode {
    /// The container has its own namespace. No other task can join it, so `shareable` means the same.
    #[default]
    #[serde(alias = "", alias = "shareable")]
    Private,
    /// The container is in the namespace of its node.
    Host,
}

impl NamespaceMode {
    /// Returns true if the container is in the namespace of its node.
    pub fn is_host(self) -> bool {
        self == Self::Host
    }
}

/// The restrictions of a container's privileges.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Privileges {
    /// Credentials for Windows; not supported.
    #[serde(skip_serializing)]
    pub credential_spec: Unsupported,
    /// SELinux labels of the container.
    #[serde(rename = "SELinuxContext", skip_serializing_if = "Option::is_none")]
    pub selinux_context: Option<SelinuxContext>,
    /// Which system calls are allowed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seccomp: Option<Seccomp>,
    /// Whether AppArmor confines the container, on nodes that have it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app_armor: Option<AppArmor>,
    /// True if processes cannot gain privileges, for instance by setuid (`no_new_privs`, prctl(2)).
    #[serde(skip_serializing_if = "is_zero")]
    pub no_new_privileges: bool,
}

impl Privileges {
    /// Returns true if the container may use every system call.
    pub fn is_seccomp_unconfined(&self) -> bool {
        self.seccomp
            .is_some_and(|seccomp| seccomp.mode == SeccompMode::Unconfined)
    }

    /// Returns true if AppArmor must not confine the container.
    pub fn is_app_armor_disabled(&self) -> bool {
        self.app_armor
            .is_some_and(|app_armor| app_armor.mode == AppArmorMode::Disabled)
    }
}

/// The filter for a container's system calls. Source: Docker Engine API v1.50, `Privileges`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Seccomp {
    /// The kind of filter.
    pub mode: SeccompMode,
    /// The filter in Docker's format; not supported.
    #[serde(skip_serializing)]
    pub profile: Unsupported,
}

/// The kind of filter for a container's system calls.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SeccompMode {
    /// The default filter.
    #[default]
    #[serde(alias = "")]
    Default,
    /// Processes may use every system call.
    Unconfined,
    /// The filter of the request; not supported.
    Custom,
}

/// The use of AppArmor for a container. Source: Docker Engine API v1.50, `Privileges`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct AppArmor {
    /// Whether there is a profile.
    pub mode: AppArmorMode,
}

/// Whether a container has an AppArmor profile.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AppArmorMode {
    /// The default profile.
    #[default]
    #[serde(alias = "")]
    Default,
    /// AppArmor does not confine the container.
    Disabled,
}

/// SELinux labels of a container. Containers have none here, so only the request to disable them is accepted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct SelinuxContext {
    /// True to run without labels.
    pub disable: bool,
    /// User of the label; not supported.
    #[serde(skip_serializing)]
    pub user: Unsupported,
    /// Role of the label; not supported.
    #[serde(skip_serializing)]
    pub role: Unsupported,
    /// Type of the label; not supported.
    #[serde(skip_serializing)]
    pub r#type: Unsupported,
    /// Level of the label; not supported.
    #[serde(skip_serializing)]
    pub level: Unsupported,
}

/// The isolation technology of containers. Only Windows has a choice; the value is kept and shown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Isolation {
    /// The default of the node.
    #[default]
    #[serde(alias = "")]
    Default,
    /// Isolation by processes; Windows only.
    Process,
    /// Isolation by virtual machines; Windows only.
    HyperV,
}

/// A container's settings for name resolution. Empty lists mean the node's own. Source: Docker Engine API v1.50,
/// `DNSConfig`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Dns {
    /// IP addresses of name servers.
    #[serde(skip_serializing_if = "is_zero")]
    pub nameservers: Vec<String>,
    /// Domains in which short names are searched.
    #[serde(skip_serializing_if = "is_zero")]
    pub search: Vec<String>,
    /// Options as in resolv.conf(5).
    #[serde(skip_serializing_if = "is_zero")]
    pub options: Vec<String>,
}

/// A resource limit of each process in a container. Source: Docker Engine API v1.50, `Ulimit`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Ulimit {
    /// Name of the limit, one of [`ULIMITS`].
    pub name: String,
    /// Limit in force; -1 means none.
    pub soft: i64,
    /// Upper bound to which a process may raise the limit; -1 means none.
    pub hard: i64,
}

/// The driver for a container's log. Source: Docker Engine API v1.50, `Driver`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct LogDriver {
    /// Name such as `json-file` or `none`; empty means the node's default.
    #[serde(skip_serializing_if = "is_zero")]
    pub name: String,
    /// Options of the driver.
    #[serde(skip_serializing_if = "is_zero")]
    pub options: BTreeMap<String, String>,
}

/// Returns the kernel's name of a capability, or [`CAPABILITY_ALL`]; `None` if there is no such capability.
pub fn capability(text: &str) -> Option<&'static str> {
    let name = text.trim().to_ascii_uppercase();
    if name == CAPABILITY_ALL || name == "CAP_ALL" {
        return Some(CAPABILITY_ALL);
    }
    CAPABILITIES
        .into_iter()
        .find(|known| *known == name || known.strip_prefix("CAP_") == Some(&name))
}

/// Returns true if a kernel parameter belongs to an IPC namespace.
pub fn is_ipc_sysctl(name: &str) -> bool {
    name.starts_with("fs.mqueue.") || IPC_SYSCTLS.contains(&name)
}

/// Checks the settings of a container. Error texts follow Docker's where it has them.
pub(super) fn validate(settings: &ContainerSpec) -> Result<(), SpecError> {
    if let Some(privileges) = &settings.privileges {
        validate_privileges(privileges)?;
    }
    device::validate(&settings.devices)?;
    device_request::validate(&settings.device_requests)?;
    validate_capabilities(&settings.capability_add)?;
    validate_capabilities(&settings.capability_drop)?;
    validate_ulimits(&settings.ulimits)?;

    let score = settings.oom_score_adj;
    if !(-1000..=1000).contains(&score) {
        return invalid(format!(
            "Invalid value {score}, range for oom score adj is [-1000, 1000]"
        ));
    }

    validate_groups(&settings.groups)?;
    validate_hosts(&settings.hosts)?;
    validate_dns(&settings.dns)?;
    validate_sysctls(settings)
}

fn validate_privileges(privileges: &Privileges) -> Result<(), SpecError> {
    let Privileges {
        credential_spec,
        selinux_context,
        seccomp,
        app_armor: _,
        no_new_privileges: _,
    } = privileges;
    let SelinuxContext {
        disable: _,
        user,
        role,
        r#type,
        level,
    } = selinux_context.unwrap_or_default();

    if credential_spec.is_set {
        return unsupported("credential specs are");
    }
    if [user, role, r#type, level].iter().any(|part| part.is_set) {
        return unsupported("SELinux labels are");
    }
    if let Some(seccomp) = seccomp
        && (seccomp.mode == SeccompMode::Custom || seccomp.profile.is_set)
    {
        return unsupported("custom seccomp profiles are");
    }
    Ok(())
}

fn validate_capabilities(names: &[String]) -> Result<(), SpecError> {
    for name in names {
        if capability(name).is_none() {
            return invalid(format!("invalid capability: {name:?}"));
        }
    }
    Ok(())
}

fn validate_ulimits(ulimits: &[Ulimit]) -> Result<(), SpecError> {
    for Ulimit { name, soft, hard } in ulimits {
        if !ULIMITS.contains(&name.as_str()) {
            return invalid(format!("invalid ulimit type: {name}"));
        }

        let soft_exceeds_hard = *hard != -1 && (*soft == -1 || soft > hard);
        if *soft < -1 || *hard < -1 || soft_exceeds_hard {
            return invalid(format!(
                "ulimit soft limit must be less than or equal to hard limit: {soft} > {hard}"
            ));
        }
    }
    Ok(())
}

fn validate_groups(groups: &[String]) -> Result<(), SpecError> {
    for group in groups {
        if group.is_empty() || group.contains([':', '\n']) {
            return invalid(format!("invalid supplementary groups: {groups:?}"));
        }
    }
    Ok(())
}

fn validate_hosts(hosts: &[String]) -> Result<(), SpecError> {
    for entry in hosts {
        let mut words = entry.split_whitespace();
        let address = words.next().unwrap_or_default();
        if words.next().is_none() || entry.contains('\n') {
            return invalid(format!("bad format for add-host: {entry:?}"));
        }
        if address != HOST_GATEWAY && address.parse::<IpAddr>().is_err() {
            return invalid(format!("invalid IP address in add-host: {address:?}"));
        }
    }
    Ok(())
}

fn validate_dns(dns: &Dns) -> Result<(), SpecError> {
    for server in &dns.nameservers {
        if server.parse::<IpAddr>().is_err() {
            return invalid(format!("bad nameserver address: {server:?}"));
        }
    }

    for word in dns.search.iter().chain(&dns.options) {
        if word.is_empty() || word.chars().any(char::is_whitespace) {
            return invalid(format!(
                "{word:?} is not a valid search domain or DNS option"
            ));
        }
    }
    Ok(())
}

fn validate_sysctls(settings: &ContainerSpec) -> Result<(), SpecError> {
    for name in settings.sysctls.keys() {
        if !name.contains('.') || !name.split('.').all(is_sysctl_component) {
            return invalid(format!("invalid sysctl: {name:?}"));
        }
        if settings.ipc_mode.is_host() && is_ipc_sysctl(name) {
            return invalid(format!(
                "sysctl {name:?} is not allowed in the host's IPC namespace; set it on the node, and remove it here"
            ));
        }
    }
    Ok(())
}

fn is_sysctl_component(component: &str) -> bool {
    !component.is_empty()
        && component
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

impl ContainerSpec {
    /// Returns true if stdin closes with that of the first attached client: see [`STDIN_ONCE`].
    pub fn is_stdin_once(&self) -> bool {
        self.labels
            .get(STDIN_ONCE)
            .is_some_and(|value| value == "true")
    }

    /// Returns true if the container's output waits for a first client: see [`AWAIT_CLIENT`].
    pub fn awaits_client(&self) -> bool {
        self.labels
            .get(AWAIT_CLIENT)
            .is_some_and(|value| value == "true")
    }

    /// Returns the reference that a node pulls if it lacks the image.
    pub fn image_to_pull(&self) -> &str {
        self.resolved_images
            .iter()
            .find(|image| !crate::image::is_digest(image))
            .unwrap_or(&self.image)
    }

    /// Returns true if a task gets a secret, which it may then print or put into a process's arguments.
    pub fn has_secrets(&self) -> bool {
        !self.secrets.is_empty()
    }

    /// Returns true if the image was built by a deployment or loaded into nodes, so that no registry may have it.
    pub fn lacks_registry(&self) -> bool {
        crate::image::is_built(&self.image) || !self.image_ids().is_empty()
    }

    /// Returns the image IDs that a task may run; empty if any is allowed.
    pub fn image_ids(&self) -> Vec<&str> {
        self.resolved_images
            .iter()
            .map(String::as_str)
            .filter(|image| crate::image::is_digest(image))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_settings_of_dockers_client_are_read_and_nonsense_refused() {
        let read = |json: &str| crate::json::read::<ContainerSpec>(json).unwrap();
        let settings = read(
            r#"{"Init":true,"TTY":true,"Groups":["12"],"Hosts":["1.2.3.4 h"],"DNSConfig":{"Nameservers":["1.1.1.1"],
            "Search":["a.b"],"Options":["ndots:1"]},"Sysctls":{"net.core.somaxconn":"7"},"CapabilityAdd":["CAP_NET_ADMIN"],
            "CapabilityDrop":["ALL"],"Ulimits":[{"Name":"nofile","Hard":2,"Soft":1}],"OomScoreAdj":-5}"#,
        );
        assert_eq!(validate(&settings), Ok(()));
        assert_eq!(
            (settings.init, settings.tty, settings.ulimits[0].soft),
            (Some(true), true, 1)
        );
        for json in [
            r#"{"CapabilityAdd":["FLY"]}"#,
            r#"{"CapabilityDrop":["CAP_"]}"#,
            r#"{"Ulimits":[{"Name":"wings","Soft":1,"Hard":1}]}"#,
            r#"{"Ulimits":[{"Name":"nofile","Soft":2,"Hard":1}]}"#,
            r#"{"Ulimits":[{"Name":"nofile","Soft":-1,"Hard":1}]}"#,
            r#"{"OomScoreAdj":1001}"#,
            r#"{"Devices":[{"PathInContainer":"/dev/a"}]}"#,
            r#"{"Groups":[""]}"#,
            r#"{"Hosts":["1.2.3.4"]}"#,
            r#"{"Hosts":["h 1.2.3.4"]}"#,
            r#"{"Hosts":["1.2.3.4 h\n5.6.7.8 i"]}"#,
            r#"{"DNSConfig":{"Nameservers":["dns"]}}"#,
            r#"{"DNSConfig":{"Search":["a b"]}}"#,
            r#"{"DNSConfig":{"Options":["x\nnameserver 1.1.1.1"]}}"#,
            r#"{"Sysctls":{"net..x":"1"}}"#,
            r#"{"Sysctls":{"../x.y":"1"}}"#,
            r#"{"Sysctls":{"/etc.x":"1"}}"#,
            r#"{"Sysctls":{"kernel.shmmax":"1"},"IpcMode":"host"}"#,
            r#"{"Sysctls":{"fs.mqueue.msg_max":"1"},"IpcMode":"host"}"#,
        ] {
            assert!(validate(&read(json)).is_err(), "{json}");
        }
        assert_eq!(
            validate(&read(
                r#"{"Hosts":["host-gateway h"],"Ulimits":[{"Name":"core","Soft":-1,"Hard":-1}]}"#
            )),
            Ok(())
        );
    }

    #[test]
    fn capability_names_are_normalized() {
        for (text, want) in [
            ("net_admin", Some("CAP_NET_ADMIN")),
            ("CAP_NET_ADMIN", Some("CAP_NET_ADMIN")),
            ("all", Some("ALL")),
            ("cap_all", Some("ALL")),
            ("", None),
            ("CAP_", None),
        ] {
            assert_eq!(capability(text), want, "{text}");
        }
    }
}
