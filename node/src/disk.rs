//! The node's store on disk: its identity, its membership, its grants as a voter, the replicated state and its peers'
//! addresses.
//!
//! One thread owns the database: see [`writer`]. A failed write leaves the store as it was.
//!
//! On a nearly full disk, records are refused before leases are, so that the node can still vote.
//!
//! A damaged store is never altered: see [`database_file`]. One kind of damage is indistinguishable from a crash,
//! because detecting it would need a second fsync per write: if the process was killed and exactly its last write is
//! also damaged, the store opens in the state before that write.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, File, OpenOptions, Permissions, TryLockError};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use redb::{Builder, Database};
use serde::{Deserialize, Serialize};
use shoal_control::core::SpaceNeeded;
use shoal_protocol::{Key, Level, NodeId, Record};
use tokio::sync::{mpsc, oneshot};

mod database_file;
mod failure;
mod file_io;
mod layout;
mod metrics;
mod migrate;
mod rewrite;
#[cfg(test)]
mod tests;
mod writer;

pub use failure::Failure;
pub use metrics::DiskMetrics;

use database_file::Backend;
use failure::LastFailure;
use file_io::FileWrapper;
use layout::LayoutError;
use writer::{Job, Writer};

/// The database, within the data directory.
const STORE_FILE: &str = "store.redb";
/// A new database that has not been renamed into place yet, within the data directory.
const NEW_FILE: &str = "store.redb.new";
/// Lock file in the data directory, held by the process that uses it.
const LOCK_FILE: &str = "store.lock";
/// Timeout for acquiring the lock. A killed daemon holds it until the kernel has closed its files, and so does a child
/// process that has not called `exec` yet.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between attempts to take the lock.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// Upper bound on batches that wait for the disk. Callers of [`Disk::write`] wait while the queue is full.
const QUEUE_MAX: usize = 256;
/// Free space in bytes below which records are refused. Urgent batches, leases and memberships are still written: they
/// need only a few pages, which come from the store's reserve ([`database_file::RESERVE_BYTES`]).
const FREE_BYTES_MIN: u64 = 1 << 20;
/// Size of the database's cache in bytes. The daemon has all data in memory, so a small cache is enough.
const CACHE_BYTES: usize = 4 << 20;

/// An error of the store. The batch was not stored, and the store is unchanged.
#[derive(Debug, Clone, thiserror::Error)]
pub enum DiskError {
    /// No space is left. The next write tries again.
    #[error("no space left on device: {} (free up space there)", path.display())]
    Full {
        /// The file that could not grow.
        path: PathBuf,
    },
    /// Another process uses the data directory.
    #[error("data directory {} is in use by another process", path.display())]
    Locked { path: PathBuf },
    /// The store is damaged. It was not altered.
    #[error("store {0} is damaged ({reason}): move {0} away and join the cluster again", path.display())]
    Corrupt {
        path: PathBuf,
        /// The damage that was found.
        reason: String,
    },
    /// The store was written by a newer version. It was not altered.
    #[error(
        "store {} has layout {version}, but this version only reads layouts up to {}; start a newer version",
        path.display(),
        layout::VERSION
    )]
    Newer {
        path: PathBuf,
        /// Version of the file's layout.
        version: u32,
    },
    /// The operating system refused an operation.
    #[error("failed to {what} {}", path.display())]
    Io {
        /// The operation, as a verb for the error text.
        what: &'static str,
        /// The file or directory.
        path: PathBuf,
        source: Arc<io::Error>,
    },
    /// The data cannot be stored, such as a record that is too large for a message.
    #[error("refused to store {reason}")]
    Unstorable {
        /// The data and the reason.
        reason: String,
    },
    /// The store was closed.
    #[error("the store is closed")]
    Closed,
}

/// The last known addresses of another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownPeer {
    pub id: NodeId,
    /// Addresses at which the node was reached, or which it advertised.
    pub addresses: Vec<SocketAddr>,
}

