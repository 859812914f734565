//! Attaches to the main process of a task and waits for its exit, for `run` and `attach`.

use std::cell::Cell;
use std::time::{Duration, Instant};

use serde_json::Value;
use shoal_protocol::TaskState;
use shoal_protocol::docker_api::Task;
use shoal_protocol::spec::container::AWAIT_CLIENT_MAX;
use shoal_protocol::text::detach_keys::DetachKeys;
use tokio::time::{sleep, timeout};

use crate::client::{Client, escape};
use crate::error::CliError;
use crate::multiplex;
use crate::session::Session;
use crate::table::printable;

/// Interval for polling the task.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Interval for polling an attached task, and idle timeout for its output after the exit. Docker Engine never closes
/// the output of a container that exited just before the attach.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// The idle timeout for output that must be complete. A link that is silent for this long is dead.
const LOSSLESS_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for the cluster to record the exit of a process after its output has ended.
const EXIT_REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// Exit status if the process did not run. Source: `docker run`.
const NOT_RUN: u8 = 125;

/// How a task ended.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Exited(u8),
    /// The process did not start, or its exit status is unknown.
    NotRun(String),
}

impl Outcome {
    /// Returns the result for a command that exits with the status of the process. If it did not run, prints why.
    pub(crate) fn report(&self) -> Result<(), CliError> {
        match self {
            Self::Exited(0) => Ok(()),
            Self::Exited(code) => Err(CliError::Exited(*code)),
            Self::NotRun(reason) => {
                eprintln!("{}", printable(reason));
                Err(CliError::Exited(NOT_RUN))
            }
        }
    }
}

/// A task that has started.
pub(crate) struct AttachedTask<'a>(Session<'a>);

impl<'a> AttachedTask<'a> {
    /// See [`Session::keys`] for `keys`.
    pub(crate) fn new(
        client: &'a Client,
        task: &Task,
        tty: bool,
        keys: Option<DetachKeys>,
    ) -> Self {
        Self(Session {
            client,
            path: format!("/tasks/{}", escape(&task.id)),
            tty,
            keys,
        })
    }

    /// Shows all output of a process that waits for its client, forwards the user's input if requested, and returns
    /// the outcome. `began` is a time before the task started.
    pub(crate) async fn attach_from_start(&self, began: Instant) -> Result<Outcome, CliError> {
        let (outcome, waited) = loop {
            let waited = began.elapsed();
            match self.attach(true).await {
                Err(CliError::Daemon { status: 409, .. }) => {} // not running yet, or no longer
                attached => {
                    let outcome = attached?.ok_or_else(|| self.connection_lost())?;
                    break (outcome, waited);
                }
            }

            match outcome(&self.0.client.get(&self.0.path).await?) {
                // The process exited before the client attached, so its output is in the log.
                Some(outcome @ Outcome::Exited(_)) => {
                    self.show_log().await?;
                    break (outcome, waited);
                }
                Some(outcome @ Outcome::NotRun(_)) => return Ok(outcome),
                None => sleep(POLL_INTERVAL).await,
            }
        };

        if waited >= AWAIT_CLIENT_MAX && outcome == Outcome::Exited(0) {
            let text =
                "the beginning of the output may be missing because the client attached too late";
            return Err(CliError::Failed(text.to_owned()));
        }
        Ok(outcome)
    }

    /// Attaches the user to the process until its output ends. Returns the outcome; `None` if it keeps running.
    pub(crate) async fn attach(&self, from_start: bool) -> Result<Option<Outcome>, CliError> {
        let Session {
            client, path, keys, ..
        } = &self.0;
        let stdin = u8::from(keys.is_some());
        let logs = u8::from(from_start);
        let path = format!("{path}/attach?stream=1&stdout=1&stderr=1&stdin={stdin}&logs={logs}");
        let connection = client.upgrade(&path, &Value::Null).await?;

        let idle_timeout = if from_start {
            LOSSLESS_IDLE_TIMEOUT
        } else {
            IDLE_TIMEOUT
        };
        let has_new_output = Cell::new(true);
        let idle_after_exit = async {
            self.wait_for_exit(IDLE_TIMEOUT).await?;
            while has_new_output.replace(false) {
                sleep(idle_timeout).await;
            }
            Ok::<_, CliError>(())
        };
        tokio::select! {
            biased;
            relayed = self.0.relay(connection, || has_new_output.set(true)) => relayed?,
            Ok(()) = idle_after_exit => {}
        }

        match timeout(EXIT_REPORT_TIMEOUT, self.wait_for_exit(POLL_INTERVAL)).await {
            Ok(outcome) => outcome.map(Some),
            Err(_) => Ok(None),
        }
    }

    /// Returns the error for a connection that closed before the process exited.
    pub(crate) fn connection_lost(&self) -> CliError {
        let task = self.0.path.trim_start_matches("/tasks/");
        CliError::Failed(format!(
            "the connection closed before the process exited; run 'shoal attach {task}' to reattach"
        ))
    }

    async fn show_log(&self) -> Result<(), CliError> {
        let path = format!("{}/logs?follow=1&stdout=1&stderr=1", self.0.path);
        let output = self.0.client.stream(&path).await?;
        multiplex::show(output).await
    }

    /// Polls the task until it has ended.
    async fn wait_for_exit(&self, interval: Duration) -> Result<Outcome, CliError> {
        loop {
            match outcome(&self.0.client.get(&self.0.path).await?) {
                Some(outcome) => return Ok(outcome),
                None => sleep(interval).await,
            }
        }
    }
}

/// Returns the outcome of a task; `None` if it has not ended.
pub(crate) fn outcome(task: &Task) -> Option<Outcome> {
    let code = task
        .status
        .container_status
        .as_ref()
        .map_or(0, |container| container.exit_code);

    match task.status.state {
        TaskState::Complete => Some(Outcome::Exited(0)),
        // An exit status has only eight bits.
        TaskState::Failed if code > 0 => Some(Outcome::Exited((code & 0xff) as u8)),
        state if state.is_terminal() && task.status.err.is_empty() => Some(Outcome::NotRun(
            format!("the task on node {} was stopped", task.node_name()),
        )),
        state if state.is_terminal() => Some(Outcome::NotRun(format!(
            "node {}: {}",
            task.node_name(),
            task.status.err
        ))),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_program_that_ran_has_an_exit_status() {
        let not_run = |text: &str| Some(Outcome::NotRun(text.to_owned()));
        for (state, code, error, want) in [
            ("running", 0, "", None),
            ("complete", 0, "", Some(Outcome::Exited(0))),
            (
                "failed",
                3,
                "task: non-zero exit (3)",
                Some(Outcome::Exited(3)),
            ),
            (
                "failed",
                0,
                "no such program",
                not_run("node n1: no such program"),
            ),
            (
                "rejected",
                0,
                "No such image: x",
                not_run("node n1: No such image: x"),
            ),
            (
                "shutdown",
                143,
                "",
                not_run("the task on node n1 was stopped"),
            ),
        ] {
            let status =
                json!({"State": state, "Err": error, "ContainerStatus": {"ExitCode": code}});
            let task =
                shoal_protocol::json::read_value(json!({"NodeHostname": "n1", "Status": status}))
                    .unwrap();
            assert_eq!(outcome(&task), want, "{state}");
        }
    }
}
