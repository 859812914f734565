//! Reads and follows the log files that a container's supervisor writes.
//!
//! A read covers what the files held when it began, so it ends however fast the container writes. A follower then takes
//! the next such snapshot.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use self::lines::Lines;
use crate::driver::{LogLine, LogQuery, LogStream};

mod lines;
mod record;
mod tail;
#[cfg(test)]
mod tests;

/// Number of lines that are read at a time. A client that has left is noticed between two batches.
const BATCH_LINES: usize = 256;

/// Polling interval for new lines in files that are followed.
const POLL_INTERVAL: Duration = Duration::from_millis(150);

/// Streams the output in `directory`. With `query.follow`, the stream ends once it has yielded everything that was
/// written before `has_ended` returned true.
pub async fn stream(
    directory: PathBuf,
    query: LogQuery,
    has_ended: impl Fn() -> bool + Send + Sync + 'static,
) -> io::Result<BoxStream<'static, io::Result<LogLine>>> {
    struct State<F> {
        reader: Option<Reader>,
        lines: std::vec::IntoIter<LogLine>,
        has_ended: F,
    }

    let cancelled = CancellationToken::new();
    let _guard = cancelled.clone().drop_guard();
    let reader = spawn_blocking(move || Reader::open(&directory, query, &cancelled)).await??;
    let state = State {
        reader: Some(reader),
        lines: Vec::new().into_iter(),
        has_ended,
    };

    let lines = stream::unfold(state, move |mut state| async move {
        loop {
            if let Some(line) = state.lines.next() {
                return Some((Ok(line), state));
            }

            let mut reader = state.reader.take()?;
            // This is checked before reading, so that no line written before the exit is missed.
            let is_last = !query.follow || (state.has_ended)();
            let read = spawn_blocking(move || reader.batch().map(|lines| (lines, reader))).await;
            match read.map_err(io::Error::from).flatten() {
                Ok((lines, _)) if lines.is_empty() && is_last => return None,
                Ok((mut lines, reader)) => {
                    if lines.is_empty() {
                        tokio::time::sleep(POLL_INTERVAL).await;
                    }
                    lines.retain(|line| query.since.is_none_or(|since| line.time >= since));
                    state.lines = lines.into_iter();
                    state.reader = Some(reader);
                }
                Err(error) => return Some((Err(error), state)),
            }
        }
    });
    Ok(lines.boxed())
}

/// A reader of both streams, which merges their lines by time.
struct Reader {
    follows: bool,
    stdout: Lines,
    stderr: Lines,
    next_out: Option<LogLine>,
    next_err: Option<LogLine>,
}

impl Reader {
    fn open(directory: &Path, query: LogQuery, cancelled: &CancellationToken) -> io::Result<Self> {
        let mut stdout = Lines::open(directory, LogStream::Stdout, "stdout")?;
        let mut stderr = Lines::open(directory, LogStream::Stderr, "stderr")?;
        if let Some(count) = query.tail {
            tail::seek(&mut stdout, &mut stderr, count, cancelled)?;
        }

        Ok(Self {
            follows: query.follow,
            stdout,
            stderr,
            next_out: None,
            next_err: None,
        })
    }

    /// Returns the next lines; none if there are no more right now.
    fn batch(&mut self) -> io::Result<Vec<LogLine>> {
        let batch = self.read_snapshot()?;
        if !batch.is_empty() || !self.follows {
            return Ok(batch);
        }

        self.stdout.extend()?;
        self.stderr.extend()?;
        self.read_snapshot()
    }

    fn read_snapshot(&mut self) -> io::Result<Vec<LogLine>> {
        let lines = std::iter::from_fn(|| self.next().transpose());
        lines.take(BATCH_LINES).collect()
    }

    fn next(&mut self) -> io::Result<Option<LogLine>> {
        if self.next_out.is_none() {
            self.next_out = self.stdout.next()?;
        }
        if self.next_err.is_none() {
            self.next_err = self.stderr.next()?;
        }

        Ok(match (&self.next_out, &self.next_err) {
            (Some(out), Some(err)) if out.time > err.time => self.next_err.take(),
            (Some(_), _) => self.next_out.take(),
            (None, _) => self.next_err.take(),
        })
    }
}
