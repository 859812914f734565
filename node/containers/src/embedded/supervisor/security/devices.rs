//! The devices of a container: the nodes in its `/dev`, and the cgroup rules that allow them. Source: moby,
//! `WithDevices` and `DevicesFromPath`; runc, `AllowedDevices`.
//!
//! Most containers can reach only the default devices: their mounts are `nodev`, and with cgroup v2 they lack
//! `CAP_MKNOD`. With cgroup v2 they therefore need no device filter, so they also run where eBPF is forbidden.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use libcontainer::oci_spec::runtime::{LinuxDevice, LinuxDeviceCgroup, LinuxDeviceType};
use rustix::fs::{FileType, Stat, major, minor};
use shoal_protocol::spec::container::{CAPABILITY_ALL, capability};
use shoal_protocol::spec::device::ALL_PERMISSIONS;
use shoal_protocol::spec::{ContainerSpec, DeviceMapping};

use crate::cdi;
use crate::driver::MISSING_DEVICE;
use crate::embedded::cgroup;

/// Names in `/dev` of which each container has its own.
const PER_CONTAINER: [&str; 6] = ["console", "fd", "mqueue", "ptmx", "pts", "shm"];

/// The character devices that every container may open, also through a bind mount: null, zero, full, random, urandom
/// and tun. Source: Linux, `devices.txt`.
const COMMON: [(u32, u32); 6] = [(1, 3), (1, 5), (1, 7), (1, 8), (1, 9), (10, 200)];

/// The character devices of a container's own terminals: tty, ptmx and all of pts.
const TERMINALS: [(u32, Option<u32>); 3] = [(5, Some(0)), (5, Some(2)), (136, None)];

/// With these capabilities, a container can create the node of any device.
const CREATES_NODES: [&str; 3] = ["CAP_MKNOD", "CAP_SYS_ADMIN", CAPABILITY_ALL];

/// The minor number that stands for all of them in a rule of a CDI file.
const ANY_MINOR: i64 = -1;

/// Upper bound on the entries of a directory of devices, counted recursively. A larger one is refused.
const ENTRIES_MAX: usize = 65_536;

/// The devices of a container.
#[derive(Debug, Default)]
pub struct Devices {
    /// The nodes to create besides the runtime's default ones, by their paths in the container.
    pub nodes: BTreeMap<PathBuf, LinuxDevice>,
    /// What its cgroup allows.
    pub rules: Vec<LinuxDeviceCgroup>,
}

impl Devices {
    /// Looks up a container's devices on this machine. Fails with Docker's message if one is missing.
    pub fn find(spec: &ContainerSpec) -> io::Result<Self> {
        let mut nodes = BTreeMap::new();
        let mut rules = default_rules();
        if spec.privileged {
            nodes.extend(walk(Path::new("/dev"), Path::new("/dev"))?);
        }

        for mapping in &spec.devices {
            // A privileged container already has this device, if it exists.
            if spec.privileged && mapping.path_on_host == mapping.target() {
                continue;
            }

            let resolved = resolve(mapping).map_err(|error| {
                io::Error::other(format!(
                    "{MISSING_DEVICE} {:?}: {error}",
                    mapping.path_on_host
                ))
            })?;
            for (path, node) in resolved {
                rules.push(allow(
                    node.typ(),
                    Some(node.major()),
                    Some(node.minor()),
                    mapping.permissions(),
                ));
                nodes.insert(path, node);
            }
        }

        Ok(Self {
            nodes,
            rules: if spec.privileged { Vec::new() } else { rules },
        })
    }

