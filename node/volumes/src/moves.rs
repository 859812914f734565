//! Moves named volumes from one node to another.
//!
//! The destination copies the volume while its containers run, repeatedly until little is left, and one last time after
//! they have exited. Then it asks the source to hand the volume over. The source records that on its disk, and this
//! record alone decides which node owns the volume: until then the copy is invalid, afterwards the original is. Exactly
//! one node therefore has the complete volume, even if either node crashes at any point. The invalid one is hidden from
//! listings, and no task uses it.
//!
//! Volumes that the same tasks use move together or not at all. The destination asks for them once it has complete
//! copies of all, and owns none before the source has handed over all. If one cannot be handed over, the destination
//! returns the others.
//!
//! This module keeps the records of all moves of a node. [`source`] implements the node that has the volume, and
//! [`destination`] the node that receives it. A backup copies a volume in the same way, within its node: see
//! [`backup`].
//!
//! The destination retries until the source responds, and tasks wait meanwhile. If one of the two is removed from the
//! cluster, the other gets the volume.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use shoal_control::storage::volumes::plan::Plan;
use shoal_fs::write_json_durably;
pub use shoal_images::archive::TarStream;
use shoal_protocol::NodeId;
use shoal_protocol::docker_api::{MoveProgress, MoveStage};
use shoal_protocol::spec::image_volumes::Owner;
use shoal_protocol::spec::image_volumes::keeper;
use shoal_protocol::value::{VOLUME_LIST_BYTES, volume_list_bytes};
use shoal_protocol::volume::Identity;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use shoal_containers::driver::DriverError;
use shoal_containers::driver::volumes::{
    LABEL_ANONYMOUS, VolumeInfo, VolumeRemoval, VolumeSettings, VolumeUser, Volumes,
};

use self::destination::{IncomingMove, ReceiveJob};
use self::source::Offer;
use crate::error::{Context, VolumeError};
use crate::{block_in_place, marker};

mod admission;
mod backup;
mod cleanup;
mod conflicts;
mod copy;
mod destination;
mod restore;
mod seed;
mod source;

pub(crate) use admission::ADMIT_TIMEOUT;
pub use admission::Admission;
pub use copy::Pass;

#[cfg(test)]
mod tests;

/// Directory with the records of moves, below the data directory.
const DIRECTORY: &str = "moves";

/// Maximum time between two listings of the node's volumes. Containers and operators create volumes without notifying
/// this module.
pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// The length of the list of volumes beyond which anonymous ones are left out.
const ANONYMOUS_REPORTED_MAX: usize = 512;

/// The other node in the record of a volume that is restored from an archive, or copied for a backup.
const NO_PEER: NodeId = NodeId(0);

/// Identifier of a move: 32 random hexadecimal digits, known only to the nodes that take part in it.
pub type Ticket = String;

/// Requests to other nodes for the volumes that they offered to this one.
#[async_trait]
pub trait SourceClient: Send + Sync + 'static {
    /// Returns the number of a new copy and the files that changed since the copy numbered `base_copy`. The final
    /// pass fails while a container uses the volume.
    async fn files(
        &self,
        node: NodeId,
        ticket: &str,
        base_copy: u64,
        pass: Pass,
    ) -> Result<(u64, TarStream), VolumeError>;

    /// Asks the node to hand the volume over to this one. Idempotent: once it has succeeded, it always succeeds.
    async fn hand_over(&self, node: NodeId, ticket: &str) -> Result<(), VolumeError>;

    /// Tells the node that this one owns the volume now, so that the files there can be removed.
    async fn confirm(&self, node: NodeId, ticket: &str) -> Result<(), VolumeError>;

    /// Tells the node that this one declines the volume and discards its copy.
    async fn decline(&self, node: NodeId, ticket: &str) -> Result<(), VolumeError>;

    /// Tells the node what this one has of the volume before the first copy, as an encoded snapshot.
    async fn set_base(
        &self,
        node: NodeId,
        ticket: &str,
        snapshot: TarStream,
    ) -> Result<(), VolumeError>;

    /// Returns the identity of the volume, if it has one.
    async fn identity(&self, node: NodeId, ticket: &str) -> Result<Option<Identity>, VolumeError>;

    /// Asks the node whether it currently has a volume.
    async fn has_volume(&self, node: NodeId, name: &str) -> Result<bool, VolumeError>;

    /// Asks the node for one replication cycle of changes for this node's standby copies.
    async fn cycle(&self, node: NodeId, request: TarStream) -> Result<TarStream, VolumeError>;

    /// Asks a standby of this node to run a replication cycle now, and waits until it has committed the cycle.
    async fn flush(&self, node: NodeId) -> Result<(), VolumeError>;
}

