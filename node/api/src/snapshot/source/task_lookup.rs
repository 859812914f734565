//! Looks up tasks by ID, name, slot or container ID.

use std::collections::BTreeSet;

use shoal_protocol::record::SlotName;
use shoal_protocol::{TaskId, TaskState};

use super::{Source, TaskRef};
use crate::snapshot::TaskView;

/// Shortest prefix of a container's identifier that names its task: the length that listings display.
const CONTAINER_CHARS_MIN: usize = 12;

/// The kinds of names for a task. An earlier kind takes precedence over the later ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum MatchKind {
    Id,
    Name,
    ContainerId,
    IdPrefix,
}

impl Source<'_> {
    /// Returns the tasks that `wanted` may mean: a task ID or its prefix, `SERVICE.SLOT.ID`, `SERVICE.SLOT` (for global
    /// services the slot is the node's name or ID), `SERVICE`, or at least 12 digits of a container's ID.
    ///
    /// The name of a service or slot means its running tasks or, if none runs, the newest task of each slot.
    pub(super) fn named_tasks(&self, wanted: &str) -> Vec<TaskView> {
        let matches = self
            .all_tasks()
            .filter_map(|found| Some((self.match_kind(wanted, &found)?, found)));
        let matches: Vec<(MatchKind, TaskRef<'_>)> = matches.collect();
        let best = matches.iter().map(|(kind, _)| *kind).min();
        let mut found: Vec<TaskRef<'_>> = matches
            .into_iter()
            .filter(|(kind, _)| Some(*kind) == best)
            .map(|(_, found)| found)
            .collect();
        if best == Some(MatchKind::Name) {
            let up = self.live_nodes();
            let runs = |found: &TaskRef<'_>| self.state_of(found.2, &up) == TaskState::Running;
            if found.iter().any(runs) {
                found.retain(runs);
            }
            let mut seen = BTreeSet::new();
            found.retain(|(service, slot, _)| seen.insert((*service, *slot))); // the newest comes first
        }
        let mut down = Default::default();
        found
            .into_iter()
            .map(|found| self.task_view(found, &mut down))
            .collect()
    }

    fn match_kind(&self, wanted: &str, (service, slot, task): &TaskRef<'_>) -> Option<MatchKind> {
        if wanted.parse() == Ok(task.id) {
            return Some(MatchKind::Id);
        }
        let rest = self
            .store
            .service_spec(*service)
            .and_then(|spec| wanted.strip_prefix(spec.name.as_str()));
        if rest.is_some_and(|rest| rest.is_empty() || self.is_slot(rest, *slot, task.id)) {
            return Some(MatchKind::Name);
        }
        if wanted.len() >= CONTAINER_CHARS_MIN
            && let Some(report) = task.node.and_then(|node| self.store.report(node, task.id))
            && report.container_id.starts_with(wanted)
        {
            return Some(MatchKind::ContainerId);
        }
        (!wanted.is_empty() && task.id.to_string().starts_with(wanted))
            .then_some(MatchKind::IdPrefix)
    }

    /// Checks the rest of a name after that of the service: `.SLOT` or `.SLOT.ID`.
    fn is_slot(&self, rest: &str, slot: SlotName, task: TaskId) -> bool {
        let Some(rest) = rest.strip_prefix('.') else {
            return false;
        };
        let hostname = match slot {
            SlotName::Node(node) => self.store.hostname(node).map(str::to_owned),
            SlotName::Replica(_) => None,
        };
        [Some(slot.to_string()), hostname]
            .into_iter()
            .flatten()
            .any(|slot| {
                let id = rest.strip_prefix(slot.as_str());
                id.is_some_and(|id| {
                    id.is_empty()
                        || id
                            .strip_prefix('.')
                            .is_some_and(|id| id.parse() == Ok(task))
                })
            })
    }
}
