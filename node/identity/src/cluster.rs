//! The cluster's secrets: the root's key, the join secrets and the unlock key, sealed with the key that only managers
//! have.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_protocol::credentials::token::{JoinSecret, JoinToken, Role, RoleGrant};
use shoal_protocol::settings::ClusterSettings;
use shoal_protocol::value::ClusterObject;
use shoal_protocol::{ClusterId, NodeId, WallTime, codec};
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

use super::{
    IdentityError, Lock, ManagerKey, Membership, NodeKey, PeerSecret, Root, UnlockKey, random, seal,
};

/// The content of `ClusterObject::sealed`. The keys are zeroed on drop.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Zeroize, ZeroizeOnDrop)]
pub struct ClusterSecrets {
    /// The root's private key, PKCS #8 in DER.
    ca_key: Vec<u8>,
    /// The secret in worker join tokens.
    #[zeroize(skip)]
    worker: JoinSecret,
    /// The secret in manager join tokens.
    #[zeroize(skip)]
    manager: JoinSecret,
    /// The unlock key, which seals managers' keys on their disks; `None` without autolock.
    unlock_key: Option<UnlockKey>,
    /// Managers' keys of earlier generations, newest first, for secrets that are not yet sealed with the current key.
    former: Vec<(u64, ManagerKey)>,
    /// The secret by which peers join; `None` if the cluster has none.
    pub peer_secret: Option<PeerSecret>,
}

/// Maximum number of earlier keys that are kept. Resealing all secrets takes seconds, so more than one is rarely
/// needed.
const FORMER_KEYS_MAX: usize = 8;

impl ClusterSecrets {
    /// Opens the output of [`ClusterSecrets::seal`], given the same key and cluster.
    pub fn open(
        sealed: &[u8],
        key: &ManagerKey,
        cluster: ClusterId,
    ) -> Result<Self, IdentityError> {
        let plain = seal::open(&key.0, &associated_data(cluster), sealed)?;
        codec::decode(&plain).map_err(|_| IdentityError::Sealed)
    }

    /// Seals the secrets with `key`, for this cluster only.
    pub fn seal(&self, key: &ManagerKey, cluster: ClusterId) -> Result<Vec<u8>, IdentityError> {
        let plain = Zeroizing::new(codec::encode(self).map_err(|_| IdentityError::Sealed)?);
        seal::seal(&key.0, &associated_data(cluster), &plain)
    }

    /// Returns the join token for a role.
    pub fn token(&self, root: &Root, role: Role) -> JoinToken {
        JoinToken::new(root.der(), self.secret(role).clone())
    }

    /// Replaces the join secret of a role. Earlier tokens for that role become invalid.
    pub fn rotate(&mut self, role: Role) -> Result<(), IdentityError> {
        let secret = JoinSecret::from_random(random()?);
        match role {
            Role::Worker => self.worker = secret,
            Role::Manager => self.manager = secret,
        }
        Ok(())
    }

    /// Returns the role that a join secret grants; `None` if it is wrong.
    pub fn role_of(&self, secret: &JoinSecret) -> Option<Role> {
        [Role::Manager, Role::Worker]
            .into_iter()
            .find(|role| self.secret(*role).matches(secret))
    }

    /// Issues a new or renewed certificate (DER) for a node's public key. `valid` is the current time and the lifetime.
    pub fn issue(
        &self,
        root: &Root,
        public_key: &[u8; 32],
        granted: RoleGrant,
        valid: (WallTime, Duration),
    ) -> Result<Vec<u8>, IdentityError> {
        root.issue(&self.ca_key, public_key, granted, valid)
    }

    /// Returns the lock that managers must use for the keys on their disks; `None` without autolock.
    pub fn lock(&self, cluster: &ClusterObject) -> Option<Lock> {
        let number = cluster.wanted_lock()?;
        Some(Lock {
            number,
            key: self.unlock_key.clone()?,
        })
    }

    /// Replaces the unlock key. The previous one opens only the disks of managers that have not yet resealed their
    /// keys.
    pub fn rotate_unlock_key(&mut self) -> Result<(), IdentityError> {
        self.unlock_key = Some(UnlockKey::generate()?);
        Ok(())
    }

    /// Removes the unlock key when autolock is disabled.
    pub fn remove_unlock_key(&mut self) {
        self.unlock_key = None;
    }

    /// Returns the managers' key of an earlier generation.
    pub fn former_key(&self, key_generation: u64) -> Result<&ManagerKey, IdentityError> {
        self.former
            .iter()
            .find(|(generation, _)| *generation == key_generation)
            .map(|(_, key)| key)
            .ok_or(IdentityError::NoKey(key_generation))
    }

