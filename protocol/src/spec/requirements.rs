//! The settings of a task that require a cluster level or Docker Engine. The daemon refuses by these rules, and clients
//! apply them before they change anything.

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
        match self
            .log_driver
            .as_ref()
            .filter(|driver| driver.needs_engine())
        {
            Some(driver) if driver.is_journald() => {
                Some("a '-regex' option of the log driver 'journald'".to_owned())
            }
            Some(driver) => Some(format!("the log driver '{}'", driver.name)),
            None => self.container_spec.engine_only_setting(),
        }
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
    /// Names the first setting that requires [`crate::Level::EXTENDED_SETTINGS`].
    pub fn extended_setting(&self) -> Option<&'static str> {
        let mut tmpfs = self
            .mounts
            .iter()
            .filter_map(|mount| mount.tmpfs_options.as_ref());
        let settings = [
            (self.privileged, "a privileged service"),
            (!self.devices.is_empty(), "a service with devices"),
            (
                tmpfs.any(|tmpfs| !tmpfs.options.is_empty()),
                "a tmpfs option other than size and mode",
            ),
        ];
        settings
            .into_iter()
            .find_map(|(is_set, name)| is_set.then_some(name))
    }

    /// Names the first mount or device that the embedded driver cannot provide.
    pub fn engine_only_setting(&self) -> Option<String> {
        match self
            .devices
            .iter()
            .find(|device| !Path::new(&device.target()).starts_with("/dev"))
        {
            Some(device) => Some(format!("a device outside of /dev (at {})", device.target())),
            None => self.mounts.iter().find_map(engine_only_mount),
        }
    }
}

fn engine_only_mount(mount: &Mount) -> Option<String> {
    let target = clean_path(&mount.target);
    let propagation = mount
        .bind_options
        .as_ref()
        .map(|options| options.propagation);
    if mount.needs_engine() {
        Some(format!("a volume driver other than 'local' (at {target})"))
    } else if matches!(
        propagation,
        Some(Propagation::Shared | Propagation::Rshared)
    ) {
        Some(format!(
            "a bind mount with shared propagation (at {target})"
        ))
    } else if target == "/dev"
        || mount.kind != MountKind::Bind && Path::new(&target).starts_with("/sys")
    {
        Some(format!("a {} mount at {target}", mount.kind.name()))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_require_a_level_or_an_engine_are_named() {
        for (json, is_extended, engine_only) in [
            (r#"{"Privileged":false,"Devices":[]}"#, false, None),
            (r#"{"Privileged":true}"#, true, None),
            (r#"{"Devices":[{"PathOnHost":"/dev/dri"}]}"#, true, None),
            (
                r#"{"Devices":[{"PathOnHost":"/device"}]}"#,
                true,
                Some("a device outside of /dev (at /device)"),
            ),
            (
                r#"{"Mounts":[{"Type":"tmpfs","Target":"/dev/shm","TmpfsOptions":{"Mode":1}}]}"#,
                false,
                None,
            ),
            (
                r#"{"Mounts":[{"Type":"tmpfs","Target":"/t","TmpfsOptions":{"Options":[["exec"]]}}]}"#,
                true,
                None,
            ),
            (
                r#"{"Mounts":[{"Type":"tmpfs","Target":"/sys/fs"}]}"#,
                false,
                Some("a tmpfs mount at /sys/fs"),
            ),
            (
                r#"{"Mounts":[{"Type":"bind","Target":"/sys"}]}"#,
                false,
                None,
            ),
            (
                r#"{"Mounts":[{"Type":"bind","Target":"/dev/"}]}"#,
                false,
                Some("a bind mount at /dev"),
            ),
        ] {
            let spec: ContainerSpec = crate::json::read(json).unwrap();
            assert_eq!(spec.extended_setting().is_some(), is_extended, "{json}");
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
