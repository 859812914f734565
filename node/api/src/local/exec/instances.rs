//! The programs that clients create in this node's containers: their limits, their stages and what is reported of them.
//! Pure, except that it stores the handles of the terminals.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use serde_json::{Value, json};
use shoal_containers::driver::exec::Program;
use shoal_protocol::TaskId;
use shoal_protocol::detach_keys::DetachKeys;
use tokio_util::sync::CancellationToken;

use crate::ApiError;

/// Upper bound on programs that run in one container at once; further ones are refused.
const OF_CONTAINER_MAX: usize = 64;
/// Upper bound on programs that run in all containers of the node at once; further ones are refused.
const RUNNING_MAX: usize = 256;
/// Upper bound on remembered programs, including ended ones and those that were never started. The oldest of the latter
/// are dropped.
const KNOWN_MAX: usize = 512;
/// Time for which programs that do not run are remembered.
const KNOWN_FOR: Duration = Duration::from_secs(5 * 60);

/// A program that a client created, with its present stage.
pub(super) struct Instance {
    container: String,
    task: TaskId,
    program: Program,
    privileged: bool,
    /// The keys by which its client leaves it.
    pub(super) keys: Option<DetachKeys>,
    /// Time at which the program reached its present stage.
    since: Instant,
    pub(super) stage: Stage,
    /// Cancelled once the program runs, or has failed to.
    launch: CancellationToken,
}

/// The stages of a program's life.
#[derive(Clone)]
pub(super) enum Stage {
    /// The program was created and not started.
    Created,
    /// The program runs, or is about to; in that case `pid` is 0.
    Running { pid: u32, terminal: Option<Arc<OwnedFd>> },
    /// The program has ended or could not be executed.
    Ended { pid: u32, code: i32 },
}

impl Instance {
    pub(super) fn new(container: String, task: TaskId, program: Program, privileged: bool, now: Instant) -> Self {
        Self {
            container,
            task,
            program,
            privileged,
            keys: None,
            since: now,
            stage: Stage::Created,
            launch: CancellationToken::new(),
        }
    }

    /// Returns a future that is ready unless the program is being started.
    pub(super) fn launched(&self) -> impl Future<Output = ()> + use<> {
        let launch = self.runs().then(|| self.launch.clone());
        async move {
            if let Some(launch) = launch {
                launch.cancelled().await;
            }
        }
    }

    fn runs(&self) -> bool {
        matches!(self.stage, Stage::Running { .. })
    }

