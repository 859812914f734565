//! Labels of a service that decide where its tasks start, and what happens to them when their node fails. Docker's API
//! has no field for this, so it is kept in labels, which clients of Docker set and show like any other.

use std::collections::BTreeMap;
use std::time::Duration;

use super::data_class::{DataClass, Event};
use super::{ServiceSpec, SpecError};
use crate::labels::table;

/// Label for the policy when a node fails: [`RESCHEDULE`], [`WAIT`] or [`PROMOTE`].
pub const ON_NODE_LOSS: &str = table::ON_NODE_LOSS.name;

/// Label for the grace period for a failed node before its tasks are started elsewhere, such as `30s`.
pub const TIMEOUT_LABEL: &str = table::PATIENCE.name;

/// Label for the node on which each update starts the service's tasks, by name or identifier, if it is eligible. Does
/// not pin them to it: a task that is replaced later starts where its data is.
pub const NODE: &str = table::NODE.name;

/// Value of [`ON_NODE_LOSS`]: start the tasks on other nodes.
pub const RESCHEDULE: &str = "reschedule";

/// Value of [`ON_NODE_LOSS`]: do not start the tasks elsewhere until their node is back or has been removed.
pub const WAIT: &str = "wait";

/// Value of [`ON_NODE_LOSS`]: start the tasks with the standby copy of their volumes.
pub const PROMOTE: &str = "promote";

/// Default grace period for the failed node of a stateful task, in a service that is rescheduled. Longer than a switch
/// or a daemon needs to restart, shorter than a machine needs to reboot.
pub const TIMEOUT_WITH_DATA: Duration = Duration::from_secs(30);

/// A service's policy for tasks whose node failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnNodeLoss {
    /// Start them on other nodes after this time. With `None`, the time depends on whether they have data on the node:
    /// see [`TIMEOUT_WITH_DATA`].
    Reschedule(Option<Duration>),
    /// Wait for the node.
    Wait,
    /// Do what [`DataClass::on`] says for their class.
    WaitForData,
    /// Promote the standby copy of their volumes after this time. They wait until that has happened.
    Promote(Duration),
}

impl OnNodeLoss {
    /// Reads the policy from the labels of a service.
    pub fn from_labels(labels: &BTreeMap<String, String>) -> Result<Self, SpecError> {
        let timeout = table::PATIENCE.duration(labels)?;
        match (table::ON_NODE_LOSS.choice(labels)?, timeout) {
            (Some(PROMOTE), timeout) => Ok(Self::Promote(timeout.unwrap_or(TIMEOUT_WITH_DATA))),
            (Some(WAIT), None) => Ok(Self::Wait),
            (Some(WAIT), Some(_)) => Err(table::PATIENCE.invalid(format!(
                "this label has no effect with {ON_NODE_LOSS}={WAIT}"
            ))),
            (_, timeout) => Ok(Self::Reschedule(timeout)),
        }
    }

    /// Returns the effective policy of a service with these labels. `waits_for_data` is the cluster's default for
    /// services without a policy. Invalid labels, which an earlier version accepted, count as absent.
    pub fn effective(labels: &BTreeMap<String, String>, waits_for_data: bool) -> Self {
        match Self::from_labels(labels) {
            Ok(policy) if has_policy(labels) => policy,
            Ok(_) | Err(_) if waits_for_data => Self::WaitForData,
            Ok(_) | Err(_) => Self::Reschedule(None),
        }
    }

    /// Returns the time to wait for a task's node; `None` means without limit.
    pub fn timeout(self, class: DataClass) -> Option<Duration> {
        match self {
            Self::Reschedule(Some(timeout)) => Some(timeout),
            Self::Wait | Self::Promote(_) => None,
            Self::Reschedule(None) | Self::WaitForData if class.moves_on(Event::NodeLoss) => {
                Some(Duration::ZERO)
            }
            Self::Reschedule(None) => Some(TIMEOUT_WITH_DATA),
            Self::WaitForData => None,
        }
    }
}

/// Returns true if the labels of a service set a policy, so that the cluster's default does not apply to it.
pub fn has_policy(labels: &BTreeMap<String, String>) -> bool {
    labels.contains_key(ON_NODE_LOSS) || labels.contains_key(TIMEOUT_LABEL)
}

impl ServiceSpec {
    /// Returns the name or identifier of the node on which the tasks of an update start; see [`NODE`].
    pub fn requested_node(&self) -> Option<&str> {
        self.labels
            .get(NODE)
            .map(String::as_str)
            .filter(|node| !node.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_set_the_node_loss_policy_and_timeout() {
        let secs = Duration::from_secs;
        for (labels, want) in [
            (&[][..], Ok(OnNodeLoss::Reschedule(None))),
            (
                &[(TIMEOUT_LABEL, "1m30s")],
                Ok(OnNodeLoss::Reschedule(Some(secs(90)))),
            ),
            (
                &[(ON_NODE_LOSS, "reschedule"), (TIMEOUT_LABEL, "0")],
                Ok(OnNodeLoss::Reschedule(Some(secs(0)))),
            ),
            (&[(ON_NODE_LOSS, "wait")], Ok(OnNodeLoss::Wait)),
            (
                &[(ON_NODE_LOSS, "wait"), (TIMEOUT_LABEL, "1m")],
                Err("this label has no effect"),
            ),
            (
                &[(ON_NODE_LOSS, "stay")],
                Err("expected reschedule, wait or promote"),
            ),
            (
                &[(TIMEOUT_LABEL, "soon")],
                Err("label shoal.patience: expected a duration such as 10s"),
            ),
        ] {
            let labels = labels
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect();
            match (OnNodeLoss::from_labels(&labels), want) {
                (Ok(got), Ok(want)) => assert_eq!(got, want, "{labels:?}"),
                (Err(error), Err(want)) => assert!(error.to_string().contains(want), "{error}"),
                (got, want) => panic!("{labels:?}: {got:?} instead of {want:?}"),
            }
        }
        let timeout = |policy: OnNodeLoss| {
            (
                policy.timeout(DataClass::Stateless),
                policy.timeout(DataClass::Local),
            )
        };
        assert_eq!(
            timeout(OnNodeLoss::Reschedule(None)),
            (Some(secs(0)), Some(secs(30)))
        );
        assert_eq!(
            timeout(OnNodeLoss::Reschedule(Some(secs(5)))),
            (Some(secs(5)), Some(secs(5)))
        );
        assert_eq!(timeout(OnNodeLoss::Wait), (None, None));
        assert_eq!(timeout(OnNodeLoss::WaitForData), (Some(secs(0)), None));
    }

    #[test]
    fn the_cluster_policy_applies_to_services_without_their_own() {
        for (label, waits_for_data, want) in [
            (("other", ""), true, OnNodeLoss::WaitForData),
            (("other", ""), false, OnNodeLoss::Reschedule(None)),
            ((ON_NODE_LOSS, "stay"), true, OnNodeLoss::WaitForData),
            (
                (ON_NODE_LOSS, RESCHEDULE),
                true,
                OnNodeLoss::Reschedule(None),
            ),
            (
                (TIMEOUT_LABEL, "0s"),
                true,
                OnNodeLoss::Reschedule(Some(Duration::ZERO)),
            ),
            ((ON_NODE_LOSS, WAIT), false, OnNodeLoss::Wait),
        ] {
            let labels = BTreeMap::from([(label.0.to_owned(), label.1.to_owned())]);
            assert_eq!(
                OnNodeLoss::effective(&labels, waits_for_data),
                want,
                "{label:?}"
            );
        }
    }
}
