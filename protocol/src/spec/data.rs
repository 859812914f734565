//! The data of a service: the storage that its tasks can write to and that outlives them, and who may write to it.
//!
//! It knows only specs. [`super::data_class`] classifies tasks by their data, and `shoal_control::storage::data` adds what
//! nodes report: the volumes of images, the names of per-slot volumes, and the nodes that have them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

use super::mount::{MountKind, clean_path};
use super::volume_sharing::{PER_REPLICA, SHARED, label_value};
use super::{ContainerSpec, LABEL_STACK, Mount, ServiceSpec};
use crate::labels::table;

/// Label with the names of the services whose data a service takes over, separated by commas. A task of either side
/// waits while one of the other side writes to the same storage.
pub const REPLACES: &str = table::REPLACES.name;

/// Directories with devices, sockets and the kernel's state. Nothing below them counts as data.
const RUNTIME_DIRECTORIES: [&str; 5] = ["/dev", "/proc", "/run", "/sys", "/var/run"];

/// Host paths that Compose files often mount without `:ro`. They do not count as data, but paths below them can.
const SYSTEM_PATHS: [&str; 5] = ["/", "/etc/localtime", "/etc/timezone", "/tmp", "/var/log"];

/// Placeholders that give each task a volume of its own.
const TASK_PLACEHOLDERS: [&str; 2] = [".Task.ID", ".Task.Name"];

/// A place on a node that holds data. Its name may be a template.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Storage {
    /// A volume with this name.
    Volume(String),
    /// A directory or file of the node.
    HostPath(String),
}

impl Storage {
    /// Returns the name of the volume, or the path.
    pub fn name(&self) -> &str {
        match self {
            Self::Volume(name) | Self::HostPath(name) => name,
        }
    }

    /// Returns true if the name depends on the task.
    pub fn is_template(&self) -> bool {
        self.name().contains("{{")
    }
}

impl fmt::Display for Storage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Volume(name) => write!(f, "volume {name}"),
            Self::HostPath(path) => write!(f, "host path {path}"),
        }
    }
}

/// Storage as a container sees it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DataMount {
    /// The path in the container.
    pub target: String,
    /// What is mounted there.
    pub storage: Storage,
    /// The mounted part of a volume; empty for all of it.
    pub subpath: String,
}

impl DataMount {
    /// Returns the mount of a whole volume.
    pub fn of_volume(name: &str, target: &str) -> Self {
        Self {
            target: target.to_owned(),
            storage: Storage::Volume(name.to_owned()),
            subpath: String::new(),
        }
    }

    /// Returns true if both mounts can reach the same files on one node.
    pub fn overlaps(&self, other: &Self) -> bool {
        let own = Path::new(&self.subpath);
        let theirs = Path::new(&other.subpath);
        self.storage == other.storage && (own.starts_with(theirs) || theirs.starts_with(own))
    }
}

impl Mount {
    /// Returns the storage of this mount if it outlives the task, whether it is writable or not.
    pub fn storage(&self) -> Option<DataMount> {
        let is_per_task = TASK_PLACEHOLDERS
            .iter()
            .any(|placeholder| self.source.contains(placeholder));
        if is_per_task || self.driver_option("type") == Some("tmpfs") {
            return None;
        }

        let storage = match self.host_path() {
            Some(path) if may_hold_data(&path) => Storage::HostPath(path),
            None if self.is_named_volume() && self.copy_of().is_none() => {
                Storage::Volume(self.source.clone())
            }
            Some(_) | None => return None,
        };
        let subpath = match &self.volume_options {
            Some(options) => options.subpath.clone(),
            None => String::new(),
        };

        Some(DataMount {
            target: clean_path(&self.target),
            storage,
            subpath,
        })
    }

    /// Returns the host path that this mounts, directly or as the device of a volume with the option `bind`.
    fn host_path(&self) -> Option<String> {
        if self.kind == MountKind::Bind {
            return Some(clean_path(&self.source));
        }

        let device = self.driver_option("device")?;
        let mut words = self.driver_option("o")?.split(',');
        let is_bind = words.any(|word| word == "bind" || word == "rbind");
        is_bind.then(|| clean_path(device))
    }

    fn driver_option(&self, name: &str) -> Option<&str> {
        let driver = self.volume_options.as_ref()?.driver_config.as_ref()?;
        driver.options.get(name).map(String::as_str)
    }

    /// Returns the storage of this mount if tasks can write to it.
    pub fn data(&self) -> Option<DataMount> {
        if self.read_only {
            return None;
        }
        self.storage()
    }

