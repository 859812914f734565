//! The writer thread, which owns the database. It does group commits: all queued batches share one transaction and one
//! fsync.
//!
//! After an error, the next batch reopens the database, so a disk that was full works again once it has space.
//!
//! After a failed write or sync, the file is abandoned and the store is rewritten into a new one. Linux marks pages as
//! clean even if writing them failed, and never retries, so later commits could refer to pages that are not on the
//! disk.

use std::fs::File;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, oneshot};

use super::failure::{Failure, LastFailure};
use super::file_io::FileWrapper;
use super::{
    Batch, DiskError, DiskMetrics, OpenStore, catch_panic, disk_error, io_error, layout, migrate,
    open_buffered,
};
use super::{rewrite, space_error};

/// Delay before a failed rewrite is retried. Batches are refused meanwhile.
const REWRITE_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Receives the result of a write.
type Reply = oneshot::Sender<Result<(), DiskError>>;

#[derive(Debug)]
pub(super) enum Job {
    Write(Box<Batch>, Reply),
    Close(oneshot::Sender<()>),
}

/// The state of the thread that owns the database.
pub(super) struct Writer {
    wrap: FileWrapper,
    path: PathBuf,
    /// `None` after a failed write, until the store is reopened.
    opened: Option<OpenStore>,
    /// Set if writes to the file may have been lost. The file is not written again.
    pending_rewrite: Option<PendingRewrite>,
    metrics: DiskMetrics,
    failure: LastFailure,
    _lock: File,
}

/// A rewrite of the store that a disk failure has made necessary.
struct PendingRewrite {
    failure: Failure,
    /// The time and error of the last attempt.
    last_attempt: Option<(Instant, DiskError)>,
}

impl Writer {
    pub(super) fn new(
        wrap: FileWrapper,
        path: PathBuf,
        opened: OpenStore,
        metrics: DiskMetrics,
        failure: LastFailure,
        lock: File,
    ) -> Self {
        Self {
            wrap,
            path,
            opened: Some(opened),
            pending_rewrite: None,
            metrics,
            failure,
            _lock: lock,
        }
    }

    pub(super) fn run(mut self, mut queue: mpsc::Receiver<Job>) {
        while let Some(first) = queue.blocking_recv() {
            let mut batches = Vec::new();
            let mut close = None;
            let mut next = Some(first);
            while let Some(job) = next {
                match job {
                    Job::Write(batch, reply) => batches.push((batch, reply)),
                    Job::Close(reply) => {
                        close = Some(reply);
                        break;
                    }
                }
                next = queue.try_recv().ok();
            }

            self.write_and_reply(batches);
            if let Some(reply) = close {
                drop(self);
                let _ = reply.send(());
                return;
            }
        }
    }

    fn write_and_reply(&mut self, batches: Vec<(Box<Batch>, Reply)>) {
        let together = self.write(batches.iter().map(|(batch, _)| &**batch));
        // A batch that is refused because of its records must not fail the others, such as those with leases.
        let retry_separately = matches!(
            together,
            Err(DiskError::Unstorable { .. } | DiskError::Full { .. })
        ) && batches.len() > 1;

        for (batch, reply) in batches {
            let result = if retry_separately {
                self.write(std::iter::once(&*batch))
            } else {
                together.clone()
            };
            // An error means that the caller no longer waits for the result.
            let _ = reply.send(result);
        }
    }

