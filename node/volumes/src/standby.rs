//! Keeps standby copies of volumes, and promotes them. [`shoal_control::storage::volumes::plan`] decides what is due.
//!
//! A copy is a hidden volume on the standby node, which asks the primary for the latest changes after each interval.
//! One such update is a *replication cycle*, called `round` in stored data and on the wire.
//!
//! | module | subject |
//! | --- | --- |
//! | `worker`, `inventory` | runs the steps of the plan, and reports what the node has |
//! | `sender`, `freezer` | the primary's side of a cycle |
//! | `receiver`, `journal` | the standby's side of a cycle |
//! | `frames` | the wire format of a cycle |
//! | `replication` | when the standby fetches, applies and verifies cycles |
//! | `promotion` | turns copies into volumes, and sets volumes aside |
//! | `mounts` | admits tasks to volumes and copies |
//! | `fence`, `watchdog` | stops the writers of a primary whose lease has expired |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::Mutex;
use shoal_containers::driver::DriverError;
use shoal_containers::driver::volumes::{
    VolumeInfo, VolumeRemoval, VolumeSettings, VolumeUser, Volumes,
};
use shoal_protocol::docker_api::PauseEstimate;
use shoal_protocol::spec::mount::COPY_SUFFIX;
use shoal_protocol::volume::{Fence, Identity, Recall};

pub use self::inventory::Reported;
use crate::delta::{self, ChangeLogs, HostMappings, Shadows};
use crate::error::VolumeError;
use crate::moves::Moves;
use crate::space::Shortage;
use crate::{blocking, marker};

mod fence;
mod frames;
pub mod freezer;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod inventory;
mod journal;
mod mounts;
mod promotion;
mod receiver;
mod replication;
mod sender;
#[cfg(test)]
mod tests;
pub mod watchdog;
mod worker;

/// The standby copies of a node, and its role as a primary. As [`Volumes`], it can also remove a copy by name.
pub struct Standby {
    moves: Arc<Moves>,
    /// What the standby of each volume has.
    sent: Mutex<BTreeMap<String, (Identity, sender::SharedHistory)>>,
    change_logs: ChangeLogs,
    host_mappings: HostMappings,
    /// The groups of volumes that this node replicates.
    replications: Mutex<Vec<replication::Trigger>>,
    findings: Mutex<Findings>,
    fence: fence::Fencing,
    /// Held while several markers change together, and while all are read.
    markers: tokio::sync::Mutex<()>,
    /// Held while containers are frozen.
    freeze: tokio::sync::Mutex<()>,
}

/// What a node reports about volumes apart from the state of its disk, keyed by volume name.
#[derive(Default)]
struct Findings {
    /// The reason why the last step failed.
    errors: BTreeMap<String, String>,
    /// The copies whose committed cycles are only waiting for a reader to finish.
    held_by_reader: BTreeSet<String>,
    /// The reason why this node could not start a service of the volume.
    obstacles: BTreeMap<String, String>,
    /// The copies that did not fit on the disk. They stay listed after another node has become their standby.
    oversized: BTreeMap<String, Shortage>,
    /// See [`shoal_control::storage::volumes::plan::Inventory::caught_up`].
    caught_up: BTreeMap<String, Identity>,
    /// The lease terms that the watchdog has received.
    fences: BTreeMap<String, Fence>,
    recalls: BTreeMap<String, Recall>,
}

impl Standby {
    /// Thaws the containers that a previous daemon left frozen. Nothing else happens before [`Standby::watch`].
    pub fn open(moves: Arc<Moves>) -> Arc<Self> {
        freezer::thaw_listed(&moves.directory);
        Arc::new(Self {
            moves,
            sent: Mutex::default(),
            change_logs: ChangeLogs::default(),
            host_mappings: HostMappings::default(),
            replications: Mutex::default(),
            findings: Mutex::default(),
            fence: fence::Fencing::default(),
            markers: tokio::sync::Mutex::default(),
            freeze: tokio::sync::Mutex::default(),
        })
    }

    /// Returns the moves of the same node.
    pub fn moves(&self) -> &Arc<Moves> {
        &self.moves
    }

    /// Replaces the reasons why this node could not start the services of its copies, by volume.
    pub fn set_obstacles(&self, obstacles: BTreeMap<String, String>) {
        let mut findings = self.findings.lock();
        if findings.obstacles != obstacles {
            tracing::info!(
                ?obstacles,
                "checked whether this standby could start its services"
            );
            findings.obstacles = obstacles;
            self.moves.refresh();
        }
    }

    /// Waits for the end of a freeze in progress, during which no process can be started in a container.
    pub async fn wait_for_thaw(&self) {
        drop(self.freeze.lock().await);
    }

    /// Estimates how long the large files of a volume would keep its writers frozen in each replication cycle.
    pub async fn estimate_pause(&self, name: &str) -> Result<PauseEstimate, VolumeError> {
        let data = self.moves.find(name).await?.path;
        blocking(move || match Shadows::new(marker::home(&data)?) {
            Some(_) => Ok(PauseEstimate::default()),
            None => delta::estimate_pause(&data),
        })
        .await
    }
}

#[async_trait]
impl Volumes for Standby {
    async fn volumes(&self, sizes: bool) -> Result<Vec<VolumeInfo>, DriverError> {
        self.moves.volumes(sizes).await
    }

    async fn create_volume(
        &self,
        name: &str,
        settings: &VolumeSettings,
    ) -> Result<VolumeInfo, DriverError> {
        self.moves.create_volume(name, settings).await
    }

    async fn remove_volume(&self, name: &str) -> Result<VolumeRemoval, DriverError> {
        let Some(original) = name.strip_suffix(COPY_SUFFIX) else {
            return self.moves.remove_volume(name).await;
        };
        let removed = self.invalidate_copy(original).await;
        self.moves.refresh();
        removed.map_err(|error| DriverError::Refused(error.to_string()))
    }

    async fn volume_users(&self) -> Result<Vec<VolumeUser>, DriverError> {
        self.moves.volume_users().await
    }
}