/// The content of the store when it was opened.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Loaded {
    /// The records, in no particular order.
    pub records: Vec<Record>,
    /// The node's own keys, in the format of [`shoal_identity::KeysAtRest`].
    pub identity: Option<Vec<u8>>,
    /// The membership in a cluster, in the same format.
    pub cluster: Option<Vec<u8>>,
    /// The encoded grants of this node as a voter.
    pub leases: Option<Vec<u8>>,
    /// The encoded position up to which `records` contains the catalog.
    pub catalog: Option<Vec<u8>>,
    /// The encoded changes that this node had and the cluster lost when it was recovered without this node.
    pub left_behind: Option<Vec<u8>>,
    /// The last known addresses of other nodes.
    pub peers: Vec<KnownPeer>,
    /// Settings that outlive a restart, by name.
    pub settings: BTreeMap<String, String>,
    /// Number of times that the store was opened, including this one. On disk before [`open`] returns.
    pub incarnation: u64,
    /// The last failed write or sync.
    pub failure: Option<Failure>,
}

/// Changes to write atomically in one transaction. Empty fields change nothing.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Batch {
    /// Removes records, membership, leases and peers before anything else is written. Identity and settings stay.
    pub forget_cluster: bool,
    /// Keys to remove, such as those of collected tombstones.
    pub removed: Vec<Key>,
    /// Records to store; only those of durable keys. A newer record in the store is kept.
    pub records: Vec<Record>,
    /// Replaces the node's own keys.
    pub identity: Option<Vec<u8>>,
    /// Replaces the membership in a cluster.
    pub cluster: Option<Vec<u8>>,
    /// Replaces this node's grants as a voter.
    pub leases: Option<Vec<u8>>,
    /// Replaces the position up to which the records contain the catalog.
    pub catalog: Option<Vec<u8>>,
    /// Replaces the changes that the cluster lost in a recovery.
    pub left_behind: Option<Vec<u8>>,
    /// Determines whether the batch is refused when the disk is almost full.
    pub room: SpaceNeeded,
    /// Replaces the incarnation with a greater one.
    pub incarnation: Option<u64>,
    /// Replaces the last known addresses of other nodes.
    pub peers: Option<Vec<KnownPeer>>,
    /// Settings to store, by name.
    pub settings: BTreeMap<String, String>,
    /// Replaces the last failure of the disk.
    pub failure: Option<Failure>,
    /// Erases from the disk all data that this or an earlier batch replaced or removed: see [`rewrite`].
    pub scrub: bool,
    /// The lowest level that can read the encoded fields. The level of `records` is derived from the records.
    pub level: Level,
}

impl Batch {
    /// Returns the lowest level at which a version can read the batch.
    fn required_level(&self) -> Level {
        self.records
            .iter()
            .map(Record::level)
            .fold(self.level, Level::max)
    }

    /// Returns true if the backup from before the layout migration must be deleted after this batch.
    fn invalidates_backup(&self) -> bool {
        self.forget_cluster || self.scrub || self.required_level() > Level::OLDEST
    }
}

/// A handle on the store. Clones share the store.
#[derive(Debug, Clone)]
pub struct Disk {
    jobs: mpsc::Sender<Job>,
    path: Arc<PathBuf>,
    metrics: DiskMetrics,
    failure: LastFailure,
}

/// An open database and its file.
struct OpenStore {
    database: Database,
    backend: Backend,
}

/// Opens the store in `data_dir`, creates both if they are missing, and increments the incarnation. Blocks.
pub fn open(data_dir: &Path) -> Result<(Disk, Loaded), DiskError> {
    open_with(&file_io::plain(), data_dir)
}

fn open_with(wrap: &FileWrapper, data_dir: &Path) -> Result<(Disk, Loaded), DiskError> {
    let lock = lock(data_dir)?;
    let path = data_dir.join(STORE_FILE);

    // A crash may have left a new store that was never renamed into place. It may hold plaintext keys that are sealed
    // in this store.
    remove_new(data_dir)?;
    let exists = path
        .try_exists()
        .map_err(|source| io_error("look for", &path, source))?;
    if !exists {
        create(wrap, data_dir, &path)?;
    }

    drop_page_cache(wrap, &path)?;
    let (opened, (mut loaded, version)) = open_store(wrap, &path, true, |database| {
        let (loaded, version) = migrate::load(database)?;
        migrate::back_up(data_dir, &path, version, &loaded.records).map_err(LayoutError::Backup)?;
        Ok((loaded, version))
    })?;

    loaded.incarnation += 1;
    migrate::raise_layout(&opened.database, version, &loaded.records)
        .and_then(|()| layout::record_start(&opened.database, loaded.incarnation))
        .map_err(|error| disk_error(&path, error))?;

    let (jobs, queue) = mpsc::channel(QUEUE_MAX);
    let metrics = DiskMetrics::default();
    let failure = LastFailure::default();
    failure.set(loaded.failure.clone());
    let writer = Writer::new(
        wrap.clone(),
        path.clone(),
        opened,
        metrics.clone(),
        failure.clone(),
        lock,
    );
    std::thread::Builder::new()
        .name("disk".to_owned())
        .spawn(move || writer.run(queue))
        .map_err(|source| io_error("start a thread for", &path, source))?;

    let disk = Disk {
        jobs,
        path: Arc::new(path),
        metrics,
        failure,
    };
    Ok((disk, loaded))
}

