//! The bundle of a container: the directory and the files that the driver shares with the container's supervisor.
//!
//! The directory `containers/<task id>/` contains:
//! - `bundle.json`: what to run. The driver writes it once for a task, and at each change for a standalone container.
//! - `state.json`: the processes. The supervisor writes it before the container's program starts.
//! - `health.json`: results of the health checks, if there are any. The supervisor writes it after each check.
//! - `exit.json`: how the container exited. The supervisor writes it, or the driver if the supervisor died.
//! - `console`: the socket at which the supervisor attaches clients.
//! - the logs and the file systems.
//!
//! Each file is replaced atomically. A directory whose name is not a task ID is incomplete or half removed.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use shoal_control::network::overlay::Attachment;
use shoal_control::task::health::{HealthStatus, Policy};
use shoal_control::task::{ContainerPlan, Running};
use shoal_fs::{is_corrupt, read_json, remove_tree, write_json, write_json_durably};
use shoal_protocol::spec::NodeNetwork;
use shoal_protocol::{ClusterId, TaskId, WallTime};

use super::cgroup::CgroupLimits;
use super::prepare::settings::LogLimits;
use super::process;
use super::volumes::VolumeDir;
use crate::cdi;
use crate::clock::wall_now;
use crate::driver::ExecFailure;
use crate::driver::container_manager::StandaloneRecord;
use crate::driver::inventory::CheckTotals;
use crate::driver::persistent_data;

/// Exit code of a container that was killed: 128 + SIGKILL.
pub const KILLED_CODE: i32 = 137;

/// Prefix of the error of a container that was killed because its state is unreadable.
pub const DAMAGED: &str = "a record of the container was damaged";

/// A container to run: its plan, combined with the settings of its image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bundle {
    /// The plan from which it was created.
    pub plan: ContainerPlan,
    /// The cluster that the node was in.
    pub cluster: ClusterId,
    /// Identifier of 64 hexadecimal digits.
    pub container_id: String,
    pub image_id: String,
    /// Directories of the image's layers, lowest first.
    pub layers: Vec<PathBuf>,
    /// Directories of its volumes, by mount target.
    #[serde(default)] // bundles that an earlier version wrote have none
    pub volumes: BTreeMap<String, VolumeDir>,
    /// Program and arguments; never empty.
    pub args: Vec<String>,
    /// Variables as `NAME=VALUE`, with unique names.
    pub env: Vec<String>,
    /// Working directory, absolute.
    pub dir: String,
    /// User as the plan or the image names it; empty means root.
    pub user: String,
    pub hostname: String,
    /// Ports that its image declares, such as `80/tcp`.
    #[serde(default)]
    pub exposed: Vec<String>,
    /// Its health check; `None` if it has none.
    #[serde(default)]
    pub health: Option<Policy>,
    /// Host path of the init binary that starts its program; `None` if it has none.
    #[serde(default)]
    pub init: Option<PathBuf>,
    /// Limits for its stored output.
    #[serde(default)]
    pub log: LogLimits,
    /// Number of its stop signal.
    pub stop_signal: i32,
    /// True if it has interfaces only in its networks, and reaches the host through the router. Containers of earlier
    /// versions have an extra interface on the bridge.
    #[serde(default)]
    pub is_behind_router: bool,
    /// Its address in the node's own container network.
    pub address: Ipv4Addr,
    /// Address of the node's bridge, which is its gateway.
    pub gateway: Ipv4Addr,
    /// Prefix length of both addresses in bits.
    pub prefix: u8,
    /// Path of its cgroup below the root of every hierarchy, such as `shoal/<node id>/<task id>`.
    pub cgroup: String,
    /// Its AppArmor profile; `None` if it has none.
    #[serde(default)]
    pub profile: Option<String>,
    /// Limit on its processes if its service sets none; 0 means no limit.
    #[serde(default)]
    pub processes: u64,
    /// What its CDI devices need. Their variables and groups are in its plan.
    #[serde(default, skip_serializing_if = "cdi::Edits::is_empty")]
    pub cdi: cdi::Edits,
    /// `None` for the container of a task.
    #[serde(rename = "standing", default, skip_serializing_if = "Option::is_none")]
    pub standalone: Option<StandaloneRecord>,
}

