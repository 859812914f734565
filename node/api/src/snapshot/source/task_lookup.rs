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
    /// Returns the tasks that match `wanted`: a task ID or its prefix, `SERVICE.SLOT.ID`, `SERVICE.SLOT` (for global
    /// services the slot is the node's name or ID), `SERVICE`, or at least 12 digits of a container's ID.
    ///
    /// The name of a service or slot selects its running tasks or, if none is running, the newest task of each slot.
    pub(super) fn named_tasks(&self, wanted: &str) -> Vec<TaskView> {
        let matches: Vec<(MatchKind, TaskRef<'_>)> = self
            .all_tasks()
            .filter_map(|task| Some((self.match_kind(wanted, &task)?, task)))
            .collect();

        let best = matches.iter().map(|(kind, _)| *kind).min();
        let mut tasks: Vec<TaskRef<'_>> = matches
            .into_iter()
            .filter(|(kind, _)| Some(*kind) == best)
            .map(|(_, task)| task)
            .collect();
        if best == Some(MatchKind::Name) {
            self.retain_current(&mut tasks);
        }

        self.task_views(tasks)
    }

    /// Keeps only the running tasks, if there are any, and then only the newest task of each slot.
    fn retain_current(&self, tasks: &mut Vec<TaskRef<'_>>) {
        let up = self.live_nodes();
        let is_running =
            |(_, _, task): &TaskRef<'_>| self.state_of(task, &up) == TaskState::Running;
        if tasks.iter().any(is_running) {
            tasks.retain(is_running);
        }

        let mut seen = BTreeSet::new();
        tasks.retain(|(service, slot, _)| seen.insert((*service, *slot))); // the newest comes first
    }

    fn match_kind(&self, wanted: &str, (service, slot, task): &TaskRef<'_>) -> Option<MatchKind> {
        if wanted.parse() == Ok(task.id) {
            return Some(MatchKind::Id);
        }

        if let Some(spec) = self.store.service_spec(*service)
            && let Some(rest) = wanted.strip_prefix(spec.name.as_str())
            && (rest.is_empty() || self.is_slot(rest, *slot, task.id))
        {
            return Some(MatchKind::Name);
        }

        if wanted.len() >= CONTAINER_CHARS_MIN
            && let Some(report) = self.report_of(task)
            && report.container_id.starts_with(wanted)
        {
            return Some(MatchKind::ContainerId);
        }

        let is_id_prefix = !wanted.is_empty() && task.id.to_string().starts_with(wanted);
        is_id_prefix.then_some(MatchKind::IdPrefix)
    }

    /// Returns true if `rest`, the part of a name after the service's, is this task's `.SLOT` or `.SLOT.ID`.
    fn is_slot(&self, rest: &str, slot: SlotName, task: TaskId) -> bool {
        let Some(rest) = rest.strip_prefix('.') else {
            return false;
        };

        let hostname = match slot {
            SlotName::Node(node) => self.store.hostname(node),
            SlotName::Replica(_) => None,
        };
        matches_slot(rest, &slot.to_string(), task)
            || hostname.is_some_and(|hostname| matches_slot(rest, hostname, task))
    }
}

/// Returns true if `name` is `SLOT` or `SLOT.ID` for this slot and task.
fn matches_slot(name: &str, slot: &str, task: TaskId) -> bool {
    match name.strip_prefix(slot) {
        Some("") => true,
        Some(rest) => rest
            .strip_prefix('.')
            .is_some_and(|id| id.parse() == Ok(task)),
        None => false,
    }
}
