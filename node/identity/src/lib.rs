//! Identities and secrets: a node's key, the cluster's root, certificates, and data that is sealed for managers.
//!
//! A node is identified by its Ed25519 key, which Noise authenticates on every connection. Its X.509 certificate is
//! issued for that key and signed by the cluster's root. It names the node, its role and the cluster.
//!
//! Callers pass in the time: nothing here reads a clock or opens a file or a socket. Keys are random bytes from the
//! operating system.

use std::fmt;

use libp2p::identity::{Keypair, ed25519};
use shoal_protocol::NodeId;
use zeroize::Zeroizing;

mod autolock;
mod backup;
mod certificate;
mod cluster;
mod key_wrap;
mod membership;
mod peer_secret;
mod seal;
mod trust;

pub use autolock::{InvalidUnlockKey, KeysAtRest, Lock, UnlockKey};
pub use backup::{BACKUP_BYTES_MAX, Backup, BackupError};
pub use certificate::{Certificate, CertificateError, Root};
pub use cluster::{ClusterSecrets, create_cluster, found_cluster, rotate_keys};
pub use membership::{ManagerKey, Membership};
pub use peer_secret::{InvalidPeerSecret, PeerProof, PeerSecret};
pub use seal::{Purpose, open_secret, seal_secret};
pub use trust::Trust;

/// An error from creating, opening or sealing keys. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The bytes are not a node's key.
    #[error("not an Ed25519 key pair of 64 bytes")]
    NotAKey,
    /// The root certificate is malformed.
    #[error("the root certificate is malformed: {0}")]
    BadRoot(String),
    /// The data was sealed with the managers' key of an earlier generation, which is no longer kept.
    #[error("the managers' key of generation {0} is no longer known")]
    NoKey(u64),
    /// The data was sealed with another key or for another cluster, or is corrupt.
    #[error("failed to decrypt the cluster's secrets: the key is wrong or the data is damaged")]
    Sealed,
    /// The keys are sealed, and no unlock key was given.
    #[error("the keys of this node are locked")]
    Locked,
    /// The stored membership is malformed.
    #[error("the stored membership is malformed")]
    BadMembership {
        #[source]
        source: shoal_protocol::codec::CodecError,
    },
    /// The root's key cannot sign certificates.
    #[error("failed to sign a certificate")]
    Signing {
        #[source]
        source: rcgen::Error,
    },
    /// The operating system returned no random bytes.
    #[error("failed to get random bytes from the operating system")]
    NoRandomness,
    /// The certificate is invalid.
    #[error(transparent)]
    Certificate(#[from] CertificateError),
}

/// A node's Ed25519 key pair. Its `Debug` output shows only the node's identifier.
#[derive(Clone)]
pub struct NodeKey {
    pair: ed25519::Keypair,
}

impl NodeKey {
    /// Generates a new key pair.
    pub fn generate() -> Self {
        Self {
            pair: ed25519::Keypair::generate(),
        }
    }

    /// Parses the output of [`NodeKey::to_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, IdentityError> {
        let mut copy = Zeroizing::new(bytes.to_vec());
        let pair =
            ed25519::Keypair::try_from_bytes(&mut copy).map_err(|_| IdentityError::NotAKey)?;
        Ok(Self { pair })
    }

    /// Returns the key pair as 64 bytes. They are secret: on disk, only the owner may be able to read them.
    pub fn to_bytes(&self) -> Zeroizing<Vec<u8>> {
        Zeroizing::new(self.pair.to_bytes().to_vec())
    }

    /// Returns the public key.
    pub fn public_key(&self) -> [u8; 32] {
        self.pair.public().to_bytes()
    }

    /// Returns the identifier of the node that has this key.
    pub fn node_id(&self) -> NodeId {
        NodeId::from_public_key(&self.public_key())
    }

    /// Returns the key in the form that is needed for key agreement.
    fn signing_key(&self) -> ed25519_dalek::SigningKey {
        let secret = self.pair.secret();
        // The first half of libp2p's secret key is the seed.
        let seed = Zeroizing::new(
            <[u8; 32]>::try_from(secret.as_ref()).expect("an Ed25519 seed has 32 bytes"),
        );
        ed25519_dalek::SigningKey::from_bytes(&seed)
    }

    /// Returns the key as libp2p's type.
    pub fn libp2p(&self) -> Keypair {
        self.pair.clone().into()
    }
}

impl fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NodeKey({})", self.node_id())
    }
}

/// Returns random bytes from the operating system.
pub fn random<const N: usize>() -> Result<[u8; N], IdentityError> {
    use aws_lc_rs::rand::{SecureRandom, SystemRandom};
    let mut bytes = [0; N];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| IdentityError::NoRandomness)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests;
