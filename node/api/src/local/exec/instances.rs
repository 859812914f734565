//! The table of exec instances, with their states and limits. Pure, except that it holds the file descriptors of
//! terminals.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use serde_json::{Value, json};
use shoal_containers::driver::exec::Program;
use shoal_protocol::TaskId;
use shoal_protocol::text::detach_keys::DetachKeys;
use tokio_util::sync::CancellationToken;

use crate::ApiError;

/// Upper bound on processes that run in one container at once; further ones are refused.
const RUNNING_PER_CONTAINER_MAX: usize = 64;
/// Upper bound on processes that run in all containers of the node at once; further ones are refused.
const RUNNING_MAX: usize = 256;
/// Upper bound on retained instances. The oldest that are not running are evicted.
const RETAINED_MAX: usize = 512;
/// How long instances that are not running are retained.
const RETENTION: Duration = Duration::from_mins(5);

/// An exec instance and its state.
pub(super) struct Instance {
    container: String,
    task: TaskId,
    program: Program,
    privileged: bool,
    /// The key sequence that detaches the client.
    pub(super) detach_keys: Option<DetachKeys>,
    /// Time at which the process reached its current state.
    since: Instant,
    pub(super) state: ExecState,
    /// Cancelled once the process has started, or has failed to start.
    launch: CancellationToken,
}

/// The state of an exec instance.
#[derive(Clone)]
pub(super) enum ExecState {
    /// The instance was created, but not started yet.
    Created,
    /// The process is running, or is being started, in which case `pid` is 0.
    Running {
        pid: u32,
        terminal: Option<Arc<OwnedFd>>,
    },
    /// The process has exited or could not be executed.
    Exited { pid: u32, code: i32 },
}

impl Instance {
    pub(super) fn new(
        container: String,
        task: TaskId,
        program: Program,
        privileged: bool,
        now: Instant,
    ) -> Self {
        Self {
            container,
            task,
            program,
            privileged,
            detach_keys: None,
            since: now,
            state: ExecState::Created,
            launch: CancellationToken::new(),
        }
    }

    /// Returns a future that is ready unless the process is being started.
    pub(super) fn launched(&self) -> impl Future<Output = ()> + use<> {
        let launch = self.is_running().then(|| self.launch.clone());
        async move {
            if let Some(launch) = launch {
                launch.cancelled().await;
            }
        }
    }

    fn is_running(&self) -> bool {
        matches!(self.state, ExecState::Running { .. })
    }

    /// Renders the process. Source: Docker Engine API v1.50, `ExecInspectResponse`.
    pub(super) fn render(&self, id: &str) -> Value {
        let (pid, code) = match &self.state {
            ExecState::Created => (0, None),
            ExecState::Running { pid, .. } => (*pid, None),
            ExecState::Exited { pid, code } => (*pid, Some(code)),
        };

        json!({
            "ID": id,
            "ContainerID": self.container,
            "Running": self.is_running(),
            "ExitCode": code,
            "Pid": pid,
            "OpenStdin": self.program.stdin,
            "OpenStdout": self.program.stdout,
            "OpenStderr": self.program.stderr,
            "CanRemove": false,
            "DetachKeys": "",
            "ProcessConfig": {
                "entrypoint": self.program.args.first(),
                "arguments": self.program.args.get(1..),
                "tty": self.program.terminal.is_some(),
                "privileged": self.privileged,
                "user": self.program.user,
            },
        })
    }
}

/// All retained instances, by ID.
#[derive(Default)]
pub(super) struct Instances(BTreeMap<String, Instance>);

impl Instances {
    pub(super) fn detach_keys(&self, id: &str) -> Option<DetachKeys> {
        self.0.get(id)?.detach_keys.clone()
    }

    /// Adds an instance and evicts others to stay within the limits.
    pub(super) fn add(&mut self, id: String, instance: Instance) {
        let now = instance.since;
        self.0
            .retain(|_, other| other.is_running() || now.duration_since(other.since) < RETENTION);

        while self.0.len() >= RETAINED_MAX {
            let idle = self.0.iter().filter(|(_, other)| !other.is_running());
            let Some(oldest) = idle
                .min_by_key(|(_, other)| other.since)
                .map(|(id, _)| id.clone())
            else {
                break;
            };
            self.0.remove(&oldest);
        }
        self.0.insert(id, instance);
    }

    pub(super) fn get(&self, id: &str) -> Result<&Instance, ApiError> {
        self.0.get(id).ok_or_else(|| not_found(id))
    }

    /// Marks a process as running and returns it with its task. Fails if it was started before or a limit is reached.
    pub(super) fn start(&mut self, id: &str, now: Instant) -> Result<(TaskId, Program), ApiError> {
        let instance = self.get(id)?;
        match instance.state {
            ExecState::Created => {}
            ExecState::Running { .. } => return Err(conflict(id, "is already running")),
            ExecState::Exited { .. } => return Err(conflict(id, "has already run")),
        }

        let in_container = self.running().filter(|other| other.task == instance.task);
        check_limit(in_container.count(), RUNNING_PER_CONTAINER_MAX, "container")?;
        check_limit(self.running().count(), RUNNING_MAX, "node")?;

        let instance = self.0.get_mut(id).ok_or_else(|| not_found(id))?;
        instance.state = ExecState::Running {
            pid: 0,
            terminal: None,
        };
        instance.since = now;
        Ok((instance.task, instance.program.clone()))
    }

