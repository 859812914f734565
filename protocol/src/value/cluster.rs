//! The cluster's settings, its root certificates and the managers' key.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::NodeStatus;
use crate::credentials::token::Role;
use crate::id::{ClusterId, NodeId};
use crate::json;
use crate::settings::{ClusterSettings, SettingsError};
use crate::spec::cluster::ClusterSpec;
use crate::spec::node_loss::WAIT;
use crate::time::WallTime;

/// Upper bound on the former roots that are remembered. A node whose certificate comes from an older one needs a join
/// token to return.
pub const FORMER_ROOTS_MAX: usize = 8;

/// Upper bound in bytes on the settings that are only kept to be shown, labels included.
const SHOWN_BYTES_MAX: usize = 8 * 1024;

/// The settings and keys of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterObject {
    /// Identifier of the cluster.
    pub id: ClusterId,
    /// Index of the last write to the cluster's record, which an update must pass in `?version=`.
    pub index: u64,
    /// Time when the cluster was created.
    pub created: WallTime,
    /// Time of the last write.
    pub updated: WallTime,
    /// The root certificate in PEM format.
    pub root_pem: String,
    /// Former root certificates in PEM format, newest first: at most [`FORMER_ROOTS_MAX`].
    pub former_roots: Vec<String>,
    /// Key generation, from 1. The root certificate and the managers' key are always replaced together.
    pub key_generation: u64,
    /// The nodes that got the managers' key of this generation, each with the key encrypted for that node. The value is
    /// empty for a node that created the key or gets it over a connection.
    pub keys: BTreeMap<NodeId, Vec<u8>>,
    /// True if a user has asked for a new key generation.
    pub rotate: bool,
    /// Settings that users can change.
    pub settings: ClusterSettings,
    /// Number of the current unlock key, from 1; 0 if there was none yet. While [`ClusterSettings::auto_lock`] is set,
    /// managers encrypt their keys on disk with it.
    pub lock: u64,
    /// The root's private key, the join secrets and the unlock key, encrypted with the managers' key.
    #[serde(with = "serde_bytes")]
    pub sealed: Vec<u8>,
    /// JSON of the other settings, as a [`ClusterSpec`]; empty while they are those of [`ClusterSpec::swarm_default`].
    /// Of those that Docker's API has, all but [`ClusterSpec::dispatcher`] are only kept to be shown.
    pub shown: String,
}

impl ClusterObject {
    /// Returns the settings that are stored as JSON.
    pub fn shown(&self) -> ClusterSpec {
        // The stored JSON was written by the same type, so reading it does not fail.
        if self.shown.is_empty() {
            ClusterSpec::swarm_default()
        } else {
            json::read(&self.shown).unwrap_or_default()
        }
    }

    /// Returns true if a stateful task on a lost node waits for that node, unless its service has a policy.
    pub fn waits_for_data(&self) -> bool {
        self.shown().on_node_loss == WAIT
    }

    /// Returns true if nodes without a quorum run provisional tasks for the replicas of lost nodes.
    pub fn covers_lost_nodes(&self) -> bool {
        self.shown().provisional_tasks == Some(true)
    }

    /// Fills in the settings in which a new cluster differs from one of an earlier version: tasks wait for their data,
    /// and survivors run provisional tasks.
    #[must_use]
    pub fn with_defaults(self) -> Self {
        let mut spec = self.shown();
        if spec.on_node_loss.is_empty() {
            WAIT.clone_into(&mut spec.on_node_loss);
        }
        spec.provisional_tasks.get_or_insert(true);

        Self {
            shown: crate::spec::encoding::to_json(&spec),
            ..self
        }
    }

    /// Returns the record of a new cluster. `founder` is the node that bootstraps it and created the managers' key.
    pub fn first(
        id: ClusterId,
        founder: NodeId,
        root_pem: String,
        sealed: Vec<u8>,
        now: WallTime,
    ) -> Self {
        Self {
            id,
            index: 1,
            created: now,
            updated: now,
            root_pem,
            former_roots: Vec::new(),
            key_generation: 1,
            keys: BTreeMap::from([(founder, Vec::new())]),
            rotate: false,
            settings: ClusterSettings::default(),
            lock: 0,
            sealed,
            shown: String::new(),
        }
    }

    /// Checks the settings; the error names the one that is out of range.
    pub fn check(&self) -> Result<(), SettingsError> {
        if self.shown.len() > SHOWN_BYTES_MAX {
            return Err(SettingsError::TooLarge(self.shown.len(), SHOWN_BYTES_MAX));
        }
        self.settings.check()
    }

    /// Returns true if a node is known to have the managers' key of this generation: it was encrypted for the node, or
    /// the node reports it.
    pub fn is_key_known_to(&self, node: NodeId, status: Option<&NodeStatus>) -> bool {
        let is_sealed = self.keys.get(&node).is_some_and(|key| !key.is_empty());
        let is_current_manager = status.is_some_and(|status| {
            status.granted.role == Role::Manager
                && status.granted.key_generation == self.key_generation
        });
        is_sealed || is_current_manager
    }

    /// Returns the number of the unlock key that managers have to encrypt their keys with; `None` if they are not to be
    /// encrypted.
    pub fn wanted_lock(&self) -> Option<u64> {
        self.settings.auto_lock.then_some(self.lock)
    }

    /// Returns the next key generation, with the current root among the former ones. The caller fills in the new root
    /// and secrets.
    pub fn next_key_generation(&self) -> Self {
        let roots = std::iter::once(&self.root_pem).chain(&self.former_roots);
        Self {
            former_roots: roots.take(FORMER_ROOTS_MAX).cloned().collect(),
            key_generation: self.key_generation + 1,
            keys: BTreeMap::new(),
            rotate: false,
            root_pem: String::new(),
            sealed: Vec::new(),
            settings: self.settings.clone(),
            shown: self.shown.clone(),
            ..*self
        }
    }
}
