//! Mounts of a container other than its root file system. Source: Docker Engine API v1.50, `Mount`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::error::{SpecError, invalid, unsupported};
use super::is_zero;
use crate::json::Unsupported;

mod tmpfs;

pub use tmpfs::TmpfsOptions;

/// Upper bound on the mounts of one container.
pub const MOUNTS_MAX: usize = 256;

/// Upper bound on the length of a mount's path in bytes. Source: Linux, `PATH_MAX` without its NUL.
pub const PATH_BYTES_MAX: usize = 4095;

/// Upper bound on the length of a volume's name, which names a directory.
pub const VOLUME_NAME_CHARS_MAX: usize = 255;

/// Upper bound on the labels of one volume, and on the options of its driver.
pub const VOLUME_LABELS_MAX: usize = 128;

/// The suffix of a mount's source that selects the standby copy of a volume. No volume has such a name.
pub const COPY_SUFFIX: &str = "@standby";

/// One mount of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Mount {
    /// Kind of the mount.
    #[serde(rename = "Type")]
    pub kind: MountKind,
    /// Path on the node or name of a volume. Empty for an anonymous volume, and always empty for a tmpfs.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub source: String,
    /// Absolute path in the container.
    pub target: String,
    /// True if the mount and everything mounted below it are read-only.
    #[serde(skip_serializing_if = "is_zero")]
    pub read_only: bool,
    /// Consistency between container and host on Docker Desktop. Without effect, kept and shown.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub consistency: String,
    /// Settings of a bind mount.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bind_options: Option<BindOptions>,
    /// Settings of a volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume_options: Option<VolumeOptions>,
    /// Settings of a tmpfs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tmpfs_options: Option<TmpfsOptions>,
    /// Settings of an image mount; not supported.
    #[serde(skip_serializing)]
    pub image_options: Unsupported,
    /// Settings of a cluster volume (CSI); not supported.
    #[serde(skip_serializing)]
    pub cluster_options: Unsupported,
}

/// The kind of a mount.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MountKind {
    /// The client sent no kind; the mount is refused.
    #[default]
    #[serde(rename = "")]
    Unset,
    /// A file or directory of the node.
    Bind,
    /// A volume: a directory that the node manages.
    Volume,
    /// A file system in memory.
    Tmpfs,
    /// A named pipe; Windows only.
    Npipe,
    /// A cluster volume (CSI); not supported.
    Cluster,
    /// The files of an image; not supported.
    Image,
}

impl MountKind {
    /// Returns the name of the kind in the API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Unset => "",
            Self::Bind => "bind",
            Self::Volume => "volume",
            Self::Tmpfs => "tmpfs",
            Self::Npipe => "npipe",
            Self::Cluster => "cluster",
            Self::Image => "image",
        }
    }
}

/// Settings of a bind mount.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct BindOptions {
    /// Propagation of later mounts between node and container.
    #[serde(skip_serializing_if = "Propagation::is_unset")]
    pub propagation: Propagation,
    /// True to leave out file systems that are mounted below the source.
    #[serde(skip_serializing_if = "is_zero")]
    pub non_recursive: bool,
    /// True to create a missing source as a directory.
    #[serde(skip_serializing_if = "is_zero")]
    pub create_mountpoint: bool,
    /// True to keep file systems below the source writable; not supported.
    #[serde(skip_serializing)]
    pub read_only_non_recursive: Unsupported,
    /// True to fail if file systems below the source cannot be made read-only; not supported.
    #[serde(skip_serializing)]
    pub read_only_force_recursive: Unsupported,
}

/// The propagation of mounts between node and container. Source: mount_namespaces(7).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Propagation {
    /// Same as `rprivate`.
    #[default]
    #[serde(rename = "")]
    Unset,
    /// No propagation for the mount itself.
    Private,
    /// No propagation for the mount and all mounts below it.
    Rprivate,
    /// Propagation from the node into the container.
    Slave,
    /// Propagation into the container, for all mounts below it too.
    Rslave,
    /// Propagation in both directions.
    Shared,
    /// Propagation in both directions, for all mounts below it too.
    Rshared,
}

impl Propagation {
    fn is_unset(&self) -> bool {
        *self == Self::Unset
    }
}

/// Settings of a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct VolumeOptions {
    /// True to keep an empty volume empty instead of filling it with the image's files at the target.
    #[serde(skip_serializing_if = "is_zero")]
    pub no_copy: bool,
    /// Labels that the volume gets when it is created.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Driver that manages the volume; `None` means `local`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub driver_config: Option<VolumeDriver>,
    /// Path of a file or directory within the volume that is mounted instead of the whole volume.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub subpath: String,
}

