//! Counts the connections to this node's tasks, both those that this node forwards itself and those that other nodes
//! tunnel here.
//!
//! A task that is about to be stopped gets no new connections. They are refused here, so a node with an outdated route
//! table tries another task.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use shoal_protocol::TaskId;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

/// How long a slow client may take to read the last response of a task that has exited.
const LAST_ANSWER_MAX: Duration = Duration::from_secs(10);

/// The open connections of this node's tasks.
#[derive(Debug, Default)]
pub struct ConnectionTracker {
    tasks: Mutex<BTreeMap<TaskId, Served>>,
    ended: Notify,
}

#[derive(Debug, Default)]
struct Served {
    open: usize,
    retiring: usize,
    ended: CancellationToken,
}

/// A connection to a task, which counts as open until this is dropped.
#[derive(Debug)]
pub struct Connection {
    serving: Arc<ConnectionTracker>,
    task: TaskId,
    ended: CancellationToken,
}

impl Connection {
    /// Completes a grace period after the task has exited. The relay may not notice the exit itself, because it does
    /// not read from the task while the client applies backpressure.
    pub async fn task_ended(&self) {
        self.ended.cancelled().await;
        tokio::time::sleep(LAST_ANSWER_MAX).await;
    }
}

/// Keeps new connections away from a task until this is dropped.
#[derive(Debug)]
pub struct Retired {
    serving: Arc<ConnectionTracker>,
    task: TaskId,
    /// Number of connections that were still open when the time limit was reached.
    pub left: usize,
}

impl ConnectionTracker {
    /// Counts a new connection to a task. Returns `None` if the task is about to be stopped.
    pub fn connect(self: &Arc<Self>, task: TaskId) -> Option<Connection> {
        let mut tasks = self.tasks();
        let served = tasks.entry(task).or_default();
        if served.retiring > 0 {
            return None;
        }
        served.open += 1;
        Some(Connection { serving: self.clone(), task, ended: served.ended.clone() })
    }

    /// Notifies a task's connections that it has exited.
    pub fn end(&self, task: TaskId) {
        self.change(task, |served| std::mem::take(&mut served.ended).cancel());
    }

    /// Returns true if a task is about to be stopped.
    pub fn is_retired(&self, task: TaskId) -> bool {
        self.tasks().get(&task).is_some_and(|served| served.retiring > 0)
    }

    /// Refuses new connections to a task and waits until its open ones have ended, at most for `limit`.
    pub async fn retire(self: &Arc<Self>, task: TaskId, limit: Duration) -> Retired {
        self.tasks().entry(task).or_default().retiring += 1;
        let mut retired = Retired { serving: self.clone(), task, left: 0 };
        let deadline = Instant::now() + limit;
        loop {
            // Created before the count is read, so that no notification is missed.
            let ended = self.ended.notified();
            retired.left = self.open(task);
            if retired.left == 0 || timeout_at(deadline, ended).await.is_err() {
                return retired;
            }
        }
    }

    fn open(&self, task: TaskId) -> usize {
        self.tasks().get(&task).map_or(0, |served| served.open)
    }

    fn change(&self, task: TaskId, change: impl FnOnce(&mut Served)) {
        let mut tasks = self.tasks();
        let Some(served) = tasks.get_mut(&task) else { return };
        change(served);
        if served.open == 0 && served.retiring == 0 {
            tasks.remove(&task);
        }
    }

    fn tasks(&self) -> MutexGuard<'_, BTreeMap<TaskId, Served>> {
        // Nothing under this lock leaves the counts half-changed, so a panic elsewhere does not make them unusable.
        self.tasks.lock()
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.serving.change(self.task, |served| served.open -= 1);
        self.serving.ended.notify_waiters();
    }
}

impl Drop for Retired {
    fn drop(&mut self) {
        self.serving.change(self.task, |served| served.retiring -= 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TASK: TaskId = TaskId(1);
    const LONG: Duration = Duration::from_secs(3600);

    #[tokio::test]
    async fn a_task_that_retires_gets_no_connections_and_ends_those_it_has() {
        let serving = Arc::new(ConnectionTracker::default());
        let first = serving.connect(TASK).unwrap();
        let second = serving.connect(TASK).unwrap();
        let other = serving.connect(TaskId(2)).unwrap();
        let retiring = tokio::spawn({
            let serving = serving.clone();
            async move { serving.retire(TASK, LONG).await }
        });
        tokio::task::yield_now().await;
        assert!(serving.is_retired(TASK) && serving.connect(TASK).is_none());
        assert!(serving.connect(TaskId(2)).is_some(), "others are not concerned");
        drop(first);
        tokio::task::yield_now().await;
        assert!(!retiring.is_finished(), "one connection is left");
        drop(second);
        let retired = retiring.await.unwrap();
        assert_eq!(retired.left, 0);
        assert!(serving.connect(TASK).is_none(), "it is not stopped yet");
        drop((retired, other));
        assert!(serving.connect(TASK).is_some(), "it was not stopped after all");
        assert!(serving.tasks().is_empty(), "nothing is kept of tasks without connections");
    }

    #[tokio::test]
    async fn only_the_connections_of_a_task_that_has_ended_hear_of_it() {
        let serving = Arc::new(ConnectionTracker::default());
        let own = serving.connect(TASK).unwrap();
        let other = serving.connect(TaskId(2)).unwrap();
        serving.end(TASK);
        assert!(own.ended.is_cancelled() && !other.ended.is_cancelled());
    }

    #[tokio::test]
    async fn the_wait_for_an_open_connection_ends_at_the_limit() {
        let serving = Arc::new(ConnectionTracker::default());
        let _kept = serving.connect(TASK).unwrap();
        let start = Instant::now();
        let retired = serving.retire(TASK, Duration::from_millis(20)).await;
        assert!(retired.left == 1 && start.elapsed() >= Duration::from_millis(20));
        assert_eq!(serving.retire(TASK, Duration::ZERO).await.left, 1);
    }
}
