//! Devices of a node that a container may use. Source: Docker Engine API v1.50, `DeviceMapping`.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::error::{SpecError, invalid};
use super::mount::{PATH_BYTES_MAX, clean_path};

/// Upper bound on the device mappings of one container.
pub const DEVICES_MAX: usize = 256;

/// Permission to read a device, to write it, and to create its node with mknod(2).
pub const ALL_PERMISSIONS: &str = "rwm";

/// A device, or a directory of devices, and its path in the container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct DeviceMapping {
    /// Absolute path on the node.
    pub path_on_host: String,
    /// Absolute path in the container; empty means the same as on the node.
    pub path_in_container: String,
    /// Some letters of [`ALL_PERMISSIONS`]; empty means all.
    pub cgroup_permissions: String,
}

impl DeviceMapping {
    /// Returns the normalised path in the container.
    pub fn target(&self) -> String {
        clean_path(if self.path_in_container.is_empty() {
            &self.path_on_host
        } else {
            &self.path_in_container
        })
    }

    /// Returns the effective permissions.
    pub fn permissions(&self) -> &str {
        if self.cgroup_permissions.is_empty() {
            ALL_PERMISSIONS
        } else {
            &self.cgroup_permissions
        }
    }

    fn validate(&self) -> Result<(), SpecError> {
        validate_path(&self.path_on_host)?;
        if !self.path_in_container.is_empty() {
            validate_path(&self.path_in_container)?;
        }

        let permissions = self.permissions();
        let distinct_letters = ALL_PERMISSIONS
            .chars()
            .filter(|letter| permissions.contains(*letter))
            .count();
        if distinct_letters != permissions.len() {
            return invalid(format!(
                "invalid device permissions {permissions:?}: use each of r, w and m at most once"
            ));
        }
        Ok(())
    }
}

fn validate_path(path: &str) -> Result<(), SpecError> {
    if path.len() > PATH_BYTES_MAX {
        return invalid(format!(
            "a device's path of {} bytes exceeds {PATH_BYTES_MAX}",
            path.len()
        ));
    }
    if !path.starts_with('/') || path.contains('\0') || clean_path(path) == "/" {
        return invalid(format!(
            "invalid device path {path:?}: use an absolute path such as /dev/dri"
        ));
    }
    Ok(())
}

/// Parses `SOURCE[:TARGET][:PERMISSIONS]`, the value of `docker run --device`.
impl FromStr for DeviceMapping {
    type Err = SpecError;

    fn from_str(text: &str) -> Result<Self, SpecError> {
        let (source, target, permissions) = match text.split(':').collect::<Vec<_>>()[..] {
            [source] => (source, source, ALL_PERMISSIONS),
            [source, target] if target.contains('/') => (source, target, ALL_PERMISSIONS),
            [source, permissions] => (source, source, permissions),
            [source, target, permissions] => (source, target, permissions),
            _ => {
                return invalid(format!(
                    "invalid device {text:?}: use SOURCE[:TARGET][:PERMISSIONS]"
                ));
            }
        };

        let device = Self {
            path_on_host: source.to_owned(),
            path_in_container: target.to_owned(),
            cgroup_permissions: permissions.to_owned(),
        };
        device.validate()?;
        Ok(device)
    }
}

impl fmt::Display for DeviceMapping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}:{}:{}",
            self.path_on_host,
            self.target(),
            self.permissions()
        )
    }
}

pub(super) fn validate(devices: &[DeviceMapping]) -> Result<(), SpecError> {
    if devices.len() > DEVICES_MAX {
        return invalid(format!(
            "ContainerSpec: {} devices exceed the limit of {DEVICES_MAX}",
            devices.len()
        ));
    }
    devices.iter().try_for_each(DeviceMapping::validate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mappings_are_parsed_with_dockers_defaults() {
        for (text, want) in [
            ("/dev/dri/", Some("/dev/dri/:/dev/dri:rwm")),
            ("/dev/a:/dev/b", Some("/dev/a:/dev/b:rwm")),
            ("/dev/a:wr", Some("/dev/a:/dev/a:wr")),
            ("/dev/a::", Some("/dev/a:/dev/a:rwm")),
            ("/dev/a:/dev/b:r", Some("/dev/a:/dev/b:r")),
            ("/dev/a:/dev/b:ro", None),
            ("/dev/a:rr", None),
            ("/dev/a:dev/b", None),
            ("/dev/a:/dev/b:r:w", None),
            ("/dev/..", None),
            ("vendor.test/gpu=all", None),
            ("", None),
        ] {
            assert_eq!(
                text.parse()
                    .ok()
                    .as_ref()
                    .map(DeviceMapping::to_string)
                    .as_deref(),
                want,
                "{text}"
            );
        }
    }
}