    fn running(&self) -> impl Iterator<Item = &Instance> {
        self.0.values().filter(|instance| instance.is_running())
    }

    /// Records that a process has started.
    pub(super) fn set_running(&mut self, id: &str, pid: u32, terminal: Option<Arc<OwnedFd>>) {
        if let Some(instance) = self.0.get_mut(id) {
            instance.state = ExecState::Running { pid, terminal };
            instance.launch.cancel();
        }
    }

    /// Records that a process has exited.
    pub(super) fn set_exited(&mut self, id: &str, code: i32, now: Instant) {
        if let Some(instance) = self.0.get_mut(id) {
            let pid = if let ExecState::Running { pid, .. } = instance.state {
                pid
            } else {
                0
            };
            instance.state = ExecState::Exited { pid, code };
            instance.launch.cancel();
            instance.since = now;
        }
    }
}

/// Fails if no further process may start in `scope`.
fn check_limit(running: usize, limit: usize, scope: &str) -> Result<(), ApiError> {
    if running >= limit {
        return Err(ApiError::unavailable(format!(
            "{limit} exec processes are running in this {scope}, which is the limit; stop one of them"
        )));
    }
    Ok(())
}

fn conflict(id: &str, reason: &str) -> ApiError {
    ApiError::new(
        StatusCode::CONFLICT,
        format!("Error: Exec command {id} {reason}"),
    )
}

pub(crate) fn not_found(id: &str) -> ApiError {
    ApiError::new(
        StatusCode::NOT_FOUND,
        format!("No such exec instance: {id}"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(instances: &mut Instances, number: usize, task: u128, now: Instant) -> String {
        let program = Program {
            args: vec!["sh".to_owned(), "-c".to_owned()],
            ..Program::default()
        };
        let id = format!("{number:04}");
        instances.add(
            id.clone(),
            Instance::new("c".to_owned(), TaskId(task), program, false, now),
        );
        id
    }

    #[test]
    fn a_program_runs_once_and_its_result_is_kept_for_a_while() {
        let mut instances = Instances::default();
        let now = Instant::now();
        let id = add(&mut instances, 1, 1, now);
        assert_eq!(
            instances.get("x").err().unwrap().message,
            "No such exec instance: x"
        );
        assert_eq!(instances.start(&id, now).unwrap().0, TaskId(1));
        assert_eq!(
            instances.start(&id, now).unwrap_err().status,
            StatusCode::CONFLICT
        );
        instances.set_running(&id, 7, None);
        let rendered = instances.get(&id).unwrap().render(&id);
        assert_eq!(
            (
                &rendered["Running"],
                &rendered["ExitCode"],
                &rendered["Pid"]
            ),
            (&json!(true), &Value::Null, &json!(7))
        );
        instances.set_exited(&id, 3, now + RETENTION);
        let rendered = instances.get(&id).unwrap().render(&id);
        assert_eq!(
            (
                &rendered["Running"],
                &rendered["ExitCode"],
                &rendered["Pid"]
            ),
            (&json!(false), &json!(3), &json!(7))
        );
        assert_eq!(rendered["ProcessConfig"]["arguments"], json!(["-c"]));
        assert!(
            instances
                .start(&id, now)
                .unwrap_err()
                .message
                .ends_with("has already run")
        );
        add(&mut instances, 2, 1, now + RETENTION);
        assert!(instances.get(&id).is_ok(), "its time counts from its end");
        add(&mut instances, 3, 1, now + 2 * RETENTION);
        assert!(instances.get(&id).is_err());
    }

    #[test]
    fn a_container_at_its_exec_limit_does_not_starve_others() {
        let mut instances = Instances::default();
        let now = Instant::now();
        let start = |instances: &mut Instances, number: usize, task: u128| {
            let id = add(instances, number, task, now);
            instances
                .start(&id, now)
                .map(|_| ())
                .map_err(|error| error.status.as_u16())
        };
        for number in 0..RUNNING_PER_CONTAINER_MAX {
            assert_eq!(start(&mut instances, number, 1), Ok(()));
        }
        assert_eq!(start(&mut instances, 1000, 1), Err(503));
        for number in RUNNING_PER_CONTAINER_MAX..RUNNING_MAX {
            assert_eq!(start(&mut instances, number, number as u128 + 2), Ok(()));
        }
        assert_eq!(start(&mut instances, 1001, 2), Err(503));
        for number in 2000..2000 + 2 * RETAINED_MAX {
            add(&mut instances, number, 3, now);
        }
        assert_eq!(instances.0.len(), RETAINED_MAX);
        assert!(
            instances.get("0000").is_ok(),
            "what runs is never forgotten"
        );
        instances.set_exited("0000", 0, now);
        assert_eq!(start(&mut instances, 5000, 1), Ok(()));
    }
}
