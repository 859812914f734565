//! A node's proof of membership in a cluster, as it is stored on disk.

use std::fmt;

use serde::{Deserialize, Serialize};
use shoal_protocol::credentials::token::{Role, RoleGrant};
use shoal_protocol::value::ClusterObject;
use shoal_protocol::{ClusterId, codec};
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

use super::{Certificate, IdentityError, Lock, NodeKey, Root, random};
use crate::key_wrap;

/// The key that only managers have. It opens [`super::ClusterSecrets`]. It is hidden from `Debug` output and zeroed on
/// drop.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Zeroize, ZeroizeOnDrop)]
pub struct ManagerKey(pub(super) [u8; 32]);

impl ManagerKey {
    /// Generates a new key.
    pub fn generate() -> Result<Self, IdentityError> {
        random().map(Self)
    }

    /// Returns the managers' key of the cluster's current generation; `None` if it is not sealed to this node.
    pub fn sealed_to(
        node: &NodeKey,
        cluster: &ClusterObject,
    ) -> Option<Result<Self, IdentityError>> {
        let sealed = cluster
            .keys
            .get(&node.node_id())
            .filter(|sealed| !sealed.is_empty())?;

        let opened = key_wrap::open_with(node, &Self::purpose(cluster), sealed);
        Some(opened.and_then(|key| {
            key.as_slice()
                .try_into()
                .map(Self)
                .map_err(|_| IdentityError::Sealed)
        }))
    }

    /// Seals the key to the owner of a public key, as the managers' key of the cluster's current generation.
    pub(super) fn seal_to(
        &self,
        public_key: &[u8; 32],
        cluster: &ClusterObject,
    ) -> Result<Vec<u8>, IdentityError> {
        key_wrap::seal_to(public_key, &Self::purpose(cluster), &self.0)
    }

    /// Returns the purpose that binds a sealed key to its cluster and generation.
    fn purpose(cluster: &ClusterObject) -> Vec<u8> {
        [
            b"shoal managers' key".as_slice(),
            &cluster.id.0.to_le_bytes(),
            &cluster.key_generation.to_le_bytes(),
        ]
        .concat()
    }
}

impl fmt::Debug for ManagerKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ManagerKey(…)")
    }
}

/// A node's membership in a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// The cluster's root certificate, PEM.
    pub root_pem: String,
    /// This node's certificate, DER.
    pub certificate: Vec<u8>,
    /// The role that the certificate grants.
    pub granted: RoleGrant,
    /// The managers' key of the same generation as the root that issued the certificate; `None` on workers.
    pub manager_key: Option<ManagerKey>,
    /// The lock that seals this node's keys on its disk; `None` on workers and without autolock.
    pub lock: Option<Lock>,
}

impl Membership {
    pub fn role(&self) -> Role {
        self.granted.role
    }

    /// Returns the cluster's root certificate.
    pub fn root(&self) -> Result<Root, IdentityError> {
        Root::from_pem(&self.root_pem)
    }

    /// Returns the cluster's identifier.
    pub fn cluster(&self) -> Result<ClusterId, IdentityError> {
        self.root().map(|root| root.cluster())
    }

    /// Verifies the node's own certificate, which may have expired.
    pub fn verify(&self, public_key: &[u8; 32]) -> Result<Certificate, IdentityError> {
        Ok(self.root()?.verify(&self.certificate, public_key)?)
    }

    /// Encodes the membership. A manager's membership contains the managers' key, so it is stored on disk as
    /// [`super::KeysAtRest`].
    pub fn to_bytes(&self) -> Result<Zeroizing<Vec<u8>>, IdentityError> {
        codec::encode(self)
            .map(Zeroizing::new)
            .map_err(|source| IdentityError::BadMembership { source })
    }

    /// Parses the output of [`Membership::to_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, IdentityError> {
        codec::decode(bytes).map_err(|source| IdentityError::BadMembership { source })
    }
}