/// Creates the directory of a container atomically.
pub fn store(containers: &Path, bundle: &Bundle) -> io::Result<()> {
    let partial = containers.join(format!("partial-{}", bundle.plan.task));
    remove_tree(&partial)?;
    fs::create_dir(&partial)?;

    // Unlike a task's container, a standalone one is not recreated after a power loss.
    let is_durable = bundle.standalone.is_some();
    let file = partial.join("bundle.json");
    if is_durable {
        write_json_durably(&file, bundle)?;
    } else {
        write_json(&file, bundle)?;
    }

    fs::rename(&partial, containers.join(bundle.plan.task.to_string()))?;
    if is_durable {
        File::open(containers)?.sync_all()?;
    }
    Ok(())
}

/// The processes of a container that was started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessState {
    pub supervisor: process::ProcessId,
    /// The first process of the container.
    pub container: process::ProcessId,
    /// Start time of that process.
    pub started: WallTime,
}

/// Exit code of a program that was killed for a system call of another architecture: 128 + SIGSYS.
pub const SIGSYS_CODE: i32 = 159;
/// The text of [`ExitRecord::error`] with this code.
pub const SIGSYS_MESSAGE: &str = "killed by SIGSYS: 32-bit programs need a node with Docker Engine";

/// The text of [`ExitRecord::error`] if the container was stopped for a shutdown of the host.
pub const SHUT_DOWN: &str = "the machine was shut down";
/// Exit code of such a container if its program exited with 0: 128 + SIGTERM. Otherwise the task would count as
/// complete, and the restart condition `on-failure` would not restart it after the boot.
pub const SHUT_DOWN_CODE: i32 = 143;

/// The results of a container's health checks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthRecord {
    pub status: HealthStatus,
    /// Output of the check that led to this status.
    pub output: String,
    /// Number of consecutive failures so far.
    #[serde(default)]
    pub failures: u64,
    #[serde(default)]
    pub totals: CheckTotals,
    /// The most recent checks, newest last, at most [`CHECK_LOG_MAX`].
    #[serde(default)]
    pub log: Vec<CheckRecord>,
}

/// Upper bound on the checks in a record. Source: Docker Engine.
pub const CHECK_LOG_MAX: usize = 5;

/// The result of one health check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckRecord {
    pub began: WallTime,
    pub ended: WallTime,
    /// Exit code; -1 if there is none because the check could not be run or was killed.
    pub code: i32,
    pub output: String,
}

impl HealthRecord {
    /// Returns the record for a container whose first check has not finished yet.
    pub fn starting() -> Self {
        Self {
            status: HealthStatus::Starting,
            output: String::new(),
            failures: 0,
            totals: CheckTotals::default(),
            log: Vec::new(),
        }
    }
}

/// The exit status of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitRecord {
    /// Exit code; 128 + signal if a signal killed it.
    pub code: i32,
    /// A message for users; empty if the exit code says enough.
    pub error: String,
    pub ended: WallTime,
}

/// A message from a supervisor to the driver that started it. Each is one line of JSON on standard output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Progress {
    /// The container's network namespace exists and is ready for interfaces. The supervisor continues when
    /// [`CONNECTED`] arrives.
    Waiting,
    /// Clients can attach now without missing any of the program's output.
    Listening,
    /// The program is running, and `state.json` is written.
    Started,
    /// Nothing is running, and the supervisor has exited.
    Failed {
        /// True if the task's own settings are at fault.
        invalid: bool,
        /// Set if the cause has an exit code of its own. Earlier versions send none.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        cause: Option<ExecFailure>,
        /// A message for users.
        error: String,
    },
}

/// The line that tells a waiting supervisor that its interface exists.
pub const CONNECTED: &str = "connected";

/// The directory of a container.
#[derive(Debug, Clone)]
pub struct BundleDir(pub PathBuf);

