//! Maps a node's health, as the failure detector sees it, to the state that the API and its events show.

use shoal_api::snapshot::NodeState;
use shoal_control::core::Control;
use shoal_control::membership::view::Health;
use shoal_protocol::NodeId;
use shoal_protocol::peer::lease::LeaseId;

pub(super) fn node_state(control: &Control, node: NodeId) -> NodeState {
    match control.nodes().reachability(node) {
        Health::Alive | Health::Restarting { .. } => NodeState::Ready,
        // Without a quorum no node is declared failed, but users still need to see which nodes are unreachable.
        Health::Suspect if !control.nodes().hears_majority() => NodeState::Down,
        Health::Suspect => NodeState::Suspect,
        Health::Failed | Health::Left => NodeState::Down,
        Health::Unknown => NodeState::Unknown,
        Health::Incompatible => NodeState::Incompatible,
    }
}

/// Returns the holder of a lease and its epoch, unless it is down. Without a quorum, such a holder is not replaced.
pub(super) fn live_holder(control: &Control, lease: LeaseId) -> Option<(NodeId, u64)> {
    let holder = control.leases().holder(lease);
    holder.filter(|(node, _)| node_state(control, *node) != NodeState::Down)
}