    /// Adds the nodes that CDI files describe.
    pub fn add_described(&mut self, nodes: &[cdi::DeviceNode]) -> io::Result<()> {
        for described in nodes {
            let node = complete(described).map_err(|error| {
                let source = described.host_path.as_ref().unwrap_or(&described.path);
                io::Error::other(format!(
                    "failed to find the CDI device {}: {error}",
                    source.display()
                ))
            })?;

            let access = described
                .permissions
                .as_deref()
                .filter(|access| !access.is_empty());
            let access = access.unwrap_or(ALL_PERMISSIONS);
            // A container without rules may use all devices.
            if !self.rules.is_empty() && access != "none" && node.typ() != LinuxDeviceType::P {
                let (major, minor) = (Some(node.major()), Some(node.minor()));
                self.rules.push(allow(node.typ(), major, minor, access));
            }
            self.nodes.insert(described.path.clone(), node);
        }
        Ok(())
    }

    /// Adds the rules that CDI files describe. A container without rules may use all devices already.
    pub fn add_rules(&mut self, described: &[cdi::DeviceRule]) {
        if self.rules.is_empty() {
            return;
        }

        for rule in described {
            let kind = match rule.kind {
                cdi::DeviceKind::Block => LinuxDeviceType::B,
                cdi::DeviceKind::Character => LinuxDeviceType::C,
            };
            let minor = Some(rule.minor).filter(|minor| *minor != ANY_MINOR);
            let access = match rule.permissions.as_str() {
                "" => ALL_PERMISSIONS,
                access => access,
            };
            self.rules
                .push(allow(kind, Some(rule.major.get().into()), minor, access));
        }
    }
}

/// Returns the node that a CDI file describes, with the machine's numbers if it has none. As with Docker Engine, it
/// belongs to root and is open to all users unless the file says otherwise.
fn complete(described: &cdi::DeviceNode) -> io::Result<LinuxDevice> {
    let kind = match described.kind.as_deref() {
        Some("b") => Some(LinuxDeviceType::B),
        Some("c" | "u") => Some(LinuxDeviceType::C),
        Some("p") => Some(LinuxDeviceType::P),
        Some(_) | None => None,
    };

    let mut device = LinuxDevice::default();
    if let Some(kind) = kind
        && (described.major.is_some() || kind == LinuxDeviceType::P)
    {
        device.set_path(described.path.clone()).set_typ(kind);
    } else {
        let status = fs::metadata(described.host_path.as_ref().unwrap_or(&described.path))?;
        let found = node(described.path.clone(), &status);
        (_, device) = found.ok_or_else(|| io::Error::other("not a device node"))?;
    }

    if let Some(major) = described.major {
        device
            .set_major(major)
            .set_minor(described.minor.unwrap_or(0));
    }
    device
        .set_file_mode(Some(described.file_mode.map_or(0o666, |mode| mode & 0o777)))
        .set_uid(described.uid)
        .set_gid(described.gid);
    Ok(device)
}

/// Returns true if a container has device nodes other than the default ones, or can create them.
pub fn are_requested(spec: &ContainerSpec) -> bool {
    let mut added = spec
        .capability_add
        .iter()
        .filter_map(|name| capability(name));
    spec.privileged
        || !spec.devices.is_empty()
        || !spec.device_requests.is_empty()
        || added.any(|name| CREATES_NODES.contains(&name))
}

/// Returns true if a container's cgroup decides which devices it can open, so that it may have any node.
pub fn are_controlled(spec: &ContainerSpec) -> bool {
    !cgroup::is_unified() || are_requested(spec)
}

/// Returns true for a device that every container may open. Users mount `/dev/null` to hide a file.
pub fn is_common(status: &Stat) -> bool {
    FileType::from_raw_mode(status.st_mode) == FileType::CharacterDevice
        && COMMON.contains(&(major(status.st_rdev), minor(status.st_rdev)))
}

fn default_rules() -> Vec<LinuxDeviceCgroup> {
    let numbers = COMMON
        .map(|(major, minor)| (major, Some(minor)))
        .into_iter()
        .chain(TERMINALS);
    let mut rules = Vec::new();
    for (major, minor) in numbers {
        let (major, minor) = (Some(major.into()), minor.map(i64::from));
        rules.push(allow(LinuxDeviceType::C, major, minor, ALL_PERMISSIONS));
    }

    // Any other node may be created, but not opened.
    rules.push(allow(LinuxDeviceType::C, None, None, "m"));
    rules.push(allow(LinuxDeviceType::B, None, None, "m"));
    rules
}

