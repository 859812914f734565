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

/// Runs `write` on a blocking thread and returns its output as a stream. Its writes fail once the stream is dropped.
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

    stream::unfold(receiver, |mut receiver| async move {
        let chunk = receiver.recv().await?;
        Some((chunk, receiver))
    })
    .boxed()
}

/// Returns a reader for use on a blocking thread. It fails if nothing arrives for [`IDLE_TIMEOUT`].
pub fn blocking_reader(files: TarStream) -> impl Read + Send + use<> {
    let runtime = tokio::runtime::Handle::current();
    // Fused, because archive readers read again after the end.
    let chunks = stream::unfold(files, next_chunk).fuse().boxed();
    SyncIoBridge::new_with_handle(StreamReader::new(chunks), runtime)
}

async fn next_chunk(mut files: TarStream) -> Option<(io::Result<Bytes>, TarStream)> {
    let chunk = match tokio::time::timeout(IDLE_TIMEOUT, files.next()).await {
        Ok(chunk) => chunk?,
        Err(_) => Err(io::ErrorKind::TimedOut.into()),
    };
    Some((chunk, files))
}

struct ChannelWriter(mpsc::Sender<io::Result<Bytes>>);

impl Write for ChannelWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self.0.blocking_send(Ok(Bytes::copy_from_slice(bytes))) {
            Ok(()) => Ok(bytes.len()),
            Err(_) => Err(io::ErrorKind::BrokenPipe.into()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
