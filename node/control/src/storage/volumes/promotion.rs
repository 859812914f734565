//! Chooses the copy that takes over from a volume.

use std::time::Duration;

use shoal_protocol::docker_api::{Promotion, age_text};
use shoal_protocol::value::UnfitnessKind;
use shoal_protocol::volume::{Probation, Promoted, VolumeChange, VolumeRecord, set_aside_from};
use shoal_protocol::write::WriteError;
use shoal_protocol::{NodeId, ServiceId, WallTime};

use super::outage::outage;
use super::readiness::{self, Obstacle};
use super::{
    Facts, Group, Liveness, PlannedPromotion, choice, copied_at, copy_on, has_copy,
    is_being_promoted, is_on_primary, primary_loss, primary_name, promotion_refused, rival,
};
use crate::membership::fitness;
use crate::state::store::Store;

/// Warning or reason for a refusal, if the copies of a group are from different replication cycles.
const MISMATCH: &str = "the copies of its volumes were taken at different times";

/// The data that a user wants to continue with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// `shoal volume promote`: the standby copy of a volume, a volume that was set aside, or the volume of a node.
    Volume {
        /// Name of the volume.
        name: String,
        /// If set, promote this node's volume of that name rather than a copy.
        node: Option<NodeId>,
        /// True to promote a copy even if its volume is available, it is damaged, or another volume has no copy yet.
        force: bool,
    },
    /// `shoal service move`: those volumes of a service that a node has.
    Service {
        /// Identifier of the service.
        id: ServiceId,
        /// The node to which it moves.
        node: NodeId,
        /// True if the volumes that the node lacks are created there, empty.
        leave_data: bool,
    },
}

/// Plans the promotion that a user requested.
pub fn by_request(
    facts: Facts<'_>,
    request: &Request,
    now: WallTime,
) -> Result<PlannedPromotion, WriteError> {
    match *request {
        Request::Volume {
            ref name,
            node,
            force,
        } => {
            let record = facts.store.volume(name);
            let has_standby = record.is_some_and(|record| record.standby.is_some());
            // A name such as `db.aside-1` selects the volume that was set aside, unless that has a standby of its own.
            if node.is_some() || set_aside_from(name).is_some() && !has_standby {
                choice::of_volume(facts, name, node, now)
            } else {
                of_copy(facts, name, force, now)
            }
        }
        Request::Service {
            id,
            node,
            leave_data,
        } => Ok(choice::of_service(facts, id, node, leave_data, now)),
    }
}

/// The copies that take over.
struct Successor {
    node: NodeId,
    taken: WallTime,
    cause: Cause,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cause {
    NodeLoss,
    Requested,
    Forced,
}

/// Why a copy is not promoted at a user's request. Nodes are given by their host names.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    /// Another node has a later generation. The text describes that outage.
    #[error("{0}")]
    Disputed(String),
    #[error("node {0} is already promoting its copy")]
    InProgress(String),
    #[error(
        "node {0} holds it and has not been declared down; if it is running, run 'shoal volume move' to move the volume \
         without losing writes; if it has failed, check 'shoal status' for a quorum and try again in a minute; --force \
         reverts to the copy now"
    )]
    PrimaryUsable(String),
    #[error(
        "volume {0} has no copy yet; pass --force to promote the others and start with an empty {0}"
    )]
    Uncopied(String),
    #[error("no node has a complete copy of {}", .0.join(" and "))]
    NoCompleteCopy(Vec<String>),
    #[error("node {0}, which has the copy, does not respond")]
    StandbyUnreachable(String),
    #[error("{MISMATCH}; pass --force to promote them anyway")]
    Mismatch,
    #[error("{0}")]
    Blocked(Obstacle),
    #[error("{0}; pass --force to promote it anyway")]
    Damaged(Obstacle),
}

/// Plans the promotion of the newest copy of a volume, and of the others in its group.
fn of_copy(
    facts: Facts<'_>,
    name: &str,
    force: bool,
    now: WallTime,
) -> Result<PlannedPromotion, WriteError> {
    let store = facts.store;
    let record = store.volume(name);
    let Some(record) = record.filter(|record| record.standby.is_some() || has_copy(store, record))
    else {
        return Err(WriteError::NotFound(format!(
            "volume {name} has no standby copy; 'shoal volume ls' lists them"
        )));
    };

    of_record(facts, name, record, force, now).map_err(|refusal| promotion_refused(name, refusal))
}