/// The driver that manages a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct VolumeDriver {
    /// Name of the driver; empty means `local`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Options of the driver, such as `type=nfs`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub options: BTreeMap<String, String>,
}

impl Mount {
    /// Returns the same mount with its paths normalised as Docker does. A valid mount stays valid.
    #[must_use]
    pub fn cleaned(&self) -> Self {
        let source = if self.kind == MountKind::Bind {
            clean_path(&self.source)
        } else {
            self.source.clone()
        };
        Self {
            source,
            target: clean_path(&self.target),
            ..self.clone()
        }
    }

    /// Returns true for a volume that a plugin manages; only nodes with Docker's engine have plugins.
    pub fn needs_engine(&self) -> bool {
        self.volume_driver()
            .is_some_and(|driver| !["", "local"].contains(&driver.name.as_str()))
    }

    /// Returns true for a bind mount whose source is created if the node lacks it.
    pub fn creates_source(&self) -> bool {
        self.bind_options
            .as_ref()
            .is_some_and(|options| options.create_mountpoint)
    }

    /// Returns true for a named volume, which outlives the container.
    pub fn is_named_volume(&self) -> bool {
        self.kind == MountKind::Volume && !self.source.is_empty()
    }

    /// Returns true for a named volume whose files are on the node itself, not on a server or with a plugin.
    pub fn is_local_volume(&self) -> bool {
        let is_mount = self
            .volume_driver()
            .is_some_and(|driver| !driver.options.is_empty());
        self.is_named_volume() && !is_mount && !self.needs_engine() && self.copy_of().is_none()
    }

    /// Returns the name of the volume whose standby copy this mounts.
    pub fn copy_of(&self) -> Option<&str> {
        if self.kind != MountKind::Volume {
            return None;
        }
        self.source.strip_suffix(COPY_SUFFIX)
    }

    fn volume_driver(&self) -> Option<&VolumeDriver> {
        self.volume_options.as_ref()?.driver_config.as_ref()
    }
}

/// Returns an absolute path without `.`, `..` and repeated slashes, without looking at the file system. Source: Go,
/// `filepath.Clean`.
pub fn clean_path(path: &str) -> String {
    let mut parts: Vec<&str> = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop();
            }
            other => parts.push(other),
        }
    }
    format!("/{}", parts.join("/"))
}

/// Checks the mounts of a container. Error texts follow moby's `container/validate.go` and `volume/mounts` where these
/// have them.
pub(super) fn validate(mounts: &[Mount]) -> Result<(), SpecError> {
    if mounts.len() > MOUNTS_MAX {
        return invalid(format!(
            "ContainerSpec: {} mounts exceed the limit of {MOUNTS_MAX}",
            mounts.len()
        ));
    }

    let mut targets = BTreeSet::new();
    for mount in mounts {
        validate_paths(mount)?;
        validate_options(mount)?;
        mount.refuse_unsupported()?;
        if !targets.insert(clean_path(&mount.target)) {
            return invalid(format!(
                "ContainerSpec: duplicate mount point: {}",
                mount.target
            ));
        }
    }
    Ok(())
}

fn validate_paths(mount: &Mount) -> Result<(), SpecError> {
    let Mount {
        kind,
        source,
        target,
        ..
    } = mount;

    for path in [source, target] {
        if path.len() > PATH_BYTES_MAX {
            return invalid(format!(
                "a mount's path of {} bytes exceeds {PATH_BYTES_MAX}",
                path.len()
            ));
        }
        if path.contains('\0') {
            return invalid("a mount's path has a NUL byte");
        }
    }

    match kind {
        MountKind::Unset => return invalid("invalid mount: its type must be provided"),
        MountKind::Npipe => return unsupported("mounts of type 'npipe' are"),
        MountKind::Cluster => return unsupported("mounts of type 'cluster' are"),
        MountKind::Image => return unsupported("mounts of type 'image' are"),
        MountKind::Bind if !source.starts_with('/') => {
            return invalid(format!(
                "invalid bind mount source, must be an absolute path: {source}"
            ));
        }
        MountKind::Volume if source.starts_with('/') => {
            return invalid(format!(
                "invalid volume mount source, must not be an absolute path: {source}"
            ));
        }
        MountKind::Volume if mount.copy_of().is_some() && !mount.read_only => {
            return invalid(format!(
                "the mount of {source} must be read-only: add 'readonly', or ':ro' in a stack"
            ));
        }
        MountKind::Volume if !source.is_empty() => {
            validate_volume_name(mount.copy_of().unwrap_or(source))?
        }
        MountKind::Tmpfs if !source.is_empty() => {
            return invalid("invalid tmpfs source, source must be empty");
        }
        MountKind::Bind | MountKind::Volume | MountKind::Tmpfs => {}
    }

    if !target.starts_with('/') {
        return invalid(format!(
            "invalid mount target, must be an absolute path: {target}"
        ));
    }
    if clean_path(target) == "/" {
        return invalid(format!(
            "invalid mount config for type \"{}\": invalid specification: destination can't be '/'",
            kind.name()
        ));
    }
    Ok(())
}