/// The record of a move on the disk of one of its two nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    volume: String,
    /// The other node.
    other: NodeId,
    stage: Stage,
    /// The moves of the volumes that come to this node together with this one. Records of version 0.1 have none.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    with: BTreeSet<Ticket>,
    /// True once the files of a volume in [`Stage::Obsolete`] were removed. Files that appear later are new data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_emptied: bool,
}

impl Record {
    fn new(volume: &str, other: NodeId, stage: Stage) -> Self {
        Self {
            volume: volume.to_owned(),
            other,
            stage,
            with: BTreeSet::new(),
            is_emptied: false,
        }
    }
}

/// The stage of a move, which must survive a restart of the daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Stage {
    /// This node is copying the volume. The files so far are useless after a restart.
    #[serde(rename = "Coming")]
    Receiving,
    /// This node has a complete copy. The other node may already have handed the volume over.
    #[serde(rename = "Whole")]
    Complete,
    /// This node owns the volume, but the other node may not know that yet. This record does not hide the volume.
    #[serde(rename = "Taken")]
    Owned,
    /// This node handed the volume over. Its files stay until the other node has confirmed that it owns the volume.
    #[serde(rename = "Given")]
    HandedOver,
    /// This node does not own the volume, and its files here must be removed.
    #[serde(rename = "Gone")]
    Obsolete,
}

/// Volumes as a node reports them: see [`shoal_protocol::value::NodeStatus::volumes`].
pub type ReportedVolumes = BTreeMap<String, Option<NodeId>>;

/// The moves of a node. As [`Volumes`], it lists the node's volumes except those that are being moved or belong to
/// another node.
pub struct Moves {
    pub(crate) me: NodeId,
    pub(crate) directory: PathBuf,
    pub(crate) volumes: Arc<dyn Volumes>,
    pub(crate) sources: Arc<dyn SourceClient>,
    state: Mutex<State>,
    /// Notified when the volumes or the moves have changed.
    pub(crate) changed: watch::Sender<()>,
    /// Held while the files of a moved volume are removed, so that no volume of the same name arrives meanwhile.
    clearing: tokio::sync::Mutex<()>,
    /// Cancelled when the node leaves the cluster or its daemon exits.
    pub(crate) shutdown: CancellationToken,
    /// `None` until this node has received the state from the managers.
    plan: Mutex<Option<Arc<Plan>>>,
}

#[derive(Default)]
struct State {
    records: BTreeMap<Ticket, Record>,
    offers: BTreeMap<Ticket, Offer>,
    incoming: BTreeMap<Ticket, IncomingMove>,
    /// Directories of the finished backup copies that no client has started to read.
    copies: BTreeMap<Ticket, PathBuf>,
    /// The number of containers that are being created with each volume. Volumes without any are absent.
    preparing: BTreeMap<String, usize>,
    /// Moves whose volume is empty here but could not be removed, because exited containers still refer to it.
    emptied: BTreeMap<Ticket, Emptied>,
    /// The volume whose old files are being removed. It is not reused until the removal has finished.
    clearing: Option<String>,
    /// True if a task waits for that removal.
    is_clearing_awaited: bool,
    /// Volumes that have moved to another node, with the time and that node, until their replicated records catch up.
    departed: BTreeMap<String, (Instant, NodeId)>,
    /// Volumes that failed to arrive here, with the time and the reason. Tasks that use them are refused for a while.
    failed: BTreeMap<String, (Instant, String)>,
}

/// What happens to a volume that a move has left empty on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Emptied {
    /// It is removed once no container refers to it.
    Unwanted,
    /// It is about to be reused, so its files are no longer touched.
    Reused,
}

