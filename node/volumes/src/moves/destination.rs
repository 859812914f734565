//! The destination of a move: copies a volume from the node that offers it, and asks that node to hand it over.
//!
//! Each volume has its own job. The jobs of volumes that move together wait for each other at every [`Step`], so that
//! all of them arrive or none.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use shoal_protocol::NodeId;
use shoal_protocol::docker_api::{MoveProgress, MoveStage};
use tokio::sync::{Notify, watch};

use super::copy::{Copier, POLL_INTERVAL};
use super::source::{LEAVING_TIMEOUT, record_error};
use super::{Moves, Record, Stage, Ticket, VolumeError, progress};
use crate::{blocking, sync_file_system};
use shoal_containers::driver::volumes::{VolumeSettings, Volumes};

/// Maximum time that a finished copy waits for a task or [`Moves::finish`] to ask for the volume here.
const DEMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// Time after which the final copy is repeated while other volumes of the same tasks are still being copied, so that
/// the other node continues to treat this volume as leaving.
const RECOPY_INTERVAL: Duration = Duration::from_secs(3);

/// Interval between retries while the other node does not respond.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The progress of a move to this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    /// It is being copied while its containers run.
    Copying,
    /// Little is left to copy.
    Copied,
    /// It was copied after its containers had exited.
    Quiesced,
    /// The copy here is complete, and recorded as such.
    Complete,
    /// The other node has handed it over, and takes it back if this one asks for that.
    HandedOver,
    /// This node owns it.
    Owned,
}

/// A volume that is being copied to this node, as other tasks of the daemon see it.
pub(super) struct IncomingMove {
    /// Notified when a task needs the volume here, or a manager asks to finish the move.
    pub(super) wanted: Arc<Notify>,
    progress: watch::Receiver<MoveProgress>,
    step: Step,
}

/// The background job that brings one volume to this node.
pub(super) struct ReceiveJob {
    copier: Copier,
    record: Record,
    wanted: Arc<Notify>,
}

impl Moves {
    /// Starts copying a volume that another node offers. `with` holds the tickets of the volumes that move together
    /// with it. Returns the progress of the whole move. Fails if this node has a volume of that name.
    pub async fn receive_volume(
        self: &Arc<Self>,
        name: &str,
        from: NodeId,
        (ticket, mut with): (Ticket, BTreeSet<Ticket>),
    ) -> Result<watch::Receiver<MoveProgress>, VolumeError> {
        if self
            .volumes(false)
            .await?
            .iter()
            .any(|volume| volume.name == name)
        {
            return Err(VolumeError::Refused(format!(
                "volume {name} already exists on the node, and was left unchanged"
            )));
        }

        with.remove(&ticket);
        let record = Record {
            with,
            ..Record::new(name, from, Stage::Receiving)
        };
        let _clearing = self.clearing.lock().await;
        self.record_incoming(&ticket, &record)?;

        let settings = VolumeSettings::default();
        let path = match self.volumes.create_volume(name, &settings).await {
            Ok(created) => created.path,
            Err(error) => {
                self.discard(&ticket); // otherwise it would block every later move
                return Err(error.into());
            }
        };

        let (job, progress) = self.new_job(ticket, record, path, Step::Copying);
        job.spawn();
        Ok(progress)
    }

    /// Stores the first record of a move to this node, replacing any record that an earlier move left for cleanup.
    fn record_incoming(&self, ticket: &Ticket, record: &Record) -> Result<(), VolumeError> {
        let name = &record.volume;
        let mut state = self.lock();
        let previous = match state.hiding_record(name) {
            None => None,
            Some((previous, old)) if old.stage == Stage::Obsolete => Some(previous.clone()),
            Some(_) => {
                let text = format!("volume {name} is already being moved");
                return Err(VolumeError::Refused(text));
            }
        };

        // Add the new record before deleting the old one. Otherwise the old files would be visible in between.
        state.failed.remove(name);
        state.records.insert(ticket.clone(), record.clone());
        drop(state);

        if let Err(error) = self.store_record(ticket, record.clone()) {
            self.delete_record(ticket)?; // otherwise it would block every later move
            return Err(error.into());
        }
        if let Some(previous) = previous {
            self.delete_record(&previous)?;
        }
        Ok(())
    }

