//! Keeps standby copies of volumes, and promotes them. [`shoal_control::volumes::plan`] decides what is due.
//!
//! A copy is a hidden volume of the standby node, which asks the primary for a round of changes after each interval.
//!
//! | module | subject |
//! | --- | --- |
//! | `marker` | the identity of a volume and the state of a copy, on the disk |
//! | `worker` | runs the steps of the plan, and reports what the node has |
//! | `sender`, `freezer` | a round at the primary |
//! | `receiver`, `journal`, `space` | a round at the standby |
//! | `frames` | a round between the two |
//! | `promotion` | turns copies into volumes, and sets volumes aside |
//! | `mounts` | admits tasks to volumes and copies |
//! | `seed` | saves a move or a first round from sending what a node has already |

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use shoal_control::volumes::plan::Plan;
use shoal_protocol::spec::mount::COPY_SUFFIX;
use shoal_protocol::volume::StandbyCopy;

use super::{MoveError, Moves};
use shoal_containers::driver::volumes::VolumeInfo;

mod frames;
pub mod freezer;
mod journal;
pub(super) mod marker;
mod mounts;
mod promotion;
mod receiver;
mod seed;
mod sender;
mod space;
#[cfg(test)]
mod tests;
mod worker;

/// Label of the hidden volume that holds a copy. Its value is the name of the original.
pub(super) const LABEL_COPY: &str = "shoal.standby-copy";

/// The state of a node's standby copies that is not on its disk.
#[derive(Default)]
pub(super) struct Standby {
    /// `None` until this node has heard from the managers.
    plan: Mutex<Option<Arc<Plan>>>,
    /// By volume, what its standby has. Locked during a round.
    bases: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<sender::Bases>>>>,
    /// By volume, the reason why its last step failed.
    errors: Mutex<BTreeMap<String, String>>,
    /// Held while several markers change together, and while all are read.
    markers: tokio::sync::Mutex<()>,
    /// Held while containers are frozen.
    freeze: tokio::sync::Mutex<()>,
}

impl Moves {
    /// Replaces the plan for standby copies.
    pub fn set_standby_plan(&self, plan: &Plan) {
        let is_sent = |name: &String| {
            plan.records
                .get(name)
                .is_some_and(|record| record.primary == self.me)
        };
        self.standby.bases.lock().retain(|name, _| is_sent(name));
        *self.standby.plan.lock() = Some(Arc::new(plan.clone()));
        self.refresh();
    }

    /// Returns true if a volume may hold the data of an existing service, so that no pruning removes it.
    pub fn is_needed(&self, volume: &str) -> bool {
        self.standby_plan()
            .is_some_and(|plan| plan.is_needed(volume))
    }

    /// Waits for the end of a freeze in progress, during which no program can be started in a container.
    pub async fn wait_for_thaw(&self) {
        drop(self.standby.freeze.lock().await);
    }

    /// Lists the whole copies of this node, each under the name with which it is mounted.
    pub async fn standby_copies(
        &self,
        sizes: bool,
    ) -> Result<Vec<(VolumeInfo, StandbyCopy)>, MoveError> {
        let volumes = self.volumes.volumes(false).await?;
        let describe = move |volume: VolumeInfo| {
            let name = format!("{}{COPY_SUFFIX}", original_of(&volume)?);
            let copy = marker::read(&volume.path).ok()?.copy?;
            let volume = VolumeInfo { name, ..volume };
            Some((
                if sizes {
                    volume.clone().measured().unwrap_or(volume)
                } else {
                    volume
                },
                copy,
            ))
        };
        blocking(move || Ok(volumes.into_iter().filter_map(describe).collect())).await
    }

    pub(super) fn standby_plan(&self) -> Option<Arc<Plan>> {
        self.standby.plan.lock().clone()
    }

    /// Returns the directory of a volume, hidden or not.
    async fn path_of(&self, name: &str) -> Result<Option<PathBuf>, MoveError> {
        Ok(self
            .volumes
            .volumes(false)
            .await?
            .into_iter()
            .find(|volume| volume.name == name)
            .map(|volume| volume.path))
    }
}

/// Returns the name of the hidden volume that holds the copy of a volume, whose own name may be of the greatest length.
pub fn copy_name(name: &str) -> String {
    format!("standby-{}", hex::encode(&Sha256::digest(name)[..16]))
}

/// Returns the name of the original if a volume holds a standby copy.
pub(super) fn original_of(volume: &VolumeInfo) -> Option<&String> {
    volume
        .settings
        .labels
        .get(LABEL_COPY)
        .filter(|name| volume.name == copy_name(name))
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, MoveError> {
    Ok(tokio::task::spawn_blocking(work)
        .await
        .map_err(io::Error::other)??)
}
