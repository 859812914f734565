//! The destination of a move: copies a volume from the node that offers it, and asks that node to hand it over.
//!
//! Each volume has a job of its own. Those of volumes that move together wait for each other at every [`Step`], so that
//! all of them arrive or none.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::fs::{CWD, Mode, OFlags, openat, syncfs};
use shoal_protocol::NodeId;
use shoal_protocol::docker_api::MoveProgress;
use tokio::sync::{Notify, watch};

use super::copying::{ASK_INTERVAL, Copying};
use super::source::{LEAVING_MAX, unwritten};
use super::{MoveError, Moves, Record, Stage, Ticket, progress};
use crate::driver::volumes::{VolumeSettings, Volumes};

/// Longest time that a finished copy waits until a task or [`Moves::finish`] asks for the volume here.
const WANTED_MAX: Duration = Duration::from_secs(60);

/// Time after which the last copy is repeated while other volumes of the same tasks are still being copied, so that the
/// other node goes on to treat this one as leaving.
const COPY_AGAIN_INTERVAL: Duration = Duration::from_secs(3);

/// Pause before the other node is asked again if it does not answer.
const ASK_AGAIN_INTERVAL: Duration = Duration::from_secs(1);

/// How far a volume is on its way to this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    /// It is being copied while its containers run.
    Copying,
    /// Little is left to copy.
    Copied,
    /// It was copied after its containers had ended.
    Still,
    /// The copy here is complete, and recorded as such.
    Whole,
    /// The other node has handed it over, and takes it back if this one asks for that.
    Given,
    /// It is this node's.
    Taken,
}

/// A volume that is being copied to this node, as other tasks of the daemon see it.
pub(super) struct Coming {
    /// Notified when a task needs the volume here, or a manager asks to finish the move.
    pub(super) wanted: Arc<Notify>,
    progress: watch::Receiver<MoveProgress>,
    step: Step,
}

/// The background job that brings one volume to this node.
pub(super) struct Taking {
    copying: Copying,
    record: Record,
    wanted: Arc<Notify>,
}

impl Moves {
    /// Starts to copy a volume that another node offers. `with` has the tickets of the volumes that move together with
    /// it. Returns the progress of the whole move. Fails if this node has a volume of that name.
    pub async fn receive_volume(
        self: &Arc<Self>,
        name: &str,
        from: NodeId,
        (ticket, mut with): (Ticket, BTreeSet<Ticket>),
    ) -> Result<watch::Receiver<MoveProgress>, MoveError> {
        if self.volumes(false).await?.iter().any(|volume| volume.name == name) {
            return Err(MoveError::Failed(format!("the node has a volume {name} already, which stays as it is")));
        }
        with.remove(&ticket);
        let record = Record { with, ..Record::new(name, from, Stage::Coming) };
        let _clearing = self.clearing.lock().await;
        let former = {
            let mut state = self.lock();
            let former = state.record_of(name).map(|(ticket, record)| (ticket.clone(), record.stage));
            if let Some((_, stage)) = &former
                && *stage != Stage::Gone
            {
                return Err(MoveError::Failed(format!("volume {name} is being moved already")));
            }
            state.missed.remove(name);
            // The new record comes before the old one is deleted below. Otherwise the old files would be visible in
            // between.
            state.records.insert(ticket.clone(), record.clone());
            former
        };
        if let Err(error) = self.store_record(&ticket, record.clone()) {
            self.forget(&ticket)?; // or every later move would find this one in its way
            return Err(MoveError::Failed(format!("{}: {error}", self.directory.display())));
        }
        if let Some((former, _)) = former {
            self.forget(&former)?;
        }
        let path = match self.volumes.create_volume(name, &VolumeSettings::default()).await {
            Ok(created) => created.path,
            Err(error) => {
                self.discard(&ticket); // or it would be in the way, too
                return Err(error.into());
            }
        };
        let (taking, progress) = self.taking(ticket, record, path, Step::Copying);
        taking.spawn();
        Ok(progress)
    }

    /// Continues the move of a volume that an earlier daemon had copied completely. The job has to be spawned.
    pub(super) fn resume(self: &Arc<Self>, ticket: Ticket, record: Record) -> Taking {
        let step = if record.stage == Stage::Taken { Step::Taken } else { Step::Whole };
        self.taking(ticket, record, PathBuf::new(), step).0
    }

    fn taking(
        self: &Arc<Self>,
        ticket: Ticket,
        record: Record,
        path: PathBuf,
        step: Step,
    ) -> (Taking, watch::Receiver<MoveProgress>) {
        let stage = if step == Step::Copying { "copying" } else { "finishing" };
        let wanted = Arc::new(Notify::new());
        let (progress, receiver) = watch::channel(progress(&record.volume, stage));
        let coming = Coming { wanted: wanted.clone(), progress: receiver.clone(), step };
        self.lock().coming.insert(ticket.clone(), coming);
        let copying = Copying { moves: self.clone(), ticket, from: record.other, path, progress };
        (Taking { copying, record, wanted }, receiver)
    }

