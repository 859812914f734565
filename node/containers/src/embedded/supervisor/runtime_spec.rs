//! Builds the runtime specification of a container, with Docker's defaults. Source: OCI runtime specification 1.1;
//! moby, `oci`.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};

use libcontainer::oci_spec::OciSpecError;
use libcontainer::oci_spec::runtime::{
    Capabilities, Linux, LinuxBuilder, LinuxCapabilities, LinuxCapabilitiesBuilder,
    LinuxCpuBuilder, LinuxDeviceCgroupBuilder, LinuxMemoryBuilder, LinuxNamespaceBuilder,
    LinuxNamespaceType, LinuxPidsBuilder, LinuxResources, LinuxResourcesBuilder, Mount,
    MountBuilder, PosixRlimit, PosixRlimitBuilder, PosixRlimitType, Process, ProcessBuilder,
    RootBuilder, Spec, SpecBuilder, UserBuilder,
};
use libcontainer::rootfs::utils::is_bind;
use shoal_fs::read_json;
use shoal_protocol::spec::container::{NamespaceMode, Ulimit};

use super::error::{SuperviseError, failed};
use super::network::etc_files::NETWORK_FILES;
use super::rootfs::User;
use super::security::capabilities;
use super::security::devices::{self, Devices};
use super::{hooks, network};
use crate::embedded::bundle::{Bundle, BundleDir};
use crate::embedded::cgroup;

type Result<T> = std::result::Result<T, OciSpecError>;

/// Name of the file with the specification. Processes that enter the container later read it, too.
pub const FILE: &str = "config.json";

const MASKED_PATHS: [&str; 12] = [
    "/proc/asound",
    "/proc/acpi",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
];

/// Each CPU has a directory here. Its thermal counters leak what other processes on the host do. Source:
/// GHSA-6fw5-f8r9-fgfm.
const CPU_DIRECTORY: &str = "/sys/devices/system/cpu";

/// With cgroup v1, the hierarchy of the host's systemd units. The runtime creates no cgroup for a container there.
const SYSTEMD_CGROUPS: &str = "/sys/fs/cgroup/systemd";

const READONLY_PATHS: [&str; 5] = [
    "/proc/bus",
    "/proc/fs",
    "/proc/irq",
    "/proc/sys",
    "/proc/sysrq-trigger",
];

/// Path of the init process in the container. Source: moby, `inContainerInitPath`.
pub const INIT: &str = "/sbin/docker-init";

pub const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// The result of mounting.
#[derive(Default)]
pub struct Mounted {
    /// Targets, as paths in the container without symbolic links.
    pub targets: Vec<String>,
    /// Mounts that are left to the runtime, in the format of its specification.
    pub deferred: Vec<Mount>,
}

impl Mounted {
    /// Returns true if a path is at or below a bind mount that is left to the runtime.
    fn is_in_deferred_bind(&self, path: &Path) -> bool {
        self.deferred
            .iter()
            .any(|mount| is_bind(mount) && path.starts_with(mount.destination()))
    }
}

/// Builds the specification. It names no network namespace, because the container uses the supervisor's.
pub fn build(
    bundle: &Bundle,
    directory: &Path,
    user: &User,
    mounted: &Mounted,
    devices: &Devices,
    is_cgroup_v2: bool,
) -> Result<Spec> {
    let process = main_process(bundle, user)?;
    let root = RootBuilder::default()
        .path(directory.join("rootfs"))
        .readonly(bundle.plan.spec.read_only)
        .build()?;

    let mut spec = SpecBuilder::default()
        .version("1.1.0")
        .hostname(&bundle.hostname)
        .root(root)
        .process(process)
        .mounts(mounts(directory, bundle, mounted)?)
        .linux(linux(bundle, mounted, devices, is_cgroup_v2)?)
        .build()?;
    spec.set_hooks(hooks::for_runtime(&bundle.cdi.hooks));
    Ok(spec)
}

