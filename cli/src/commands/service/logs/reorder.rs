//! A reorder buffer that merges the log lines of several tasks by time. Pure.

use std::collections::BTreeMap;

use shoal_protocol::WallTime;

use crate::multiplex::Stream;

/// Maximum number of buffered bytes. A longer log is sorted in chunks of this size.
const BYTES_MAX: usize = 128 << 20;

type Line = (WallTime, Stream, Vec<u8>);

/// Lines that have arrived and are not printed yet.
#[derive(Debug, Default)]
pub(super) struct ReorderBuffer {
    lines: Vec<Line>,
    bytes: usize,
    /// The time of each task's last line.
    latest: BTreeMap<String, WallTime>,
    /// The streams of tasks whose last line has not ended yet.
    unfinished: Vec<(String, Stream)>,
}

impl ReorderBuffer {
    /// Adds a line. The lines of one task keep their order, even if the clock of its node was set back.
    pub(super) fn push(&mut self, task: &str, time: WallTime, stream: Stream, line: Vec<u8>) {
        let latest = self.latest.entry(task.to_owned()).or_default();
        *latest = time.max(*latest);

        self.unfinished
            .retain(|(other, of)| other != task || *of != stream);
        if !line.ends_with(b"\n") {
            self.unfinished.push((task.to_owned(), stream));
        }

        self.bytes += line.len() + size_of::<Line>();
        self.lines.push((*latest, stream, line));
    }

    /// Returns true if the next bytes of a task's stream continue a line.
    pub(super) fn is_within_line(&self, task: &str, stream: Stream) -> bool {
        let mut unfinished = self.unfinished.iter();
        unfinished.any(|(other, of)| other == task && *of == stream)
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= BYTES_MAX
    }

    /// Removes all lines and returns them, the oldest first.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = (Stream, Vec<u8>)> {
        self.bytes = 0;
        self.latest.clear();

        let mut lines = std::mem::take(&mut self.lines);
        lines.sort_by_key(|(time, ..)| *time);
        lines.into_iter().map(|(_, stream, line)| (stream, line))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_stays_unfinished_across_other_lines_and_a_flush() {
        let mut buffer = ReorderBuffer::default();
        buffer.push("a", WallTime(1), Stream::Stdout, "long".into());
        buffer.push("a", WallTime(2), Stream::Stderr, "error\n".into());
        buffer.push("b", WallTime(3), Stream::Stdout, "other\n".into());
        assert_eq!(buffer.drain().count(), 3);
        assert!(buffer.is_within_line("a", Stream::Stdout));
        assert!(!buffer.is_within_line("a", Stream::Stderr));
        assert!(!buffer.is_within_line("b", Stream::Stdout));

        buffer.push("a", WallTime(4), Stream::Stdout, " line\n".into());
        assert!(!buffer.is_within_line("a", Stream::Stdout));
    }

    #[test]
    fn tasks_are_merged_by_time_and_each_keeps_its_own_order() {
        let mut buffer = ReorderBuffer::default();
        for (task, time, text) in [
            ("new", 5, "c"),
            ("new", 2, "d"),
            ("old", 1, "a"),
            ("old", 4, "b"),
            ("old", 6, "e"),
        ] {
            buffer.push(task, WallTime(time), Stream::Stdout, text.into());
        }
        assert_eq!(
            buffer
                .drain()
                .flat_map(|(_, line)| line)
                .collect::<Vec<_>>(),
            b"abcde"
        );
        assert_eq!(buffer.drain().count(), 0);
    }
}