impl State {
    /// Reads the records of a previous daemon. Also returns the moves that its exit interrupted, each with the node
    /// that must be told to keep the volume.
    fn load(directory: &Path) -> io::Result<(Self, Vec<(Ticket, NodeId)>)> {
        let mut state = Self::default();
        let mut interrupted = Vec::new();
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            let extension = path.extension().and_then(|extension| extension.to_str());
            let (Some(ticket), Some("json")) = (path.file_stem(), extension) else {
                continue;
            };

            let ticket = ticket.to_string_lossy().into_owned();
            let json = fs::read(&path).context("read", &path)?;
            let mut record: Record = serde_json::from_slice(&json).context("read", &path)?;

            if record.stage == Stage::Receiving {
                tracing::debug!(
                    volume = record.volume,
                    "discarding a copy that a restart has interrupted"
                );
                if record.other != NO_PEER {
                    interrupted.push((ticket.clone(), record.other));
                }
                let reason = "this node was restarted while the volume was being copied".to_owned();
                state
                    .failed
                    .insert(record.volume.clone(), (Instant::now(), reason));
                record.stage = Stage::Obsolete;
            }

            if record.is_emptied {
                state.emptied.insert(ticket.clone(), Emptied::Unwanted);
            }
            state.records.insert(ticket, record);
        }
        Ok((state, interrupted))
    }

    /// Returns copies of the records that are in one of these stages.
    fn records_in(&self, stages: &[Stage]) -> Vec<(Ticket, Record)> {
        self.records
            .iter()
            .filter(|(_, record)| stages.contains(&record.stage))
            .map(|(ticket, record)| (ticket.clone(), record.clone()))
            .collect()
    }

    /// Returns the record that hides a volume.
    fn hiding_record(&self, volume: &str) -> Option<(&Ticket, &Record)> {
        self.records
            .iter()
            .find(|(_, record)| record.volume == volume && record.stage != Stage::Owned)
    }
}

impl Moves {
    /// Reads the records of a previous daemon and resumes its moves. Removes volumes that were not copied completely.
    pub fn open(
        me: NodeId,
        data_dir: &Path,
        volumes: Arc<dyn Volumes>,
        sources: Arc<dyn SourceClient>,
    ) -> io::Result<Arc<Self>> {
        let directory = data_dir.join(DIRECTORY);
        fs::create_dir_all(&directory).context("create", &directory)?;
        let (state, interrupted) = State::load(&directory)?;
        let unfinished = state.records_in(&[Stage::Complete, Stage::Owned]);

        let moves = Arc::new(Self {
            me,
            directory,
            volumes,
            sources,
            state: Mutex::new(state),
            changed: watch::Sender::new(()),
            clearing: tokio::sync::Mutex::default(),
            shutdown: CancellationToken::new(),
            plan: Mutex::default(),
        });

        // Register all jobs before any starts, because volumes that move together look each other up.
        let resumed: Vec<ReceiveJob> = unfinished
            .into_iter()
            .map(|(ticket, record)| moves.resume(ticket, record))
            .collect();
        for job in resumed {
            job.spawn();
        }

        for (ticket, other) in interrupted {
            moves.decline(ticket, other);
        }
        Ok(moves)
    }

    /// Stops all moves, because the node leaves the cluster or its daemon exits. Their records stay on disk.
    pub fn close(&self) {
        self.shutdown.cancel();
    }

    /// Replaces the plan, which holds what the replicated state says about volumes.
    pub fn set_plan(&self, plan: Plan) {
        *self.plan.lock() = Some(Arc::new(plan));
        self.refresh();
    }

    pub(crate) fn plan(&self) -> Option<Arc<Plan>> {
        self.plan.lock().clone()
    }

    /// Returns true if a volume may hold the data of an existing service, so that pruning must not remove it. Until
    /// this node has received the state from the managers, that is true of every volume.
    pub fn is_needed(&self, volume: &str) -> bool {
        self.plan().is_none_or(|plan| plan.is_needed(volume))
    }

    /// Returns the volumes of an image that have a record or are being moved. A task must be admitted to them, although
    /// its spec does not name them.
    pub fn guarded_image_volumes(&self, owner: &Owner) -> BTreeSet<String> {
        let mut names: BTreeSet<String> = BTreeSet::new();
        if let Some(plan) = self.plan() {
            names.extend(plan.records.keys().cloned());
        }

        let state = self.lock();
        names.extend(state.records.values().map(|record| record.volume.clone()));
        names.extend(state.offers.values().map(|offer| offer.volume.clone()));
        names.extend(state.failed.keys().cloned());
        names.retain(|name| owner.has(name));
        names
    }