impl BundleDir {
    /// Returns the path of a file of this container.
    pub fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Reads the bundle. Also accepts the format of earlier versions.
    pub fn bundle(&self) -> io::Result<Bundle> {
        let path = self.path("bundle.json");
        let stored: Value = read_json(&path)?.ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::NotFound,
                format!("{} has no bundle.json", self.0.display()),
            )
        })?;

        serde_json::from_value(upgrade_format(stored)).map_err(|error| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!("{}: {error}", path.display()),
            )
        })
    }

    /// Reads the processes; `None` if the container was never started.
    pub fn state(&self) -> io::Result<Option<ProcessState>> {
        self.read_run_file("state.json")
    }

    /// Reads the results of the health checks. Before the first check has finished, the status is `Starting`.
    pub fn health(&self) -> io::Result<HealthRecord> {
        match self.read_run_file("health.json") {
            Err(error) if is_corrupt(&error) => Ok(HealthRecord::starting()), // the next check replaces it
            record => Ok(record?.unwrap_or_else(HealthRecord::starting)),
        }
    }

    /// Reads how the container exited; `None` if it has not.
    pub fn exit(&self) -> io::Result<Option<ExitRecord>> {
        self.read_run_file("exit.json")
    }

    /// Reads a file that the supervisor writes. A file that a power loss has left empty counts as missing.
    fn read_run_file<T: DeserializeOwned>(&self, name: &str) -> io::Result<Option<T>> {
        let path = self.path(name);
        match read_json(&path) {
            Err(_) if path.metadata()?.len() == 0 => Ok(None),
            result => result,
        }
    }

    /// Removes the records of the last run, so that the container can start again. Keeps its writable layer and its
    /// logs.
    pub fn clear_run_files(&self) -> io::Result<()> {
        // `exit.json` goes last, so that the container still counts as exited after a crash in between.
        for name in ["state.json", "health.json", "exit.json"] {
            match fs::remove_file(self.path(name)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                Ok(()) | Err(_) => {}
            }
        }
        Ok(())
    }

    /// Returns the reason why the driver kills a container with damaged records, whether or not the driver has recorded
    /// it yet.
    pub fn reason_for_kill(&self) -> Option<String> {
        match self.state().and_then(|_| self.exit()) {
            Ok(exit) => exit.map(|exit| exit.error),
            Err(error) if is_corrupt(&error) => Some(format!("{DAMAGED}: {error}")),
            Err(_) => None,
        }
    }

    /// Records how the container exited.
    pub fn write_exit(&self, code: i32, error: &str) -> io::Result<ExitRecord> {
        let record = ExitRecord {
            code,
            error: error.to_owned(),
            ended: wall_now(),
        };
        write_json(&self.path("exit.json"), &record)?;
        Ok(record)
    }

    /// Records the exit of a container that was stopped for a shutdown of the host. `code` is its program's exit code.
    pub fn write_shutdown_exit(&self, code: i32) -> io::Result<ExitRecord> {
        self.write_exit(if code == 0 { SHUT_DOWN_CODE } else { code }, SHUT_DOWN)
    }
}

impl Bundle {
    /// Returns the container's address on the node's bridge, or else one in an overlay network. Without an address it
    /// gets no traffic.
    fn reachable_address(&self) -> Option<IpAddr> {
        if self.is_on_bridge() || self.default_route().is_some() {
            return Some(IpAddr::V4(self.address));
        }

        let attachments = self.plan.attachments.iter();
        attachments
            .map(|attachment| attachment.address)
            .min()
            .map(IpAddr::V4)
    }

    /// Returns true if the container itself is connected to the node's bridge. A container with only internal networks
    /// is not, because it could reach the host through the bridge.
    pub fn is_on_bridge(&self) -> bool {
        self.plan.network == NodeNetwork::Bridge && !self.plan.is_isolated && !self.is_behind_router
    }

    /// Returns the attachment with the container's default route, if its egress goes through the router.
    pub fn default_route(&self) -> Option<&Attachment> {
        if !self.is_behind_router || self.plan.is_isolated {
            return None;
        }

        let attachments = &self.plan.attachments;
        attachments
            .iter()
            .find(|attachment| !attachment.is_internal)
            .or(attachments.first())
    }