    /// Returns the stack that declares the volume as its own. Clients give external volumes no such label.
    pub fn owning_stack(&self) -> Option<&str> {
        let options = self.volume_options.as_ref()?;
        options.labels.get(LABEL_STACK).map(String::as_str)
    }
}

fn may_hold_data(path: &str) -> bool {
    let is_runtime = RUNTIME_DIRECTORIES
        .iter()
        .any(|directory| Path::new(path).starts_with(directory));
    !is_runtime && !SYSTEM_PATHS.contains(&path) && !path.ends_with(".sock")
}

impl ContainerSpec {
    /// Returns the mounts of writable storage that outlives the task.
    pub fn data_mounts(&self) -> impl Iterator<Item = DataMount> {
        self.mounts.iter().filter_map(Mount::data)
    }

    /// Returns the image without its tag and digest.
    pub fn repository(&self) -> &str {
        let (name, _) = self.image.split_once('@').unwrap_or((&self.image, ""));
        match name.rsplit_once(':') {
            Some((repository, tag)) if !tag.contains('/') => repository,
            Some(_) | None => name,
        }
    }
}

/// The data that the user allows several tasks of a service to write to concurrently.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Sharing {
    /// None: the tasks of a slot write one after the other.
    #[default]
    Nothing,
    /// The storage that is the same for all replicas.
    CommonStorage,
    /// All of it.
    Everything,
}

impl Sharing {
    /// Returns true if a task and its successor may write to storage at once. `is_per_slot` is true if no other replica
    /// mounts it.
    pub fn allows(self, is_per_slot: bool) -> bool {
        match self {
            Self::Nothing => false,
            Self::CommonStorage => !is_per_slot,
            Self::Everything => true,
        }
    }
}

/// Why a service begins to write to the data of another service of its stack that the stack's file does not list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Takeover {
    /// Both run the same program, so the service was renamed.
    Renamed,
    /// They are different programs, and the user has not asked for sharing.
    Unrequested,
}

impl ServiceSpec {
    /// Returns the mounts of writable storage that outlives the task.
    pub fn data_mounts(&self) -> impl Iterator<Item = DataMount> {
        self.task_template.container_spec.data_mounts()
    }

    /// Returns what the tasks of this service may write to concurrently.
    pub fn sharing(&self) -> Sharing {
        let has_replicas = self.tasks_at_once().is_some_and(|tasks| tasks > 1);
        match (label_value(&self.labels), has_replicas) {
            (Some(SHARED), false) => Sharing::Everything,
            (Some(PER_REPLICA), _) | (_, false) => Sharing::Nothing,
            (_, true) => Sharing::CommonStorage,
        }
    }

    /// Returns true if this service could write to the files of a mount if it ran on the same node.
    pub fn writes_to(&self, mount: &DataMount) -> bool {
        self.data_mounts().any(|own| own.overlaps(mount))
    }

    /// Returns the data that this service writes to, and did not while it had the spec `before`.
    pub fn new_data(&self, before: Option<&Self>) -> Vec<DataMount> {
        let before = before.filter(|before| before.tasks_at_once() != Some(0));
        self.data_mounts()
            .filter(|mount| before.is_none_or(|before| !before.writes_to(mount)))
            .collect()
    }

    /// Returns true if this service may begin to write to the data of `other`. Having several replicas itself does not
    /// permit that, because `other` may be the same service under its former name.
    pub fn may_share_with(&self, other: &Self) -> bool {
        self.mode.is_job()
            || other.mode.is_job()
            || label_value(&self.labels) == Some(SHARED)
            || other.sharing() != Sharing::Nothing
    }

    /// Classifies the case that both this service and `other` write to `mount`. Returns `None` if that is allowed.
    pub fn takeover(&self, other: &Self, mount: &DataMount) -> Option<Takeover> {
        if !other.writes_to(mount) || self.may_share_with(other) {
            return None;
        }
        if self.runs_same_program(other) {
            return Some(Takeover::Renamed);
        }

        if self.sharing() != Sharing::Nothing {
            return None;
        }

        // Host paths and external volumes exist independently of any stack, and are the usual way to share files.
        let mounts = &self.task_template.container_spec.mounts;
        let is_own_volume = mounts
            .iter()
            .any(|own| own.source == mount.storage.name() && own.owning_stack().is_some());
        is_own_volume.then_some(Takeover::Unrequested)
    }

    /// Returns true if both services run the same command, in any version of the same image.
    pub fn runs_same_program(&self, other: &Self) -> bool {
        let own = &self.task_template.container_spec;
        let theirs = &other.task_template.container_spec;
        own.repository() == theirs.repository()
            && own.command == theirs.command
            && own.args == theirs.args
    }

