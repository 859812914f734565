//! The wire format of a replication cycle between two nodes.
//!
//! A frame consists of one byte for its kind, a four-byte little-endian length, and a payload: a [`Message`] as JSON,
//! or a part of a segment. A segment is a Zstandard stream with a checksum, between [`Message::Begin`] and
//! [`Message::End`].
//!
//! ```text
//! request:   Request, then a segment with a snapshot for each volume, if the primary asked for them
//! response:  Size after snapshots, segments with archives of changes, then Commit or Failed
//! ```
//!
//! A response also has a Checkpoint after each live pass, and a Sample of each volume.

use std::io::{self, BufWriter, Read, Write};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use serde::{Deserialize, Serialize};
use shoal_images::archive::TarStream;
use shoal_protocol::Level;
use shoal_protocol::volume::Identity;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};

const MESSAGE: u8 = 0;
const DATA: u8 = 1;
const KEEPALIVE: u8 = 2;

/// Maximum size of a payload in bytes.
const PAYLOAD_BYTES_MAX: usize = 256 << 10;

/// Maximum number of frames that are queued for sending.
const FRAMES_MAX: usize = 8;

/// Maximum idle time of a sender, which may spend a long time reading unchanged files.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Time after which a sender gives up on a receiver that does not read.
const SEND_TIMEOUT: Duration = Duration::from_secs(120);

/// How much time a sender may catch up on after it was slower than its rate.
const BURST: Duration = Duration::from_millis(20);

/// The fastest of the regular levels, to leave the primary's CPU to its tasks.
const COMPRESSION_LEVEL: i32 = 1;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Message {
    /// Requests a replication cycle. Other messages identify a volume by its index in `volumes`.
    Request {
        volumes: Vec<Wanted>,
        has_snapshots: bool,
        /// Only version 0.7 reads this field. Without it, that version sends no checkpoints and no samples.
        #[serde(default)]
        level: Level,
    },
    /// The disk usage of all volumes.
    Size {
        bytes: u64,
    },
    Begin {
        volume: usize,
    },
    /// Ends a segment whose uncompressed size is this many bytes.
    End {
        bytes: u64,
    },
    /// If the cycle fails, the standby may keep the segments so far and ask for the changes since this `cycle`.
    Checkpoint {
        #[serde(rename = "round")]
        cycle: u64,
        /// The total length of all files. Segments beyond that are not worth keeping.
        bytes: u64,
    },
    /// Begins a segment with a [`crate::delta::Sample`] as JSON.
    Sample {
        volume: usize,
    },
    Commit(Commit),
    Failed {
        reason: String,
    },
}

/// A volume that a standby asks for.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Wanted {
    pub(super) name: String,
    pub(super) identity: Identity,
    /// The cycle or the checkpoint that the standby has, if any.
    #[serde(rename = "round")]
    pub(super) cycle: Option<u64>,
    /// The sequence number of its copy's cycle; 0 if the copy is of an earlier generation.
    pub(super) sequence: u64,
}

/// The end of a replication cycle: together, its segments reproduce the volumes at one point in time.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Commit {
    pub(super) sequence: u64,
    #[serde(rename = "round")]
    pub(super) cycle: u64,
    /// Time from the request to that point, so that the standby needs no clock but its own.
    pub(super) taken_after: Duration,
    pub(super) pause: Duration,
}

/// Runs `write` on a blocking thread, and returns its frames at no more than `rate` bytes per second.
pub(super) fn stream(
    rate: u64,
    write: impl FnOnce(&FrameWriter) -> io::Result<()> + Send + 'static,
) -> TarStream {
    let (sender, receiver) = mpsc::channel(FRAMES_MAX);
    let out = FrameWriter {
        sender,
        runtime: tokio::runtime::Handle::current(),
    };
    tokio::task::spawn_blocking(move || {
        if let Err(error) = write(&out) {
            let failed = Message::Failed {
                reason: error.to_string(),
            };
            let _ = out.message(&failed); // the receiver may be gone
        }
    });

    throttle(receiver, rate)
}

/// Returns the frames at no more than `rate` bytes per second, and adds keep-alives while none arrive.
fn throttle(frames: mpsc::Receiver<Bytes>, rate: u64) -> TarStream {
    // `due` is the time at which the frames so far would have been sent at exactly `rate`.
    stream::unfold(
        (frames, Instant::now()),
        move |(mut frames, due)| async move {
            if due > Instant::now() + BURST {
                sleep_until(due - BURST).await;
            }

            let frame = match timeout(KEEPALIVE_INTERVAL, frames.recv()).await {
                Ok(Some(frame)) => frame,
                Ok(None) => return None,
                Err(_) => frame(KEEPALIVE, &[]),
            };

            let cost = Duration::from_secs_f64(frame.len() as f64 / rate as f64);
            let due = due.max(Instant::now()) + cost;
            Some((Ok(frame), (frames, due)))
        },
    )
    .boxed()
}

fn frame(kind: u8, payload: &[u8]) -> Bytes {
    [&[kind][..], &(payload.len() as u32).to_le_bytes(), payload]
        .concat()
        .into()
}