impl Disk {
    /// Writes a batch and returns once it is on disk. Batches are written in the order in which they were queued.
    pub async fn write(&self, batch: Batch) -> Result<(), DiskError> {
        let (done, result) = oneshot::channel();
        self.jobs
            .send(Job::Write(Box::new(batch), done))
            .await
            .map_err(|_| DiskError::Closed)?;
        result.await.map_err(|_| DiskError::Closed)?
    }

    /// Returns the error with which a record would be refused now. Blocks for one system call.
    pub fn space_error(&self) -> Option<DiskError> {
        space_error(&self.path)
    }

    pub fn metrics(&self) -> &DiskMetrics {
        &self.metrics
    }

    /// Returns the last failed write or sync.
    pub fn failure(&self) -> Option<Failure> {
        self.failure.get()
    }

    /// Writes all queued batches and closes the store for all handles, so that [`open`] can be called again.
    pub async fn close(&self) {
        let (done, closed) = oneshot::channel();
        if self.jobs.send(Job::Close(done)).await.is_ok() {
            // An error means that another handle has closed the store in the meantime.
            let _ = closed.await;
        }
    }
}

fn space_error(path: &Path) -> Option<DiskError> {
    // If the free space is unknown, the write is attempted anyway.
    let space = rustix::fs::statvfs(path).ok()?;
    let free_bytes = space.f_bfree.saturating_mul(space.f_frsize);
    (free_bytes < FREE_BYTES_MIN).then(|| DiskError::Full {
        path: path.to_owned(),
    })
}

/// Creates the data directory if it is missing, and locks it until the returned file is closed.
fn lock(data_dir: &Path) -> Result<File, DiskError> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(data_dir)
        .map_err(|source| io_error("create data directory", data_dir, source))?;

    let path = data_dir.join(LOCK_FILE);
    let lock = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(&path)
        .map_err(|source| io_error("open", &path, source))?;

    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match lock.try_lock() {
            Ok(()) => return Ok(lock),
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => {
                std::thread::sleep(LOCK_RETRY_INTERVAL)
            }
            Err(TryLockError::WouldBlock) => {
                return Err(DiskError::Locked {
                    path: data_dir.to_owned(),
                });
            }
            Err(TryLockError::Error(source)) => return Err(io_error("lock", &path, source)),
        }
    }
}

/// Creates a store under another name and moves it into place, so that a crash never leaves an incomplete one.
fn create(wrap: &FileWrapper, data_dir: &Path, path: &Path) -> Result<(), DiskError> {
    let new = data_dir.join(NEW_FILE);
    let created = create_store(wrap, &new, layout::initialise)
        .and_then(|()| rename_into_place(data_dir, &new, path));
    if created.is_err() {
        // The next attempt removes this file anyway, but until then it would use disk space.
        let _ = std::fs::remove_file(&new);
    }
    created
}

/// Removes a new store that an earlier attempt did not rename into place, and returns its path.
fn remove_new(data_dir: &Path) -> Result<PathBuf, DiskError> {
    let new = data_dir.join(NEW_FILE);
    match std::fs::remove_file(&new) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(io_error("remove", &new, error))
        }
        Ok(()) | Err(_) => Ok(new),
    }
}

/// Renames a new store to its final name, which replaces the old store.
fn rename_into_place(data_dir: &Path, new: &Path, path: &Path) -> Result<(), DiskError> {
    std::fs::rename(new, path).map_err(|source| io_error("create", path, source))?;
    File::open(data_dir)
        .and_then(|directory| directory.sync_all())
        .map_err(|source| io_error("sync", data_dir, source))
}

/// Creates a store in a new file, with the content that `fill` writes. The store is on disk when this returns.
fn create_store(
    wrap: &FileWrapper,
    new: &Path,
    fill: impl FnOnce(&Database) -> Result<(), LayoutError>,
) -> Result<(), DiskError> {
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(new)
        .map_err(|source| io_error("create", new, source))?;

    let backend = Backend::live(wrap(file));
    let database = builder()
        .create_with_backend(backend.clone())
        .map_err(|error| disk_error(new, error.into()))?;
    fill(&database).map_err(|error| disk_error(new, error))?;

    drop(database);
    backend
        .finish()
        .map_err(|source| io_error("sync", new, source))
}