    fn secret(&self, role: Role) -> &JoinSecret {
        match role {
            Role::Worker => &self.worker,
            Role::Manager => &self.manager,
        }
    }
}

impl std::fmt::Debug for ClusterSecrets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClusterSecrets(…)")
    }
}

/// Creates a new cluster with the owner of `key` as its first manager. Returns that node's membership and the cluster's
/// initial object.
pub fn create_cluster(
    key: &NodeKey,
    settings: &ClusterSettings,
    now: WallTime,
) -> Result<(Membership, ClusterObject), IdentityError> {
    found_cluster(key, settings, None, now)
}

/// Like [`create_cluster`], but bootstraps a cluster that peers can join with a shared secret.
pub fn found_cluster(
    key: &NodeKey,
    settings: &ClusterSettings,
    peer_secret: Option<PeerSecret>,
    now: WallTime,
) -> Result<(Membership, ClusterObject), IdentityError> {
    let (root, ca_key) = Root::generate(now)?;
    let manager_key = ManagerKey::generate()?;
    let secrets = ClusterSecrets {
        ca_key,
        worker: JoinSecret::from_random(random()?),
        manager: JoinSecret::from_random(random()?),
        unlock_key: settings.auto_lock.then(UnlockKey::generate).transpose()?,
        former: Vec::new(),
        peer_secret,
    };

    let sealed = secrets.seal(&manager_key, root.cluster())?;
    let first = ClusterObject::first(
        root.cluster(),
        key.node_id(),
        root.pem().to_owned(),
        sealed,
        now,
    );
    let cluster = ClusterObject {
        settings: settings.clone(),
        lock: u64::from(settings.auto_lock),
        ..first
    };

    let granted = RoleGrant::first(Role::Manager);
    let membership = Membership {
        root_pem: root.pem().to_owned(),
        certificate: secrets.issue(
            &root,
            &key.public_key(),
            granted,
            (now, settings.certificate()),
        )?,
        granted,
        manager_key: Some(manager_key.clone()),
        lock: secrets.lock(&cluster),
    };
    Ok((membership, cluster))
}

/// Rotates a cluster's keys: creates the next generation with a new root, a new managers' key and new join secrets.
///
/// `key` is the current managers' key. If no manager has it any more, everything that is sealed with it is lost, and
/// autolock gets a new unlock key. The new managers' key is sealed to the public keys of `managers`, so only they can
/// open it. A manager whose public key is unknown is listed as an owner and receives the key later.
pub fn rotate_keys(
    cluster: &ClusterObject,
    key: Option<&ManagerKey>,
    managers: &BTreeMap<NodeId, Option<[u8; 32]>>,
    now: WallTime,
) -> Result<ClusterObject, IdentityError> {
    let mut next = cluster.next_key_generation();

    let mut former = Vec::new();
    let mut unlock_key = None;
    let mut peer_secret = None;
    if let Some(key) = key {
        let mut current = ClusterSecrets::open(&cluster.sealed, key, cluster.id)?;
        former.push((cluster.key_generation, key.clone()));
        former.append(&mut current.former);
        former.truncate(FORMER_KEYS_MAX);
        unlock_key = current.unlock_key.take();
        peer_secret = current.peer_secret.take();
    }
    if unlock_key.is_none() && next.settings.auto_lock {
        unlock_key = Some(UnlockKey::generate()?);
        next.lock += 1;
    }

    let (root, ca_key) = Root::next(cluster.id, next.key_generation, now)?;
    let manager_key = ManagerKey::generate()?;
    let secrets = ClusterSecrets {
        ca_key,
        worker: JoinSecret::from_random(random()?),
        manager: JoinSecret::from_random(random()?),
        unlock_key,
        former,
        peer_secret,
    };
    next.root_pem = root.pem().to_owned();
    next.sealed = secrets.seal(&manager_key, cluster.id)?;

    for (node, public_key) in managers {
        let sealed = match public_key {
            Some(public_key) => manager_key.seal_to(public_key, &next)?,
            None => Vec::new(),
        };
        next.keys.insert(*node, sealed);
    }
    Ok(next)
}

/// Returns the associated data that binds the sealed secrets to their purpose and cluster.
fn associated_data(cluster: ClusterId) -> Vec<u8> {
    [
        b"shoal cluster secrets".as_slice(),
        &cluster.0.to_le_bytes(),
    ]
    .concat()
}