/// Like [`of_copy`], once the volume is known to have a standby or a copy.
fn of_record(
    facts: Facts<'_>,
    name: &str,
    record: &VolumeRecord,
    force: bool,
    now: WallTime,
) -> Result<PlannedPromotion, Refusal> {
    let store = facts.store;
    check_primary(facts, record, force)?;

    let mut groups = Group::promoted_together(store).into_iter();
    let group = groups.find(|group| group.volumes.contains(name));
    let mut records = match &group {
        Some(group) => group.records(store),
        None => copied_with(store, record),
    };
    // Volumes without a copy start empty. `empty` names all of them; `uncopied` has those with a record to update.
    let uncopied: Vec<&VolumeRecord> = records
        .extract_if(.., |other| *other != record && !has_copy(store, other))
        .collect();
    let mut empty = group
        .as_ref()
        .map_or(Vec::new(), |group| group.uncopied(store));
    empty.retain(|other| *other != name);

    let mut warnings = Vec::new();
    for other in &empty {
        if !force {
            return Err(Refusal::Uncopied((*other).to_owned()));
        }
        warnings.push(format!(
            "volume {other} has no copy yet, and starts empty; its files stay on node {}",
            primary_name(store, record)
        ));
    }

    let (node, taken) = newest_copies(facts, &records)?;
    warnings.extend(check_copies(store, group.as_ref(), &records, node, force)?);

    let users = match group {
        Some(group) => group.services,
        None => choice::bound_users(store, name),
    };
    let promotion = Promotion {
        volumes: records.iter().map(|record| record.name.clone()).collect(),
        services: users.iter().map(|(_, spec)| spec.name.clone()).collect(),
        from: primary_name(store, record),
        to: store.hostname_or_id(node),
        to_id: node.to_string(),
        copied_at: taken.to_string(),
        age_seconds: now.since(taken).as_secs(),
        chosen: Vec::new(),
        // With `--force`, the user may want to undo the latest writes.
        last_cycle_from: if !force && can_send_last_cycle(facts, record, node) {
            record.primary.to_string()
        } else {
            String::new()
        },
        warnings,
        empty: empty.into_iter().map(str::to_owned).collect(),
    };

    let cause = if force {
        Cause::Forced
    } else {
        Cause::Requested
    };
    let successor = Successor { node, taken, cause };
    let mut changes = successor.changes(facts, &records, now);
    for record in uncopied {
        changes.push(start_empty(store, record, node));
    }
    Ok((promotion, changes))
}

/// Returns true if the primary of a volume can still read it, and replicates it to `node`.
fn can_send_last_cycle(facts: Facts<'_>, record: &VolumeRecord, node: NodeId) -> bool {
    let store = facts.store;
    let has_lost_disk = fitness::fault(store, record.primary)
        .is_some_and(|fault| fault.kind == UnfitnessKind::DiskFailed);

    record.standby == Some(node)
        && facts.is_up(record.primary)
        && is_on_primary(store, record)
        && !has_lost_disk
}

/// Checks that `node` can run the services on its copies of `records`. Returns warnings.
fn check_copies(
    store: &Store,
    group: Option<&Group<'_>>,
    records: &[&VolumeRecord],
    node: NodeId,
    force: bool,
) -> Result<Vec<String>, Refusal> {
    let mut warnings = Vec::new();
    if copied_at(store, node, records).is_none() {
        if !force {
            return Err(Refusal::Mismatch);
        }
        warnings.push(MISMATCH.to_owned());
    }

    if group.is_some_and(|group| !group.fits(store, node)) {
        return Err(Refusal::Blocked(Obstacle::RefusesTasks(
            store.hostname_or_id(node),
        )));
    }

    match readiness::reported(store, records, node) {
        Some(damage @ Obstacle::Damaged { .. }) if !force => return Err(Refusal::Damaged(damage)),
        Some(obstacle) => warnings.push(obstacle.to_string()),
        None => {}
    }
    Ok(warnings)
}

