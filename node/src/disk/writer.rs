//! The writer thread, which owns the database. It does group commits: all queued batches share one transaction and one
//! fsync.
//!
//! After an error the database is opened again with the next batch, so a disk that was full works again once it has
//! space.
//!
//! After a failed write or sync, the file is abandoned and the store is rewritten into a new one. Linux marks pages as
//! clean even if writing them failed, and never retries, so later commits could refer to pages that are not on the
//! disk.

use std::fs::File;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, oneshot};

use super::failure::{Failure, LastFailure};
use super::file_io::Mount;
use super::{
    Batch, DiskError, DiskMetrics, Opened, disk_error, guarded, io_error, layout, migration_backup, recall_store,
};
use super::{refusal, rewrite};

/// Delay before a failed rewrite is retried. Batches are refused meanwhile.
const RENEW_AGAIN_AFTER: Duration = Duration::from_millis(200);

/// Receives the result of a write.
type Done = oneshot::Sender<Result<(), DiskError>>;

#[derive(Debug)]
pub(super) enum Job {
    Write(Box<Batch>, Done),
    Close(oneshot::Sender<()>),
}

/// The state of the thread that owns the database.
pub(super) struct Writer {
    mount: Mount,
    path: PathBuf,
    /// `None` after a failed write, until the store is opened again.
    opened: Option<Opened>,
    /// Set if writes to the file may have been lost. The file is not written again.
    pending_rewrite: Option<Doubt>,
    metrics: DiskMetrics,
    failure: LastFailure,
    _lock: File,
}

/// A rewrite of the store that a disk failure has made necessary.
struct Doubt {
    failure: Failure,
    /// The time and error of the last attempt.
    tried: Option<(Instant, DiskError)>,
}

impl Writer {
    pub(super) fn new(
        mount: Mount,
        path: PathBuf,
        opened: Opened,
        metrics: DiskMetrics,
        failure: LastFailure,
        lock: File,
    ) -> Self {
        Self { mount, path, opened: Some(opened), pending_rewrite: None, metrics, failure, _lock: lock }
    }

    pub(super) fn run(mut self, mut queue: mpsc::Receiver<Job>) {
        while let Some(first) = queue.blocking_recv() {
            let mut batches = Vec::new();
            let mut close = None;
            let mut next = Some(first);
            while let Some(job) = next {
                match job {
                    Job::Write(batch, done) => batches.push((batch, done)),
                    Job::Close(done) => {
                        close = Some(done);
                        break;
                    }
                }
                next = queue.try_recv().ok();
            }
            self.answer(batches);
            if let Some(done) = close {
                drop(self);
                let _ = done.send(());
                return;
            }
        }
    }

    fn answer(&mut self, batches: Vec<(Box<Batch>, Done)>) {
        let together = self.write(batches.iter().map(|(batch, _)| &**batch));
        // A batch that is refused because of its records must not make others fail, such as those with leases.
        let alone = matches!(together, Err(DiskError::Unfit { .. } | DiskError::Full { .. })) && batches.len() > 1;
        for (batch, done) in batches {
            let result = if alone { self.write(std::iter::once(&*batch)) } else { together.clone() };
            // An error means that the caller does not wait for the result any more.
            let _ = done.send(result);
        }
    }

    fn write<'a>(&mut self, batches: impl Iterator<Item = &'a Batch>) -> Result<(), DiskError> {
        let batches: Vec<&Batch> = batches.collect();
        if batches.is_empty() {
            return Ok(());
        }
        let began = Instant::now();
        let result = self.commit(&batches);
        self.metrics.record_commit(began.elapsed(), result.is_ok());
        result
    }

    fn commit(&mut self, batches: &[&Batch]) -> Result<(), DiskError> {
        if batches.iter().any(|batch| batch.room.is_lacking(!batch.records.is_empty()))
            && let Some(refusal) = refusal(&self.path)
        {
            return Err(refusal);
        }
        if self.pending_rewrite.is_none() {
            let result = self.store(batches);
            // After a disk failure, the same batches may succeed in a new file.
            if result.is_ok() || self.pending_rewrite.is_none() {
                return result;
            }
        }
        self.renew(batches)
    }

    /// Writes batches to the present file.
    fn store(&mut self, batches: &[&Batch]) -> Result<(), DiskError> {
        let opened = match self.opened.take() {
            Some(opened) => opened,
            None => self.open()?,
        };
        if batches.iter().any(|batch| batch.scrub) {
            // The next batch opens the new file.
            rewrite::rewrite(&self.mount, &self.path, opened.database, batches)?;
        } else if let Err(error) = guarded(|| layout::commit(&opened.database, batches.iter().copied())) {
            let error = disk_error(&self.path, error);
            self.release(opened, &error);
            return Err(error);
        } else {
            self.opened = Some(opened);
        }
        self.end_former(batches);
        Ok(())
    }

    /// Opens the present file again.
    fn open(&mut self) -> Result<Opened, DiskError> {
        let (opened, ()) = recall_store(&self.mount, &self.path, false, |_| Ok(()))
            .inspect_err(|error| self.schedule_rewrite(error))?;
        if let Err(source) = opened.backend.perform() {
            let error = io_error("write", &self.path, source);
            self.release(opened, &error);
            return Err(error);
        }
        Ok(opened)
    }

    /// Writes the whole store, changed by `batches`, to a new file.
    fn renew(&mut self, batches: &[&Batch]) -> Result<(), DiskError> {
        let Some(Doubt { failure, tried }) = &mut self.pending_rewrite else { return Ok(()) };
        if let Some((_, error)) = tried.as_ref().filter(|(at, _)| at.elapsed() < RENEW_AGAIN_AFTER) {
            return Err(error.clone());
        }
        let noted = Batch { failure: Some(failure.clone()), ..Batch::default() };
        let batches: Vec<&Batch> = batches.iter().copied().chain([&noted]).collect();
        let renewed = recall_store(&self.mount, &self.path, true, |_| Ok(()))
            .and_then(|(opened, ())| rewrite::rewrite(&self.mount, &self.path, opened.database, &batches));
        match renewed {
            Ok(()) => {
                tracing::warn!(store = %self.path.display(), "the disk had failed; the store was written to a new file");
                self.pending_rewrite = None;
                self.end_former(&batches);
                Ok(())
            }
            Err(error) => {
                *tried = Some((Instant::now(), error.clone()));
                Err(error)
            }
        }
    }

    /// Closes the database after an error, and decides whether its file may be used again.
    fn release(&mut self, Opened { database, backend }: Opened, error: &DiskError) {
        // Closing the database writes to the file, so it may fail too.
        drop(database);
        if backend.is_doubtful() {
            self.schedule_rewrite(error);
        }
    }

    /// Records a disk failure, so that the next commit rewrites the store.
    fn schedule_rewrite(&mut self, error: &DiskError) {
        if self.pending_rewrite.is_none() {
            tracing::error!(%error, "the disk has failed; rewriting the store into a new file");
            let failure = Failure::now(error);
            self.failure.set(Some(failure.clone()));
            self.pending_rewrite = Some(Doubt { failure, tried: None });
        }
    }

    /// Deletes the migration backup if one of the batches invalidates it.
    fn end_former(&self, batches: &[&Batch]) {
        if batches.iter().any(|batch| batch.ends_former()) {
            migration_backup::remove(&self.path);
        }
    }
}
