//! Bridges between async byte streams and the blocking code that reads and writes archives.

use std::io::{self, Read, Write};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use tokio::sync::mpsc;
use tokio_util::io::{StreamReader, SyncIoBridge};

/// Size of a chunk in bytes, and the number of chunks that are buffered for a slow receiver.
const CHUNK_BYTES: usize = 256 * 1024;
const CHUNKS_MAX: usize = 8;

/// Timeout for the next chunk from a sender.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// A tar archive as a stream of chunks.
pub type TarStream = BoxStream<'static, io::Result<Bytes>>;

/// Runs `write` on a blocking thread and returns its output as a stream. `write` gets an error once the stream was
/// dropped.
pub fn stream_from_writer(
    write: impl FnOnce(&mut (dyn Write + Send)) -> io::Result<()> + Send + 'static,
) -> TarStream {
    let (sender, receiver) = mpsc::channel(CHUNKS_MAX);
    tokio::task::spawn_blocking(move || {
        let mut out = io::BufWriter::with_capacity(CHUNK_BYTES, ChannelWriter(sender.clone()));
        if let Err(error) = write(&mut out).and_then(|()| out.flush()) {
            let _ = sender.blocking_send(Err(error));
        }
    });
    let next = |mut receiver: mpsc::Receiver<_>| async move {
        receiver.recv().await.map(|chunk| (chunk, receiver))
    };
    stream::unfold(receiver, next).boxed()
}

/// Returns a reader for another thread, which fails if nothing arrives for [`IDLE_TIMEOUT`].
pub fn blocking_reader(files: TarStream) -> impl Read + Send + use<> {
    let runtime = tokio::runtime::Handle::current();
    let next = |mut files: TarStream| async move {
        match tokio::time::timeout(IDLE_TIMEOUT, files.next()).await {
            Ok(chunk) => chunk.map(|chunk| (chunk, files)),
            Err(_) => Some((Err(io::ErrorKind::TimedOut.into()), files)),
        }
    };
    // Fused, because archive readers read again after the end.
    SyncIoBridge::new_with_handle(
        StreamReader::new(stream::unfold(files, next).fuse().boxed()),
        runtime,
    )
}

struct ChannelWriter(mpsc::Sender<io::Result<Bytes>>);

impl Write for ChannelWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(Ok(Bytes::copy_from_slice(bytes)));
        sent.map(|()| bytes.len())
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