    /// Returns the container's attachments, each with the name of its interface.
    pub fn interfaces(&self) -> Vec<(String, Attachment)> {
        let attachments = self.plan.attachments.iter().enumerate();
        attachments
            .map(|(index, attachment)| {
                let name = format!("eth{}", self.interface_number(index));
                (name, attachment.clone())
            })
            .collect()
    }

    /// Returns the `N` of `ethN` for the attachment at `index`.
    fn interface_number(&self, index: usize) -> usize {
        if let Some(record) = &self.standalone
            && let Some(endpoint) = record.endpoints.get(index)
        {
            return endpoint.interface;
        }

        // Unless the container is behind the router, `eth0` is reserved for the node's bridge.
        if self.is_behind_router {
            index
        } else {
            index + 1
        }
    }

    /// Returns the limits of the container's cgroup.
    pub fn cgroup_limits(&self) -> CgroupLimits {
        CgroupLimits::new(&self.plan.limits, self.processes)
    }

    /// Returns the running container as the agent sees it.
    pub fn running(&self, directory: &BundleDir, state: &ProcessState) -> io::Result<Running> {
        let health = match self.health {
            Some(_) => Some(directory.health()?.status),
            None => None,
        };
        let written = persistent_data::written(state.container.pid, &[self.plan.task.to_string()]);

        Ok(Running {
            container_id: self.container_id.clone(),
            pid: state.container.pid,
            address: self.reachable_address(),
            started: state.started,
            health,
            keeps_data: written.keeps_data,
            unnamed_volumes: written.unnamed_volumes,
        })
    }
}

/// Converts a bundle to the current format. Earlier formats keep the container's settings next to the task's, and mark
/// a container as privileged only in its standalone record.
fn upgrade_format(mut bundle: Value) -> Value {
    const NAMES: [(&str, &str); 12] = [
        ("image", "Image"),
        ("command", "Command"),
        ("args", "Args"),
        ("env", "Env"),
        ("labels", "Labels"),
        ("dir", "Dir"),
        ("user", "User"),
        ("hostname", "Hostname"),
        ("stop_signal", "StopSignal"),
        ("read_only", "ReadOnly"),
        ("mounts", "Mounts"),
        ("healthcheck", "Healthcheck"),
    ];

    if bundle["standing"]["settings"]["is_privileged"] == true
        && let Some(Value::Object(spec)) = bundle.pointer_mut("/plan/spec")
    {
        spec.insert("Privileged".to_owned(), true.into());
    }

    let Some(plan) = bundle.get_mut("plan").and_then(Value::as_object_mut) else {
        return bundle;
    };
    if plan.contains_key("spec") {
        return bundle;
    }

    let mut spec = match plan.remove("settings") {
        Some(Value::Object(settings)) => settings,
        Some(_) | None => Map::new(),
    };
    for (old, new) in NAMES {
        if let Some(value) = plan.remove(old) {
            spec.insert(new.to_owned(), value);
        }
    }
    plan.insert("spec".to_owned(), Value::Object(spec));
    bundle
}

/// Lists the containers in a directory, ordered by task. Those with a damaged bundle are logged and skipped.
pub fn list(containers: &Path) -> io::Result<Vec<(BundleDir, Bundle)>> {
    list_with(containers, |error| {
        tracing::error!(%error, "failed to read a container; the next start of the daemon sets it aside");
        Ok(())
    })
}

/// Lists the containers for a caller that deletes what none of them uses. Fails if one has a damaged bundle.
pub fn list_all(containers: &Path) -> io::Result<Vec<(BundleDir, Bundle)>> {
    list_with(containers, |error| {
        Err(io::Error::other(format!(
            "{error}; restart shoald to set that container aside"
        )))
    })
}