    fn write<'a>(&mut self, batches: impl Iterator<Item = &'a Batch>) -> Result<(), DiskError> {
        let batches: Vec<&Batch> = batches.collect();
        if batches.is_empty() {
            return Ok(());
        }

        let started = Instant::now();
        let result = self.commit(&batches);
        self.metrics
            .record_commit(started.elapsed(), result.is_ok());
        result
    }

    fn commit(&mut self, batches: &[&Batch]) -> Result<(), DiskError> {
        let needs_space = batches
            .iter()
            .any(|batch| batch.room.is_refused_when_full(!batch.records.is_empty()));
        if needs_space && let Some(refusal) = space_error(&self.path) {
            return Err(refusal);
        }

        if self.pending_rewrite.is_none() {
            let result = self.store(batches);
            // After a disk failure, the same batches may succeed in a new file.
            if result.is_ok() || self.pending_rewrite.is_none() {
                return result;
            }
        }
        self.rewrite(batches)
    }

    /// Writes batches to the current file.
    fn store(&mut self, batches: &[&Batch]) -> Result<(), DiskError> {
        let opened = match self.opened.take() {
            Some(opened) => opened,
            None => self.open()?,
        };

        if batches.iter().any(|batch| batch.scrub) {
            // The next batch opens the new file.
            rewrite::rewrite(&self.wrap, &self.path, opened.database, batches)?;
        } else {
            let committed =
                catch_panic(|| layout::commit(&opened.database, batches.iter().copied()));
            if let Err(error) = committed {
                let error = disk_error(&self.path, error);
                self.close_after_error(opened, &error);
                return Err(error);
            }
            self.opened = Some(opened);
        }

        self.remove_stale_backup(batches);
        Ok(())
    }

    /// Reopens the current file.
    fn open(&mut self) -> Result<OpenStore, DiskError> {
        let (opened, ()) = open_buffered(&self.wrap, &self.path, false, |_| Ok(()))
            .inspect_err(|error| self.schedule_rewrite(error))?;
        if let Err(source) = opened.backend.replay() {
            let error = io_error("write", &self.path, source);
            self.close_after_error(opened, &error);
            return Err(error);
        }
        Ok(opened)
    }

    /// Writes the whole store, with `batches` applied, to a new file.
    fn rewrite(&mut self, batches: &[&Batch]) -> Result<(), DiskError> {
        let Some(PendingRewrite {
            failure,
            last_attempt,
        }) = &mut self.pending_rewrite
        else {
            return Ok(());
        };
        if let Some((attempted_at, error)) = last_attempt
            && attempted_at.elapsed() < REWRITE_RETRY_DELAY
        {
            return Err(error.clone());
        }

        let failure_batch = Batch {
            failure: Some(failure.clone()),
            ..Batch::default()
        };
        let batches: Vec<&Batch> = batches.iter().copied().chain([&failure_batch]).collect();
        let rewritten =
            open_buffered(&self.wrap, &self.path, true, |_| Ok(())).and_then(|(opened, ())| {
                rewrite::rewrite(&self.wrap, &self.path, opened.database, &batches)
            });

        match rewritten {
            Ok(()) => {
                tracing::warn!(
                    store = %self.path.display(),
                    "rewrote the store into a new file after a disk failure"
                );
                self.pending_rewrite = None;
                self.remove_stale_backup(&batches);
                Ok(())
            }
            Err(error) => {
                tracing::debug!(%error, "failed to rewrite the store; retrying with a later write");
                *last_attempt = Some((Instant::now(), error.clone()));
                Err(error)
            }
        }
    }

    /// Closes the database after an error, and decides whether its file may be used again.
    fn close_after_error(&mut self, OpenStore { database, backend }: OpenStore, error: &DiskError) {
        // Closing the database writes to the file, so it may fail too.
        drop(database);
        if backend.may_have_lost_writes() {
            self.schedule_rewrite(error);
        }
    }

    /// Records a disk failure, so that the next commit rewrites the store.
    fn schedule_rewrite(&mut self, error: &DiskError) {
        if self.pending_rewrite.is_some() {
            return;
        }

        tracing::error!(%error, "the disk has failed; rewriting the store into a new file");
        let failure = Failure::now(error);
        self.failure.set(Some(failure.clone()));
        self.pending_rewrite = Some(PendingRewrite {
            failure,
            last_attempt: None,
        });
    }

    /// Deletes the migration backup if one of the batches invalidates it.
    fn remove_stale_backup(&self, batches: &[&Batch]) {
        if batches.iter().any(|batch| batch.invalidates_backup()) {
            migrate::remove_backup(&self.path);
        }
    }
}