    /// Resumes the move of a volume that a previous daemon had copied completely. The caller must spawn the job.
    pub(super) fn resume(self: &Arc<Self>, ticket: Ticket, record: Record) -> ReceiveJob {
        let step = if record.stage == Stage::Owned {
            Step::Owned
        } else {
            Step::Complete
        };
        self.new_job(ticket, record, PathBuf::new(), step).0
    }

    fn new_job(
        self: &Arc<Self>,
        ticket: Ticket,
        record: Record,
        path: PathBuf,
        step: Step,
    ) -> (ReceiveJob, watch::Receiver<MoveProgress>) {
        let stage = if step == Step::Copying {
            MoveStage::Copying
        } else {
            MoveStage::Finishing
        };
        let wanted = Arc::new(Notify::new());
        let (progress, receiver) = watch::channel(progress(&record.volume, stage));

        let incoming = IncomingMove {
            wanted: wanted.clone(),
            progress: receiver.clone(),
            step,
        };
        self.lock().incoming.insert(ticket.clone(), incoming);

        let copier = Copier {
            moves: self.clone(),
            ticket,
            from: record.other,
            path,
            progress,
        };
        let job = ReceiveJob {
            copier,
            record,
            wanted,
        };
        (job, receiver)
    }

    /// Tells a copied volume's job to complete the move without waiting for a task that needs the volume. Returns the
    /// progress.
    pub fn finish(&self, ticket: &str) -> Result<watch::Receiver<MoveProgress>, VolumeError> {
        let state = self.lock();
        let incoming = state.incoming.get(ticket).ok_or(VolumeError::Unknown)?;
        incoming.wanted.notify_one();
        Ok(incoming.progress.clone())
    }

    /// Tells the node that handed a volume over that this one has it, so that the files there can be removed. Retries
    /// until that node responds or is removed from the cluster. The record in [`Stage::Owned`] makes a restarted daemon
    /// resume this.
    pub(super) fn confirm(self: &Arc<Self>, ticket: Ticket, other: NodeId) {
        let moves = self.clone();
        tokio::spawn(async move {
            let confirm = async {
                while moves.lock().records.contains_key(&ticket) {
                    let confirmed = moves.sources.confirm(other, &ticket).await;
                    if let Err(error) = confirmed.and_then(|()| Ok(moves.delete_record(&ticket)?)) {
                        tracing::debug!(%other, %error, "failed to confirm that a volume arrived; will be retried");
                        tokio::time::sleep(RETRY_INTERVAL).await;
                    }
                }
            };
            moves.shutdown.run_until_cancelled(confirm).await;
        });
    }