/// Checks the path within a volume. Source: moby, `volume/mounts`.
fn validate_subpath(subpath: &str, volume: &str) -> Result<(), SpecError> {
    if !subpath.is_empty() && volume.is_empty() {
        return invalid_volume_config("must not set Subpath when using anonymous volumes");
    }

    let is_within = subpath.len() <= PATH_BYTES_MAX
        && !subpath.contains('\0')
        && !subpath.split('/').any(|name| name == "..");
    if subpath.starts_with('/') || !is_within {
        return invalid_volume_config("subpath must be a relative path within the volume");
    }
    Ok(())
}

fn invalid_volume_config(reason: &str) -> Result<(), SpecError> {
    invalid(format!(
        "invalid mount config for type \"volume\": {reason}"
    ))
}

/// Checks the name of a volume. Error texts are Docker's. Source: moby, `volume/names` and `volume/service`.
pub fn validate_volume_name(name: &str) -> Result<(), SpecError> {
    if name.len() < 2 {
        return invalid(format!(
            "create {name}: volume name is too short, names should be at least two alphanumeric characters"
        ));
    }
    if name.len() > VOLUME_NAME_CHARS_MAX {
        return invalid(format!(
            "volume name must be {VOLUME_NAME_CHARS_MAX} characters or fewer"
        ));
    }

    let has_valid_start = name.starts_with(|char: char| char.is_ascii_alphanumeric());
    let has_valid_chars = name
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
    if !has_valid_start || !has_valid_chars {
        return invalid(format!(
            "create {name}: \"{name}\" includes invalid characters for a local volume name, only \
             \"[a-zA-Z0-9][a-zA-Z0-9_.-]\" are allowed. If you intended to pass a host directory, use absolute path"
        ));
    }
    Ok(())
}

impl Mount {
    /// Refuses settings that would have an effect in Docker but have none here. They are not written to JSON, so
    /// clients have to call this too.
    pub fn refuse_unsupported(&self) -> Result<(), SpecError> {
        if self.image_options.is_set {
            return unsupported("mounts of type 'image' are");
        }
        if self.cluster_options.is_set {
            return unsupported("mounts of type 'cluster' are");
        }

        let Some(bind) = &self.bind_options else {
            return Ok(());
        };
        if bind.read_only_non_recursive.is_set {
            return unsupported("a bind mount that is read-only in part is");
        }
        if bind.read_only_force_recursive.is_set {
            return unsupported("the bind option 'bind-recursive=readonly' is");
        }
        Ok(())
    }
}

fn validate_options(mount: &Mount) -> Result<(), SpecError> {
    for (kind, given, name) in [
        (MountKind::Bind, mount.bind_options.is_some(), "BindOptions"),
        (
            MountKind::Volume,
            mount.volume_options.is_some(),
            "VolumeOptions",
        ),
        (
            MountKind::Tmpfs,
            mount.tmpfs_options.is_some(),
            "TmpfsOptions",
        ),
    ] {
        if given && mount.kind != kind {
            return invalid(format!(
                "invalid mount config for type \"{}\": field {name} must not be specified",
                mount.kind.name()
            ));
        }
    }

    if let Some(options) = &mount.volume_options {
        validate_volume_options(options, &mount.source)?;
    }
    if let Some(options) = &mount.tmpfs_options {
        options.validate()?;
    }
    Ok(())
}