/// Builds the specification of the container's first process.
fn main_process(bundle: &Bundle, user: &User) -> Result<Process> {
    let settings = &bundle.plan.spec;
    let bounding = capabilities::granted(settings, devices::are_controlled(settings))
        .iter()
        .filter_map(|name| name.strip_prefix("CAP_")?.parse().ok())
        .collect();
    let no_new_privileges = settings
        .privileges
        .is_some_and(|privileges| privileges.no_new_privileges);
    let rlimits: Result<Vec<_>> = settings.ulimits.iter().map(rlimit).collect();

    let mut process = ProcessBuilder::default();
    if let Some(profile) = &bundle.profile {
        process = process.apparmor_profile(profile);
    }
    process
        .terminal(false)
        .user(user_of(user)?)
        .args(bundle.args.clone())
        .env(bundle.env.clone())
        .cwd(&bundle.dir)
        .no_new_privileges(no_new_privileges)
        .oom_score_adj(settings.oom_score_adj) // without it, containers would be as protected as the daemon is
        .rlimits(rlimits?)
        .capabilities(capability_sets(bounding, user)?)
        .build()
}

/// Takes the capabilities out of the specification, and returns both. The runtime would drop them too early: without
/// `no_new_privs`, installing a seccomp filter needs `CAP_SYS_ADMIN`. Source: seccomp(2).
pub fn without_capabilities(mut spec: Spec) -> Option<(Spec, LinuxCapabilities)> {
    let mut process = spec.process().clone()?;
    let capabilities = process.capabilities().clone()?;
    process.set_capabilities(None);
    spec.set_process(Some(process));
    Some((spec, capabilities))
}

/// Returns the container's own process from its specification.
pub fn process(directory: &BundleDir) -> std::result::Result<Process, SuperviseError> {
    let spec: Option<Spec> = read_json(&directory.path(FILE))
        .map_err(failed("failed to read the container's specification"))?;
    spec.and_then(|spec| spec.process().clone())
        .ok_or_else(|| SuperviseError::Failed("the container has no specification".to_owned()))
}

/// Returns the process for an exec: the container's own, with another user, command and directory.
pub fn exec_process(
    mut process: Process,
    user: &User,
    args: &[String],
    dir: &str,
) -> Result<Process> {
    let bounding = process
        .capabilities()
        .as_ref()
        .and_then(|own| own.bounding().clone())
        .unwrap_or_default();

    process.set_capabilities(Some(capability_sets(bounding, user)?));
    process.set_user(user_of(user)?);
    process.set_args(Some(args.to_vec()));
    process.set_cwd(PathBuf::from(dir));
    Ok(process)
}

/// Returns the capabilities of a process. As with Docker, users other than root have only the bounding set.
fn capability_sets(bounding: Capabilities, user: &User) -> Result<LinuxCapabilities> {
    let effective = if user.uid == 0 {
        bounding.clone()
    } else {
        Capabilities::new()
    };
    LinuxCapabilitiesBuilder::default()
        .bounding(bounding)
        .effective(effective.clone())
        .permitted(effective)
        .inheritable(Capabilities::new())
        .ambient(Capabilities::new())
        .build()
}

fn user_of(user: &User) -> Result<libcontainer::oci_spec::runtime::User> {
    UserBuilder::default()
        .uid(user.uid)
        .gid(user.gid)
        .additional_gids(user.groups.clone())
        .build()
}

fn linux(
    bundle: &Bundle,
    mounted: &Mounted,
    devices: &Devices,
    is_cgroup_v2: bool,
) -> Result<Linux> {
    let settings = &bundle.plan.spec;
    let mut namespaces = Vec::new();
    if !settings.pid_mode.is_host() {
        namespaces.push(LinuxNamespaceType::Pid);
    }
    if !settings.ipc_mode.is_host() {
        namespaces.push(LinuxNamespaceType::Ipc);
    }
    namespaces.extend([LinuxNamespaceType::Uts, LinuxNamespaceType::Mount]);
    if is_cgroup_v2 {
        // Docker's default on the unified hierarchy.
        namespaces.push(LinuxNamespaceType::Cgroup);
    }
    let namespaces = namespaces
        .into_iter()
        .map(|kind| LinuxNamespaceBuilder::default().typ(kind).build());

    let sysctls: HashMap<_, _> = settings
        .sysctls
        .iter()
        .filter(|(name, _)| !network::is_network(name))
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect();
    let (masked, readonly) = if settings.privileged {
        Default::default()
    } else {
        (masked_paths(), readonly_paths())
    };
    // A node below a bind mount would be created on the host.
    let nodes: Vec<_> = devices
        .nodes
        .values()
        .filter(|node| !mounted.is_in_deferred_bind(node.path()))
        .cloned()
        .collect();

    LinuxBuilder::default()
        .cgroups_path(format!("/{}", bundle.cgroup))
        .namespaces(namespaces.collect::<Result<Vec<_>>>()?)
        .resources(resources(bundle, devices)?)
        .sysctl(sysctls)
        .devices(nodes)
        .masked_paths(masked)
        .readonly_paths(readonly)
        .build()
}

