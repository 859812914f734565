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
const EXIT_GRACE: Duration = Duration::from_secs(10);

/// The open connections of this node's tasks.
#[derive(Debug, Default)]
pub struct ConnectionTracker {
    tasks: Mutex<BTreeMap<TaskId, TaskConnections>>,
    connection_closed: Notify,
}

#[derive(Debug, Default)]
struct TaskConnections {
    open: usize,
    drains: usize,
    exited: CancellationToken,
}

/// A connection to a task, which counts as open until this is dropped.
#[derive(Debug)]
pub struct Connection {
    tracker: Arc<ConnectionTracker>,
    task: TaskId,
    exited: CancellationToken,
}

impl Connection {
    /// Completes a grace period after the task has exited. The relay may not notice the exit itself, because it does
    /// not read from the task while the client applies backpressure.
    pub async fn task_exited(&self) {
        self.exited.cancelled().await;
        tokio::time::sleep(EXIT_GRACE).await;
    }
}

/// Blocks new connections to a task until this is dropped.
#[derive(Debug)]
pub struct DrainGuard {
    tracker: Arc<ConnectionTracker>,
    task: TaskId,
    /// Number of connections that were still open at the timeout.
    pub remaining: usize,
}

impl ConnectionTracker {
    /// Counts a new connection to a task. Returns `None` if the task is about to be stopped.
    pub fn connect(self: &Arc<Self>, task: TaskId) -> Option<Connection> {
        let mut tasks = self.tasks();
        let connections = tasks.entry(task).or_default();
        if connections.drains > 0 {
            return None;
        }

        connections.open += 1;
        Some(Connection {
            tracker: self.clone(),
            task,
            exited: connections.exited.clone(),
        })
    }

    /// Notifies a task's connections that it has exited.
    pub fn notify_exit(&self, task: TaskId) {
        self.update(task, |connections| {
            std::mem::take(&mut connections.exited).cancel()
        });
    }

    /// Returns true if a task is about to be stopped.
    pub fn is_draining(&self, task: TaskId) -> bool {
        self.tasks()
            .get(&task)
            .is_some_and(|connections| connections.drains > 0)
    }

    /// Refuses new connections to a task and waits at most `limit` for its open ones to close.
    pub async fn drain(self: &Arc<Self>, task: TaskId, limit: Duration) -> DrainGuard {
        self.tasks().entry(task).or_default().drains += 1;
        let mut guard = DrainGuard {
            tracker: self.clone(),
            task,
            remaining: 0,
        };

        let deadline = Instant::now() + limit;
        loop {
            // Created before the count is read, so that no notification is missed.
            let closed = self.connection_closed.notified();
            guard.remaining = self.open(task);
            if guard.remaining == 0 || timeout_at(deadline, closed).await.is_err() {
                return guard;
            }
        }
    }

    /// Returns the number of connections to a task.
    pub fn open(&self, task: TaskId) -> usize {
        self.tasks()
            .get(&task)
            .map_or(0, |connections| connections.open)
    }

    /// Updates a task's entry if it has one, and removes the entry once it is unused.
    fn update(&self, task: TaskId, change: impl FnOnce(&mut TaskConnections)) {
        let mut tasks = self.tasks();
        let Some(connections) = tasks.get_mut(&task) else {
            return;
        };
        change(connections);
        if connections.open == 0 && connections.drains == 0 {
            tasks.remove(&task);
        }
    }

    fn tasks(&self) -> MutexGuard<'_, BTreeMap<TaskId, TaskConnections>> {
        self.tasks.lock()
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.tracker
            .update(self.task, |connections| connections.open -= 1);
        self.tracker.connection_closed.notify_waiters();
    }
}

impl Drop for DrainGuard {
    fn drop(&mut self) {
        self.tracker
            .update(self.task, |connections| connections.drains -= 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TASK: TaskId = TaskId(1);
    const LONG: Duration = Duration::from_hours(1);

    #[tokio::test]
    async fn a_draining_task_refuses_new_connections_and_finishes_open_ones() {
        let tracker = Arc::new(ConnectionTracker::default());
        let first = tracker.connect(TASK).unwrap();
        let second = tracker.connect(TASK).unwrap();
        let other = tracker.connect(TaskId(2)).unwrap();
        let retiring = tokio::spawn({
            let tracker = tracker.clone();
            async move { tracker.drain(TASK, LONG).await }
        });
        tokio::task::yield_now().await;
        assert!(tracker.is_draining(TASK) && tracker.connect(TASK).is_none());
        assert!(
            tracker.connect(TaskId(2)).is_some(),
            "others are not concerned"
        );
        drop(first);
        tokio::task::yield_now().await;
        assert!(!retiring.is_finished(), "one connection is left");
        drop(second);
        let guard = retiring.await.unwrap();
        assert_eq!(guard.remaining, 0);
        assert!(tracker.connect(TASK).is_none(), "it is not stopped yet");
        drop((guard, other));
        assert!(
            tracker.connect(TASK).is_some(),
            "it was not stopped after all"
        );
        assert!(
            tracker.tasks().is_empty(),
            "nothing is kept of tasks without connections"
        );
    }

    #[tokio::test]
    async fn an_exit_notifies_only_the_connections_of_that_task() {
        let tracker = Arc::new(ConnectionTracker::default());
        let own = tracker.connect(TASK).unwrap();
        let other = tracker.connect(TaskId(2)).unwrap();
        tracker.notify_exit(TASK);
        assert!(own.exited.is_cancelled() && !other.exited.is_cancelled());
    }

    #[tokio::test]
    async fn the_wait_for_an_open_connection_ends_at_the_limit() {
        let tracker = Arc::new(ConnectionTracker::default());
        let _kept = tracker.connect(TASK).unwrap();
        let start = Instant::now();
        let guard = tracker.drain(TASK, Duration::from_millis(20)).await;
        assert!(guard.remaining == 1 && start.elapsed() >= Duration::from_millis(20));
        assert_eq!(tracker.drain(TASK, Duration::ZERO).await.remaining, 1);
    }
}
