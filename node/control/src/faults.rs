//! Fault injection: switches that turn safety rules off, so that tests can prove that their checks detect violations.
//!
//! The switches exist only in unit tests and with the feature `fault-injection`. In any other build [`Faults`] has no
//! fields, and no rule can be turned off.

/// The absence of one safety rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Accept the records and tasks of replaced lease holders, which have lower epochs.
    NoFencing,
    /// Do not detect disk rollbacks.
    NoRollbackDetection,
    /// Run anti-entropy only where a decision waits for it.
    NoRepair,
    /// Forget after a restart which leases were granted before it.
    ForgetGrantsOnRestart,
    /// Treat the grants that are on disk at a restart as expired.
    NoRestartWait,
    /// Let voters acknowledge writes under any epoch.
    NoEpochFence,
    /// Report a write that has timed out as refused, although a lease holder may have started it.
    RefuseStartedWrites,
}

/// The faults that are injected into a node. The default is none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Faults {
    #[cfg(any(test, feature = "fault-injection"))]
    injected: &'static [Fault],
}

#[cfg(any(test, feature = "fault-injection"))]
impl Faults {
    /// Injects the given faults.
    pub fn new(injected: &'static [Fault]) -> Self {
        Self { injected }
    }

    pub(crate) fn has(self, fault: Fault) -> bool {
        self.injected.contains(&fault)
    }
}

#[cfg(not(any(test, feature = "fault-injection")))]
impl Faults {
    pub(crate) fn has(self, _fault: Fault) -> bool {
        false
    }
}
