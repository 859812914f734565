//! Records the last disk failure and warns operators of it, because a disk that failed once often fails again.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use shoal_protocol::WallTime;

/// How long the warning is shown after a failure.
const WARNING_PERIOD: Duration = Duration::from_hours(7 * 24);

/// A failed write or sync of the store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    at: WallTime,
    error: String,
}

/// The last failure of a node's disk. Clones share it.
#[derive(Debug, Clone, Default)]
pub(super) struct LastFailure(Arc<Mutex<Option<Failure>>>);

impl Failure {
    pub(super) fn now(error: &dyn std::error::Error) -> Self {
        let since_1970 = SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        let causes = std::iter::successors(error.source(), |error| error.source());
        let error = causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"));
        Self {
            at: WallTime(u64::try_from(since_1970.as_nanos()).unwrap_or(u64::MAX)),
            error,
        }
    }

    /// Returns the warning for operators, or `None` if the failure is older than a week.
    pub fn warning(&self, now: WallTime) -> Option<String> {
        let age = Duration::from_nanos(now.0.abs_diff(self.at.0));
        if age >= WARNING_PERIOD {
            return None;
        }

        Some(format!(
            "this node's disk failed at {}: {}; nothing that was acknowledged is lost, but check or replace the disk \
             before it fails permanently",
            self.at, self.error
        ))
    }
}

impl LastFailure {
    pub(super) fn get(&self) -> Option<Failure> {
        self.0.lock().clone()
    }

    pub(super) fn set(&self, failure: Option<Failure>) {
        *self.0.lock() = failure;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_causes_a_warning_for_a_week() {
        let error = std::io::Error::other("input/output error");
        let failure = Failure {
            at: WallTime(0),
            ..Failure::now(&error)
        };
        let day = 86_400 * 1_000_000_000;
        assert!(
            failure
                .warning(WallTime(6 * day))
                .unwrap()
                .contains("1970-01-01T00:00:00.000000000Z: input/output error")
        );
        assert_eq!(failure.warning(WallTime(7 * day)), None);
    }
}
