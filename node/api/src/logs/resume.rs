//! Resumes the log of a task after an interruption: decides when to retry or stop, and skips lines that were already
//! sent. Pure.
//!
//! Lines have no sequence numbers, only timestamps from the clock of the task's node. So after an interruption, lines
//! are requested from shortly before the last one, and those already sent are skipped. They are counted per stream,
//! because the two streams may interleave differently from one read to the next.
//!
//! A reader loses or repeats a line only if the task's clock was set back.

use std::time::Duration;

use shoal_containers::driver::{LogLine, LogQuery, LogStream};
use shoal_control::limits::backoff;
use shoal_protocol::WallTime;

/// Delay before a task that has no container yet is looked up again.
const NO_CONTAINER_DELAY: Duration = Duration::from_millis(500);
/// Delay before a task on a failed node is looked up again.
const NODE_DOWN_DELAY: Duration = Duration::from_secs(1);
/// Backoff after a first interruption. After the second one it is a second, and it doubles with each further one.
const BACKOFF_MIN: Duration = Duration::from_millis(250);
/// Upper bound on the backoff after an interruption. A read that lasted longer than this resets the count of
/// interruptions.
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// Number of consecutive interruptions after which the reader gives up and reports the reason: about five minutes.
const INTERRUPTIONS_MAX: u32 = 60;
/// Time before the last line from which lines are requested again: older lines of the other stream may not have been
/// read yet.
const OVERLAP_NANOS: u64 = 2_000_000_000;

/// The outcome of the last attempt to read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ReadOutcome {
    /// There was no attempt, or the delay after it is over.
    NotAttempted,
    /// Everything was read; if the output is followed, the container has exited.
    End,
    /// The task has no container.
    NoContainer,
    /// Reading failed, at the beginning or later.
    Interrupted {
        /// The cause, for users.
        reason: String,
        /// Time for which lines could be read.
        lasted: Duration,
    },
}

/// The state of a task whose output is not being read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TaskStatus {
    /// True if the task's node has failed.
    pub(super) node_down: bool,
    /// True if the task has reached a final state.
    pub(super) has_ended: bool,
}

/// The next thing to do for a task's output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    /// Request the lines of [`Cursor::query`].
    Read,
    /// Look up the task again after a delay.
    Wait {
        /// The length of the delay.
        delay: Duration,
        /// A message for the client about missing output; `None` for no message.
        notice: Option<String>,
    },
    /// Finish the output.
    End {
        /// A message for the client about missing output; `None` for no message.
        notice: Option<String>,
    },
}

/// The position up to which one stream was sent.
#[derive(Debug, Clone, Copy)]
struct Position {
    /// Time of the last line that was sent.
    time: WallTime,
    /// Number of lines with this time that were sent.
    lines: usize,
    /// Number of those lines that the current read still has to skip; `None` once it has sent a line.
    to_skip: Option<usize>,
}

/// The position up to which the output of one task was sent.
#[derive(Debug)]
pub(super) struct Cursor {
    /// The lines that the user asked for.
    requested: LogQuery,
    /// Time at which the log was first opened, by this node's clock.
    first_opened: Option<WallTime>,
    /// Time of the first line that was sent.
    first: Option<WallTime>,
    /// For stdout and stderr.
    positions: [Option<Position>; 2],
    interruptions: u32,
    has_notified: bool,
}

impl Cursor {
    /// Creates the state for output of which nothing was read yet.
    pub(super) fn new(requested: LogQuery) -> Self {
        Self {
            requested,
            first_opened: None,
            first: None,
            positions: [None; 2],
            interruptions: 0,
            has_notified: false,
        }
    }

    /// Returns the lines to request next.
    pub(super) fn query(&self) -> LogQuery {
        let from = match (self.first, self.first_opened, self.requested.tail) {
            (Some(first), ..) => {
                let last = self
                    .positions
                    .iter()
                    .flatten()
                    .map(|position| position.time.0)
                    .max()
                    .unwrap_or_default();
                Some(WallTime(last.saturating_sub(OVERLAP_NANOS)).max(first))
            }
            // Earlier lines are not wanted. This node's clock may differ from that of the task's node, but no better
            // time is known.
            (None, Some(first_opened), Some(0)) => Some(first_opened),
            (None, ..) => return self.requested,
        };

        LogQuery {
            tail: None,
            since: from.max(self.requested.since),
            follow: self.requested.follow,
        }
    }

