//! Autolock: holds back a node whose keys are encrypted on disk until the user unlocks it.
//!
//! Without its keys, the node cannot prove its identity: it has no connections and the other nodes see it as down. Its
//! tasks keep running as if the daemon were stopped, and its published ports are closed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use shoal_containers::driver::secrets;
use shoal_identity::{IdentityError, KeysAtRest, UnlockKey};
use shoal_protocol::value::{Value, ValueError};
use shoal_protocol::{ClusterId, Key};

use super::{StoredState, failed};
use crate::disk::Loaded;
use crate::runtime::command::MembershipError;
use crate::runtime::{Daemon, shells};

/// The reason why the cluster's ID cannot be read from the stored state.
#[derive(Debug, thiserror::Error)]
enum ClusterIdError {
    #[error("the stored state has no cluster record")]
    Missing,
    #[error("the cluster record was written by another version")]
    OtherVersion,
    #[error(transparent)]
    Invalid(#[from] ValueError),
}

/// The stored state of a node that waits for its unlock key; empty if the node is not locked.
#[derive(Default)]
pub(in crate::runtime) struct LockedState {
    loaded: Option<Loaded>,
    /// True while the node is locked. Shared with the API.
    flag: Arc<AtomicBool>,
}

impl LockedState {
    /// Returns the flag that tells the API whether this node is locked.
    pub(in crate::runtime) fn flag(&self) -> Arc<AtomicBool> {
        self.flag.clone()
    }

    pub(in crate::runtime) fn is_locked(&self) -> bool {
        self.loaded.is_some()
    }

    /// Keeps the stored state if its keys are sealed; returns it otherwise.
    pub(in crate::runtime) fn hold_if_sealed(&mut self, loaded: Loaded) -> Option<Loaded> {
        let identity = loaded.identity.as_deref();
        let is_sealed = identity.and_then(KeysAtRest::sealed_node_id).is_some();
        if !is_sealed {
            return Some(loaded);
        }

        self.set(Some(loaded));
        None
    }

    fn set(&mut self, loaded: Option<Loaded>) {
        self.flag.store(loaded.is_some(), Ordering::Relaxed);
        self.loaded = loaded;
    }

    /// Decrypts the stored state. It is kept until the node has resumed its membership.
    fn open(&self, key: &UnlockKey) -> Result<StoredState, MembershipError> {
        let loaded = self.loaded.as_ref().ok_or(MembershipError::NotLocked)?;
        let (Some(identity), Some(membership)) = (&loaded.identity, &loaded.cluster) else {
            return Err(MembershipError::NotLocked);
        };

        // The key is checked before all records are copied, so that a wrong key costs little.
        match KeysAtRest::open(identity, membership, Some(key)) {
            Ok(_) => {}
            Err(IdentityError::Sealed) => return Err(MembershipError::WrongKey),
            Err(error) => return Err(failed(error.into())),
        }
        StoredState::read(loaded.clone(), Some(key)).map_err(failed)
    }

    /// Returns the cluster's ID, which the replicated state contains unencrypted.
    fn cluster(&self) -> Result<ClusterId, ClusterIdError> {
        let mut records = self.loaded.iter().flat_map(|loaded| &loaded.records);
        let record = records
            .find(|record| record.key == Key::Cluster)
            .ok_or(ClusterIdError::Missing)?;

        let Some(Value::Cluster(cluster)) = Value::from_record(record)? else {
            return Err(ClusterIdError::OtherVersion);
        };
        Ok(cluster.id)
    }
}

impl Daemon {
    /// Unlocks the node's keys and resumes its membership. The node stays locked if that fails.
    pub(in crate::runtime) async fn unlock(
        &mut self,
        key: &UnlockKey,
    ) -> Result<(), MembershipError> {
        if !self.locked.is_locked() && self.member.is_none() {
            return Err(MembershipError::NotMember);
        }

        let stored = self.locked.open(key)?;
        self.resume_or_rejoin(stored).await.map_err(failed)?;
        self.locked.set(None);
        tracing::info!("this node was unlocked");
        Ok(())
    }

    /// Leaves the cluster while the node is locked. The other nodes are not told, as it cannot connect to them.
    pub(in crate::runtime) async fn leave_locked(
        &mut self,
        force: bool,
    ) -> Result<(), MembershipError> {
        let identity = self
            .locked
            .loaded
            .as_ref()
            .and_then(|loaded| loaded.identity.as_deref());
        let Some(node) = identity.and_then(KeysAtRest::sealed_node_id) else {
            return Err(MembershipError::NotMember);
        };
        if !force {
            return Err(MembershipError::Locked);
        }

        match self.locked.cluster() {
            Ok(cluster) => {
                let (driver, _) = self.open_driver(node, cluster).await.map_err(failed)?;
                shells::stop_all(&driver).await;
            }
            Err(reason) => tracing::error!(
                %reason,
                "failed to find this cluster's containers while leaving it; remove them manually"
            ),
        }
        secrets::clear(node, &BTreeSet::new());

        // Recorded first, so that a peer does not join again if the daemon dies right after the deletion.
        super::departure::record(&self.config);
        self.delete_cluster_data()
            .await
            .map_err(|error| failed(error.into()))?;
        self.locked.set(None);
        Ok(())
    }
}
