//! The result of a run: the invariants that it has violated, and the situations that it has covered.

use std::fmt;

use shoal_protocol::Time;

use crate::Coverage;

/// Upper bound on the violations of one invariant that a run keeps.
const VIOLATIONS_MAX: usize = 4;

/// A property that runs are checked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Invariant {
    // Checked after every event of every run.
    /// An event leaves no decision for the next one.
    DecisionsComplete,
    /// The tables that a node caches equal those that it would compute.
    CachesCurrent,
    /// At most one node uses a lease, and each new holder has a higher epoch.
    OneLeaseHolder,
    OneTaskPerAddress,
    OneTaskPerSlot,
    NoProvisionalJob,

    // The cluster.
    /// Once the faults end, all nodes agree, and exactly the desired tasks run.
    Converges,
    HealthyTasksStay,
    LiveNodesStayAlive,
    ForecastComesTrue,
    LastNodeRestartsTasks,
    /// Each node can go back until the upgrade is finished, and that waits for all nodes.
    UpgradeIsReversible,

    // Writes.
    WritesSucceedWithoutFaults,
    AcknowledgedWriteSurvives,
    DeniedWriteNeverHappens,
    RefusedWriteNeverHappens,
    /// Each write takes effect at most once, and after those that were acknowledged before it was sent.
    WritesAreLinearizable,
    NamesAreUnique,

    // Releases.
    /// Without a fault, a release of working versions succeeds.
    GoodReleaseSucceeds,
    BadReleaseFails,
    ReportedVersionRuns,
    /// Without a fault, a failure names a service that is bad, and its undo ends.
    ReportedCauseIsTrue,
    /// Without a fault, requests fail for no longer than the manual says.
    VisitorsAreServed,
    DependenciesComeFirst,
    MigrationRunsOnce,
    /// A stack without a running release has one version that a user has asked for, and no mixture of several.
    StackIsWhole,
    /// A command that was not submitted changes nothing, is not reported as a success, and is not rolled back in place of
    /// the one before.
    UnsubmittedChangesNothing,

    // Data.
    FailoverIsReported,
    /// After a successful restore, no process starts on the data that it has replaced.
    RestoreIsKept,
    NoStartOnEmptyVolume,
    NoStartOnOlderData,
    OneWriterPerVolume,
    /// A primary has stopped writing before its copy takes over without an operator.
    FormerPrimaryIsFenced,
    NeededCopyIsKept,
    PruneKeepsData,
    /// Each row that no user has removed is on some disk.
    RowsAreKept,
    /// The commands that the cluster's messages recommend bring a database back.
    AdviceWorks,
}

/// Evidence that an invariant does not hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub invariant: Invariant,
    pub at: Time,
    /// For the reader only. No check may depend on this text.
    pub detail: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:?} at {} ms: {}",
            self.invariant, self.at.0, self.detail
        )
    }
}

/// What a run has found so far.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Report {
    pub violations: Vec<Violation>,
    pub coverage: Coverage,
}

impl Report {
    /// Returns true if the run has violated an invariant.
    pub fn violates(&self, invariant: Invariant) -> bool {
        self.count(invariant) > 0
    }

    /// Adds a violation, and logs it among the decisions that led to it.
    pub(crate) fn add(&mut self, invariant: Invariant, at: Time, detail: String) {
        if self.count(invariant) < VIOLATIONS_MAX {
            tracing::error!(?invariant, "violation: {detail}");
            self.violations.push(Violation {
                invariant,
                at,
                detail,
            });
        }
    }

    fn count(&self, invariant: Invariant) -> usize {
        let violations = self.violations.iter();
        violations
            .filter(|violation| violation.invariant == invariant)
            .count()
    }
}
