//! The notes in `shoal status` about packets that take a slower path than they could.

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::NodeId;
use shoal_protocol::network::overlay_path::{Obstacle, PathKind};
use shoal_protocol::object::network::MTU_OPTION;

use crate::membership::view::Health;
use crate::state::store::Store;
use crate::status::findings::Findings;

/// Upper bound on the notes. Further obstacles show once these are removed.
const NOTES_MAX: usize = 8;

/// Upper bound on the nodes or pairs that a note names. The others are counted.
const NAMED_MAX: usize = 3;

/// Adds one note for each obstacle that live nodes report.
pub fn check(store: &Store, health: impl Fn(NodeId) -> Health, findings: &mut Findings) {
    let places = places_by_obstacle(store, health);
    for ((kind, obstacle), places) in places.iter().take(NOTES_MAX) {
        findings.note(describe(*kind, *obstacle, places));
    }
}

/// Returns the names of the live nodes, or pairs of them, at which each obstacle is reported.
fn places_by_obstacle(
    store: &Store,
    health: impl Fn(NodeId) -> Health,
) -> BTreeMap<(PathKind, Obstacle), BTreeSet<String>> {
    let is_alive = |node: NodeId| store.node(node).is_some() && !health(node).is_gone();

    let mut places: BTreeMap<_, BTreeSet<String>> = BTreeMap::new();
    for node in store.listed().filter(|node| is_alive(*node)) {
        let Some(status) = store.node_status(node) else {
            continue;
        };
        for (obstacle, peer) in status.path_obstacles.iter().take(NOTES_MAX) {
            let place = match *peer {
                None => store.hostname_or_id(node),
                Some(peer) if is_alive(peer) => {
                    // Both ends may report the obstacle. Sorting makes that one entry.
                    let mut names = [store.hostname_or_id(peer), store.hostname_or_id(node)];
                    names.sort();
                    names.join(" and ")
                }
                Some(_) => continue,
            };
            places.entry(*obstacle).or_default().insert(place);
        }
    }
    places
}

fn describe(kind: PathKind, obstacle: Obstacle, places: &BTreeSet<String>) -> String {
    let mut named = places
        .iter()
        .take(NAMED_MAX)
        .map(String::as_str)
        .collect::<Vec<_>>()
        .join(", ");
    if places.len() > NAMED_MAX {
        named += &format!(" ({} more)", places.len() - NAMED_MAX);
    }

    let cause = match obstacle {
        Obstacle::Unsupported => {
            format!(
                "on {named}: the kernel does not support it; install one with the module '{}'",
                kind.label()
            )
        }
        Obstacle::PortInUse(port) => {
            let or_else = if kind == PathKind::WireGuard {
                ", or set wireguard-port in shoald.toml"
            } else {
                ""
            };
            format!("on {named}: UDP port {port} is in use; stop the process that uses it{or_else}")
        }
        Obstacle::Failed => {
            format!("on {named}: failed to set up the device; see the daemon's log")
        }
        Obstacle::Blocked(port) => {
            format!("between {named}: probes get no reply; open UDP port {port} between them")
        }
        Obstacle::TooLarge(bytes) => format!(
            "between {named}: packets of {bytes} bytes are lost; correct the MTU of the machines' interfaces, or lower \
             the networks' with --opt {MTU_OPTION}"
        ),
    };
    format!("networks take a slower path than {kind} {cause}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_note_names_a_few_nodes_the_cause_and_the_remedy() {
        let places = (1..=5).map(|node| format!("n{node}")).collect();
        assert_eq!(
            describe(PathKind::WireGuard, Obstacle::Unsupported, &places),
            "networks take a slower path than WireGuard on n1, n2, n3 (2 more): the kernel does not support it; \
             install one with the module 'wireguard'"
        );
    }
}