    /// Tells the node that offered a volume that it keeps the volume, so that the volume's tasks return there at once.
    /// Gives up after [`LEAVING_TIMEOUT`], since the other node then stops treating the volume as leaving anyway.
    pub(super) fn decline(self: &Arc<Self>, ticket: Ticket, other: NodeId) {
        let moves = self.clone();
        tokio::spawn(async move {
            let decline = async {
                while let Err(VolumeError::Unreachable(_)) =
                    moves.sources.decline(other, &ticket).await
                {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            };
            let _ = moves
                .shutdown
                .run_until_cancelled(tokio::time::timeout(LEAVING_TIMEOUT, decline))
                .await;
        });
    }

    /// Rolls back a move whose source may already have handed the volume over. The copy here is kept until that node
    /// responds. If that node is removed from the cluster instead, this node owns the volume. The record in
    /// [`Stage::Complete`] makes a restarted daemon resume this.
    fn roll_back(self: &Arc<Self>, ticket: Ticket, other: NodeId) {
        let moves = self.clone();
        tokio::spawn(async move {
            let roll_back = async {
                while moves.lock().records.contains_key(&ticket) {
                    match moves.sources.decline(other, &ticket).await {
                        Ok(()) if moves.discard(&ticket) => return,
                        Ok(()) => {}
                        Err(error) => {
                            tracing::debug!(%other, %error, "failed to roll back the move of a volume; will be retried")
                        }
                    }
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            };
            moves.shutdown.run_until_cancelled(roll_back).await;
        });
    }
}

impl ReceiveJob {
    pub(super) fn spawn(self) {
        tokio::spawn(async move {
            let shutdown = self.copier.moves.shutdown.clone();
            let work = async {
                if self.record.stage == Stage::Receiving {
                    self.copy().await?;
                }
                if self.record.stage != Stage::Owned {
                    self.commit_handover().await?;
                }
                self.barrier(Step::Owned).await
            };

            let Some(result) = shutdown.run_until_cancelled(work).await else {
                return;
            };
            self.complete(result);
        });
    }

    /// Copies the volume until this node has all of it and no container can have changed it since.
    async fn copy(&self) -> Result<(), VolumeError> {
        self.copier.seed(&self.record.volume).await?;
        let mut base_copy = self.copier.precopy().await?;

        // This waits for all writes to the file system, including those of other processes, so it is done while the
        // containers are still running. After they exit, only the changed files must be synced, one by one.
        sync(self.copier.path.clone()).await?;
        self.copier.report(MoveStage::Copied);
        self.advance(Step::Copied);

        self.wait_for_demand().await?;
        self.demand_others();
        self.barrier(Step::Copied).await?;

        // The final copy is repeated until the other volumes have had theirs.
        loop {
            base_copy = self.copier.final_copy(base_copy).await?;
            let barrier = self.barrier(Step::Quiesced);
            if let Ok(reached) = tokio::time::timeout(RECOPY_INTERVAL, barrier).await {
                reached?;
                break;
            }
        }

        self.copier.copy_identity().await?;
        Ok(self.store_stage(Stage::Complete)?)
    }

    /// Waits until a task or a manager asks for the volume here.
    async fn wait_for_demand(&self) -> Result<(), VolumeError> {
        while tokio::time::timeout(DEMAND_TIMEOUT, self.wanted.notified())
            .await
            .is_err()
        {
            // One receiver is in `IncomingMove`. A second one is a manager that still waits for other volumes of the
            // same tasks.
            if self.copier.progress.receiver_count() < 2 {
                return Err(VolumeError::Refused(
                    "no task needed the volume on this node in time".to_owned(),
                ));
            }
        }
        Ok(())
    }

    /// Asks for the volumes that move with this one. A task that needs one of them needs all, even if the manager that
    /// directs the move has died.
    fn demand_others(&self) {
        let state = self.copier.moves.lock();
        for other in &self.record.with {
            if let Some(incoming) = state.incoming.get(other) {
                incoming.wanted.notify_one();
            }
        }
    }

    /// Asks the other node to hand the volume over, and retries until that node has responded and this one has recorded
    /// the handover.
    async fn commit_handover(&self) -> Result<(), VolumeError> {
        let Copier { moves, ticket, .. } = &self.copier;

        self.barrier(Step::Complete).await?;
        while !self.is_source_removed() {
            match moves.sources.hand_over(self.record.other, ticket).await {
                Ok(()) => break,
                Err(VolumeError::Unreachable(reason)) => self.wait_to_retry(&reason).await,
                Err(error) => return Err(error),
            }
        }

        self.barrier(Step::HandedOver).await?;
        while !self.is_source_removed() {
            match self.store_stage(Stage::Owned) {
                Ok(()) => break,
                Err(error) => self.wait_to_retry(&record_error(&error).to_string()).await,
            }
        }
        Ok(())
    }

    /// The record is deleted if the other node is removed from the cluster. The copy here then becomes the volume.
    fn is_source_removed(&self) -> bool {
        let Copier { moves, ticket, .. } = &self.copier;
        !moves.lock().records.contains_key(ticket)
    }

    fn store_stage(&self, stage: Stage) -> io::Result<()> {
        let record = Record {
            stage,
            ..self.record.clone()
        };
        self.copier.moves.store_record(&self.copier.ticket, record)
    }

    async fn wait_to_retry(&self, reason: &str) {
        tracing::debug!(
            volume = self.record.volume,
            reason,
            "failed to take ownership of a volume; will be retried"
        );
        tokio::time::sleep(RETRY_INTERVAL).await;
    }

    fn advance(&self, step: Step) {
        let Copier { moves, ticket, .. } = &self.copier;
        if let Some(incoming) = moves.lock().incoming.get_mut(ticket) {
            incoming.step = step;
        }
        moves.changed.send_replace(());
    }

    /// Waits until this volume and all that move with it have reached a step. Fails if one of them does not arrive.
    async fn barrier(&self, step: Step) -> Result<(), VolumeError> {
        let mut changes = self.copier.moves.changed.subscribe();
        self.advance(step);
        tracing::debug!(volume = self.record.volume, ?step, "a move has advanced");

        let started = Instant::now();
        while !self.have_others_reached(step, started)? {
            let _ = tokio::time::timeout(RETRY_INTERVAL, changes.changed()).await;
        }
        Ok(())
    }

    /// Returns whether the volumes that move with this one have reached a step. Fails if one of them never will.
    fn have_others_reached(&self, step: Step, started: Instant) -> Result<bool, VolumeError> {
        let state = self.copier.moves.lock();
        if !state.records.contains_key(&self.copier.ticket) {
            // The source was removed from the cluster, so this volume stays here regardless of the others.
            return Ok(true);
        }

        let mut is_reached = true;
        for other in &self.record.with {
            if let Some(incoming) = state.incoming.get(other) {
                is_reached &= incoming.step >= step;
                continue;
            }

            // Once this node owns the volume, it owns the others too; their records may already be deleted.
            let stage = state.records.get(other).map(|record| record.stage);
            if stage == Some(Stage::Owned) || step == Step::Owned {
                continue;
            }

            // The manager may not have told this node about it yet.
            let may_still_begin =
                stage.is_none() && step == Step::Copied && started.elapsed() < DEMAND_TIMEOUT;
            if !may_still_begin {
                let text =
                    "another volume of the same tasks did not arrive, so this one stays with it";
                return Err(VolumeError::Refused(text.to_owned()));
            }
            is_reached = false;
        }
        Ok(is_reached)
    }

    fn complete(self, result: Result<(), VolumeError>) {
        let Self {
            copier:
                Copier {
                    moves,
                    ticket,
                    progress,
                    ..
                },
            record,
            ..
        } = self;

        match &result {
            Ok(()) => {
                tracing::info!(volume = record.volume, from = %record.other, "volume was moved to this node");
                moves.confirm(ticket.clone(), record.other);
            }
            Err(error) => {
                tracing::warn!(
                    volume = record.volume,
                    from = %record.other,
                    %error,
                    "failed to move a volume to this node"
                );
                let stage = {
                    let mut state = moves.lock();
                    state
                        .failed
                        .insert(record.volume, (Instant::now(), error.to_string()));
                    state.records.get(&ticket).map(|record| record.stage)
                };

                // A complete copy may have been handed over, so it is kept until the source has taken the volume back.
                if stage == Some(Stage::Complete) {
                    moves.roll_back(ticket.clone(), record.other);
                } else if moves.discard(&ticket) {
                    moves.decline(ticket.clone(), record.other);
                }
            }
        }

        moves.lock().incoming.remove(&ticket);
        moves.changed.send_replace(()); // the volumes that move with this one may wait for it
        progress.send_modify(|progress| match result {
            Ok(()) => progress.stage = MoveStage::Moved,
            Err(error) => {
                progress.stage = MoveStage::Failed;
                progress.error = error.to_string();
            }
        });
    }
}

/// Waits until all data written to the volume's file system is on its disk.
pub(super) async fn sync(path: PathBuf) -> Result<(), VolumeError> {
    blocking(move || sync_file_system(&path)).await
}
