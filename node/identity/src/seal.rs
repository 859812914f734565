//! Seals data with one of the cluster's keys: XChaCha20-Poly1305, bound to a purpose.

use chacha20poly1305::aead::{Aead, Payload};
use chacha20poly1305::{KeyInit, XChaCha20Poly1305, XNonce};
use shoal_protocol::object::SEAL_BYTES;
use shoal_protocol::{ClusterId, Key, ObjectId, ServiceId};
use zeroize::Zeroizing;

use super::{IdentityError, ManagerKey, random};

const NONCE_BYTES: usize = 24;
const TAG_BYTES: usize = 16;

const _: () = assert!(NONCE_BYTES + TAG_BYTES == SEAL_BYTES);

/// Seals data for a purpose. The nonce is random: with 192 bits, a collision is practically impossible.
pub(super) fn seal(key: &[u8; 32], purpose: &[u8], plain: &[u8]) -> Result<Vec<u8>, IdentityError> {
    let nonce = random::<NONCE_BYTES>()?;
    let payload = Payload {
        msg: plain,
        aad: purpose,
    };

    let ciphertext = XChaCha20Poly1305::new(key.into())
        .encrypt(&XNonce::from(nonce), payload)
        .map_err(|_| IdentityError::Sealed)?;
    Ok([nonce.as_slice(), &ciphertext].concat())
}

/// Opens data that was sealed with the same key for the same purpose.
pub(super) fn open(
    key: &[u8; 32],
    purpose: &[u8],
    sealed: &[u8],
) -> Result<Zeroizing<Vec<u8>>, IdentityError> {
    let (nonce, ciphertext) = sealed
        .split_first_chunk::<NONCE_BYTES>()
        .ok_or(IdentityError::Sealed)?;
    let payload = Payload {
        msg: ciphertext,
        aad: purpose,
    };

    XChaCha20Poly1305::new(key.into())
        .decrypt(&XNonce::from(*nonce), payload)
        .map(Zeroizing::new)
        .map_err(|_| IdentityError::Sealed)
}

/// The object that sealed data belongs to. It is authenticated with the data, so that one object's data cannot be
/// passed off as another's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The data of a secret.
    Secret(ObjectId),
    /// The registry credentials for a service's image.
    Credentials(ServiceId),
    /// An HTTPS private key that is stored in this record.
    Tls(Key),
}

impl From<ObjectId> for Purpose {
    fn from(id: ObjectId) -> Self {
        Self::Secret(id)
    }
}

impl Purpose {
    fn bytes(self, cluster: ClusterId) -> Vec<u8> {
        let (label, id) = match self {
            Self::Secret(id) => ("shoal secret", id.0.to_le_bytes().to_vec()),
            Self::Credentials(id) => ("shoal registry credentials", id.0.to_le_bytes().to_vec()),
            Self::Tls(record) => ("shoal TLS key", record.canonical()),
        };
        [label.as_bytes(), &cluster.0.to_le_bytes(), &id].concat()
    }
}

/// Seals the data of a user's secret or registry credentials.
pub fn seal_secret(
    key: &ManagerKey,
    cluster: ClusterId,
    purpose: impl Into<Purpose>,
    plain: &[u8],
) -> Result<Vec<u8>, IdentityError> {
    seal(&key.0, &purpose.into().bytes(cluster), plain)
}

/// Opens data that [`seal_secret`] returned.
pub fn open_secret(
    key: &ManagerKey,
    cluster: ClusterId,
    purpose: impl Into<Purpose>,
    sealed: &[u8],
) -> Result<Zeroizing<Vec<u8>>, IdentityError> {
    open(&key.0, &purpose.into().bytes(cluster), sealed)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId(1);
    const ID: ObjectId = ObjectId(2);

    #[test]
    fn a_sealed_secret_is_bound_to_its_key_and_identity() {
        let key = ManagerKey::generate().unwrap();
        let other = ManagerKey::generate().unwrap();
        let sealed = seal_secret(&key, CLUSTER, ID, b"hidden").unwrap();
        assert_eq!(sealed.len(), b"hidden".len() + SEAL_BYTES);
        assert_eq!(
            open_secret(&key, CLUSTER, ID, &sealed).unwrap().as_slice(),
            b"hidden"
        );
        let mut damaged = sealed.clone();
        *damaged.last_mut().unwrap() ^= 1;
        for (name, opened) in [
            ("another key", open_secret(&other, CLUSTER, ID, &sealed)),
            (
                "another cluster",
                open_secret(&key, ClusterId(9), ID, &sealed),
            ),
            (
                "another secret",
                open_secret(&key, CLUSTER, ObjectId(9), &sealed),
            ),
            (
                "credentials",
                open_secret(
                    &key,
                    CLUSTER,
                    Purpose::Credentials(ServiceId(ID.0)),
                    &sealed,
                ),
            ),
            ("damaged", open_secret(&key, CLUSTER, ID, &damaged)),
            ("cut off", open_secret(&key, CLUSTER, ID, &sealed[..10])),
        ] {
            assert!(opened.is_err(), "{name}");
        }
        assert_ne!(
            seal_secret(&key, CLUSTER, ID, b"hidden").unwrap(),
            sealed,
            "sealed twice, it looks different"
        );
    }
}
