//! Copies a task's output into the node's archive before its container is removed. A failure never blocks the removal.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use shoal_containers::driver::{Driver, DriverError, LogQuery};
use shoal_containers::log_archive::LogArchive;
use shoal_protocol::record::SlotName;
use shoal_protocol::{ServiceId, TaskId};
use tokio::sync::Mutex;

use super::AgentHandle;

/// Timeout for one task, including the wait for its turn. Its output is lost after that.
const TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Archiver {
    archive: Arc<LogArchive>,
    /// The driver's last list of containers, so that removing a hundred does not list them a hundred times.
    slots: Mutex<BTreeMap<TaskId, (ServiceId, SlotName)>>,
}

impl AgentHandle {
    /// Archives the output of the tasks that are removed from now on.
    pub fn archive_logs_in(&self, archive: Arc<LogArchive>) {
        self.shared.archiver.get_or_init(|| Archiver {
            archive,
            slots: Mutex::default(),
        });
    }
}

impl Archiver {
    pub(super) async fn archive(&self, driver: &dyn Driver, task: TaskId) {
        let copied = tokio::time::timeout(TIMEOUT, self.copy(driver, task)).await;
        if let Err(error) = copied.map_err(io::Error::from).flatten() {
            tracing::warn!(%task, %error, "failed to archive the log of a task");
        }
    }

    async fn copy(&self, driver: &dyn Driver, task: TaskId) -> io::Result<()> {
        let lines = match driver.logs(task, LogQuery::default()).await {
            Ok(lines) => lines,
            // The task has no container, or its log driver stores nothing.
            Err(DriverError::NoSuchTask(_) | DriverError::Invalid(_)) => return Ok(()),
            Err(error) => return Err(io::Error::other(error)),
        };

        match self.slot_of(driver, task).await.map_err(io::Error::other)? {
            Some((service, slot)) => self.archive.add(service, slot, task, lines).await,
            None => Ok(()),
        }
    }

    async fn slot_of(
        &self,
        driver: &dyn Driver,
        task: TaskId,
    ) -> Result<Option<(ServiceId, SlotName)>, DriverError> {
        let mut slots = self.slots.lock().await;
        if !slots.contains_key(&task) {
            let found = driver.list().await?.into_iter();
            *slots = found
                .map(|found| (found.task, (found.service, found.slot)))
                .collect();
        }
        Ok(slots.remove(&task))
    }
}
