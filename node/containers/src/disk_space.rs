//! Lets whatever is about to fill a disk have old images removed first.
//!
//! Requests go to the daemon's garbage collector, which knows the images that services need. Its queue is global, as
//! the disks are. Making room never fails: the write that follows reports a lack of space.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{OnceLock, mpsc as blocking};
use std::time::Duration;

use futures::StreamExt;
use shoal_control::storage::images::{Demand, DiskSpace, Reason};
use tokio::io::AsyncRead;
use tokio::sync::mpsc;
use tokio_util::io::{ReaderStream, StreamReader};

use crate::driver::DriverError;

/// Upper bound on the requests that wait for the collector. Further ones are dropped.
const REQUESTS_MAX: usize = 64;
/// How long a request waits for the collector.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The assumed ratio of an image's files to its compressed archive.
const UNPACKED_FACTOR: u64 = 3;
/// The bytes of an archive for which room is made at a time.
const STEP_BYTES: u64 = 8 << 20;
const CHUNK_BYTES: usize = 64 << 10;

static COLLECTOR: OnceLock<mpsc::Sender<Request>> = OnceLock::new();

/// A request for garbage collection. Dropping it lets its sender continue.
#[derive(Debug, Default)]
pub struct Request {
    pub demand: Option<Demand>,
    _done: Option<blocking::Sender<()>>,
}

/// Makes the caller the collector of this process. Returns `None` if there already is one.
pub fn requests() -> Option<mpsc::Receiver<Request>> {
    let (sender, receiver) = mpsc::channel(REQUESTS_MAX);
    COLLECTOR.set(sender).ok().map(|()| receiver)
}

/// Returns the space on the file system of `path`.
pub(crate) fn measure(path: &Path) -> io::Result<DiskSpace> {
    let space = rustix::fs::statvfs(path)?;
    Ok(DiskSpace {
        device: path.metadata()?.dev(),
        free: space.f_bavail.saturating_mul(space.f_frsize),
        total: space.f_blocks.saturating_mul(space.f_frsize),
    })
}

/// Blocks until `free` bytes are free at `path`, or no image is left to remove.
pub fn make_room(path: &Path, free: u64) {
    let (Some(collector), Ok(space)) = (COLLECTOR.get(), measure(path)) else {
        return;
    };
    if space.free >= free {
        return;
    }

    tracing::debug!(path = %path.display(), free = space.free, wanted = free, "asking for disk space");
    let (done, collected) = blocking::channel();
    let request = Request {
        demand: Some(Demand {
            device: space.device,
            free,
        }),
        _done: Some(done),
    };
    if collector.try_send(request).is_ok() {
        let _ = collected.recv_timeout(TIMEOUT);
    }
}

async fn await_room(path: PathBuf, free: u64) {
    let _ = tokio::task::spawn_blocking(move || make_room(&path, free)).await;
}

/// Returns a reader that makes room at `path` for the images of an archive while that arrives.
pub(crate) fn for_archive(
    path: &Path,
    archive: impl AsyncRead + Send,
) -> impl AsyncRead + Send + Unpin {
    let (mut received, mut covered) = (0, 0);
    let chunks = ReaderStream::with_capacity(archive, CHUNK_BYTES).then(move |chunk| {
        received += chunk.as_ref().map_or(0, |bytes| bytes.len() as u64);
        let room = (received > covered).then(|| {
            covered += STEP_BYTES;
            await_room(path.to_owned(), covered * UNPACKED_FACTOR + STEP_BYTES)
        });

        async move {
            if let Some(room) = room {
                room.await;
            }
            chunk
        }
    });
    StreamReader::new(Box::pin(chunks))
}

/// Runs a pull, and repeats it for as long as the disk is too small and more room can be made.
pub(crate) async fn for_pull<F>(path: &Path, pull: impl Fn() -> F) -> Result<(), DriverError>
where
    F: Future<Output = Result<(), DriverError>>,
{
    loop {
        let result = pull().await;
        if !after_new_image(path, result.as_ref().err()).await {
            return result;
        }
    }
}

/// Starts a collection after an attempt to store an image. If the disk was too small, multiplies its free space, since
/// an image's size is unknown until it is unpacked. Returns true if another attempt has more room.
pub(crate) async fn after_new_image(path: &Path, error: Option<&DriverError>) -> bool {
    // Docker Engine reports a full disk only as text.
    let is_full = error.is_some_and(|error| error.to_string().contains("no space left on device"));
    if let (true, Ok(before)) = (is_full, measure(path)) {
        let wanted = before.free.max(STEP_BYTES).saturating_mul(UNPACKED_FACTOR);
        await_room(path.to_owned(), wanted.min(before.total)).await;
        return measure(path).is_ok_and(|after| after.free > before.free + STEP_BYTES / 8);
    }

    if let (None, Some(collector)) = (error, COLLECTOR.get()) {
        let _ = collector.try_send(Request::default());
    }
    false
}

/// Logs that garbage collection has removed an image.
pub(crate) fn log_removal(image: &str, reason: Reason) {
    match reason {
        Reason::Unused(time) => {
            let unused_hours = time.as_secs() / 3600;
            tracing::info!(
                image,
                unused_hours,
                "removed an image that was unused for a long time"
            );
        }
        Reason::LowSpace(free_percent) => {
            tracing::info!(
                image,
                free_percent,
                "removed an unused image to free disk space"
            );
        }
    }
}
