//! Labels of a service that decide where its tasks start, and what happens to them when their node fails. Docker's API
//! has no field for this, so it is kept in labels, which clients of Docker set and show like any other.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{ServiceSpec, SpecError};
use crate::units::Nanos;

/// Label for the policy when a node fails: [`RESCHEDULE`] or [`WAIT`].
pub const ON_NODE_LOSS: &str = "shoal.on-node-loss";

/// Label for the time to wait for a failed node before its tasks are started elsewhere, such as `30s`.
pub const PATIENCE: &str = "shoal.patience";

/// Label for the node on which each update starts the service's tasks, by name or identifier, if it is eligible. Does
/// not pin them to it: a task that is replaced later starts where its data are.
pub const NODE: &str = "shoal.node";

/// Value of [`ON_NODE_LOSS`]: start the tasks on other nodes.
pub const RESCHEDULE: &str = "reschedule";

/// Value of [`ON_NODE_LOSS`]: start the tasks nowhere else until their node is back or was removed.
pub const WAIT: &str = "wait";

/// Default time to wait for a failed node if its task has data there. Longer than a switch or a daemon needs to
/// restart, shorter than a machine needs to reboot.
pub const PATIENCE_WITH_DATA: Duration = Duration::from_secs(30);

/// A service's policy for tasks whose node failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnNodeLoss {
    /// Start them on other nodes after this time. `None` depends on whether they have data on the node: see
    /// [`PATIENCE_WITH_DATA`].
    Reschedule(Option<Duration>),
    /// Wait for the node.
    Wait,
}

impl OnNodeLoss {
    /// Reads the policy from the labels of a service.
    pub fn from_labels(labels: &BTreeMap<String, String>) -> Result<Self, SpecError> {
        let invalid = |label, reason| SpecError::Invalid(format!("label {label}: {reason}"));
        let patience = labels.get(PATIENCE).map(|text| text.parse::<Nanos>().map_err(|error| invalid(PATIENCE, error)));
        let patience = patience.transpose()?.map(|patience| Duration::from_nanos(patience.0));
        match (labels.get(ON_NODE_LOSS).map(String::as_str), patience) {
            (None | Some(RESCHEDULE), patience) => Ok(Self::Reschedule(patience)),
            (Some(WAIT), None) => Ok(Self::Wait),
            (Some(WAIT), Some(_)) => {
                Err(invalid(PATIENCE, format!("this label has no effect with {ON_NODE_LOSS}={WAIT}")))
            }
            (Some(text), _) => {
                Err(invalid(ON_NODE_LOSS, format!("'{text}' is not known: expected {RESCHEDULE} or {WAIT}")))
            }
        }
    }

    /// Returns the time to wait for a task's node; `None` means without limit.
    pub fn patience(self, keeps_data: bool) -> Option<Duration> {
        match self {
            Self::Reschedule(Some(patience)) => Some(patience),
            Self::Reschedule(None) => Some(if keeps_data { PATIENCE_WITH_DATA } else { Duration::ZERO }),
            Self::Wait => None,
        }
    }
}

impl ServiceSpec {
    /// Returns the policy for tasks whose node failed. Invalid labels, which an earlier version accepted, count as
    /// absent.
    pub fn on_node_loss(&self) -> OnNodeLoss {
        OnNodeLoss::from_labels(&self.labels).unwrap_or(OnNodeLoss::Reschedule(None))
    }

    /// Returns the name or identifier of the node on which the tasks of an update start; see [`NODE`].
    pub fn first_node(&self) -> Option<&str> {
        self.labels.get(NODE).map(String::as_str).filter(|node| !node.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_say_who_waits_for_a_lost_node_and_how_long() {
        let secs = Duration::from_secs;
        for (labels, want) in [
            (&[][..], Ok(OnNodeLoss::Reschedule(None))),
            (&[(PATIENCE, "1m30s")], Ok(OnNodeLoss::Reschedule(Some(secs(90))))),
            (&[(ON_NODE_LOSS, "reschedule"), (PATIENCE, "0")], Ok(OnNodeLoss::Reschedule(Some(secs(0))))),
            (&[(ON_NODE_LOSS, "wait")], Ok(OnNodeLoss::Wait)),
            (&[(ON_NODE_LOSS, "wait"), (PATIENCE, "1m")], Err("this label has no effect")),
            (&[(ON_NODE_LOSS, "stay")], Err("expected reschedule or wait")),
            (&[(PATIENCE, "soon")], Err("label shoal.patience: expected a duration such as 10s")),
        ] {
            let labels = labels.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
            match (OnNodeLoss::from_labels(&labels), want) {
                (Ok(got), Ok(want)) => assert_eq!(got, want, "{labels:?}"),
                (Err(error), Err(want)) => assert!(error.to_string().contains(want), "{error}"),
                (got, want) => panic!("{labels:?}: {got:?} instead of {want:?}"),
            }
        }
        let patience = |policy: OnNodeLoss| (policy.patience(false), policy.patience(true));
        assert_eq!(patience(OnNodeLoss::Reschedule(None)), (Some(secs(0)), Some(secs(30))));
        assert_eq!(patience(OnNodeLoss::Reschedule(Some(secs(5)))), (Some(secs(5)), Some(secs(5))));
        assert_eq!(patience(OnNodeLoss::Wait), (None, None));
    }
}
