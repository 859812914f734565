//! Keeps a task from starting without what its predecessor has written while it stopped.
//!
//! A task without data may leave a live node, as in a drain. But a program such as Redis saves only when it is told to
//! stop, and by then its successor is staged on another node.

use std::time::Duration;

use shoal_protocol::record::SlotName;
use shoal_protocol::value::Slot;

use super::Reconciler;

/// Time within which a node reports the first write to a volume. It looks every two seconds.
const REPORT_DELAY: Duration = Duration::from_secs(3);

/// What the volumes of its predecessor mean for a staged task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LastWrites {
    /// The task misses nothing.
    None,
    /// The predecessor's node may still report a write.
    Unknown,
    /// They hold data now, so the task must not start on its node.
    LeftBehind,
}

impl Reconciler<'_, '_> {
    /// Checks the staged task at `position`, whose predecessors have ended.
    pub(super) fn last_writes(
        &mut self,
        name: SlotName,
        slot: &Slot,
        position: usize,
    ) -> LastWrites {
        let staged = &slot.tasks[position];
        let mut earlier = slot.tasks[position + 1..].iter();
        let last = earlier.find_map(|task| task.node);
        let Some(last) = last.filter(|last| staged.node != Some(*last)) else {
            return LastWrites::None;
        };

        match self.data().has_late_data(name, slot, last) {
            None => LastWrites::None,
            Some(true) if self.data().allows_node(name, slot, position) => LastWrites::None,
            Some(true) => LastWrites::LeftBehind,
            Some(false) => {
                let now = self.input.now.time;
                let since = *self
                    .observations
                    .last_writes
                    .entry(staged.id)
                    .or_insert(now);
                if self.is_due(since + REPORT_DELAY) {
                    LastWrites::None
                } else {
                    LastWrites::Unknown
                }
            }
        }
    }
}
