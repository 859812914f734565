//! The fate of a task on a lost node, and the summary that users get for its service.

use std::collections::BTreeSet;

use shoal_protocol::NodeId;
use shoal_protocol::docker_api::{LossOutcome, LossReason, ServiceLoss, age_text};
use shoal_protocol::spec::ServiceSpec;

use crate::state::store::Store;
use crate::storage::volumes::promotion::Takeover;

/// What becomes of a task.
#[derive(Debug, Clone)]
pub(super) enum Fate {
    /// It is not replaced, because its service is global.
    Continues,
    Moves {
        node: NodeId,
        leaves_data: bool,
        is_provisional: bool,
    },
    Promoted(Takeover),
    /// It waits for its node. An operator could promote the `copy`.
    Waits {
        has_data: bool,
        copy: Option<Takeover>,
    },
    Down {
        reason: LossReason,
        why: String,
        remedy: String,
    },
}

impl Fate {
    pub(super) fn down(reason: LossReason, why: String, remedy: &str) -> Self {
        Self::Down {
            reason,
            why,
            remedy: remedy.to_owned(),
        }
    }

    fn runs_again(&self) -> bool {
        matches!(self, Self::Moves { .. } | Self::Promoted(_))
    }

    /// Returns the node to which the task moves, if it does.
    fn destination(&self) -> Option<NodeId> {
        match self {
            Self::Moves { node, .. } => Some(*node),
            Self::Continues | Self::Promoted(_) | Self::Waits { .. } | Self::Down { .. } => None,
        }
    }
}

/// Describes a service by the worst fate of its tasks on the `lost` node. `untouched` of its tasks run elsewhere, and
/// the nodes in `pulling` could get its image only from the registry.
pub(super) fn summarize(
    store: &Store,
    spec: &ServiceSpec,
    lost: NodeId,
    untouched: u64,
    fates: Vec<Fate>,
    pulling: &BTreeSet<NodeId>,
) -> ServiceLoss {
    let targets: BTreeSet<NodeId> = fates.iter().filter_map(Fate::destination).collect();
    let mut loss = ServiceLoss {
        service: spec.name.clone(),
        tasks: untouched + fates.len() as u64,
        tasks_left: untouched + fates.iter().filter(|fate| fate.runs_again()).count() as u64,
        ..ServiceLoss::default()
    };
    let lost = store.hostname_or_id(lost);

    // `false` sorts first, so this picks a task that does not run again, if there is one.
    let worst = fates.into_iter().min_by_key(Fate::runs_again);
    match worst.unwrap_or(Fate::Continues) {
        Fate::Continues if untouched > 0 => {
            loss.outcome = LossOutcome::Continues;
            loss.message = "keeps running on other nodes".to_owned();
        }
        Fate::Continues => {
            (loss.outcome, loss.reason) = (LossOutcome::StaysDown, Some(LossReason::Constraint));
            loss.message = "stays down: it runs on no other node".to_owned();
            loss.remedy = "let a second node satisfy its constraints".to_owned();
        }
        Fate::Moves {
            leaves_data,
            is_provisional,
            ..
        } => {
            let names: Vec<String> = targets
                .iter()
                .map(|node| store.hostname_or_id(*node))
                .collect();
            loss.message = format!("moves to {}", names.join(", "));
            if is_provisional {
                loss.message += " after 30 s, provisionally";
            }
            if leaves_data {
                loss.reason = Some(LossReason::Data);
                loss.message += ", without its data";
                loss.remedy =
                    "to keep the data, give it '--on-node-loss wait' or '--standby'".to_owned();
            } else if !targets.is_disjoint(pulling) {
                loss.reason = Some(LossReason::Image);
                loss.message += ", which has to pull its image from the registry";
            }
        }
        Fate::Promoted(copy) => {
            loss.outcome = LossOutcome::Promoted;
            loss.loses_seconds = Some(copy.age.as_secs());
            loss.message = format!(
                "is promoted on {}, and loses the last {}",
                store.hostname_or_id(copy.node),
                age_text(copy.age.as_secs())
            );
        }
        Fate::Waits {
            has_data: false, ..
        } => {
            (loss.outcome, loss.reason) = (LossOutcome::Waits, Some(LossReason::Policy));
            loss.message = format!("waits for {lost}, as its node loss policy requires");
            loss.remedy =
                "if it may run twice for a while, give it '--on-node-loss reschedule'".to_owned();
        }
        Fate::Waits { copy, .. } => {
            (loss.outcome, loss.reason) = (LossOutcome::Waits, Some(LossReason::Data));
            loss.message = format!("waits for its data on {lost}");
            loss.loses_seconds = copy.as_ref().map(|copy| copy.age.as_secs());
            loss.remedy = remedy_for_waiting(store, spec, copy);
        }
        Fate::Down {
            reason,
            why,
            remedy,
        } => {
            (loss.outcome, loss.reason) = (LossOutcome::StaysDown, Some(reason));
            loss.message = format!("stays down: {why}");
            loss.remedy = remedy;
        }
    }
    loss
}

/// Returns the remedy for a service that waits for its data. `copy` is the standby copy that could be promoted.
fn remedy_for_waiting(store: &Store, spec: &ServiceSpec, copy: Option<Takeover>) -> String {
    match copy {
        Some(copy) => format!(
            "'shoal volume promote {}' would fail over to {} and lose the last {}",
            copy.volume,
            store.hostname_or_id(copy.node),
            age_text(copy.age.as_secs())
        ),
        None if spec.standby().is_some() => {
            "failover needs a quorum and a complete standby copy".to_owned()
        }
        None if spec.stack().is_some() => {
            "keep a copy on another node with the label shoal.standby=1m in the stack's file"
                .to_owned()
        }
        None => format!(
            "keep a copy on another node with 'shoal service update --standby 1m {}'",
            spec.name
        ),
    }
}
