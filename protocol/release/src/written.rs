//! A service after its write: the verdict on it so far, and the limit of the wait for it.

use serde::{Deserialize, Serialize};
use shoal_protocol::Time;
use shoal_protocol::docker_api::ServiceState;
use shoal_protocol::spec::ServiceSpec;

use crate::deadline::{Deadline, Limits};
use crate::failure::Failure;
use crate::monitor::{Monitor, Verdict};
use crate::published_ports;

/// A service whose step is written. It passes to a successor that takes the service over.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Written {
    pub(crate) monitor: Monitor,
    /// The index that the service had when its write was first observed. Tasks of the new version have it too.
    pub(crate) index: Option<u64>,
    #[serde(skip)]
    deadline: Deadline,
}

impl Written {
    pub(crate) fn new(monitor: Monitor) -> Self {
        Self {
            monitor,
            index: None,
            deadline: Deadline::default(),
        }
    }

    pub(crate) fn has_failed(&self) -> bool {
        matches!(self.monitor.verdict(), Verdict::Failed(_))
    }

    /// Updates the verdict on the service. Returns its failure, once. `before` is its former spec, if its update is checked.
    pub(crate) fn judge(
        &mut self,
        before: Option<&ServiceSpec>,
        service: &ServiceState,
        limits: &mut Limits,
        now: Time,
    ) -> Option<Failure> {
        if self.has_failed() {
            return None;
        }

        let failure = match self.monitor.observe(service, now).clone() {
            Verdict::Failed(failure) => Some(failure),
            Verdict::RollingBack(message) => Some(Failure::RolledBack(message)),
            Verdict::Starting | Verdict::Stabilizing(_) => {
                self.deadline.check(service, limits, now)
            }
            // The user's timeout does not cut a watch short.
            Verdict::Watched => self.deadline.check_progress(service, now),
            Verdict::Converged => before.and_then(|before| published_ports::check(before, service)),
        }?;
        self.monitor.fail(failure.clone());
        Some(failure)
    }
}