    /// Renders the program. Source: Docker Engine API v1.50, `ExecInspectResponse`.
    pub(super) fn render(&self, id: &str) -> Value {
        let (pid, code) = match &self.stage {
            Stage::Created => (0, None),
            Stage::Running { pid, .. } => (*pid, None),
            Stage::Ended { pid, code } => (*pid, Some(code)),
        };
        json!({
            "ID": id,
            "ContainerID": self.container,
            "Running": self.runs(),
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

/// All remembered programs, by identifier.
#[derive(Default)]
pub(super) struct Instances(BTreeMap<String, Instance>);

impl Instances {
    pub(super) fn keys(&self, id: &str) -> Option<DetachKeys> {
        self.0.get(id)?.keys.clone()
    }

    /// Adds a program and drops others to stay within the limits.
    pub(super) fn add(&mut self, id: String, instance: Instance) {
        let now = instance.since;
        self.0.retain(|_, known| known.runs() || now.duration_since(known.since) < KNOWN_FOR);
        while self.0.len() >= KNOWN_MAX {
            let idle = self.0.iter().filter(|(_, known)| !known.runs());
            let Some(oldest) = idle.min_by_key(|(_, known)| known.since).map(|(id, _)| id.clone()) else { break };
            self.0.remove(&oldest);
        }
        self.0.insert(id, instance);
    }

    pub(super) fn get(&self, id: &str) -> Result<&Instance, ApiError> {
        self.0.get(id).ok_or_else(|| missing(id))
    }

    /// Marks a program as running and returns it with its task. Fails if it was started before or a limit is reached.
    pub(super) fn start(&mut self, id: &str, now: Instant) -> Result<(TaskId, Program), ApiError> {
        let instance = self.get(id)?;
        let conflict =
            |what: &str| Err(ApiError::new(StatusCode::CONFLICT, format!("Error: Exec command {id} {what}")));
        match instance.stage {
            Stage::Created => {}
            Stage::Running { .. } => return conflict("is already running"),
            Stage::Ended { .. } => return conflict("has already run"),
        }
        let running = || self.0.values().filter(|known| known.runs());
        for (count, limit, place) in [
            (running().filter(|known| known.task == instance.task).count(), OF_CONTAINER_MAX, "container"),
            (running().count(), RUNNING_MAX, "node"),
        ] {
            if count >= limit {
                let text = format!("{limit} exec programs run in this {place}, which is the limit; end one of them");
                return Err(ApiError::unavailable(text));
            }
        }
        let instance = self.0.get_mut(id).ok_or_else(|| missing(id))?;
        instance.stage = Stage::Running { pid: 0, terminal: None };
        instance.since = now;
        Ok((instance.task, instance.program.clone()))
    }

    /// Records that a program runs.
    pub(super) fn runs(&mut self, id: &str, pid: u32, terminal: Option<Arc<OwnedFd>>) {
        if let Some(instance) = self.0.get_mut(id) {
            instance.stage = Stage::Running { pid, terminal };
            instance.launch.cancel();
        }
    }

    /// Records that a program has ended.
    pub(super) fn ended(&mut self, id: &str, code: i32, now: Instant) {
        if let Some(instance) = self.0.get_mut(id) {
            let pid = if let Stage::Running { pid, .. } = instance.stage { pid } else { 0 };
            instance.stage = Stage::Ended { pid, code };
            instance.launch.cancel();
            instance.since = now;
        }
    }
}

pub(crate) fn missing(id: &str) -> ApiError {
    ApiError::new(StatusCode::NOT_FOUND, format!("No such exec instance: {id}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(instances: &mut Instances, number: usize, task: u128, now: Instant) -> String {
        let program = Program { args: vec!["sh".to_owned(), "-c".to_owned()], ..Program::default() };
        let id = format!("{number:04}");
        instances.add(id.clone(), Instance::new("c".to_owned(), TaskId(task), program, false, now));
        id
    }

    #[test]
    fn a_program_runs_once_and_its_result_is_kept_for_a_while() {
        let mut instances = Instances::default();
        let now = Instant::now();
        let id = add(&mut instances, 1, 1, now);
        assert_eq!(instances.get("x").err().unwrap().message, "No such exec instance: x");
        assert_eq!(instances.start(&id, now).unwrap().0, TaskId(1));
        assert_eq!(instances.start(&id, now).unwrap_err().status, StatusCode::CONFLICT);
        instances.runs(&id, 7, None);
        let shown = instances.get(&id).unwrap().render(&id);
        assert_eq!((&shown["Running"], &shown["ExitCode"], &shown["Pid"]), (&json!(true), &Value::Null, &json!(7)));
        instances.ended(&id, 3, now + KNOWN_FOR);
        let shown = instances.get(&id).unwrap().render(&id);
        assert_eq!((&shown["Running"], &shown["ExitCode"], &shown["Pid"]), (&json!(false), &json!(3), &json!(7)));
        assert_eq!(shown["ProcessConfig"]["arguments"], json!(["-c"]));
        assert!(instances.start(&id, now).unwrap_err().message.ends_with("has already run"));
        add(&mut instances, 2, 1, now + KNOWN_FOR);
        assert!(instances.get(&id).is_ok(), "its time counts from its end");
        add(&mut instances, 3, 1, now + 2 * KNOWN_FOR);
        assert!(instances.get(&id).is_err());
    }

    #[test]
    fn a_container_with_all_the_programs_it_may_have_leaves_room_for_others() {
        let mut instances = Instances::default();
        let now = Instant::now();
        let start = |instances: &mut Instances, number: usize, task: u128| {
            let id = add(instances, number, task, now);
            instances.start(&id, now).map(|_| ()).map_err(|error| error.status.as_u16())
        };
        for number in 0..OF_CONTAINER_MAX {
            assert_eq!(start(&mut instances, number, 1), Ok(()));
        }
        assert_eq!(start(&mut instances, 1000, 1), Err(503));
        for number in OF_CONTAINER_MAX..RUNNING_MAX {
            assert_eq!(start(&mut instances, number, number as u128 + 2), Ok(()));
        }
        assert_eq!(start(&mut instances, 1001, 2), Err(503));
        for number in 2000..2000 + 2 * KNOWN_MAX {
            add(&mut instances, number, 3, now);
        }
        assert_eq!(instances.0.len(), KNOWN_MAX);
        assert!(instances.get("0000").is_ok(), "what runs is never forgotten");
        instances.ended("0000", 0, now);
        assert_eq!(start(&mut instances, 5000, 1), Ok(()));
    }
}