    /// Tells a copied volume's job to complete the move without waiting for a task that needs the volume. Returns the
    /// progress.
    pub fn finish(&self, ticket: &str) -> Result<watch::Receiver<MoveProgress>, MoveError> {
        let state = self.lock();
        let coming = state.coming.get(ticket).ok_or(MoveError::Unknown)?;
        coming.wanted.notify_one();
        Ok(coming.progress.clone())
    }

    /// Tells the node that gave a volume away that this one has it, so that the files there can be removed. Retries
    /// until that node has answered or was removed from the cluster. The record in [`Stage::Taken`] has a restarted
    /// daemon continue.
    pub(super) fn confirm(self: &Arc<Self>, ticket: Ticket, other: NodeId) {
        let moves = self.clone();
        tokio::spawn(async move {
            let confirm = async {
                while moves.lock().records.contains_key(&ticket) {
                    let confirmed = moves.sources.confirm(other, &ticket).await;
                    if let Err(error) = confirmed.and_then(|()| Ok(moves.forget(&ticket)?)) {
                        tracing::debug!(%other, %error, "failed to confirm that a volume arrived; will be retried");
                        tokio::time::sleep(ASK_AGAIN_INTERVAL).await;
                    }
                }
            };
            moves.ended.run_until_cancelled(confirm).await;
        });
    }

    /// Tells the node that offered a volume that it keeps the volume, so that the volume's tasks return there at once.
    /// Gives up after [`LEAVING_MAX`], since the other node then stops to treat the volume as leaving by itself.
    pub(super) fn decline(self: &Arc<Self>, ticket: Ticket, other: NodeId) {
        let moves = self.clone();
        tokio::spawn(async move {
            let decline = async {
                while let Err(MoveError::Unreachable(_)) = moves.sources.decline(other, &ticket).await {
                    tokio::time::sleep(ASK_INTERVAL).await;
                }
            };
            let _ = moves.ended.run_until_cancelled(tokio::time::timeout(LEAVING_MAX, decline)).await;
        });
    }

    /// Returns a volume that the other node may have handed over already. The copy here is kept until that node has
    /// answered, or was removed from the cluster: then the volume is this node's. The record in [`Stage::Whole`] has a
    /// restarted daemon continue.
    fn give_back(self: &Arc<Self>, ticket: Ticket, other: NodeId) {
        let moves = self.clone();
        tokio::spawn(async move {
            let give_back = async {
                while moves.lock().records.contains_key(&ticket) {
                    match moves.sources.decline(other, &ticket).await {
                        Ok(()) if moves.discard(&ticket) => return,
                        Ok(()) => {}
                        Err(error) => tracing::debug!(%other, %error, "failed to return a volume; will be retried"),
                    }
                    tokio::time::sleep(ASK_AGAIN_INTERVAL).await;
                }
            };
            moves.ended.run_until_cancelled(give_back).await;
        });
    }
}

impl Taking {
    pub(super) fn spawn(self) {
        tokio::spawn(async move {
            let ended = self.copying.moves.ended.clone();
            let work = async {
                if self.record.stage == Stage::Coming {
                    self.copy().await?;
                }
                if self.record.stage != Stage::Taken {
                    self.settle().await?;
                }
                self.reach(Step::Taken).await
            };
            let Some(result) = ended.run_until_cancelled(work).await else { return };
            self.end(result);
        });
    }

    /// Copies the volume until this node has all of it and no container can have changed it since.
    async fn copy(&self) -> Result<(), MoveError> {
        let Copying { moves, ticket, path, progress, .. } = &self.copying;
        let mut have = self.copying.copy_in_use().await?;
        // This waits for all writes to the file system, also those of other programs. So it is done while the
        // containers still run. After their end only the changed files have to be synced, one by one.
        sync(path.clone()).await?;
        self.copying.report("copied");
        self.advance(Step::Copied);
        while tokio::time::timeout(WANTED_MAX, self.wanted.notified()).await.is_err() {
            // Besides the record of the move, the manager listens that still waits for other volumes of the same tasks.
            if progress.receiver_count() < 2 {
                return Err(MoveError::Failed("no task needed the volume on this node in time".to_owned()));
            }
        }
        // Who needs one of the volumes needs all, even if the manager that directs the move has died.
        {
            let state = moves.lock();
            let others = self.record.with.iter().filter_map(|other| state.coming.get(other));
            others.for_each(|other| other.wanted.notify_one());
        }
        self.reach(Step::Copied).await?;
        loop {
            have = self.copying.copy_rest(have, true).await?;
            if let Ok(reached) = tokio::time::timeout(COPY_AGAIN_INTERVAL, self.reach(Step::Still)).await {
                reached?;
                break;
            }
        }
        Ok(moves.store_record(ticket, Record { stage: Stage::Whole, ..self.record.clone() })?)
    }

