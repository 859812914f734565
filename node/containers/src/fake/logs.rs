//! The logs of a fake container.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::clock::wall_now;
use crate::driver::{DriverError, Exit, LogLine, LogQuery, LogStream};

/// Maximum number of lines that a container keeps; older ones are dropped.
const LINES_MAX: usize = 1_000;

/// Interval at which followed logs are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The last lines of a container, and the number of lines dropped before them.
#[derive(Debug, Default)]
pub(super) struct Output {
    lines: VecDeque<LogLine>,
    dropped: usize,
}

impl Output {
    /// Returns the number of the first line that a query selects, and the number after the last line.
    fn select(&self, query: LogQuery) -> (usize, usize) {
        let since = query.since.unwrap_or_default();
        let matching = self.lines.iter().filter(|line| line.time >= since).count();
        let wanted = query.tail.map_or(matching, |tail| tail.min(matching));

        let end = self.dropped + self.lines.len();
        (end - wanted, end)
    }

    /// Returns the line with this number, or the oldest line if that one was dropped.
    fn line(&self, number: usize) -> Option<LogLine> {
        self.lines.get(number.saturating_sub(self.dropped)).cloned()
    }
}

/// Appends a line.
pub(super) fn append(output: &Mutex<Output>, stream: LogStream, text: String) {
    let mut output = output.lock();
    if output.lines.len() == LINES_MAX {
        output.lines.pop_front();
        output.dropped += 1;
    }
    output.lines.push_back(LogLine {
        stream,
        time: wall_now(),
        bytes: Bytes::from(text + "\n"),
    });
}

/// Streams the lines that a query asks for.
pub(super) fn stream(
    output: Arc<Mutex<Output>>,
    exit: watch::Receiver<Option<Exit>>,
    query: LogQuery,
) -> BoxStream<'static, Result<LogLine, DriverError>> {
    let (first, end) = output.lock().select(query);

    let lines = stream::unfold(first, move |next| {
        let output = output.clone();
        let exit = exit.clone();
        async move {
            loop {
                // Checked before reading, so that no line written before the exit is missed.
                let is_last = exit.borrow().is_some();
                let line = output.lock().line(next);
                match line {
                    Some(line) if query.follow || next < end => return Some((Ok(line), next + 1)),
                    Some(_) => return None,
                    None if is_last || !query.follow => return None,
                    None => tokio::time::sleep(POLL_INTERVAL).await,
                }
            }
        }
    });
    lines.boxed()
}