/// Opens an existing store and reads it before any byte of the file is changed.
fn open_store<T>(
    wrap: &FileWrapper,
    path: &Path,
    verify: bool,
    read: impl FnOnce(&Database) -> Result<T, LayoutError>,
) -> Result<(OpenStore, T), DiskError> {
    let (opened, content) = open_buffered(wrap, path, verify, read)?;
    let backend = &opened.backend;
    backend
        .write_back()
        .and_then(|()| backend.replay())
        .map_err(|source| io_error("write", path, source))?;
    Ok((opened, content))
}

/// Opens an existing store without changing the file. Writes are buffered in memory.
fn open_buffered<T>(
    wrap: &FileWrapper,
    path: &Path,
    verify: bool,
    read: impl FnOnce(&Database) -> Result<T, LayoutError>,
) -> Result<(OpenStore, T), DiskError> {
    let file = open_file(path)?;
    let metadata = file
        .metadata()
        .map_err(|source| io_error("read", path, source))?;
    if metadata.len() == 0 {
        return Err(corrupt(path, "it is empty".to_owned()));
    }

    if metadata.permissions().mode() & 0o077 != 0 {
        // The store holds private keys.
        file.set_permissions(Permissions::from_mode(0o600))
            .map_err(|source| io_error("restrict permissions of", path, source))?;
        tracing::debug!(store = %path.display(), "restricted the store's permissions to its owner");
    }

    let backend = Backend::buffered(wrap(file)).map_err(|source| io_error("read", path, source))?;
    let opened = catch_panic(|| {
        let mut builder = builder();
        let database = builder
            .set_check_integrity_on_open(verify)
            .create_with_backend(backend.clone())?;
        let content = read(&database)?;
        Ok((database, content))
    });
    let (database, content) = opened.map_err(|error| disk_error(path, error))?;
    Ok((OpenStore { database, backend }, content))
}

/// Drops a file from the page cache, so that later reads come from the disk.
fn drop_page_cache(wrap: &FileWrapper, path: &Path) -> Result<(), DiskError> {
    wrap(open_file(path)?).drop_page_cache();
    Ok(())
}

fn open_file(path: &Path) -> Result<File, DiskError> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .open(path)
        .map_err(|source| io_error("open", path, source))
}

fn builder() -> Builder {
    let mut builder = Builder::new();
    builder.set_cache_size(CACHE_BYTES);
    builder
}

/// Runs `operation` and turns a panic into an error: redb may panic on a file with unexpected content.
fn catch_panic<T>(operation: impl FnOnce() -> Result<T, LayoutError>) -> Result<T, LayoutError> {
    catch_unwind(AssertUnwindSafe(operation))
        .unwrap_or(Err(LayoutError::Malformed("the database's structure")))
}

fn disk_error(path: &Path, error: LayoutError) -> DiskError {
    match error {
        LayoutError::Backup(source) => io_error("back up", path, source),
        LayoutError::Newer(version) => DiskError::Newer {
            path: path.to_owned(),
            version,
        },
        LayoutError::Encode { .. } | LayoutError::Database(redb::Error::ValueTooLarge(_)) => {
            DiskError::Unstorable {
                reason: error.to_string(),
            }
        }
        LayoutError::Database(redb::Error::Io(source)) => match source.kind() {
            // The file is truncated or was never a store.
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
                corrupt(path, source.to_string())
            }
            _ => io_error("use", path, source),
        },
        LayoutError::Database(redb::Error::PreviousIo) => {
            io_error("use", path, io::Error::other(error.to_string()))
        }
        LayoutError::Database(_) | LayoutError::Decode { .. } | LayoutError::Malformed(_) => {
            corrupt(path, error.to_string())
        }
    }
}

fn corrupt(path: &Path, reason: String) -> DiskError {
    DiskError::Corrupt {
        path: path.to_owned(),
        reason,
    }
}

fn io_error(what: &'static str, path: &Path, source: io::Error) -> DiskError {
    let path = path.to_owned();
    if is_full(&source) {
        DiskError::Full { path }
    } else {
        DiskError::Io {
            what,
            path,
            source: Arc::new(source),
        }
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}