    /// Records that the log was opened.
    pub(super) fn on_open(&mut self, now: WallTime) {
        self.first_opened.get_or_insert(now);
        self.has_notified = false;

        for position in self.positions.iter_mut().flatten() {
            // With `tail`, lines before the first one may have had the same time, so all lines with that time are
            // skipped.
            let is_cut = self.requested.tail.is_some() && Some(position.time) == self.first;
            position.to_skip = Some(if is_cut { usize::MAX } else { position.lines });
        }
    }

    /// Returns true if a line is new and has to be sent, and records it as sent.
    pub(super) fn admit(&mut self, line: &LogLine) -> bool {
        let position = match line.stream {
            LogStream::Stdout => &mut self.positions[0],
            LogStream::Stderr => &mut self.positions[1],
        };

        if let Some(position) = position
            && let Some(to_skip) = &mut position.to_skip
        {
            if line.time < position.time {
                return false;
            }
            if line.time == position.time && *to_skip > 0 {
                *to_skip -= 1;
                return false;
            }
        }

        let lines = match position {
            Some(position) if position.time == line.time => position.lines + 1,
            Some(_) | None => 1,
        };
        *position = Some(Position {
            time: line.time,
            lines,
            to_skip: None,
        });
        self.first.get_or_insert(line.time);
        true
    }

    /// Decides the next step after a read ended with `last`. `task` is `None` if the task is no longer known.
    pub(super) fn step(&mut self, task: Option<TaskStatus>, last: ReadOutcome) -> Step {
        let Some(task) = task else {
            return Step::End { notice: None };
        };

        match last {
            ReadOutcome::End => Step::End { notice: None },
            ReadOutcome::NotAttempted
            | ReadOutcome::Interrupted { .. }
            | ReadOutcome::NoContainer
                if task.node_down =>
            {
                let reason = "its node is down".to_owned();
                if self.requested.follow {
                    Step::Wait {
                        delay: NODE_DOWN_DELAY,
                        notice: self.notify_once(reason),
                    }
                } else {
                    Step::End {
                        notice: Some(reason),
                    }
                }
            }
            ReadOutcome::NotAttempted => Step::Read,
            ReadOutcome::NoContainer if task.has_ended || !self.requested.follow => {
                Step::End { notice: None }
            }
            ReadOutcome::NoContainer => {
                // There was no output yet, so all later output is new.
                self.requested.tail = None;
                Step::Wait {
                    delay: NO_CONTAINER_DELAY,
                    notice: None,
                }
            }
            ReadOutcome::Interrupted { reason, .. } if !self.requested.follow => Step::End {
                notice: Some(reason),
            },
            ReadOutcome::Interrupted { reason, lasted } => self.back_off(reason, lasted),
        }
    }

    /// Counts an interruption of followed output, and decides whether and when to retry.
    fn back_off(&mut self, reason: String, lasted: Duration) -> Step {
        self.interruptions = if lasted > BACKOFF_MAX {
            1
        } else {
            self.interruptions + 1
        };

        match self.interruptions {
            INTERRUPTIONS_MAX.. => Step::End {
                notice: Some(reason),
            },
            // A short interruption is not reported.
            0 | 1 => Step::Wait {
                delay: BACKOFF_MIN,
                notice: None,
            },
            interruptions => Step::Wait {
                delay: backoff::exponential(BACKOFF_MIN, BACKOFF_MAX, interruptions),
                notice: self.notify_once(reason),
            },
        }
    }

