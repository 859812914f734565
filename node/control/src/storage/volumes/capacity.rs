//! Warns before a node has more volumes than it can report.

use shoal_protocol::value::{NodeStatus, VOLUME_LIST_BYTES, volume_list_bytes};
use shoal_protocol::volume::REPORTS_MAX;

use crate::state::store::Store;
use crate::status::findings::Findings;

/// The share of a limit from which `status` has a note. At the limit it is a problem.
const NOTED_PERCENT: usize = 80;

pub(super) fn check(store: &Store, findings: &mut Findings) {
    for node in store.listed() {
        let Some(status) = store.node_status(node) else {
            continue;
        };
        let (percent, consequence) = nearest_limit(status);
        if percent < NOTED_PERCENT {
            continue;
        }

        let text = format!(
            "node {} has {percent}% of the volumes that it can report; at 100%, {consequence}; remove unused ones with \
             'shoal volume rm' or 'shoal volume prune --all'",
            status.hostname
        );
        if percent < 100 {
            findings.note(text);
        } else {
            findings.problem(format!("volumes/{node}"), &text);
        }
    }
}

fn nearest_limit(status: &NodeStatus) -> (usize, &'static str) {
    let listed = 100 * volume_list_bytes(status.volumes.keys()) / VOLUME_LIST_BYTES;
    let recorded = 100 * status.standby.len() / REPORTS_MAX;
    if listed >= recorded {
        (listed, "no task with a new volume starts")
    } else {
        (
            recorded,
            "new ones get no standby copy, and are forgotten if the node is removed",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearer_limit_counts() {
        let names = |count| (0..count).map(|number| format!("preview{number:05}_db"));
        let mut status = NodeStatus {
            volumes: names(3500).map(|name| (name, None)).collect(),
            ..NodeStatus::default()
        };
        assert_eq!(nearest_limit(&status).0, 50);

        status.standby = names(REPORTS_MAX)
            .map(|name| (name, Default::default()))
            .collect();
        assert_eq!(nearest_limit(&status).0, 100);
    }
}
