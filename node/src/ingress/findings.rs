//! What the HTTP proxy observes about tasks. Its process is not trusted, and each change is replicated to all nodes, so
//! the daemon limits what it passes on, and how often.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_control::network::http::table::HttpTable;
use shoal_control::task::lifecycle::ellipsize;
use shoal_protocol::TaskId;
use shoal_protocol::value::{FAILING_TASKS_MAX, VERDICTS_MAX, Verdict};

use super::Shared;

/// Minimum time between two changes of the node's status.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(100);
const TEXT_BYTES_MAX: usize = 400;

/// What an ingress node has observed about tasks, for its status.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskFindings {
    /// The tasks that keep failing to respond or returning server errors, each with the cause.
    pub failing: BTreeMap<TaskId, String>,
    /// The verdicts on the new tasks of guarded updates.
    pub verdicts: BTreeMap<TaskId, Verdict>,
}

impl TaskFindings {
    /// Returns the findings about the tasks of a table, within the limits of a node's status.
    fn limited_to(&self, table: &HttpTable) -> Self {
        let routed: BTreeSet<&TaskId> = table
            .routes
            .iter()
            .flat_map(|(_, upstream)| upstream.backends.keys())
            .collect();
        let mut limited = Self::default();

        for (task, cause) in self
            .failing
            .iter()
            .take(FAILING_TASKS_MAX)
            .filter(|(task, _)| routed.contains(task))
        {
            limited.failing.insert(*task, printable(cause));
        }
        for (task, verdict) in self
            .verdicts
            .iter()
            .take(VERDICTS_MAX)
            .filter(|(task, _)| routed.contains(task))
        {
            let verdict = match verdict {
                Verdict::Passed => Verdict::Passed,
                Verdict::Waiting(cause) => Verdict::Waiting(printable(cause)),
                Verdict::Failed(cause) => Verdict::Failed(printable(cause)),
            };
            limited.verdicts.insert(*task, verdict);
        }
        limited
    }
}

/// Publishes the findings that the proxy reports.
pub(super) async fn publish(shared: Arc<Shared>) {
    let mut reported = shared.reported_findings.subscribe();
    let mut tables = shared.http.clone();
    loop {
        let findings = reported
            .borrow_and_update()
            .limited_to(&tables.borrow_and_update());
        shared
            .task_findings
            .send_if_modified(|last| std::mem::replace(last, findings.clone()) != findings);

        tokio::time::sleep(PUBLISH_INTERVAL).await;
        tokio::select! {
            _ = reported.changed() => {}
            Ok(()) = tables.changed() => {}
        }
    }
}

/// Makes a text of the proxy's process safe for a terminal and a log.
pub(super) fn printable(text: &str) -> String {
    ellipsize(text, TEXT_BYTES_MAX).replace(char::is_control, " ")
}
