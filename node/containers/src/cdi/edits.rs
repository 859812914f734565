//! The changes to a container that a CDI file asks for. Bundles store them in the same form.

use std::num::NonZeroU32;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// A file with other edits, such as network devices, is ignored as a whole, since its devices would not work.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct Edits {
    /// Variables as `NAME=VALUE`, which replace those of the container.
    pub env: Vec<String>,
    pub device_nodes: Vec<DeviceNode>,
    /// Omitted while it is empty, since the previous release refuses a bundle with this field.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub device_cgroup_rules: Vec<DeviceRule>,
    pub mounts: Vec<Mount>,
    pub hooks: Vec<Hook>,
    /// Further groups of the container's user. The group 0 is ignored.
    pub additional_gids: Vec<u32>,
}

/// A device file to create. Without a type and numbers, it has those of the machine's file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DeviceNode {
    /// The path in the container.
    pub path: PathBuf,
    /// The path on the machine; `None` if it is the same.
    pub host_path: Option<PathBuf>,
    /// `b`, `c`, `u` or `p`, as for mknod(1).
    #[serde(rename = "type")]
    pub kind: Option<String>,
    pub major: Option<i64>,
    pub minor: Option<i64>,
    pub file_mode: Option<u32>,
    /// Some letters of `rwm`, or `none`; `None` means all.
    pub permissions: Option<String>,
    /// The owner; `None` means root.
    pub uid: Option<u32>,
    pub gid: Option<u32>,
}

/// Devices that a container may open, although it gets no files for them. Source: CDI 1.2.0, `deviceCgroupRules`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceRule {
    #[serde(rename = "type")]
    pub kind: DeviceKind,
    pub major: NonZeroU32,
    /// -1 means any.
    pub minor: i64,
    /// Some letters of `rwm`; empty means all.
    #[serde(default)]
    pub permissions: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeviceKind {
    #[serde(rename = "b")]
    Block,
    #[serde(rename = "c")]
    Character,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Mount {
    pub host_path: String,
    pub container_path: String,
    /// The type of file system; empty for a bind mount.
    #[serde(rename = "type", default)]
    pub kind: String,
    /// Options as for mount(8).
    #[serde(default)]
    pub options: Vec<String>,
}

/// A program that runs at a point in the container's life. Source: OCI runtime specification 1.1, "POSIX-platform Hooks".
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Hook {
    pub hook_name: HookName,
    pub path: PathBuf,
    pub args: Option<Vec<String>>,
    pub env: Option<Vec<String>>,
    /// Seconds after which it is killed.
    pub timeout: Option<i64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum HookName {
    Prestart,
    CreateRuntime,
    CreateContainer,
    StartContainer,
    Poststart,
    Poststop,
}

impl Edits {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Adds other edits. Their mounts replace earlier ones at the same path.
    pub(super) fn append(&mut self, other: &Self) {
        self.env.extend_from_slice(&other.env);
        self.device_nodes.extend_from_slice(&other.device_nodes);
        self.device_cgroup_rules
            .extend_from_slice(&other.device_cgroup_rules);
        self.hooks.extend_from_slice(&other.hooks);
        self.additional_gids
            .extend_from_slice(&other.additional_gids);

        for mount in &other.mounts {
            self.mounts
                .retain(|known| known.container_path != mount.container_path);
            self.mounts.push(mount.clone());
        }
    }
}

impl Mount {
    pub fn has_option(&self, option: &str) -> bool {
        self.options.iter().any(|own| own == option)
    }

    pub fn is_bind(&self) -> bool {
        ["", "bind"].contains(&self.kind.as_str())
            || self.has_option("bind")
            || self.has_option("rbind")
    }
}