/// Returns the paths that a container cannot read.
fn masked_paths() -> Vec<String> {
    let cpus = fs::read_dir(CPU_DIRECTORY).into_iter().flatten().flatten();
    let mut thermal: Vec<String> = cpus
        .map(|cpu| cpu.path().join("thermal_throttle"))
        .filter(|path| path.exists())
        .filter_map(|path| path.into_os_string().into_string().ok())
        .collect();
    thermal.sort_unstable();

    let mut paths = Vec::from(MASKED_PATHS.map(str::to_owned));
    paths.extend(thermal);
    if !cgroup::is_unified() {
        paths.push(SYSTEMD_CGROUPS.to_owned());
    }
    paths
}

/// Returns the paths that are read-only in a container. The hierarchies of cgroup v1 are among them, because the
/// runtime mounts them writable whatever the mount's options say.
fn readonly_paths() -> Vec<String> {
    let mut paths = Vec::from(READONLY_PATHS.map(str::to_owned));
    if !cgroup::is_unified() {
        let entries = fs::read_dir(CGROUP_ROOT).into_iter().flatten().flatten();
        let hierarchies = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        paths.extend(hierarchies.map(|entry| entry.path().to_string_lossy().into_owned()));
    }
    paths.push(CGROUP_ROOT.to_owned());
    paths
}

/// Returns the mounts that the runtime adds to the root file system, except those whose targets the service uses
/// itself.
fn mounts(directory: &Path, bundle: &Bundle, mounted: &Mounted) -> Result<Vec<Mount>> {
    let mut mounts = default_mounts(bundle.plan.spec.privileged)?;
    mounts.push(shared_memory(bundle.plan.spec.ipc_mode)?);

    let access = if bundle.plan.spec.read_only {
        "ro"
    } else {
        "rw"
    };
    for name in NETWORK_FILES {
        let target = format!("/etc/{name}");
        let options = ["rbind", "rprivate", access];
        mounts.push(mount(&target, "bind", directory.join(name), &options)?);
    }
    if let Some(init) = &bundle.init {
        let options = ["bind", "ro", "nosuid", "nodev"];
        mounts.push(mount(INIT, "bind", init, &options)?);
    }

    mounts.retain(|mount| {
        !mounted
            .targets
            .iter()
            .any(|target| mount.destination() == Path::new(target))
    });
    mounts.extend(mounted.deferred.iter().cloned());
    Ok(mounts)
}

/// Returns the kernel's file systems, which every container gets.
fn default_mounts(is_privileged: bool) -> Result<Vec<Mount>> {
    let sysfs_access = if is_privileged { "rw" } else { "ro" };

    Ok(vec![
        mount("/proc", "proc", "proc", &["nosuid", "noexec", "nodev"])?,
        mount(
            "/dev",
            "tmpfs",
            "tmpfs",
            &["nosuid", "strictatime", "mode=755", "size=65536k"],
        )?,
        mount(
            "/dev/pts",
            "devpts",
            "devpts",
            &[
                "nosuid",
                "noexec",
                "newinstance",
                "ptmxmode=0666",
                "mode=0620",
                "gid=5",
            ],
        )?,
        mount(
            "/sys",
            "sysfs",
            "sysfs",
            &["nosuid", "noexec", "nodev", sysfs_access],
        )?,
        mount(
            CGROUP_ROOT,
            "cgroup",
            "cgroup",
            &[sysfs_access, "nosuid", "noexec", "nodev"],
        )?,
        mount(
            "/dev/mqueue",
            "mqueue",
            "mqueue",
            &["nosuid", "noexec", "nodev"],
        )?,
    ])
}

