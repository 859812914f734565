//! Counts the situations that invariants are about. An invariant whose situation never occurs holds trivially, so a
//! suite of seeds fails if it misses one. The model is FoundationDB's code probes.

use std::collections::BTreeMap;
use std::fmt;

/// Something that happened in a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Situation {
    // Faults.
    DaemonCrashed,
    MachineCrashed,
    MachineShutDown,
    DaemonPaused,
    NodeUnfit,
    NodeDrained,
    LinkCut,
    MessageLost,
    MessageDelayed,
    /// A daemon started with a wrong wall clock.
    StartedWithWrongClock,

    // Membership and leases.
    NodeDeclaredLost,
    LeaseChangedHolder,
    RoleChangeRequested,
    KeysRotated,
    /// A node did not accept the certificate of another.
    ConnectionRefused,
    /// A majority began a new lineage after a recovery without it.
    StraySuperseded,
    NodeUpgraded,
    NodeDowngraded,

    // Responses to writes.
    WriteAcknowledged,
    /// The rules of the catalog did not allow the write.
    WriteDenied,
    /// The write timed out, and is promised never to happen.
    WriteRefused,
    WriteInDoubt,

    // Tasks.
    /// A task started in a slot that had a task before.
    TaskReplaced,
    ProvisionalTaskStarted,
    /// A task started with an overlay address that an earlier task had.
    AddressReused,
    LossWithQuorumForecast,
    LossOfQuorumForecast,

    // Releases.
    CanaryPassed,
    CanaryGated,
    CanaryFailed,
    ReleaseCompleted,
    SlowReleaseCompleted,
    RollbackCompleted,
    PasswordRotated,
    ScaledDuringRelease,
    /// A release failed by the check of a route.
    RouteFailed,
    MigrationLost,
    /// A fault failed a release of working versions.
    GoodReleaseFailed,
    ReleaseUndone,
    RollbackUndone,
    /// An undo gave the previous backend the database's new password.
    NewPasswordKept,
    /// That did not work, and the undo was undone.
    OldPasswordRestored,
    ReleaseWithFault,
    ReleaseWithoutFault,
    /// A client has died before its submission.
    ClientKilled,
    /// A plan was outdated on its arrival, and was made again.
    PlanRepeated,
    /// A submission was refused, as a command that began later had been submitted.
    SlowClientRefused,
    /// A release has taken over a service of its predecessor.
    ServiceInherited,
    /// A deployment with `--service` has waited for the running release.
    ReleaseAwaited,
    /// A rollback has changed nothing, as the deployment before it was not submitted.
    RollbackDeclined,
    StackRemoved,

    // Volumes.
    StartedOnOtherData,
    VolumeRestored,
    PromotionRequested,
    CopyPromoted,
    /// A copy was promoted without an operator.
    FailedOver,
    CopyRemoved,
    VolumeMoved,
    VolumeSetAside,
    /// A volume that a user chose became the data.
    VolumeAdopted,
    /// The watchdog killed a writer whose lease had expired.
    WriterFenced,
}

/// How often each situation has occurred.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Coverage(BTreeMap<Situation, u64>);

impl Coverage {
    /// Counts one occurrence.
    pub fn record(&mut self, situation: Situation) {
        *self.0.entry(situation).or_default() += 1;
    }

    /// Returns the number of occurrences.
    pub fn count(&self, situation: Situation) -> u64 {
        self.0.get(&situation).copied().unwrap_or(0)
    }

    /// Adds the counts of another run.
    pub fn merge(&mut self, other: &Self) {
        for (situation, count) in &other.0 {
            *self.0.entry(*situation).or_default() += count;
        }
    }

    /// Returns those of the `required` situations that have never occurred.
    pub fn missing(&self, required: &[Situation]) -> Vec<Situation> {
        let mut missing = required.to_vec();
        missing.retain(|situation| self.count(*situation) == 0);
        missing
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (situation, count) in &self.0 {
            writeln!(f, "{count:>9} {situation:?}")?;
        }
        Ok(())
    }
}
