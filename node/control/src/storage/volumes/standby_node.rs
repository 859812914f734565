//! Chooses the node that keeps the copies of a group.

use std::time::Duration;

use shoal_protocol::NodeId;
use shoal_protocol::volume::{VolumeChange, VolumeRecord};

use super::{Facts, Group, Liveness, change, copy_on, is_available};
use crate::state::store::Store;

/// How long a standby that is down keeps its role. Waiting for a reboot costs less than copying everything again.
const STANDBY_GRACE: Duration = Duration::from_mins(10);

/// Returns the changes that give a group's volumes the standby that they should have.
pub(super) fn assign(facts: Facts<'_>, group: &Group<'_>) -> Vec<VolumeChange> {
    let records = group.records(facts.store);
    let Some(primary) = group.primary(facts.store) else {
        return Vec::new();
    };
    if !records.iter().all(|record| is_available(facts, record)) {
        return Vec::new();
    }

    let standby = Some(choose(facts, group, &records, primary));
    let mut changes = Vec::new();
    for record in records {
        let next = VolumeRecord {
            standby,
            ..record.clone()
        };
        changes.extend(change(Some(record), Some(next)));
    }
    changes
}

/// Returns the standby for a group. The current one stays while it is suitable, since a new one needs a full copy.
fn choose(
    facts: Facts<'_>,
    group: &Group<'_>,
    records: &[&VolumeRecord],
    primary: NodeId,
) -> NodeId {
    let store = facts.store;
    let mut standbys = records.iter().filter_map(|record| record.standby);
    let current = standbys.find(|node| *node != primary && store.is_listed(*node));

    // A backup must not wait for a node that is down, since the data then exists only once.
    let current =
        current.filter(|node| !(facts.is_down(*node) && has_waiting_reader(store, group)));
    if let Some(node) = current {
        let stays = match (facts.liveness)(node) {
            Liveness::Up | Liveness::Unknown => {
                group.fits(store, node) && group.has_space_on(store, node)
            }
            Liveness::Down(down_for) => has_copy(store, node, records) && down_for < STANDBY_GRACE,
        };
        if stays {
            return node;
        }
    }

    let best = store
        .listed()
        .filter(|node| *node != primary)
        .filter(|node| facts.is_up(*node) && group.fits(store, *node))
        .filter(|node| group.has_space_on(store, *node) && can_report(store, *node, records))
        // Prefer a node that already has a copy, as it needs only the changes, and then the least loaded one.
        .min_by_key(|node| (!has_copy(store, *node, records), load(store, *node)));
    // Without a candidate the current standby stays. As a last resort, the copy is kept on the volume's own node.
    best.or(current).unwrap_or(primary)
}

fn can_report(store: &Store, node: NodeId, records: &[&VolumeRecord]) -> bool {
    let status = store.node_status(node);
    status.is_none_or(|status| records.iter().all(|record| status.can_report(&record.name)))
}

fn has_copy(store: &Store, node: NodeId, records: &[&VolumeRecord]) -> bool {
    records
        .iter()
        .any(|record| copy_on(store, node, record).is_some())
}

/// Returns the number of volumes of which a node is the standby.
fn load(store: &Store, node: NodeId) -> usize {
    store
        .volumes()
        .filter(|record| record.standby == Some(node))
        .count()
}

/// Returns true if a task that mounts a copy of the group has no node.
fn has_waiting_reader(store: &Store, group: &Group<'_>) -> bool {
    store.services().any(|(service, _, spec)| {
        let mut tasks = store.slots(service).flat_map(|(_, slot)| slot.current());
        !spec.mounted_copies().is_disjoint(&group.volumes) && tasks.any(|task| task.node.is_none())
    })
}
