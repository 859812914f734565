//! Checks this node's disks and container runtime periodically. [`shoal_control::membership::fitness`] evaluates the results.
//!
//! A write to a hung disk blocks its thread indefinitely, and could block all threads of the async runtime. So the
//! checks run on their own thread, and each write on yet another.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};
use std::sync::{Arc, Weak};
use std::thread;

use rustix::io::Errno;
use shoal_containers::driver::Driver;
use shoal_control::core::Event;
use shoal_control::membership::fitness::CHECK_INTERVAL;
use shoal_control::status::findings::one_line;
use shoal_protocol::value::{Unfitness, UnfitnessKind};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::clock;

/// Free bytes below which a disk is full. The blocks that are reserved for root do not count, as databases run as other
/// users.
const FREE_BYTES_MIN: u64 = 1 << 20;

const PROBE_BYTES: [u8; 4096] = [0; 4096];

/// Starts the checks. They stop when the receiver of `events` is dropped.
pub(super) fn spawn(driver: &Arc<dyn Driver>, data_dir: PathBuf, events: mpsc::Sender<Event>) {
    let mut checks = Checks {
        runtime: Handle::current(),
        driver: Arc::downgrade(driver),
        data: DiskCheck::new(data_dir, false),
        volumes: None,
        engine: None,
    };

    let spawned = thread::Builder::new()
        .name("fitness".to_owned())
        .spawn(move || while events.blocking_send(Event::Checked(checks.run())).is_ok() {});
    if let Err(error) = spawned {
        tracing::error!(%error, "failed to start the checks of this node's disks");
    }
}

struct Checks {
    runtime: Handle,
    /// Weak, so that the driver is dropped with its membership.
    driver: Weak<dyn Driver>,
    data: DiskCheck,
    /// `None` until the driver has reported where its volumes are.
    volumes: Option<DiskCheck>,
    /// The pending request to the container runtime.
    engine: Option<Receiver<Result<PathBuf, String>>>,
}

impl Checks {
    /// Runs all checks for one interval, and returns the failure that matters most.
    fn run(&mut self) -> Option<Unfitness> {
        self.data.start();
        if let Some(volumes) = &mut self.volumes {
            volumes.start();
        }
        self.start_engine_check();
        // The interval is also the timeout: a check that has not finished by then counts as hanging.
        thread::sleep(CHECK_INTERVAL);

        let volumes = self.volumes.as_mut().and_then(DiskCheck::failure);
        let data = self.data.failure();
        let engine = self.engine_failure();
        // Only one failure is reported, but the cluster must learn in any case that this node cannot store a vote.
        let blocks_store = data
            .as_ref()
            .is_some_and(|failure| failure.kind == UnfitnessKind::DiskFailed);
        Some(Unfitness {
            blocks_store,
            ..volumes.or(data).or(engine)?
        })
    }

    /// Sends a request to the container runtime, unless the last one is still pending.
    fn start_engine_check(&mut self) {
        if self.engine.is_some() {
            return;
        }
        let Some(driver) = self.driver.upgrade() else {
            return;
        };

        let (sender, receiver) = sync_channel(1);
        self.runtime.spawn(async move {
            let result = driver.check().await.map_err(|error| error.to_string());
            let _ = sender.send(result);
        });
        self.engine = Some(receiver);
    }

    /// Evaluates the request to the container runtime. Its first success also tells where to check the volumes' disk.
    fn engine_failure(&mut self) -> Option<Unfitness> {
        let detail = match take_result(&mut self.engine) {
            Some(Ok(volumes)) => {
                self.volumes
                    .get_or_insert_with(|| DiskCheck::new(volumes, true));
                return None;
            }
            Some(Err(error)) => format!("its container runtime fails: {error}"),
            None => "its container runtime does not respond".to_owned(),
        };
        Some(unfitness(UnfitnessKind::Runtime, false, &detail))
    }
}

/// The check of the disk that holds a directory.
struct DiskCheck {
    directory: PathBuf,
    has_volumes: bool,
    /// The write in progress.
    write: Option<Receiver<io::Result<()>>>,
}

impl DiskCheck {
    fn new(directory: PathBuf, has_volumes: bool) -> Self {
        Self {
            directory,
            has_volumes,
            write: None,
        }
    }

    /// Starts a write, unless the last one still hangs.
    fn start(&mut self) {
        if self.write.is_some() {
            return;
        }

        let (sender, receiver) = sync_channel(1);
        let directory = self.directory.clone();
        match thread::Builder::new().spawn(move || sender.send(write_probe(&directory))) {
            Ok(_) => self.write = Some(receiver),
            Err(error) => tracing::warn!(%error, "failed to start the check of a disk"),
        }
    }

    fn failure(&mut self) -> Option<Unfitness> {
        // No write is in progress if its thread failed to start.
        self.write.as_ref()?;

        let (kind, problem) = match take_result(&mut self.write) {
            None => (UnfitnessKind::DiskFailed, "does not respond".to_owned()),
            Some(Ok(())) => return None,
            Some(Err(error)) if is_of_process(&error) => return None,
            Some(Err(error)) => match error.kind() {
                // There is no volume yet, or this daemon cannot access the engine's directory.
                io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied => return None,
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                    (UnfitnessKind::DiskFull, "is full".to_owned())
                }
                _ => (UnfitnessKind::DiskFailed, format!("fails writes: {error}")),
            },
        };

        let detail = format!("its disk with {} {problem}", self.directory.display());
        Some(unfitness(kind, self.has_volumes, &detail))
    }
}

/// Returns true if descriptors or memory have run out, which says nothing about the disk.
fn is_of_process(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM)
    )
}

/// Returns the result of a check that has finished, and clears that check.
fn take_result<T>(check: &mut Option<Receiver<T>>) -> Option<T> {
    match check.as_ref()?.try_recv() {
        Err(TryRecvError::Empty) => None,
        finished => {
            *check = None;
            finished.ok()
        }
    }
}

/// Writes and syncs one block in an unnamed temporary file.
fn write_probe(directory: &Path) -> io::Result<()> {
    let mut file = tempfile::tempfile_in(directory)?;
    file.write_all(&PROBE_BYTES)?;
    file.sync_data()?;

    // The write alone proves too little, as root may use the reserved blocks. A file system that reports no size at
    // all is not considered full.
    let space = rustix::fs::fstatvfs(&file)?;
    if space.f_blocks > 0 && space.f_bavail.saturating_mul(space.f_frsize) < FREE_BYTES_MIN {
        return Err(io::ErrorKind::StorageFull.into());
    }
    Ok(())
}

fn unfitness(kind: UnfitnessKind, affects_volumes: bool, detail: &str) -> Unfitness {
    tracing::debug!(detail, "a fitness check of this node failed");
    Unfitness {
        kind,
        affects_volumes,
        blocks_store: false,
        since: clock::now().wall,
        detail: one_line(detail),
    }
}