    /// Returns the directory of a volume, hidden or not.
    pub(crate) async fn path_of(&self, name: &str) -> Result<Option<PathBuf>, VolumeError> {
        let mut volumes = self.volumes.volumes(false).await?.into_iter();
        Ok(volumes
            .find(|volume| volume.name == name)
            .map(|volume| volume.path))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Schedules another listing of the node's volumes. Call this after starting a container, since that creates any
    /// volumes that it lacks.
    pub fn refresh(&self) {
        self.changed.send_replace(());
    }

    /// Returns a receiver of the node's volumes, each with the node to which it is moving, if any. The value never
    /// changes if `moves` is `None`.
    ///
    /// The initial value is what the node had reported before a restart. Otherwise a task could start elsewhere without
    /// its data before the volumes are listed, as an engine may be slow to start.
    pub fn watch(
        moves: Option<&Arc<Self>>,
        reported: ReportedVolumes,
    ) -> watch::Receiver<ReportedVolumes> {
        let (sender, receiver) = watch::channel(reported);
        let Some(moves) = moves.cloned() else {
            return receiver;
        };

        tokio::spawn(async move {
            // Cleanup runs concurrently, because it may be slow and tasks may be waiting for the report to the
            // managers.
            let work = async { tokio::join!(moves.keep_reporting(&sender), moves.keep_sweeping()) };
            moves.shutdown.run_until_cancelled(work).await;
        });
        receiver
    }

    async fn keep_reporting(&self, sender: &watch::Sender<ReportedVolumes>) {
        let mut changes = self.changed.subscribe();
        loop {
            match self.volumes(false).await {
                Ok(volumes) => {
                    let volumes = self.with_destinations(volumes);
                    sender.send_if_modified(|current| {
                        std::mem::replace(current, volumes.clone()) != volumes
                    });
                }
                Err(error) => tracing::debug!(%error, "failed to list the volumes of this node"),
            }

            let _ = tokio::time::timeout(self.next_refresh(), changes.changed()).await;
        }
    }

    async fn keep_sweeping(&self) {
        let mut changes = self.changed.subscribe();
        loop {
            self.sweep().await;
            let _ = tokio::time::timeout(REFRESH_INTERVAL, changes.changed()).await;
        }
    }

    /// Returns the time until the next listing. It is due when a volume stops counting as leaving, and after
    /// [`REFRESH_INTERVAL`] at the latest.
    fn next_refresh(&self) -> Duration {
        let state = self.lock();
        let now = Instant::now();
        let soonest = state
            .offers
            .values()
            .filter_map(|offer| offer.leaving_time_left(now))
            .min();
        soonest
            .unwrap_or(REFRESH_INTERVAL)
            .clamp(Duration::from_millis(100), REFRESH_INTERVAL)
    }

    fn with_destinations(&self, mut volumes: Vec<VolumeInfo>) -> ReportedVolumes {
        let plan = self.plan();
        let mut state = self.lock();
        let now = Instant::now();

        // A volume that has left is reported until its replicated record has caught up.
        state.departed.retain(|name, (since, _)| {
            let is_back = volumes.iter().any(|volume| volume.name == *name);
            !is_back
                && plan
                    .as_ref()
                    .is_some_and(|plan| plan.is_departure_news(name, now - *since))
        });
        let departed = state
            .departed
            .iter()
            .map(|(name, (_, to))| (name.clone(), Some(*to)));

        let mut leaving: BTreeMap<&str, NodeId> = BTreeMap::new();
        for offer in state.offers.values() {
            if offer.leaving_time_left(now).is_some() {
                leaving.insert(&offer.volume, offer.to);
            }
        }

        // A volume that was handed over counts until the other node has confirmed that it owns it. Otherwise there
        // would be a moment at which no node has it, and a task could start anywhere with an empty one.
        let handed_over = state
            .records
            .values()
            .filter(|record| record.stage == Stage::HandedOver)
            .map(|record| (record.volume.clone(), Some(record.other)));

        // A volume with mount options has its files on a server, so it does not tie its tasks to a node.
        volumes.retain(|volume| volume.settings.options.is_empty());
        // No later task looks for an anonymous volume, so those must not fill the list. Nor must leftovers push out
        // the volumes of services.
        volumes.sort_by_cached_key(|volume| {
            let is_used = keeper(&volume.name).is_some()
                || plan
                    .as_ref()
                    .is_some_and(|plan| plan.is_needed(&volume.name));
            (
                volume.settings.labels.contains_key(LABEL_ANONYMOUS),
                !is_used,
            )
        });
        let named =
            volumes.partition_point(|volume| !volume.settings.labels.contains_key(LABEL_ANONYMOUS));
        volumes.truncate(named.max(ANONYMOUS_REPORTED_MAX));

        let mut reported: ReportedVolumes = handed_over.chain(departed).collect();
        let mut bytes = volume_list_bytes(reported.keys());
        for volume in volumes {
            if bytes < VOLUME_LIST_BYTES && !reported.contains_key(&volume.name) {
                bytes += volume_list_bytes([&volume.name]);
                let destination = leaving.get(volume.name.as_str()).copied();
                reported.insert(volume.name, destination);
            }
        }
        reported
    }

    /// Ends the moves between this node and nodes that were removed from the cluster. Volumes that were handed over to
    /// such a node belong to this one again, and so do volumes from such a node that were copied completely.
    pub fn handle_removed_nodes(&self, gone: &BTreeSet<NodeId>) {
        let mut ended = {
            let mut state = self.lock();
            state.offers.retain(|_, offer| !gone.contains(&offer.to));
            state.records_in(&[Stage::HandedOver, Stage::Complete, Stage::Owned])
        };
        ended.retain(|(_, record)| gone.contains(&record.other));

        for (ticket, record) in ended {
            tracing::debug!(
                volume = record.volume,
                other = %record.other,
                "keeping a volume, as the other node of its move was removed"
            );
            if let Err(error) = self.delete_record(&ticket) {
                tracing::error!(%error, "failed to record the end of a volume's move");
            }
        }
    }

    /// Records the stage of a move: durably on disk first, then in memory.
    fn store_record(&self, ticket: &Ticket, record: Record) -> io::Result<()> {
        let path = self.directory.join(format!("{ticket}.json"));
        block_in_place(|| write_json_durably(&path, &record)).context("write", &path)?;
        self.lock().records.insert(ticket.clone(), record);
        self.changed.send_replace(());
        Ok(())
    }

    /// Deletes the record of a move, so that its volume becomes an ordinary volume of this node.
    fn delete_record(&self, ticket: &str) -> io::Result<()> {
        match fs::remove_file(self.directory.join(format!("{ticket}.json"))) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(error).context("remove a record in", &self.directory);
            }
            _ => {}
        }
        block_in_place(|| fs::File::open(&self.directory)?.sync_all())
            .context("sync", &self.directory)?;