fn allow(
    kind: LinuxDeviceType,
    major: Option<i64>,
    minor: Option<i64>,
    access: &str,
) -> LinuxDeviceCgroup {
    let mut rule = LinuxDeviceCgroup::default();
    rule.set_allow(true)
        .set_typ(Some(kind))
        .set_major(major)
        .set_minor(minor)
        .set_access(Some(access.to_owned()));
    rule
}

/// Returns the nodes of a mapping. Its source may be a symbolic link, as those in `/dev/serial/by-id` are.
fn resolve(mapping: &DeviceMapping) -> io::Result<Vec<(PathBuf, LinuxDevice)>> {
    let source = Path::new(&mapping.path_on_host);
    let target = PathBuf::from(mapping.target());
    let status = fs::metadata(source)?;
    let nodes = if status.is_dir() {
        walk(source, &target)?
    } else {
        Vec::from_iter(node(target, &status))
    };

    if nodes.is_empty() {
        return Err(io::Error::other("not a device node"));
    }
    Ok(nodes)
}

/// Returns the devices below `source` as nodes below `target`. Follows no symbolic links.
fn walk(source: &Path, target: &Path) -> io::Result<Vec<(PathBuf, LinuxDevice)>> {
    let mut nodes = Vec::new();
    let mut pending = vec![(source.to_owned(), target.to_owned())];
    let mut entries = 0;

    while let Some((directory, target)) = pending.pop() {
        // Errors are skipped, because devices come and go.
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            entries += 1;
            if entries > ENTRIES_MAX {
                return Err(io::Error::other(format!(
                    "{} has more than {ENTRIES_MAX} entries",
                    source.display()
                )));
            }

            let path = target.join(entry.file_name());
            if is_per_container(&path) {
                continue;
            }
            match entry.metadata() {
                Ok(status) if status.is_dir() => pending.push((entry.path(), path)),
                Ok(status) => nodes.extend(node(path, &status)),
                Err(_) => {}
            }
        }
    }
    Ok(nodes)
}

fn is_per_container(path: &Path) -> bool {
    PER_CONTAINER
        .iter()
        .any(|name| path == Path::new("/dev").join(name))
}

fn node(path: PathBuf, status: &Metadata) -> Option<(PathBuf, LinuxDevice)> {
    let kind = match status.file_type() {
        kind if kind.is_char_device() => LinuxDeviceType::C,
        kind if kind.is_block_device() => LinuxDeviceType::B,
        _ => return None,
    };

    let mut node = LinuxDevice::default();
    node.set_path(path.clone()).set_typ(kind);
    node.set_major(major(status.rdev()).into())
        .set_minor(minor(status.rdev()).into());
    node.set_uid(Some(status.uid()))
        .set_gid(Some(status.gid()))
        .set_file_mode(Some(status.mode() & 0o777));
    Some((path, node))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rules_of_a_cdi_file_allow_their_devices() {
        let json = r#"{"deviceCgroupRules": [{"type": "c", "major": 511, "minor": -1},
            {"type": "b", "major": 8, "minor": 1, "permissions": "r"}]}"#;
        let edits: cdi::Edits = serde_json::from_str(json).unwrap();
        let mut devices = Devices::find(&ContainerSpec::default()).unwrap();

        devices.add_rules(&edits.device_cgroup_rules);

        let want = [
            allow(LinuxDeviceType::C, Some(511), None, "rwm"),
            allow(LinuxDeviceType::B, Some(8), Some(1), "r"),
        ];
        assert!(devices.rules.ends_with(&want), "{:?}", devices.rules);
    }
}
