//! Compares the problems of `status`, the page and the alerts throughout a fault and its repair.

use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use shoal_tests::problem_lists::ProblemLists;

use super::cluster::{Cluster, STATUS_INTERVAL};

/// Time for which the lists are still compared after the cluster is healthy, if they differ.
const AFTERWARDS_MAX: Duration = Duration::from_secs(40);

/// What the comparisons have shown.
#[derive(Default)]
pub(super) struct Comparison {
    pub(super) longest_difference: Duration,
    /// The last time at which any surface showed a problem.
    pub(super) last_problem: Option<Instant>,
    /// True if one still did at the last comparison.
    pub(super) has_problem_left: bool,
    differs_since: Option<Instant>,
}

/// Compares the lists until the sender of `end` is dropped, and they agree.
pub(super) fn compare(cluster: &Cluster, end: &Receiver<()>) -> Comparison {
    let mut comparison = Comparison::default();
    while end.recv_timeout(STATUS_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        comparison.observe(cluster);
    }

    let ended = Instant::now();
    while comparison.differs_since.is_some() && ended.elapsed() < AFTERWARDS_MAX {
        std::thread::sleep(STATUS_INTERVAL);
        comparison.observe(cluster);
    }
    comparison
}

impl Comparison {
    fn observe(&mut self, cluster: &Cluster) {
        // The visitor's node is stalled in its turn, and then shows nothing.
        let node = cluster.lab.node(cluster.visitor.ingress());
        let Ok(lists) = ProblemLists::read(node, &cluster.webhook) else {
            return;
        };

        let now = Instant::now();
        self.has_problem_left = !lists.status.is_empty() || !lists.agree();
        if self.has_problem_left {
            self.last_problem = Some(now);
        }
        if let Some(since) = self.differs_since {
            self.longest_difference = self.longest_difference.max(now - since);
        }
        self.differs_since = (!lists.agree()).then(|| self.differs_since.unwrap_or(now));
    }
}