    /// Replaces the names in [`REPLACES`].
    pub fn set_replaced(&mut self, names: BTreeSet<String>) {
        if names.is_empty() {
            self.labels.remove(REPLACES);
        } else {
            let value = Vec::from_iter(names).join(",");
            self.labels.insert(REPLACES.to_owned(), value);
        }
    }
}

/// Returns the names in the label [`REPLACES`].
pub fn replaced(labels: &BTreeMap<String, String>) -> BTreeSet<String> {
    let value = labels.get(REPLACES).map_or("", String::as_str);
    let names = value.split(',').filter(|name| !name.is_empty());
    names.map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn service(image: &str, mount: &Value, rest: &Value) -> ServiceSpec {
        let mut spec =
            json!({"TaskTemplate": {"ContainerSpec": {"Image": image, "Mounts": [mount]}}});
        spec.as_object_mut()
            .unwrap()
            .extend(rest.as_object().unwrap().clone());
        ServiceSpec::read(&spec.to_string()).unwrap()
    }

    #[test]
    fn a_volume_that_binds_a_directory_is_that_directory() {
        for (words, expected) in [
            ("bind,rw", Storage::HostPath("/srv/db".into())),
            ("addr=10.0.0.1", Storage::Volume("db".into())),
        ] {
            let options = json!({"DriverConfig": {"Options": {"o": words, "device": "/srv/db/"}}});
            let mount =
                json!({"Type": "volume", "Source": "db", "Target": "/d", "VolumeOptions": options});
            let spec = service("pg", &mount, &json!({}));
            assert_eq!(spec.data_mounts().next().unwrap().storage, expected);
        }
    }

    #[test]
    fn only_writable_storage_that_outlives_a_task_is_data() {
        for (kind, source, read_only, is_data) in [
            ("volume", "db", false, true),
            ("volume", "db-{{.Task.Slot}}", false, true),
            ("bind", "/srv/db", false, true),
            ("bind", "/etc/letsencrypt", false, true),
            ("volume", "db", true, false),
            ("volume", "", false, false),
            ("volume", "tmp-{{.Task.ID}}", false, false),
            ("bind", "/var/run/docker.sock", false, false),
            ("bind", "/etc/localtime", false, false),
            ("tmpfs", "", false, false),
        ] {
            let mount =
                json!({"Type": kind, "Source": source, "Target": "/x", "ReadOnly": read_only});
            let spec = service("a", &mount, &json!({}));
            assert_eq!(spec.data_mounts().count(), usize::from(is_data), "{mount}");
        }
    }

    #[test]
    fn separate_subpaths_do_not_overlap() {
        let at = |subpath: &str| DataMount {
            subpath: subpath.to_owned(),
            ..DataMount::of_volume("db", "/data")
        };
        assert!(at("").overlaps(&at("a")) && at("a/b").overlaps(&at("a")));
        assert!(!at("a").overlaps(&at("ab")));
    }

    #[test]
    fn a_second_service_takes_data_over_unless_sharing_was_asked_for() {
        let options = json!({"Labels": {LABEL_STACK: "s"}});
        let own =
            json!({"Type": "volume", "Source": "db", "Target": "/d", "VolumeOptions": options});
        let external = json!({"Type": "volume", "Source": "db", "Target": "/d"});
        let plain = json!({});
        let shared = json!({"Labels": {"shoal.volumes": "shared"}});
        let replicas = json!({"Mode": {"Replicated": {"Replicas": 2}}});
        let job = json!({"Mode": {"ReplicatedJob": {}}});

        for (image, mount, rest, expected) in [
            (
                "localhost:5000/pg:17",
                &own,
                &plain,
                Some(Takeover::Renamed),
            ),
            (
                "localhost:5000/pg",
                &external,
                &plain,
                Some(Takeover::Renamed),
            ),
            ("backup", &own, &plain, Some(Takeover::Unrequested)),
            ("backup", &external, &plain, None),
            ("backup", &own, &shared, None),
            ("backup", &own, &replicas, None),
            (
                "localhost:5000/pg",
                &own,
                &replicas,
                Some(Takeover::Renamed),
            ),
            ("localhost:5000/pg", &own, &shared, None),
            ("backup", &own, &job, None),
        ] {
            let old = service("localhost:5000/pg:16@sha256:aa", &own, &plain);
            let new = service(image, mount, rest);
            let found = new.takeover(&old, &DataMount::of_volume("db", "/d"));
            assert_eq!(found, expected, "{image} {mount} {rest}");
        }
    }
}
