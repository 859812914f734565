//! Decides whether a node can work, from the checks of its disks and its container runtime.
//!
//! A node that responds to pings may still be unable to run a task. It then reports an [`Unfitness`] in its status,
//! and is *unfit*: it gets no new tasks, holds no leases and keeps no standby copies. Its stateless tasks move, and its
//! volumes may fail over to their standbys. The models are Elasticsearch's file system health check and CockroachDB's
//! detection of disk stalls.

use std::time::Duration;

use shoal_protocol::peer::lease::VoterSet;
use shoal_protocol::spec::data_class::{DataClass, Event};
use shoal_protocol::spec::{ModeKind, OnNodeLoss, ServiceSpec};
use shoal_protocol::value::{Unfitness, UnfitnessKind};
use shoal_protocol::{NodeId, WallTime};

use crate::state::store::Store;

/// Interval of the checks. A check that is still running counts as failed in each interval until it completes.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Number of failed checks in a row that make a node unfit. So a disk may stall for up to 20 s, as in CockroachDB.
const FAILURES_MIN: u32 = 4;

/// Number of passed checks in a row that make it fit again.
const PASSES_MIN: u32 = 3;

/// The recent checks of this node. They are counted, not timed, so a stall of the daemon itself is not a failure.
#[derive(Debug, Default)]
pub(crate) struct Fitness {
    /// The failure that the last check found, with the time at which it was first found.
    latest: Option<Unfitness>,
    failures: u32,
    passes: u32,
    has_passed: bool,
    reported: Option<Unfitness>,
}

impl Fitness {
    /// Returns the unfitness to report.
    pub(crate) fn unfitness(&self) -> Option<&Unfitness> {
        self.reported.as_ref()
    }

    /// Counts the result of a check. Returns whether the report has changed.
    pub(crate) fn observe(&mut self, failure: Option<Unfitness>) -> bool {
        match failure {
            Some(failure) => self.count_failure(failure),
            None => self.count_pass(),
        }
    }

    fn count_failure(&mut self, failure: Unfitness) -> bool {
        self.passes = 0;
        self.failures = self.failures.saturating_add(1);
        // A disk that is full at startup was probably full before, and the node must not appear fit in the meantime.
        let was_full = !self.has_passed && failure.kind == UnfitnessKind::DiskFull;
        let is_confirmed = was_full || self.failures >= FAILURES_MIN || self.reported.is_some();

        // A failure that continues keeps its first time and text, so that the status does not change with each check.
        match &mut self.latest {
            Some(latest)
                if latest.kind == failure.kind
                    && latest.affects_volumes == failure.affects_volumes =>
            {
                latest.blocks_store = failure.blocks_store;
            }
            Some(_) | None => self.latest = Some(failure),
        }

        if !is_confirmed || self.reported == self.latest || self.is_shutting_down() {
            return false;
        }
        self.reported.clone_from(&self.latest);
        if let Some(unfitness) = &self.reported {
            tracing::error!(cause = unfitness.detail, "this node is unfit for tasks");
        }
        true
    }

    fn count_pass(&mut self) -> bool {
        self.latest = None;
        self.failures = 0;
        self.has_passed = true;
        self.passes = self.passes.saturating_add(1);
        if self.passes < PASSES_MIN || self.reported.is_none() || self.is_shutting_down() {
            return false;
        }

        tracing::info!("this node is fit for tasks again");
        self.reported = None;
        true
    }

    /// Records that the machine is shutting down. A fault that is already reported stays, as it is more informative.
    pub(crate) fn shut_down(&mut self, now: WallTime) {
        self.reported.get_or_insert_with(|| Unfitness {
            kind: UnfitnessKind::ShuttingDown,
            affects_volumes: false,
            blocks_store: false,
            since: now,
            detail: "its machine is shutting down".to_owned(),
        });
    }

    fn is_shutting_down(&self) -> bool {
        self.reported
            .as_ref()
            .is_some_and(|unfitness| !unfitness.kind.is_fault())
    }
}

/// Returns the unfitness that a node reports.
pub fn unfitness(store: &Store, node: NodeId) -> Option<&Unfitness> {
    store.node_status(node)?.unfitness.as_ref()
}