/// Returns the change by which an empty volume, which the caller creates on `node`, supersedes one without a copy.
fn start_empty(store: &Store, record: &VolumeRecord, node: NodeId) -> VolumeChange {
    let next = VolumeRecord {
        identity: choice::after_all_generations(store, record),
        standby: Some(record.primary),
        promoted_from: Some(record.primary),
        chosen: Some(record.name.clone()),
        ..choice::with_primary(store, record, node)
    };
    VolumeChange {
        from: Some(record.clone()),
        to: Some(next),
    }
}

/// Fails if a volume needs no promotion, or a user has to choose between two volumes first.
fn check_primary(facts: Facts<'_>, record: &VolumeRecord, force: bool) -> Result<(), Refusal> {
    let store = facts.store;
    let primary = primary_name(store, record);
    if rival(store, record).is_some()
        && let Some(reason) = outage(facts, record)
    {
        return Err(Refusal::Disputed(reason));
    }

    // A promotion that has found its copy damaged finishes only when a user accepts the damage.
    let found = readiness::reported(store, &[record], record.primary);
    let is_stuck = matches!(found, Some(Obstacle::Damaged { .. }));
    if facts.is_up(record.primary) && is_being_promoted(store, record) && !is_stuck {
        return Err(Refusal::InProgress(primary));
    }

    let is_usable =
        !facts.is_down(record.primary) && fitness::fault(store, record.primary).is_none();
    if !force && is_usable && is_on_primary(store, record) {
        return Err(Refusal::PrimaryUsable(primary));
    }
    Ok(())
}

/// Returns the live node with the newest copies of these volumes, and their time.
fn newest_copies(
    facts: Facts<'_>,
    records: &[&VolumeRecord],
) -> Result<(NodeId, WallTime), Refusal> {
    let store = facts.store;
    let copies = store
        .listed()
        .filter_map(|node| Some((oldest_copy(store, node, records)?, node)));
    // A node that is up ranks first, then copies that are consistent with each other, and only then the newest ones.
    let newest = copies.max_by_key(|(version, node)| {
        let is_of_one_cycle = copied_at(store, *node, records).is_some();
        (facts.is_up(*node), is_of_one_cycle, *version)
    });
    let Some(((_, taken), node)) = newest else {
        let names = records.iter().map(|record| record.name.clone()).collect();
        return Err(Refusal::NoCompleteCopy(names));
    };

    if !facts.is_up(node) {
        return Err(Refusal::StandbyUnreachable(store.hostname_or_id(node)));
    }
    Ok((node, taken))
}

/// Returns the generation and the time of a node's oldest copy, if it has one of each volume.
fn oldest_copy(store: &Store, node: NodeId, records: &[&VolumeRecord]) -> Option<(u64, WallTime)> {
    let generation = copy_on(store, node, records.first()?)?.identity.generation;
    let mut times = Vec::new();
    for record in records {
        times.push(copy_on(store, node, record)?.taken);
    }
    Some((generation, times.into_iter().min()?))
}

/// Plans the promotion of a group whose services all ask for one after the loss of their node, once their grace period
/// is over.
pub(super) fn after_node_loss(
    facts: Facts<'_>,
    group: &Group<'_>,
    now: WallTime,
) -> Option<Vec<VolumeChange>> {
    if !primary_loss::is_grace_period_over(facts, group, now) {
        return None;
    }
    let (node, taken) = readiness::check(facts, group, now).ok()?;
    if primary_loss::is_late(facts, group, taken, now) {
        return None;
    }

    let successor = Successor {
        node,
        taken,
        cause: Cause::NodeLoss,
    };
    Some(successor.changes(facts, &group.records(facts.store), now))
}

/// A copy that could take over from a lost node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Takeover {
    /// The name of one of the volumes.
    pub volume: String,
    /// The node that has the copy.
    pub node: NodeId,
    /// The age of the copy.
    pub age: Duration,
    /// True if it is promoted without an operator.
    pub is_automatic: bool,
}