        let mut state = self.lock();
        state.records.remove(ticket);
        state.emptied.remove(ticket);
        drop(state);
        self.changed.send_replace(());
        Ok(())
    }

    /// Marks an incomplete copy for removal. Returns false if that could not be recorded. If the record is still in
    /// [`Stage::Receiving`], this also works on a full disk: a restarted daemon removes such a copy anyway.
    fn discard(&self, ticket: &Ticket) -> bool {
        let Some(record) = self.lock().records.get(ticket).cloned() else {
            return true;
        };
        let obsolete = Record {
            stage: Stage::Obsolete,
            ..record
        };

        match self.store_record(ticket, obsolete.clone()) {
            Ok(()) => true,
            Err(_) if record.stage == Stage::Receiving => {
                self.lock().records.insert(ticket.clone(), obsolete);
                self.changed.send_replace(());
                true
            }
            Err(error) => {
                tracing::error!(volume = obsolete.volume, %error, "failed to record that a volume did not arrive");
                false
            }
        }
    }

    /// Returns the names of the volumes that a move or a backup hides. They do not count as volumes of this node.
    pub(crate) fn hidden(&self) -> BTreeSet<String> {
        let state = self.lock();
        let hidden = state
            .records
            .values()
            .filter(|record| record.stage != Stage::Owned);
        hidden.map(|record| record.volume.clone()).collect()
    }
}

#[async_trait]
impl Volumes for Moves {
    async fn volumes(&self, sizes: bool) -> Result<Vec<VolumeInfo>, DriverError> {
        // Leftovers of a move may be listed just before their record is deleted, so check both before and after.
        let mut hidden = self.hidden();
        let mut volumes = self.volumes.volumes(sizes).await?;
        hidden.extend(self.hidden());
        volumes.retain(|volume| {
            !hidden.contains(&volume.name) && marker::original_of(volume).is_none()
        });
        Ok(volumes)
    }

    async fn create_volume(
        &self,
        name: &str,
        settings: &VolumeSettings,
    ) -> Result<VolumeInfo, DriverError> {
        self.reuse_emptied(&[name.to_owned()].into());
        if self.hidden().contains(name) {
            return Err(DriverError::Refused(format!(
                "volume {name} is being moved"
            )));
        }

        let created = self.volumes.create_volume(name, settings).await;
        self.changed.send_replace(());
        created
    }

    async fn remove_volume(&self, name: &str) -> Result<VolumeRemoval, DriverError> {
        if self.hidden().contains(name) {
            return Ok(VolumeRemoval::Missing);
        }
        let removed = self.volumes.remove_volume(name).await;
        self.changed.send_replace(());
        removed
    }

    async fn volume_users(&self) -> Result<Vec<VolumeUser>, DriverError> {
        self.volumes.volume_users().await
    }
}

fn progress(volume: &str, stage: MoveStage) -> MoveProgress {
    MoveProgress {
        volume: volume.to_owned(),
        stage,
        ..MoveProgress::default()
    }
}