/// Returns the unfitness of a node, unless that is only its shutdown.
pub fn fault(store: &Store, node: NodeId) -> Option<&Unfitness> {
    unfitness(store, node).filter(|unfitness| unfitness.kind.is_fault())
}

/// Returns false if a node reports that its disk fails to store anything. It then responds as a voter, but grants no
/// lease and acknowledges no write.
pub fn can_vote(store: &Store, node: NodeId) -> bool {
    !unfitness(store, node).is_some_and(|unfitness| unfitness.blocks_store)
}

/// Returns whether the voters that respond are a majority only with those whose disks have failed.
pub fn disks_prevent_quorum(
    store: &Store,
    voters: &VoterSet,
    responds: impl Fn(NodeId) -> bool,
) -> bool {
    let responding = voters.members.iter().filter(|voter| responds(**voter));
    let (usable, failed): (Vec<NodeId>, Vec<NodeId>) =
        responding.partition(|voter| can_vote(store, **voter));
    !failed.is_empty() && usable.len() < voters.majority()
}

/// Returns whether most of the live nodes report a fault. The cause is then a common one, such as their storage network
/// or a log that fills every disk, and moving tasks would only spread it.
pub fn is_widespread(store: &Store, is_live: impl Fn(NodeId) -> bool) -> bool {
    let (faulty, others): (Vec<NodeId>, Vec<NodeId>) = store
        .listed()
        .filter(|node| is_live(*node))
        .partition(|node| fault(store, *node).is_some());
    faulty.len() > others.len()
}

/// Returns whether a task is moved off an unfit node. It is not if its service would wait for a lost one.
pub fn is_movable(spec: &ServiceSpec, class: DataClass) -> bool {
    let is_global = matches!(spec.mode.kind(), ModeKind::Global | ModeKind::GlobalJob);
    let grace_period = OnNodeLoss::effective(&spec.labels, true).timeout(class);
    !is_global && class.moves_on(Event::Unfit) && grace_period == Some(Duration::ZERO)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(kind: UnfitnessKind, at: u64) -> Unfitness {
        Unfitness {
            kind,
            affects_volumes: true,
            blocks_store: false,
            since: WallTime(at),
            detail: String::new(),
        }
    }

    /// Feeds one check for each character, `x` for a failure, and returns `U` for each after which the node is unfit.
    fn verdicts(checks: &str) -> String {
        let mut fitness = Fitness::default();
        let mut verdicts = String::new();
        for check in checks.chars() {
            fitness.observe((check == 'x').then(|| failure(UnfitnessKind::DiskFailed, 1)));
            verdicts.push(if fitness.unfitness().is_some() {
                'U'
            } else {
                '.'
            });
        }
        verdicts
    }

    #[test]
    fn only_a_lasting_failure_makes_a_node_unfit_and_only_a_lasting_recovery_ends_that() {
        assert_eq!(verdicts("xxx.xxx.xxx."), "............");
        assert_eq!(verdicts("xxxx..x...x."), "...UUUUUU...");
    }

    #[test]
    fn an_unfitness_dates_from_the_first_check_that_found_it() {
        let mut fitness = Fitness::default();
        fitness.observe(None);
        for at in 1..=5 {
            let has_changed = fitness.observe(Some(failure(UnfitnessKind::DiskFull, at)));
            assert_eq!(has_changed, at == 4);
        }
        assert_eq!(fitness.unfitness().unwrap().since, WallTime(1));

        // Volumes could be written until the disk failed.
        assert!(fitness.observe(Some(failure(UnfitnessKind::DiskFailed, 6))));
        assert_eq!(fitness.unfitness().unwrap().since, WallTime(6));
    }

    #[test]
    fn a_disk_that_is_full_at_the_start_counts_at_once() {
        assert!(Fitness::default().observe(Some(failure(UnfitnessKind::DiskFull, 1))));
    }

    #[test]
    fn passed_checks_do_not_end_a_shutdown() {
        let mut fitness = Fitness::default();
        fitness.shut_down(WallTime(1));
        assert!((0..9).all(|_| !fitness.observe(None)));
        assert!(fitness.is_shutting_down());
    }
}