    /// Asks the other node to hand the volume over, and retries until that node has answered and this one has recorded
    /// it.
    async fn settle(&self) -> Result<(), MoveError> {
        let Copying { moves, ticket, .. } = &self.copying;
        self.reach(Step::Whole).await?;
        // `part_from` deletes the record if the other node is removed from the cluster: the copy here is the volume
        // then.
        let is_mine_anyway = || !moves.lock().records.contains_key(ticket);
        while !is_mine_anyway() {
            match moves.sources.give(self.record.other, ticket).await {
                Ok(()) => break,
                Err(MoveError::Unreachable(reason)) => self.try_again(&reason).await,
                Err(error) => return Err(error),
            }
        }
        self.reach(Step::Given).await?;
        while !is_mine_anyway() {
            match moves.store_record(ticket, Record { stage: Stage::Taken, ..self.record.clone() }) {
                Ok(()) => break,
                Err(error) => self.try_again(&unwritten(&error).to_string()).await,
            }
        }
        Ok(())
    }

    async fn try_again(&self, reason: &str) {
        tracing::debug!(volume = self.record.volume, reason, "failed to take a volume over; will be retried");
        tokio::time::sleep(ASK_AGAIN_INTERVAL).await;
    }

    fn advance(&self, step: Step) {
        let Copying { moves, ticket, .. } = &self.copying;
        if let Some(coming) = moves.lock().coming.get_mut(ticket) {
            coming.step = step;
        }
        moves.changed.send_replace(());
    }

    /// Waits until this volume and all that move with it have reached a step. Fails if one of them does not arrive.
    async fn reach(&self, step: Step) -> Result<(), MoveError> {
        let Copying { moves, ticket, .. } = &self.copying;
        let mut changes = moves.changed.subscribe();
        self.advance(step);
        let began = Instant::now();
        loop {
            let mut is_reached = true;
            {
                let state = moves.lock();
                for other in self.record.with.iter().filter(|_| state.records.contains_key(ticket)) {
                    match (state.coming.get(other), state.records.get(other).map(|record| record.stage)) {
                        (Some(coming), _) => is_reached &= coming.step >= step,
                        (None, Some(Stage::Taken)) => {}
                        // Once this volume is taken, so are the others, or they were before.
                        (None, _) if step == Step::Taken => {}
                        // The manager may not have told this node of it yet.
                        (None, None) if step == Step::Copied && began.elapsed() < WANTED_MAX => is_reached = false,
                        (None, _) => {
                            let text = "another volume of the same tasks did not arrive, so this one stays with it";
                            return Err(MoveError::Failed(text.to_owned()));
                        }
                    }
                }
            }
            if is_reached {
                return Ok(());
            }
            let _ = tokio::time::timeout(ASK_AGAIN_INTERVAL, changes.changed()).await;
        }
    }

    fn end(self, result: Result<(), MoveError>) {
        let Self { copying: Copying { moves, ticket, progress, .. }, record, .. } = self;
        match &result {
            Ok(()) => {
                tracing::info!(volume = record.volume, from = %record.other, "volume was moved to this node");
                moves.confirm(ticket.clone(), record.other);
            }
            Err(error) => {
                tracing::warn!(volume = record.volume, from = %record.other, %error, "failed to move a volume to this node");
                let stage = {
                    let mut state = moves.lock();
                    state.missed.insert(record.volume, (Instant::now(), error.to_string()));
                    state.records.get(&ticket).map(|record| record.stage)
                };
                if stage == Some(Stage::Whole) {
                    moves.give_back(ticket.clone(), record.other);
                } else if moves.discard(&ticket) {
                    moves.decline(ticket.clone(), record.other);
                }
            }
        }
        moves.lock().coming.remove(&ticket);
        moves.changed.send_replace(()); // the volumes that move with this one may wait for it
        progress.send_modify(|progress| match result {
            Ok(()) => "moved".clone_into(&mut progress.stage),
            Err(error) => {
                "failed".clone_into(&mut progress.stage);
                progress.error = error.to_string();
            }
        });
    }
}

/// Waits until all data written to the volume's file system is on its disk.
pub(super) async fn sync(path: PathBuf) -> Result<(), MoveError> {
    let sync = move || {
        let directory =
            openat(CWD, Path::new(&path), OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        Ok::<_, io::Error>(syncfs(directory)?)
    };
    Ok(tokio::task::spawn_blocking(sync).await.map_err(io::Error::other)??)
}
