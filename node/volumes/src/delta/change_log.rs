//! Records which files of a file system have changed, so that a pass need not walk its volume.
//!
//! All volumes of a file system share one log, and each snapshot has a position in it. The log is bounded: a snapshot
//! whose position has been evicted needs a full walk.

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::io;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::fs::fstat;

use super::fanotify::{Event, Fanotify};
use super::open_root;
use super::scope::{Changes, Scope};
use super::snapshot::Snapshot;
use crate::error::Context;

/// Maximum number of events in a log, which take about 150 bytes each. The oldest are evicted.
pub(super) const EVENTS_MAX: usize = 50_000;

/// Number of events above which resolving them to files would noticeably lengthen a pause.
const BACKLOG_EVENTS: usize = 2_000;

/// Time between two reads of the kernel's queue, during which the kernel merges the events of a busy file.
const READ_INTERVAL: Duration = Duration::from_millis(100);

/// The logs that are in use, by device.
#[derive(Default)]
pub(crate) struct ChangeLogs(Mutex<BTreeMap<u64, Weak<ChangeLog>>>);

/// Tracks the changes of one file system until it is dropped.
pub(crate) struct ChangeLog {
    queue: Fanotify,
    batches: Mutex<Batches>,
}

/// A moment in a [`ChangeLog`]: the number of the first batch after it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Position(usize);

#[derive(Default)]
struct Batches {
    /// Each batch holds the events between two positions.
    closed: VecDeque<Arc<HashSet<Event>>>,
    /// The number of the first closed batch.
    first: usize,
    /// The total number of events in the closed batches.
    closed_events: usize,
    open: HashSet<Event>,
}

impl ChangeLogs {
    /// Returns the log of a volume's file system. The log starts now, unless another volume has already started it.
    pub(crate) fn of(&self, volume: &Path) -> io::Result<Arc<ChangeLog>> {
        let root = open_root(volume)?;
        let mut logs = self.0.lock();
        let known = logs.entry(fstat(&root)?.st_dev).or_default();
        if let Some(log) = known.upgrade() {
            return Ok(log);
        }

        let log = Arc::new(ChangeLog {
            queue: Fanotify::watch(&root).context("watch the file system of", volume)?,
            batches: Mutex::default(),
        });
        *known = Arc::downgrade(&log);

        let followed = known.clone();
        std::thread::Builder::new()
            .name("change-log".to_owned())
            .spawn(move || follow(&followed))?;
        Ok(log)
    }
}

/// Drains the kernel's queue until the log is dropped.
fn follow(log: &Weak<ChangeLog>) {
    while let Some(log) = log.upgrade() {
        log.queue.wait();
        log.batches.lock().read(&log.queue);
        drop(log);
        std::thread::sleep(READ_INTERVAL);
    }
}

impl ChangeLog {
    /// Returns true if many events have arrived since a position, or if that position has been evicted.
    pub(crate) fn has_backlog(&self, since: Position) -> bool {
        let mut batches = self.batches.lock();
        batches.read(&self.queue);
        batches.close();

        let Some(recent) = batches.since(since) else {
            return true;
        };
        let events: usize = recent.iter().map(|batch| batch.len()).sum();
        events > BACKLOG_EVENTS
    }

    /// Returns the paths that a pass must examine, and the position for the snapshot after that pass.
    ///
    /// `open` holds the inodes that writers had open or mapped before this call. They may have changed without an
    /// event.
    pub(crate) fn scope(
        &self,
        volume: &Path,
        snapshot: &Snapshot,
        since: Option<Position>,
        open: &BTreeSet<u64>,
    ) -> (Scope, Position) {
        let mut batches = self.batches.lock();
        batches.read(&self.queue);
        let now = batches.close();
        let events = since.and_then(|since| batches.since(since));
        drop(batches);

        let Some(events) = events else {
            return (Scope::everything(), now);
        };
        if snapshot.has_mounts {
            return (Scope::everything(), now);
        }

        match resolve(&events, volume) {
            Ok(mut changes) => {
                changes.inodes.extend(open);
                (Scope::of(&changes, snapshot), now)
            }
            Err(error) => {
                tracing::debug!(%error, "failed to find a changed file; walking the volume");
                (Scope::everything(), now)
            }
        }
    }
}

fn resolve(batches: &[Arc<HashSet<Event>>], volume: &Path) -> io::Result<Changes> {
    let root = open_root(volume)?;
    let mut changes = Changes::default();
    for event in batches.iter().flat_map(|batch| batch.iter()) {
        match event {
            Event::Inode(file) => changes.inodes.extend(file.inode(&root)?),
            Event::Name(directory, name) => {
                if let Some(inode) = directory.inode(&root)? {
                    changes
                        .names
                        .entry(inode)
                        .or_default()
                        .insert(name.to_vec());
                }
            }
        }
    }
    Ok(changes)
}

impl Batches {
    fn read(&mut self, queue: &Fanotify) {
        match queue.read() {
            Ok(events) => self.open.extend(events),
            Err(error) => {
                tracing::debug!(%error, "changes of files were missed; volumes have to be walked");
                self.forget_all();
            }
        }

        while self.closed_events + self.open.len() > EVENTS_MAX {
            let Some(oldest) = self.closed.pop_front() else {
                return self.forget_all();
            };
            self.first += 1;
            self.closed_events -= oldest.len();
        }
    }

    /// Invalidates all existing positions.
    fn forget_all(&mut self) {
        *self = Self {
            first: self.first + self.closed.len() + 1,
            ..Self::default()
        };
    }

    fn close(&mut self) -> Position {
        if !self.open.is_empty() {
            self.closed_events += self.open.len();
            self.closed
                .push_back(Arc::new(std::mem::take(&mut self.open)));
        }
        Position(self.first + self.closed.len())
    }

    fn since(&self, position: Position) -> Option<Vec<Arc<HashSet<Event>>>> {
        let skipped = position.0.checked_sub(self.first)?;
        Some(self.closed.iter().skip(skipped).cloned().collect())
    }
}