/// Returns the copy that could take over for a service whose node has just been lost, according to `facts`.
pub fn forecast(facts: Facts<'_>, service: ServiceId, now: WallTime) -> Option<Takeover> {
    let groups = Group::promoted_together(facts.store);
    let group = groups
        .iter()
        .find(|group| group.services.iter().any(|(id, _)| *id == service))?;
    let volume = (*group.volumes.first()?).to_owned();
    let (promotion, changes) = of_copy(facts, &volume, false, now).ok()?;

    // Ask what the automatic promotion would do at the end of the grace period.
    let grace_period = group.grace_period().unwrap_or_default();
    let liveness = |node| match (facts.liveness)(node) {
        Liveness::Down(_) => Liveness::Down(grace_period),
        other => other,
    };
    let later = Facts {
        liveness: &liveness,
        ..facts
    };
    let is_automatic = after_node_loss(later, group, now + grace_period).is_some();

    Some(Takeover {
        volume,
        node: changes.first()?.to.as_ref()?.primary,
        age: Duration::from_secs(promotion.age_seconds),
        is_automatic,
    })
}

/// Returns a volume and those that were copied in the same replication cycle. They stand in for its group once no
/// service asks for a standby any more.
fn copied_with<'a>(store: &'a Store, record: &VolumeRecord) -> Vec<&'a VolumeRecord> {
    let cycle = last_cycle(store, record);
    store
        .volumes()
        .filter(|other| *other == record || (cycle.is_some() && last_cycle(store, other) == cycle))
        .collect()
}

/// Returns the replication cycle of the newest copy that any member has of a volume.
fn last_cycle(store: &Store, record: &VolumeRecord) -> Option<u64> {
    let newest = store
        .listed()
        .filter_map(|node| copy_on(store, node, record))
        .max_by_key(|copy| copy.taken)?;
    Some(newest.cycle)
}

impl Successor {
    fn changes(
        &self,
        facts: Facts<'_>,
        records: &[&VolumeRecord],
        now: WallTime,
    ) -> Vec<VolumeChange> {
        let store = facts.store;
        let mut changes = Vec::new();
        for &record in records {
            let former = Some(record.primary);
            let next = VolumeRecord {
                identity: choice::after_all_generations(store, record),
                standby: former,
                promoted_from: former,
                promoted: Some(self.describe(facts, record, now)),
                ..choice::with_primary(store, record, self.node)
            };

            changes.push(VolumeChange {
                from: Some(record.clone()),
                to: Some(next),
            });
        }
        changes
    }

    fn describe(&self, facts: Facts<'_>, record: &VolumeRecord, now: WallTime) -> Promoted {
        let store = facts.store;
        let age = now.since(self.taken);
        // A node that is merely cut off keeps writing, at most until its lease expires.
        let span = match (facts.liveness)(record.primary) {
            Liveness::Down(down_for) => format!(
                "at most the last {} before it was lost, and what it wrote while it was cut off",
                age_text(age.saturating_sub(down_for).as_secs())
            ),
            Liveness::Up
                if self.cause == Cause::NodeLoss
                    && can_send_last_cycle(facts, record, self.node) =>
            {
                format!(
                    "the last {}, unless a last cycle has fetched that",
                    age_text(age.as_secs())
                )
            }
            Liveness::Up | Liveness::Unknown => format!("the last {}", age_text(age.as_secs())),
        };
        let how = match self.cause {
            Cause::NodeLoss => "automatically",
            Cause::Requested | Cause::Forced => "manually",
        };

        // `:.19` cuts the timestamp after its seconds.
        let summary = format!(
            "the copy of volume {} on node {} was promoted {how}; it lacks what {} wrote after {:.19}Z: {span}",
            record.name,
            store.hostname_or_id(self.node),
            primary_name(store, record),
            self.taken.to_string(),
        );

        let is_forced = self.cause == Cause::Forced;
        let probation = Probation {
            former: record.identity,
            recalled: None,
        };
        Promoted {
            accepts_damage: is_forced,
            probation: (!is_forced).then_some(probation),
            ..Promoted::new(now, summary)
        }
    }
}
