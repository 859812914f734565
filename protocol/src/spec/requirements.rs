//! The settings of a task that require a cluster level or Docker Engine. The daemon enforces these rules, and clients
//! check them before they change anything.

use std::path::Path;

use super::mount::{MountKind, Propagation, clean_path};
use super::{ContainerSpec, LogDriver, Mount, TaskTemplate};

impl TaskTemplate {
    /// Returns true if the tasks' output goes to systemd's journal.
    pub fn logs_to_journal(&self) -> bool {
        self.log_driver.as_ref().is_some_and(LogDriver::is_journald)
    }

    /// Names the first setting that the embedded driver lacks.
    pub fn engine_only_setting(&self) -> Option<String> {
        if let Some(driver) = &self.log_driver
            && driver.needs_engine()
        {
            if driver.is_journald() {
                return Some("a '-regex' option of the log driver 'journald'".to_owned());
            }
            return Some(format!("the log driver '{}'", driver.name));
        }

        self.container_spec.engine_only_setting()
    }
}

impl LogDriver {
    /// Returns true if the output goes to systemd's journal.
    pub fn is_journald(&self) -> bool {
        self.name == "journald"
    }

    /// Returns true if only Docker Engine has this log driver, or one of its options.
    pub fn needs_engine(&self) -> bool {
        if self.is_journald() {
            return self.options.keys().any(|name| name.ends_with("-regex"));
        }
        !["", "json-file", "local", "none"].contains(&self.name.as_str())
    }
}

impl ContainerSpec {
    /// Names the first setting that requires [`crate::Level::HOST_NAMESPACES`].
    pub fn host_namespace(&self) -> Option<&'static str> {
        if self.pid_mode.is_host() {
            Some("a service with 'pid: host'")
        } else if self.ipc_mode.is_host() {
            Some("a service with 'ipc: host'")
        } else {
            None
        }
    }

    /// Names the first mount or device that the embedded driver cannot provide.
    pub fn engine_only_setting(&self) -> Option<String> {
        for device in &self.devices {
            let target = device.target();
            if !Path::new(&target).starts_with("/dev") {
                return Some(format!("a device outside of /dev (at {target})"));
            }
        }

        self.mounts.iter().find_map(engine_only_mount)
    }
}

fn engine_only_mount(mount: &Mount) -> Option<String> {
    let target = clean_path(&mount.target);
    let is_shared = mount.bind_options.as_ref().is_some_and(|options| {
        matches!(
            options.propagation,
            Propagation::Shared | Propagation::Rshared
        )
    });
    let is_kernel_path = target == "/dev"
        || (mount.kind != MountKind::Bind && Path::new(&target).starts_with("/sys"));

    if mount.needs_engine() {
        Some(format!("a volume driver other than 'local' (at {target})"))
    } else if is_shared {
        Some(format!(
            "a bind mount with shared propagation (at {target})"
        ))
    } else if is_kernel_path {
        Some(format!("a {} mount at {target}", mount.kind.name()))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_require_an_engine_are_named() {
        for (json, engine_only) in [
            (r#"{"Privileged":false,"Devices":[]}"#, None),
            (r#"{"Privileged":true}"#, None),
            (r#"{"Devices":[{"PathOnHost":"/dev/dri"}]}"#, None),
            (
                r#"{"Devices":[{"PathOnHost":"/device"}]}"#,
                Some("a device outside of /dev (at /device)"),
            ),
            (
                r#"{"Mounts":[{"Type":"tmpfs","Target":"/dev/shm","TmpfsOptions":{"Mode":1}}]}"#,
                None,
            ),
            (
                r#"{"Mounts":[{"Type":"tmpfs","Target":"/t","TmpfsOptions":{"Options":[["exec"]]}}]}"#,
                None,
            ),
            (
                r#"{"Mounts":[{"Type":"tmpfs","Target":"/sys/fs"}]}"#,
                Some("a tmpfs mount at /sys/fs"),
            ),
            (r#"{"Mounts":[{"Type":"bind","Target":"/sys"}]}"#, None),
            (
                r#"{"Mounts":[{"Type":"bind","Target":"/dev/"}]}"#,
                Some("a bind mount at /dev"),
            ),
        ] {
            let spec: ContainerSpec = crate::json::read(json).unwrap();
            assert_eq!(spec.engine_only_setting().as_deref(), engine_only, "{json}");
        }
    }

    /// Templates are stored under the hash of their JSON.
    #[test]
    fn unused_extended_settings_leave_the_json_as_released() {
        let json = r#"{"Mounts":[{"Type":"tmpfs","Target":"/t","TmpfsOptions":{}}],"Isolation":"default"}"#;
        assert_eq!(
            serde_json::to_string(&crate::json::read::<ContainerSpec>(json).unwrap()).unwrap(),
            json
        );
    }
}
