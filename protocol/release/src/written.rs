//! A step after its write: waits until the observing node shows the write, and then judges the service.

use serde::{Deserialize, Serialize};
use shoal_protocol::Time;
use shoal_protocol::docker_api::ServiceState;

use crate::deadline::{Deadline, GRACE_FOR_NODE, Limits};
use crate::failure::Failure;
use crate::monitor::{Monitor, Verdict};
use crate::write::ServiceWrite;

/// A step that is written.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Written {
    pub(crate) monitor: Monitor,
    /// The index that the service had when its write was first observed. Tasks of the new version have it too.
    pub(crate) index: Option<u64>,
    #[serde(skip)]
    deadline: Deadline,
    /// The time of the write, and the index that it replaced, until an observation shows it. A lease holder has all writes.
    #[serde(skip)]
    unseen: Option<(Time, Option<u64>)>,
}

impl Written {
    pub(crate) fn new(write: &ServiceWrite, monitor: Monitor, now: Time) -> Self {
        Self {
            monitor,
            index: None,
            deadline: Deadline::default(),
            unseen: (!write.is_visible).then_some((now, write.edit.index())),
        }
    }

    /// Notes whether an observation of the service shows the write.
    pub(crate) fn note_index(&mut self, service: Option<&ServiceState>) {
        let index = service.map(|service| service.index);
        self.unseen.take_if(|(_, replaced)| index > *replaced);
        if self.is_seen() {
            self.index = self.index.or(index);
        }
    }

    pub(crate) fn is_seen(&self) -> bool {
        self.unseen.is_none()
    }

    /// Returns the state of the service; `None` while the observing node has not received the write.
    pub(crate) fn observed<'a>(
        &self,
        service: Option<&'a ServiceState>,
        now: Time,
    ) -> Result<Option<&'a ServiceState>, Failure> {
        match self.unseen {
            Some((at, _)) if now < at + GRACE_FOR_NODE => Ok(None),
            Some(_) => Err(Failure::Removed),
            None => service.map(Some).ok_or(Failure::Removed),
        }
    }

    /// Updates the verdict on the service. Returns its failure, once.
    pub(crate) fn judge(
        &mut self,
        service: Option<&ServiceState>,
        limits: &mut Limits,
        now: Time,
    ) -> Option<Failure> {
        if matches!(self.monitor.verdict(), Verdict::Failed(_)) {
            return None;
        }

        let failure = match self.observed(service, now) {
            Ok(None) => None,
            Ok(Some(service)) => match self.monitor.observe(service, now).clone() {
                Verdict::Failed(failure) => Some(failure),
                Verdict::RollingBack(message) => Some(Failure::RolledBack(message)),
                Verdict::Starting | Verdict::Stabilizing(_) => {
                    self.deadline.check(service, limits, now)
                }
                // The user's timeout does not cut a watch short.
                Verdict::Watched => self.deadline.check_progress(service, now),
                Verdict::Converged => None,
            },
            Err(failure) => Some(failure),
        }?;
        self.monitor.fail(failure.clone());
        Some(failure)
    }
}