/// Returns the mount at `/dev/shm`. Unlike `/dev/mqueue`, it does not follow the IPC namespace by itself. Source: moby,
/// `setupIPCDirs`.
fn shared_memory(mode: NamespaceMode) -> Result<Mount> {
    match mode {
        NamespaceMode::Private => {
            let options = ["nosuid", "noexec", "nodev", "mode=1777", "size=67108864"];
            mount("/dev/shm", "tmpfs", "shm", &options)
        }
        NamespaceMode::Host => mount("/dev/shm", "bind", "/dev/shm", &["rbind", "rprivate"]),
    }
}

/// Returns a mount in the format of the specification.
pub fn mount(
    destination: &str,
    kind: &str,
    source: impl Into<PathBuf>,
    options: &[&str],
) -> Result<Mount> {
    let options: Vec<String> = options.iter().map(|option| (*option).to_owned()).collect();
    MountBuilder::default()
        .destination(destination)
        .typ(kind)
        .source(source)
        .options(options)
        .build()
}

/// Converts a limit. -1 means no limit.
fn rlimit(limit: &Ulimit) -> Result<PosixRlimit> {
    let kind = format!("RLIMIT_{}", limit.name.to_ascii_uppercase())
        .parse::<PosixRlimitType>()
        .map_err(|_| OciSpecError::Other(format!("invalid ulimit type: {}", limit.name)))?;

    PosixRlimitBuilder::default()
        .typ(kind)
        .soft(u64::try_from(limit.soft).unwrap_or(u64::MAX))
        .hard(u64::try_from(limit.hard).unwrap_or(u64::MAX))
        .build()
}

fn resources(bundle: &Bundle, devices: &Devices) -> Result<LinuxResources> {
    let limits = bundle.cgroup_limits().enforceable();
    let default = LinuxDeviceCgroupBuilder::default()
        .allow(bundle.plan.spec.privileged)
        .access("rwm")
        .build()?;
    let mut resources =
        LinuxResourcesBuilder::default().devices([&[default], &devices.rules[..]].concat());

    if let Some(limit) = limits.memory {
        let mut memory = LinuxMemoryBuilder::default().limit(limit);
        if cgroup::limits_swap() {
            // This limits memory and swap together.
            memory = memory.swap(limit.saturating_mul(2));
        }
        resources = resources.memory(memory.build()?);
    }
    if let Some(quota) = limits.quota {
        let cpu = LinuxCpuBuilder::default()
            .quota(quota)
            .period(cgroup::CPU_PERIOD_MICROS);
        resources = resources.cpu(cpu.build()?);
    }
    if let Some(limit) = limits.processes {
        resources = resources.pids(LinuxPidsBuilder::default().limit(limit).build()?);
    }
    resources.build()
}

#[cfg(test)]
mod tests {
    use libcontainer::oci_spec::runtime::Capability;
    use serde_json::{Value, json};
    use shoal_protocol::spec::container::{CAPABILITIES, ULIMITS};
    use shoal_protocol::spec::{ContainerSpec, Limits};

    use super::*;

    fn bundle(spec: ContainerSpec, limits: Limits) -> Bundle {
        let mut bundle = Bundle::for_test(spec);
        bundle.plan.limits = limits;
        bundle
    }

    fn user(uid: u32) -> User {
        User {
            uid,
            gid: 7,
            groups: vec![8],
            home: "/".to_owned(),
        }
    }

