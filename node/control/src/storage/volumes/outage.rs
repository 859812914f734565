//! Explains why no task can start with a volume, and which command recovers from that.

use shoal_protocol::volume::VolumeRecord;

use super::{
    EARLIER_CLUSTER, Facts, chosen_volume, copy_on, generation_on, holders, is_being_promoted,
    is_on_primary, move_destination, primary_name, report, rival,
};

/// Returns the reason why no task can start with a volume now, with the remedy; `None` if its primary has it.
pub(super) fn outage(facts: Facts<'_>, record: &VolumeRecord) -> Option<String> {
    let store = facts.store;
    let name = &record.name;
    if record.primary == EARLIER_CLUSTER {
        return Some(format!(
            "only a standby copy from an earlier cluster is left of volume {name}; run 'shoal volume promote {name}' \
             to use it, or 'shoal volume rm {name}@standby' to discard it"
        ));
    }

    let primary = primary_name(store, record);
    let is_down = facts.is_down(record.primary);
    // A move in progress is no outage: new tasks are placed on its destination.
    if !is_down && move_destination(store, record).is_some() {
        return None;
    }
    if let Some(node) = rival(store, record) {
        let node = store.hostname_or_id(node);
        return Some(format!(
            "node {node} has a later state of volume {name} than node {primary}, which the cluster forgot when it was \
             recovered or restored; run 'shoal volume promote --node {node} {name}' to use it, or pass \
             '--node {primary}' to use the other"
        ));
    }
    if !is_down && is_on_primary(store, record) {
        return None;
    }

    if !is_down && let Some(reason) = transition(facts, record) {
        return Some(reason);
    }

    let cause = match (store.is_listed(record.primary), is_down) {
        (false, _) => "was removed and held",
        (true, true) => "is down and holds",
        (true, false) => "no longer holds",
    };
    Some(format!(
        "node {primary} {cause} volume {name}; {}",
        remedy(facts, record)
    ))
}

/// Describes the promotion or the move that the volume of a live primary waits for.
fn transition(facts: Facts<'_>, record: &VolumeRecord) -> Option<String> {
    let store = facts.store;
    let name = &record.name;
    let primary = primary_name(store, record);

    let error = report(store, record.primary, name).map_or("", |report| &report.error);
    let error = match record.fence {
        Some(_) if error.is_empty() => "waiting for the former node to stop writing",
        Some(_) | None => error,
    };
    let colon = if error.is_empty() { "" } else { ": " };

    if let Some(chosen) = chosen_volume(store, record) {
        return Some(format!(
            "node {primary} is making its volume {chosen} the data of {name}{colon}{error}"
        ));
    }
    if record.chosen.is_none() && is_being_promoted(store, record) {
        return Some(format!(
            "node {primary} is promoting its copy of volume {name}{colon}{error}"
        ));
    }

    let destination = record.destination.filter(|node| store.is_listed(*node))?;
    Some(format!(
        "volume {name} was moved to node {}, which has not reported it yet; check that this node is running",
        store.hostname_or_id(destination)
    ))
}

/// Returns how to recover a volume that its primary cannot provide, depending on what is left of its data.
fn remedy(facts: Facts<'_>, record: &VolumeRecord) -> String {
    let store = facts.store;
    let name = &record.name;
    let is_down = facts.is_down(record.primary);

    let other_holder = store.listed().find(|&node| {
        node != record.primary
            && generation_on(store, node, record) >= Some(record.identity.generation)
    });
    if let Some(node) = other_holder {
        // Once the primary is removed, the record follows that node's volume: see `records::follow`.
        return format!(
            "node {} has that volume too; run 'shoal node rm {}' to use it",
            store.hostname_or_id(node),
            record.primary
        );
    }

    let has_usable_copy = store
        .listed()
        .any(|node| !(is_down && node == record.primary) && copy_on(store, node, record).is_some());
    if has_usable_copy {
        // A node that is only cut off keeps writing, unless it needs a lease.
        let precondition = if is_down && record.fence.is_none() {
            ", once you are sure that the machine is off"
        } else {
            ""
        };
        return format!(
            "run 'shoal volume promote {name}' to fail over to the standby{precondition}"
        );
    }

    if is_down && store.is_listed(record.primary) {
        return "there is no copy: bring that node back, or use 'shoal volume restore' and then remove the node"
            .to_owned();
    }
    match holders(store, name).find(|node| *node != record.primary) {
        Some(node) => {
            let node = store.hostname_or_id(node);
            format!(
                "there is no copy, and node {node} has another volume of that name: remove it and use 'shoal volume \
                 restore', or run 'shoal volume promote --node {node} {name}' to use it"
            )
        }
        None => format!(
            "there is no copy: rejoin that machine, use 'shoal volume restore', or run 'shoal volume create {name}' \
             to start with no data"
        ),
    }
}