fn list_with(
    containers: &Path,
    on_damage: fn(io::Error) -> io::Result<()>,
) -> io::Result<Vec<(BundleDir, Bundle)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(containers)? {
        let entry = entry?;
        let name = entry.file_name();
        if name.to_string_lossy().parse::<TaskId>().is_err() {
            continue;
        }

        let directory = BundleDir(entry.path());
        match directory.bundle() {
            Ok(bundle) => found.push((directory, bundle)),
            // The container was removed since it was listed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) if is_corrupt(&error) => on_damage(error)?,
            Err(error) => return Err(error),
        }
    }

    found.sort_by_key(|(_, bundle)| bundle.plan.task);
    Ok(found)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use shoal_protocol::ServiceId;
    use shoal_protocol::spec::{ContainerSpec, TaskTemplate};

    use super::*;
    use crate::conformance::{plan_of, test_node};

    impl Bundle {
        /// Returns the bundle of a task with these settings.
        pub(crate) fn for_test(spec: ContainerSpec) -> Self {
            let template = TaskTemplate {
                container_spec: spec,
                ..TaskTemplate::default()
            };
            let plan = plan_of(ServiceId(1), TaskId(7), &template, &test_node());
            Self {
                plan,
                cluster: ClusterId(1),
                container_id: "c".repeat(64),
                image_id: String::new(),
                layers: Vec::new(),
                volumes: BTreeMap::new(),
                args: vec!["sleep".to_owned(), "1".to_owned()],
                env: vec!["A=1".to_owned()],
                dir: "/srv".to_owned(),
                user: String::new(),
                hostname: "web".to_owned(),
                exposed: Vec::new(),
                health: None,
                init: Some("/usr/bin/tini".into()),
                log: LogLimits::default(),
                stop_signal: 15,
                is_behind_router: false,
                address: Ipv4Addr::new(10, 0, 0, 2),
                gateway: Ipv4Addr::new(10, 0, 0, 1),
                prefix: 24,
                cgroup: "shoal/n/t".to_owned(),
                profile: Some("guard".to_owned()),
                processes: 70,
                cdi: cdi::Edits::default(),
                standalone: None,
            }
        }
    }

    #[test]
    fn files_that_a_power_loss_left_empty_count_as_missing() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = BundleDir(temporary.path().to_owned());
        for name in ["state.json", "health.json", "exit.json"] {
            fs::write(directory.path(name), "").unwrap();
        }
        assert_eq!(
            (directory.state().unwrap(), directory.exit().unwrap()),
            (None, None)
        );
        assert_eq!(directory.health().unwrap(), HealthRecord::starting());
        fs::write(directory.path("exit.json"), "{").unwrap();
        assert!(directory.exit().is_err());
    }

    #[test]
    fn the_standalone_record_keeps_its_stored_name() {
        let bundle = Bundle {
            standalone: Some(StandaloneRecord::default()),
            ..Bundle::for_test(ContainerSpec::default())
        };
        assert!(serde_json::to_value(bundle).unwrap()["standing"].is_object());
    }

    #[test]
    fn bundles_of_an_earlier_version_are_read() {
        let old = json!({"plan": {"name": "web.1.x", "image": "a", "env": ["A=1"], "mounts": [], "healthcheck": null, "read_only": true,
            "settings": {"Init": null, "TTY": true, "DNSConfig": {"Search": ["x"]}}}, "cgroup": "g"});
        let new = upgrade_format(old);
        let spec: ContainerSpec = serde_json::from_value(new["plan"]["spec"].clone()).unwrap();
        assert_eq!(
            (&*spec.image, &*spec.env[0], spec.tty, spec.read_only),
            ("a", "A=1", true, true)
        );
        assert_eq!(
            (
                &new["plan"]["name"],
                &new["cgroup"],
                new["plan"].get("image")
            ),
            (&json!("web.1.x"), &json!("g"), None)
        );
        assert_eq!(upgrade_format(new.clone()), new);
        let privileged =
            json!({"plan": {"spec": {}}, "standing": {"settings": {"is_privileged": true}}});
        assert_eq!(
            upgrade_format(privileged)["plan"]["spec"]["Privileged"],
            true
        );
    }
}