    #[test]
    fn the_runtime_gets_what_the_specification_asks_for() {
        let settings = ContainerSpec {
            capability_drop: vec!["ALL".to_owned()],
            capability_add: vec!["CAP_KILL".to_owned()],
            ulimits: vec![Ulimit {
                name: "nofile".to_owned(),
                soft: 100,
                hard: -1,
            }],
            sysctls: [("kernel.msgmax", "9"), ("net.core.somaxconn", "9")]
                .map(|(k, v)| (k.to_owned(), v.to_owned()))
                .into(),
            oom_score_adj: 5,
            read_only: true,
            ..ContainerSpec::default()
        };
        let bundle = bundle(
            settings,
            Limits {
                nano_cpus: 500_000_000,
                memory_bytes: 0,
                pids: 9,
            },
        );
        let deferred = mount("/dev/shm", "tmpfs", "tmpfs", &["mode=1777"]).unwrap();
        let mounted = Mounted {
            targets: vec!["/dev/shm".to_owned()],
            deferred: vec![deferred],
        };
        let spec = build(
            &bundle,
            Path::new("/c"),
            &user(0),
            &mounted,
            &Devices::default(),
            true,
        )
        .unwrap();
        let mut got = serde_json::to_value(&spec).unwrap();
        let mounts = got["mounts"].take();
        let paths = [
            got["linux"]["maskedPaths"].take(),
            got["linux"]["readonlyPaths"].take(),
        ];
        let want = json!({
            "ociVersion": "1.1.0",
            "hostname": "web",
            "root": {"path": "/c/rootfs", "readonly": true},
            "process": {
                "terminal": false,
                "user": {"uid": 0, "gid": 7, "additionalGids": [8]},
                "args": ["sleep", "1"],
                "env": ["A=1"],
                "cwd": "/srv",
                "noNewPrivileges": false,
                "apparmorProfile": "guard",
                "oomScoreAdj": 5,
                "rlimits": [{"type": "RLIMIT_NOFILE", "soft": 100, "hard": u64::MAX}],
                "capabilities": {
                    "bounding": ["CAP_KILL"], "effective": ["CAP_KILL"], "permitted": ["CAP_KILL"], "inheritable": [], "ambient": [],
                },
            },
            "mounts": null,
            "annotations": {},
            "linux": {
                "cgroupsPath": "/shoal/n/t", "devices": [],
                "namespaces": [{"type": "pid"}, {"type": "ipc"}, {"type": "uts"}, {"type": "mount"}, {"type": "cgroup"}],
                "resources": {
                    "devices": [{"allow": false, "access": "rwm"}],
                    "cpu": {"quota": 50_000, "period": 100_000},
                    "pids": {"limit": 9},
                },
                "sysctl": {"kernel.msgmax": "9"},
                "maskedPaths": null,
                "readonlyPaths": null,
            },
        });
        assert_eq!(got, want);
        assert!(
            paths
                .iter()
                .all(|paths| paths.as_array().is_some_and(|paths| paths.len() > 5)),
            "{paths:?}"
        );
        let mounts = mounts.as_array().unwrap();
        let bind = json!({"destination": "/etc/hosts", "type": "bind", "source": "/c/hosts", "options": ["rbind", "rprivate", "ro"]});
        assert!(mounts.contains(&bind), "{mounts:?}");
        let shared: Vec<&Value> = mounts
            .iter()
            .filter(|mount| mount["destination"] == "/dev/shm")
            .collect();
        assert_eq!(
            shared,
            [
                &json!({"destination": "/dev/shm", "type": "tmpfs", "source": "tmpfs", "options": ["mode=1777"]})
            ]
        );
    }

    #[test]
    fn the_runtime_knows_every_capability_and_limit() {
        for name in CAPABILITIES {
            assert!(
                name.strip_prefix("CAP_")
                    .unwrap()
                    .parse::<Capability>()
                    .is_ok(),
                "{name}"
            );
        }
        for name in ULIMITS {
            assert!(
                rlimit(&Ulimit {
                    name: name.to_owned(),
                    soft: 1,
                    hard: 1
                })
                .is_ok(),
                "{name}"
            );
        }
    }

    /// Guards against CVE-2022-24769, CVE-2022-29162, CVE-2025-27612: programs inherit capabilities.
    #[test]
    fn another_process_has_no_more_rights_than_the_containers_own() {
        let capability_sets = ["CAP_CHOWN", "CAP_KILL"];
        let process = |uid: u32, effective: &[&str], args: &[&str], dir: &str| -> Process {
            serde_json::from_value(json!({
                "noNewPrivileges": true,
                "rlimits": [{"type": "RLIMIT_NOFILE", "soft": 1, "hard": 2}],
                "capabilities":
                    {"bounding": capability_sets, "effective": effective, "permitted": effective, "inheritable": [], "ambient": []},
                "user": {"uid": uid, "gid": 7, "additionalGids": [8]},
                "args": args,
                "cwd": dir,
            }))
            .unwrap()
        };
        for (uid, effective) in [(0, &capability_sets[..]), (1000, &[])] {
            let exec = exec_process(
                process(5, &[], &["sleep"], "/"),
                &user(uid),
                &["id".to_owned()],
                "/tmp",
            );
            assert_eq!(
                exec.unwrap(),
                process(uid, effective, &["id"], "/tmp"),
                "{uid}"
            );
        }
    }
}
