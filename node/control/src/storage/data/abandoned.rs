//! Finds the data that services have left behind in the volumes of their images when they moved to another node.

use shoal_protocol::{NodeId, ServiceId, TaskState};

use super::{FIRST_SLOT, image_volumes};
use crate::state::store::Store;
use crate::status::findings::{EVENT, Problem};

/// Returns an event for each such volume. It lasts until the volume is removed, or its service returns to it.
pub fn abandoned_volumes(store: &Store) -> Vec<Problem> {
    let mut events = Vec::new();
    for (id, _, spec) in store.services() {
        let Some(current) = current_node(store, id) else {
            continue;
        };

        for volume in image_volumes(store, (id, spec)).into_keys() {
            for node in store
                .listed()
                .filter(|node| is_abandoned(store, id, *node, volume))
            {
                let service = &spec.name;
                let from = store.hostname_or_id(node);
                events.push(Problem {
                    key: format!("{EVENT}abandoned/{volume}/{node}"),
                    message: format!(
                        "{service} runs on node {} without the data that it left in volume {volume} on node {from}; run \
                         'shoal service move {service} {from}' while {from} is active to return to that data, or 'shoal \
                         volume rm --node {from} {volume}' to delete it",
                        store.hostname_or_id(current)
                    ),
                });
            }
        }
    }
    events
}

/// Returns true if this volume of a service's image has files, and the service runs on another node.
pub fn is_abandoned(store: &Store, service: ServiceId, node: NodeId, volume: &str) -> bool {
    has_data(store, node, volume)
        && current_node(store, service).is_some_and(|current| current != node)
}

fn current_node(store: &Store, service: ServiceId) -> Option<NodeId> {
    let mut tasks = store.slot(service, FIRST_SLOT)?.current();
    tasks.find(|task| task.desired == TaskState::Running)?.node
}

/// Returns true if a node has files in a volume that is not being moved. One with a record has a standby, whose
/// promotion is reported instead.
fn has_data(store: &Store, node: NodeId, volume: &str) -> bool {
    let Some(status) = store.node_status(node) else {
        return false;
    };
    status.nonempty_image_volumes.contains(volume)
        && status.volumes.get(volume) == Some(&None)
        && store.volume(volume).is_none()
}