/// The sending end. As a [`Write`], it accepts the compressed bytes of a segment.
pub(super) struct FrameWriter {
    sender: mpsc::Sender<Bytes>,
    runtime: tokio::runtime::Handle,
}

impl FrameWriter {
    pub(super) fn message(&self, message: &Message) -> io::Result<()> {
        self.send(frame(MESSAGE, &serde_json::to_vec(message)?))
    }

    /// Sends the output of `write` as a segment that starts with the message `begin`.
    pub(super) fn segment<T>(
        &self,
        begin: &Message,
        write: impl FnOnce(&mut dyn Write) -> io::Result<T>,
    ) -> io::Result<T> {
        self.message(begin)?;
        let mut encoder = zstd::Encoder::new(
            BufWriter::with_capacity(PAYLOAD_BYTES_MAX, self),
            COMPRESSION_LEVEL,
        )?;
        encoder.include_checksum(true)?;

        let mut counted = Counted {
            inner: encoder,
            bytes: 0,
        };
        let result = write(&mut counted)?;
        counted.inner.finish()?.flush()?;

        self.message(&Message::End {
            bytes: counted.bytes,
        })?;
        Ok(result)
    }

    fn send(&self, frame: Bytes) -> io::Result<()> {
        self.runtime
            .block_on(self.sender.send_timeout(frame, SEND_TIMEOUT))
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

impl Write for &FrameWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let payload = &bytes[..bytes.len().min(PAYLOAD_BYTES_MAX)];
        self.send(frame(DATA, payload)).map(|()| payload.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Counted<W> {
    inner: W,
    bytes: u64,
}

impl<W: Write> Write for Counted<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.inner.write(bytes)?;
        self.bytes += count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// The receiving end.
pub(super) struct FrameReader<R>(pub(super) R);

enum Frame {
    Message(Message),
    Data(Vec<u8>),
}

impl<R: Read> FrameReader<R> {
    /// Returns the next message. [`Message::Failed`] becomes an error.
    pub(super) fn message(&mut self) -> io::Result<Message> {
        match self.frame()? {
            Frame::Message(message) => Ok(message),
            Frame::Data(_) => Err(malformed()),
        }
    }

    /// Passes the compressed bytes of the current segment to `read`. Returns its result, and the segment's size.
    pub(super) fn segment<T>(
        &mut self,
        read: impl FnOnce(&mut dyn Read) -> io::Result<T>,
    ) -> io::Result<(T, SegmentSize)> {
        let mut segment = Segment {
            frames: self,
            payload: io::Cursor::default(),
            compressed: 0,
            plain: None,
        };
        let result = read(&mut segment)?;

        // `read` may have stopped before the message that ends the segment.
        io::copy(
            &mut segment.by_ref().take(PAYLOAD_BYTES_MAX as u64),
            &mut io::sink(),
        )?;

        let size = SegmentSize {
            compressed: segment.compressed,
            plain: segment.plain.ok_or_else(malformed)?,
        };
        Ok((result, size))
    }

    fn frame(&mut self) -> io::Result<Frame> {
        loop {
            let mut head = [0; 5];
            self.0.read_exact(&mut head).map_err(connection_lost)?;
            let [kind, length @ ..] = head;
            let length = u32::from_le_bytes(length) as usize;
            if length > PAYLOAD_BYTES_MAX {
                return Err(malformed());
            }

            let mut payload = vec![0; length];
            self.0.read_exact(&mut payload).map_err(connection_lost)?;

            return match kind {
                KEEPALIVE => continue,
                DATA => Ok(Frame::Data(payload)),
                MESSAGE => match serde_json::from_slice(&payload)? {
                    Message::Failed { reason } => Err(io::Error::other(reason)),
                    message => Ok(Frame::Message(message)),
                },
                _ => Err(malformed()),
            };
        }
    }
}

/// The compressed and uncompressed size of a segment, in bytes.
pub(super) struct SegmentSize {
    pub(super) compressed: u64,
    pub(super) plain: u64,
}

struct Segment<'a, R> {
    frames: &'a mut FrameReader<R>,
    payload: io::Cursor<Vec<u8>>,
    compressed: u64,
    /// Known once the segment has ended.
    plain: Option<u64>,
}

impl<R: Read> Read for Segment<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let count = self.payload.read(buffer)?;
            if count > 0 || buffer.is_empty() || self.plain.is_some() {
                self.compressed += count as u64;
                return Ok(count);
            }
            match self.frames.frame()? {
                Frame::Data(payload) => self.payload = io::Cursor::new(payload),
                Frame::Message(Message::End { bytes }) => self.plain = Some(bytes),
                Frame::Message(_) => return Err(malformed()),
            }
        }
    }
}

fn connection_lost(error: io::Error) -> io::Error {
    io::Error::other(format!("lost the connection to the other node: {error}"))
}

pub(super) fn malformed() -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        "the other node sent a malformed replication cycle; compare the versions of shoald",
    )
}