    /// Returns `reason`, unless the client has had a notice since the log was last opened.
    fn notify_once(&mut self, reason: String) -> Option<String> {
        if self.has_notified {
            return None;
        }
        self.has_notified = true;
        Some(reason)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    const SECOND: u64 = 1_000_000_000;

    fn query(tail: Option<usize>, since: Option<u64>) -> LogQuery {
        LogQuery {
            tail,
            since: since.map(WallTime),
            follow: true,
        }
    }

    /// Reads a log as a driver returns it, at most `limit` lines, and returns what is sent.
    fn read(cursor: &mut Cursor, log: &[(LogStream, u64, &str)], limit: usize) -> String {
        let query = cursor.query();
        cursor.on_open(WallTime(50 * SECOND));
        let since = |(_, time, _): &&(LogStream, u64, &str)| {
            query.since.is_none_or(|since| *time >= since.0)
        };
        let matching: Vec<_> = log.iter().filter(since).collect();
        let tail = query.tail.unwrap_or(matching.len()).min(matching.len());
        let lines = matching[matching.len() - tail..]
            .iter()
            .map(|(stream, time, text)| LogLine {
                stream: *stream,
                time: WallTime(*time),
                bytes: Bytes::copy_from_slice(text.as_bytes()),
            });
        let passed = lines.filter(|line| cursor.admit(line)).take(limit);
        passed
            .map(|line| String::from_utf8_lossy(&line.bytes).into_owned())
            .collect()
    }

    #[test]
    fn an_interruption_neither_loses_nor_repeats_a_line() {
        use LogStream::{Stderr, Stdout};
        let log = [
            (Stdout, 60 * SECOND, "a"),
            (Stdout, 60 * SECOND, "b"),
            (Stderr, 60 * SECOND, "c"),
            (Stdout, 61 * SECOND, "d"),
            (Stderr, 61 * SECOND, "e"),
            (Stdout, 61 * SECOND, "f"),
            (Stdout, 90 * SECOND, "g"),
            (Stderr, 91 * SECOND, "h"),
        ];
        for first in 0..=log.len() {
            for second in 0..=log.len() {
                let mut cursor = Cursor::new(query(None, None));
                let mut all = read(&mut cursor, &log[..log.len() - 1], first);
                all += &read(&mut cursor, &log[..log.len() - 1], second);
                all += &read(&mut cursor, &log, usize::MAX);
                let mut letters: Vec<char> = all.chars().collect();
                letters.sort_unstable();
                assert_eq!(
                    letters,
                    ['a', 'b', 'c', 'd', 'e', 'f', 'g', 'h'],
                    "{first} {second}: {all}"
                );
            }
        }
    }

    #[test]
    fn excluded_lines_stay_excluded_after_an_interruption() {
        use LogStream::{Stderr, Stdout};
        let log = [
            (Stdout, 60 * SECOND, "a"),
            (Stderr, 60 * SECOND, "b"),
            (Stdout, 61 * SECOND, "c"),
            (Stdout, 61 * SECOND, "d"),
            (Stdout, 62 * SECOND, "e"),
        ];
        for (tail, since, first, second) in [
            (Some(1), None, "d", "e"),
            (Some(3), None, "bcd", "e"),
            (Some(0), None, "", "abcde"), // all of them later than when reading began
            (None, Some(61 * SECOND), "cd", "e"),
            (None, Some(62 * SECOND), "", "e"),
        ] {
            let mut cursor = Cursor::new(query(tail, since));
            assert_eq!(
                read(&mut cursor, &log[..4], usize::MAX),
                first,
                "{tail:?} {since:?}"
            );
            assert_eq!(
                read(&mut cursor, &log, usize::MAX),
                second,
                "{tail:?} {since:?}"
            );
            assert_eq!(
                read(&mut cursor, &log, usize::MAX),
                "",
                "{tail:?} {since:?}"
            );
        }
    }

    #[test]
    fn resuming_requests_only_the_overlap() {
        let mut cursor = Cursor::new(query(Some(7), Some(3)));
        assert_eq!(
            cursor.query(),
            query(Some(7), Some(3)),
            "nothing was answered"
        );
        cursor.on_open(WallTime(9));
        assert_eq!(
            cursor.query(),
            query(Some(7), Some(3)),
            "none of the last lines came"
        );
        let mut from_now = Cursor::new(query(Some(0), None));
        from_now.on_open(WallTime(9));
        assert_eq!(
            from_now.query(),
            query(None, Some(9)),
            "what there was was not wanted"
        );
        let line = |time| LogLine {
            stream: LogStream::Stdout,
            time: WallTime(time),
            bytes: Bytes::new(),
        };
        assert!(cursor.admit(&line(SECOND)));
        assert_eq!(
            cursor.query(),
            query(None, Some(SECOND)),
            "nothing before the first line"
        );
        assert!(cursor.admit(&line(9 * SECOND)));
        assert_eq!(cursor.query(), query(None, Some(7 * SECOND)));
    }

    #[test]
    fn each_outcome_leads_to_read_wait_or_end() {
        use ReadOutcome::{End, Interrupted, NoContainer, NotAttempted};
        let healthy = TaskStatus {
            node_down: false,
            has_ended: false,
        };
        let down = TaskStatus {
            node_down: true,
            ..healthy
        };
        let ended = TaskStatus {
            has_ended: true,
            ..healthy
        };
        let interrupted = || Interrupted {
            reason: "why".to_owned(),
            lasted: Duration::ZERO,
        };
        let end = |notice: Option<&str>| Step::End {
            notice: notice.map(str::to_owned),
        };
        let wait = |delay, notice: Option<&str>| Step::Wait {
            delay,
            notice: notice.map(str::to_owned),
        };
        let away = "its node is down";
        for (name, follow, task, last, want) in [
            (
                "a task is read",
                true,
                Some(healthy),
                NotAttempted,
                Step::Read,
            ),
            (
                "and so is one that has ended",
                true,
                Some(ended),
                NotAttempted,
                Step::Read,
            ),
            (
                "the end of the log ends the reader",
                true,
                Some(healthy),
                End,
                end(None),
            ),
            (
                "whatever became of its node",
                true,
                Some(down),
                End,
                end(None),
            ),
            (
                "a task that is gone is not waited for",
                true,
                None,
                interrupted(),
                end(None),
            ),
            (
                "its container may come",
                true,
                Some(healthy),
                NoContainer,
                wait(NO_CONTAINER_DELAY, None),
            ),
            (
                "but not after its end",
                true,
                Some(ended),
                NoContainer,
                end(None),
            ),
            (
                "its node may come back",
                true,
                Some(down),
                interrupted(),
                wait(NODE_DOWN_DELAY, Some(away)),
            ),
            (
                "a first interruption is not reported",
                true,
                Some(healthy),
                interrupted(),
                wait(BACKOFF_MIN, None),
            ),
            (
                "without follow it is read once",
                false,
                Some(healthy),
                NotAttempted,
                Step::Read,
            ),
            (
                "and waits for no node",
                false,
                Some(down),
                NotAttempted,
                end(Some(away)),
            ),
            (
                "for no container",
                false,
                Some(healthy),
                NoContainer,
                end(None),
            ),
            (
                "and does not retry",
                false,
                Some(healthy),
                interrupted(),
                end(Some("why")),
            ),
        ] {
            let mut cursor = Cursor::new(LogQuery {
                follow,
                ..LogQuery::default()
            });
            assert_eq!(cursor.step(task, last), want, "{name}");
        }
    }

    #[test]
    fn a_broken_stream_warns_once_and_gives_up_at_last() {
        let healthy = Some(TaskStatus {
            node_down: false,
            has_ended: false,
        });
        let interrupted = |lasted| ReadOutcome::Interrupted {
            reason: "why".to_owned(),
            lasted,
        };
        let mut cursor = Cursor::new(query(None, None));
        let mut notices = 0;
        let mut waited = Duration::ZERO;
        let steps = loop {
            match cursor.step(healthy, interrupted(Duration::ZERO)) {
                Step::Wait { delay, notice } => {
                    assert!(delay <= BACKOFF_MAX);
                    waited += delay;
                    notices += usize::from(notice.is_some());
                }
                Step::End { notice } => break notice,
                Step::Read => panic!("nothing was waited for"),
            }
        };
        assert_eq!((steps.as_deref(), notices), (Some("why"), 1));
        assert!(waited > Duration::from_secs(240), "{waited:?}");

        let mut cursor = Cursor::new(query(None, None));
        for _ in 0..2 * INTERRUPTIONS_MAX {
            let step = cursor.step(healthy, interrupted(BACKOFF_MAX * 2));
            assert_eq!(
                step,
                Step::Wait {
                    delay: BACKOFF_MIN,
                    notice: None
                },
                "it was read for long enough"
            );
        }
    }
}
