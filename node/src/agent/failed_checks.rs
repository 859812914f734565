//! Keeps the output of failed health checks on this node. A task's report leaves it out if the task has secrets, or is
//! still starting.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_containers::clock::wall_now;
use shoal_containers::driver::{FailedCheck, HealthReport};
use shoal_control::task::health::HealthStatus;
use shoal_protocol::TaskId;
use tokio::time::timeout;

use super::Shared;

/// Upper bound on the tasks whose check is kept. The oldest is dropped first.
const TASKS_MAX: usize = 256;

/// Timeout for reading a container's health. The diagnosis is not worth a longer wait.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct FailedChecks(Mutex<VecDeque<(TaskId, FailedCheck)>>);

impl FailedChecks {
    pub(super) fn add(&self, task: TaskId, check: FailedCheck) {
        let mut checks = self.0.lock();
        if checks.len() == TASKS_MAX {
            checks.pop_front();
        }
        checks.push_back((task, check));
    }

    pub(super) fn of(&self, task: TaskId) -> Option<FailedCheck> {
        let checks = self.0.lock();
        let (_, check) = checks.iter().find(|(other, _)| *other == task)?;
        Some(check.clone())
    }
}

impl Shared {
    /// Returns the last check of a running container that has not been healthy yet, if that printed something.
    pub(super) async fn check_while_starting(&self, task: TaskId) -> Option<FailedCheck> {
        let read = timeout(READ_TIMEOUT, self.driver.health(task, None));
        let HealthReport { status, output } = read.await.ok()?.ok()??;
        let output = self.files.mask_secrets(task, &output);

        // The secrets of a container are gone once it has exited, so they could not be masked.
        let is_starting = status == HealthStatus::Starting && self.has_files(task);
        (is_starting && !output.is_empty()).then(|| FailedCheck {
            time: wall_now(),
            output,
            is_fatal: false,
        })
    }

    fn has_files(&self, task: TaskId) -> bool {
        let tasks = self.lock();
        tasks
            .watched
            .get(&task)
            .is_some_and(|watched| watched.has_files)
    }
}
