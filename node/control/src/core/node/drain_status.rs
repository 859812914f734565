//! Reports whether this node can be drained before its daemon stops, and how many tasks are left.

use shoal_protocol::TaskState;
use shoal_protocol::spec::Availability;

use crate::core::membership::nodes::Nodes;
use crate::membership::drain::{DrainStatus, LABEL};
use crate::membership::view::Health;
use crate::state::store::Store;

/// Returns the drain status of this node. Tasks and other nodes are only counted if it is `leaving`.
pub(crate) fn compute(
    store: &Store,
    nodes: &Nodes,
    leaving: bool,
    is_quorum_lost: bool,
) -> DrainStatus {
    let spec = store.node_spec(nodes.me());
    let availability = spec.map(|spec| spec.availability);
    let is_marked = spec.is_some_and(|spec| spec.labels.contains_key(LABEL));
    if !leaving {
        return DrainStatus {
            availability,
            is_marked,
            tasks: 0,
            others: false,
        };
    }

    let tasks = store.slots_on(nodes.me()).filter(|(_, _, task)| {
        match store.report(nodes.me(), task.id) {
            Some(report) => !report.state.is_terminal(),
            // The task has not started yet.
            None => task.desired <= TaskState::Running,
        }
    });

    // Without a quorum, no manager could drain this node. A daemon that has just started has none for a moment,
    // which does not count.
    let others = !is_quorum_lost
        && store.nodes().any(|(node, _, spec)| {
            node != nodes.me()
                && spec.availability == Availability::Active
                && nodes.health(node) == Health::Alive
        });

    DrainStatus {
        availability,
        is_marked,
        tasks: tasks.count(),
        others,
    }
}
