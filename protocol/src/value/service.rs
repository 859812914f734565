//! A service as the catalog stores it, and the progress of its update.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::{Rebalance, Runs};
use crate::object::Sealed;
use crate::spec::PortConfig;
use crate::time::WallTime;

/// A service: the spec that its user wrote, and the data that belongs to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceObject {
    /// Index of the last write to the service, which an update must pass in `?version=`.
    pub index: u64,
    /// Time of creation.
    pub created: WallTime,
    /// Time of the last write.
    pub updated: WallTime,
    /// JSON of [`crate::spec::ServiceSpec`], as the user sent it.
    pub spec: String,
    /// The spec that a rollback restores: the one before the last write. While an update is unfinished, it has the task
    /// template from before that update. `None` if the service was never changed, was rolled back from a failed
    /// version, or has no earlier version that ran.
    pub previous_spec: Option<String>,
    /// True if the last update is a rollback, for which the rollback policy applies.
    pub rolled_back: bool,
    /// Published ports, including the numbers that the cluster chose.
    pub ports: Vec<PortConfig>,
    /// Encrypted login at the image's registry, a [`crate::credentials::registry_auth::RegistryAuth`] as JSON; `None` if none is
    /// needed.
    pub credentials: Option<Sealed>,
    /// Encrypted login for the previous spec.
    pub previous_credentials: Option<Sealed>,
    /// Index of the write that started the current update, if later writes did not change the tasks; `None` if the last
    /// write started it.
    pub update: Option<u64>,
    /// The runs of a scheduled job; `None` for other services.
    pub runs: Option<Runs>,
    /// The last rebalancing since the spec was written.
    pub rebalance: Option<Rebalance>,
    /// The addresses for the last run of a job that follows the ingress nodes.
    pub ingress_nodes: Vec<IpAddr>,
    /// True if the last update skips its checks and its watch.
    pub skips_checks: bool,
    /// Set while a deployment holds the service.
    pub hold: Option<crate::write::handover::Hold>,
    /// The record for the last run of a job that sets DNS records.
    pub dns_challenge: Option<crate::credentials::tls::DnsChallenge>,
}

impl ServiceObject {
    /// Returns the index of the write that began the last update. Tasks that were created since run the current spec.
    pub fn update_index(&self) -> u64 {
        self.update.unwrap_or(self.index)
    }

    /// Returns the stored progress if it belongs to the last update.
    pub fn progress_of_update<'a>(&self, stored: Option<&'a Progress>) -> Option<&'a Progress> {
        stored.filter(|progress| progress.index == self.update_index())
    }

    /// Returns the progress that clients see. A failed update stays visible until its rollback has progress of its own,
    /// or a client would take the restored version for a success.
    pub fn shown_progress<'a>(&self, stored: Option<&'a Progress>) -> Option<&'a Progress> {
        let is_failure = stored?.state == UpdateState::RollbackStarted;
        if self.rolled_back && is_failure {
            return stored;
        }
        self.progress_of_update(stored)
    }

    /// Returns the registry credentials for tasks that were created when the service had this index.
    pub fn credentials_at(&self, index: u64) -> Option<&Sealed> {
        if index >= self.update_index() {
            self.credentials.as_ref()
        } else {
            self.previous_credentials.as_ref()
        }
    }

    /// Returns the oldest key generation that encrypted any of the service's credentials.
    pub fn oldest_key_generation(&self) -> Option<u64> {
        self.credentials
            .iter()
            .chain(&self.previous_credentials)
            .map(|sealed| sealed.key_generation)
            .min()
    }
}

/// The progress of a service's update. Written by the holder of the service's shard lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// Index of the write that began the update.
    pub index: u64,
    /// State of the update.
    pub state: UpdateState,
    /// Time when the update began.
    pub started: WallTime,
    /// Time when the update ended; `None` while it is in progress.
    pub completed: Option<WallTime>,
    /// Human-readable description of the state.
    pub message: String,
}

/// The state of an update. Source: Docker Engine API v1.50, `Service.UpdateStatus.State`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpdateState {
    /// Tasks are being replaced.
    #[default]
    Updating,
    /// The update stopped after a failure and waits for an operator.
    Paused,
    /// All tasks run the new spec.
    Completed,
    /// The update failed or a user asked for a rollback. Tasks are being replaced, or will be once the previous spec is
    /// restored.
    RollbackStarted,
    /// The rollback stopped after a failure and waits for an operator.
    RollbackPaused,
    /// All tasks run the previous spec again.
    RollbackCompleted,
}