fn validate_volume_options(options: &VolumeOptions, volume: &str) -> Result<(), SpecError> {
    validate_subpath(&options.subpath, volume)?;

    let driver_options = options
        .driver_config
        .as_ref()
        .map_or(0, |driver| driver.options.len());
    for (count, what) in [
        (options.labels.len(), "labels of a volume"),
        (driver_options, "options of a volume's driver"),
    ] {
        if count > VOLUME_LABELS_MAX {
            return invalid(format!(
                "{count} {what} exceed the limit of {VOLUME_LABELS_MAX}"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(json: &str) -> Result<Vec<Mount>, SpecError> {
        let mounts: Vec<Mount> =
            crate::json::read(json).map_err(|error| SpecError::Invalid(error.to_string()))?;
        validate(&mounts).map(|()| mounts)
    }

    #[test]
    fn paths_are_cleaned_lexically() {
        for (path, want) in [
            ("/", "/"),
            ("/a/./b//c/", "/a/b/c"),
            ("/a/../b", "/b"),
            ("/../../etc", "/etc"),
            ("/a/b/../..", "/"),
            ("/..a/b..", "/..a/b.."),
        ] {
            assert_eq!(clean_path(path), want, "{path}");
        }
    }

    #[test]
    fn mounts_of_dockers_client_are_read_and_written_alike() {
        let json = r#"[{"Type":"bind","Source":"/src","Target":"/a","ReadOnly":true,"BindOptions":{"Propagation":"rslave"}},{"Type":"volume","Source":"vv","Target":"/v","VolumeOptions":{"NoCopy":true,"Labels":{"a":"b"},"DriverConfig":{"Name":"local","Options":{"type":"nfs"}}}},{"Type":"tmpfs","Target":"/t","TmpfsOptions":{"SizeBytes":1048576,"Mode":1016}},{"Type":"volume","Target":"/anon"},{"Type":"volume","Source":"xx","Target":"/w","VolumeOptions":{"DriverConfig":{"Name":"local"}}}]"#;
        assert_eq!(serde_json::to_string(&read(json).unwrap()).unwrap(), json);
    }

    #[test]
    fn mounts_that_make_no_sense_are_refused() {
        for (json, want) in [
            (
                r#"[{"Target":"/a"}]"#,
                "invalid mount: its type must be provided",
            ),
            (
                r#"[{"Type":"bind","Source":"a","Target":"/a"}]"#,
                "invalid bind mount source, must be an absolute path: a",
            ),
            (
                r#"[{"Type":"bind","Target":"/a"}]"#,
                "invalid bind mount source, must be an absolute path: ",
            ),
            (
                r#"[{"Type":"volume","Source":"/a","Target":"/a"}]"#,
                "invalid volume mount source, must not be an absolute path: /a",
            ),
            (
                r#"[{"Type":"tmpfs","Source":"a","Target":"/a"}]"#,
                "invalid tmpfs source, source must be empty",
            ),
            (
                r#"[{"Type":"volume","Source":"x","Target":"/a"}]"#,
                "create x: volume name is too short, names should be at least two alphanumeric characters",
            ),
            (
                r#"[{"Type":"tmpfs","Target":"a"}]"#,
                "invalid mount target, must be an absolute path: a",
            ),
            (
                r#"[{"Type":"tmpfs","Target":"/a/.."}]"#,
                "invalid mount config for type \"tmpfs\": invalid specification: destination can't be '/'",
            ),
            (
                r#"[{"Type":"tmpfs","Target":"/a"},{"Type":"tmpfs","Target":"/b/../a/"}]"#,
                "ContainerSpec: duplicate mount point: /b/../a/",
            ),
            (
                r#"[{"Type":"bind","Source":"/a","Target":"/a","TmpfsOptions":{}}]"#,
                "invalid mount config for type \"bind\": field TmpfsOptions must not be specified",
            ),
            (
                r#"[{"Type":"tmpfs","Target":"/a","TmpfsOptions":{"Mode":4096}}]"#,
                "invalid tmpfs mode 10000",
            ),
            (
                r#"[{"Type":"tmpfs","Target":"/a","TmpfsOptions":{"SizeBytes":18446744073709551615}}]"#,
                "invalid tmpfs size 18446744073709551615",
            ),
            (
                r#"[{"Type":"tmpfs","Target":"/a\u0000"}]"#,
                "a mount's path has a NUL byte",
            ),
        ] {
            assert_eq!(
                read(json),
                Err(SpecError::Invalid(want.to_owned())),
                "{json}"
            );
        }
        for name in ["..", "../up", "a/b", "a b", "-a"] {
            let json = format!(r#"[{{"Type":"volume","Source":"{name}","Target":"/a"}}]"#);
            assert!(
                read(&json)
                    .unwrap_err()
                    .to_string()
                    .contains("invalid characters for a local volume name"),
                "{name}"
            );
        }
        let many = vec![Mount::default(); MOUNTS_MAX + 1];
        assert!(
            validate(&many)
                .unwrap_err()
                .to_string()
                .contains("exceed the limit")
        );
        let long = format!(
            r#"[{{"Type":"tmpfs","Target":"/{}"}}]"#,
            "a".repeat(PATH_BYTES_MAX)
        );
        assert!(
            read(&long)
                .unwrap_err()
                .to_string()
                .contains("exceeds 4095")
        );
    }
}
