//! Reads a container's logs from the engine.

use bollard::Docker;
use bollard::container::LogOutput;
use bollard::query_parameters::LogsOptionsBuilder;
use bytes::BytesMut;
use futures::stream::{self, BoxStream, StreamExt};
use shoal_protocol::WallTime;

use super::failed;
use crate::driver::{DriverError, LogLine, LogQuery, LogStream};

/// Size from which the unfinished line of a terminal is passed on as it is.
const TERMINAL_LINE_BYTES_MAX: usize = 1 << 20;

/// Streams the lines that a query asks for.
pub(super) fn lines(
    docker: Docker,
    id: String,
    query: LogQuery,
) -> BoxStream<'static, Result<LogLine, DriverError>> {
    if query.tail == Some(0) && !query.follow {
        return stream::empty().boxed();
    }

    // The request has whole seconds only; the filter below compares the exact times.
    let since = query.since.unwrap_or_default();
    let since_secs = i32::try_from(since.0 / 1_000_000_000).unwrap_or(i32::MAX);
    let tail = match query.tail {
        Some(count) => count.to_string(),
        None => "all".to_owned(),
    };
    let options = LogsOptionsBuilder::new()
        .stdout(true)
        .stderr(true)
        .timestamps(true)
        .since(since_secs)
        .tail(&tail)
        .follow(query.follow)
        .build();

    let mut terminal = TerminalLines::default();
    let frames = docker.logs(&id, Some(options)).map(Some);
    frames
        .chain(stream::iter([None]))
        .flat_map(move |frame| {
            stream::iter(match frame {
                Some(Ok(LogOutput::Console { message })) => {
                    Vec::from_iter(terminal.push(&message).into_iter().map(Ok))
                }
                Some(other) => vec![other],
                None => Vec::from_iter(terminal.rest().map(Ok)),
            })
        })
        .filter_map(move |frame| async move {
            match frame {
                Ok(frame) => line(frame).filter(|line| line.time >= since).map(Ok),
                Err(error) => Some(Err(failed("failed to read output", error))),
            }
        })
        .boxed()
}

/// Cuts the output of a terminal into lines. It has no framing, so it arrives in pieces of any size.
#[derive(Default)]
struct TerminalLines {
    unfinished: BytesMut,
}

impl TerminalLines {
    /// Returns a frame for each line that this piece completes.
    fn push(&mut self, piece: &[u8]) -> Vec<LogOutput> {
        let mut frames = Vec::new();
        for part in piece.split_inclusive(|byte| *byte == b'\n') {
            self.unfinished.extend_from_slice(part);
            if part.ends_with(b"\n") || self.unfinished.len() >= TERMINAL_LINE_BYTES_MAX {
                frames.extend(self.rest());
            }
        }
        frames
    }

    /// Returns the unfinished line, unless it is empty.
    fn rest(&mut self) -> Option<LogOutput> {
        let message = self.unfinished.split().freeze();
        (!message.is_empty()).then_some(LogOutput::Console { message })
    }
}

/// Splits a frame into a timestamp and the line.
fn line(frame: LogOutput) -> Option<LogLine> {
    let (stream, message) = match frame {
        LogOutput::StdOut { message } | LogOutput::Console { message } => {
            (LogStream::Stdout, message)
        }
        LogOutput::StdErr { message } => (LogStream::Stderr, message),
        LogOutput::StdIn { .. } => return None,
    };

    let space = message.iter().position(|byte| *byte == b' ');
    let stamp = space
        .and_then(|space| std::str::from_utf8(&message[..space]).ok())
        .and_then(WallTime::parse);
    let (time, bytes) = match (stamp, space) {
        (Some(time), Some(space)) => (time, message.slice(space + 1..)),
        (None, _) | (_, None) => (WallTime::default(), message),
    };

    Some(LogLine {
        stream,
        time,
        bytes,
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn the_output_of_a_terminal_is_cut_into_lines_however_it_arrives() {
        let output =
            b"2026-11-23T01:51:42Z one\r\n2026-11-23T01:51:43Z two\r\n2026-11-23T01:51:44Z thr";
        for size in 1..=output.len() {
            let mut terminal = TerminalLines::default();
            let mut frames =
                Vec::from_iter(output.chunks(size).flat_map(|piece| terminal.push(piece)));
            frames.extend(terminal.rest());

            let lines = Vec::from_iter(frames.into_iter().filter_map(line).map(|line| line.bytes));
            assert_eq!(lines, ["one\r\n", "two\r\n", "thr"], "pieces of {size}");
        }
    }

    #[test]
    fn an_endless_line_of_a_terminal_is_not_kept() {
        let frames = TerminalLines::default().push(&vec![b'x'; TERMINAL_LINE_BYTES_MAX]);
        assert_eq!(frames.len(), 1);
    }

    #[test]
    fn frames_are_split_into_timestamp_and_line() {
        let message = Bytes::from_static(b"2026-11-23T01:51:42.500000000Z hello world\n");
        let got = line(LogOutput::StdErr { message }).unwrap();
        let want = LogLine {
            stream: LogStream::Stderr,
            time: WallTime(1_795_398_702_500_000_000),
            bytes: Bytes::from_static(b"hello world\n"),
        };
        assert_eq!(got, want);
        let got = line(LogOutput::StdOut {
            message: Bytes::from_static(b"no stamp"),
        })
        .unwrap();
        assert_eq!((got.time, &got.bytes[..]), (WallTime(0), &b"no stamp"[..]));
    }
}
