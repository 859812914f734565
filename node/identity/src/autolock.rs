//! Autolock: a manager's keys on disk are sealed with an unlock key, which operators keep and enter after each start.
//!
//! The unlock key has 256 random bits, so no slow key derivation is needed. Sealed keys are bound to their purpose and
//! their node. The text format of the unlock key follows SwarmKit's `manager/encryption`.

use std::fmt;

use aws_lc_rs::hkdf;
use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use serde::{Deserialize, Serialize};
use shoal_protocol::NodeId;
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

use super::{IdentityError, Membership, NodeKey, random, seal};

/// Prefix of the text form of an unlock key. Source: SwarmKit.
const PREFIX: &str = "SWMKEY-1-";

/// First bytes of sealed keys on disk. Neither a plaintext key nor a codec frame starts with them.
const MAGIC: &[u8] = b"shoal locked 1\n";

const NODE_BYTES: usize = 16;

/// The unlock key. It is hidden from `Debug` output and zeroed on drop.
///
/// `==` is not constant-time: use it to compare copies of the same key, never to check a key that a client sent. To
/// check such a key, open the sealed keys with it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Zeroize, ZeroizeOnDrop)]
pub struct UnlockKey([u8; 32]);

/// The text is not an unlock key. The error text is SwarmKit's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid key string")]
pub struct InvalidUnlockKey;

impl UnlockKey {
    /// Generates a new key.
    pub fn generate() -> Result<Self, IdentityError> {
        random().map(Self)
    }

    /// Returns the text form, which operators keep.
    pub fn to_text(&self) -> Zeroizing<String> {
        Zeroizing::new(format!("{PREFIX}{}", STANDARD_NO_PAD.encode(self.0)))
    }

    /// Parses the output of [`UnlockKey::to_text`].
    pub fn from_text(text: &str) -> Result<Self, InvalidUnlockKey> {
        let encoded = text.trim().strip_prefix(PREFIX).ok_or(InvalidUnlockKey)?;
        let mut bytes = [0; 32];
        // The decoder rejects longer input, which does not fit into the buffer.
        match STANDARD_NO_PAD.decode_slice(encoded, &mut bytes) {
            Ok(32) => Ok(Self(bytes)),
            Ok(_) | Err(_) => Err(InvalidUnlockKey),
        }
    }

    /// Derives the key that seals data for one purpose. HKDF (RFC 5869) with SHA-256.
    fn derive(&self, purpose: Purpose) -> Zeroizing<[u8; 32]> {
        let mut derived = Zeroizing::new([0; 32]);
        let salt = hkdf::Salt::new(hkdf::HKDF_SHA256, b"shoal unlock key");
        let info = [purpose.name()];
        salt.extract(&self.0)
            .expand(&info, hkdf::HKDF_SHA256)
            .and_then(|key| key.fill(derived.as_mut()))
            .expect("HKDF gives 32 bytes of SHA-256");
        derived
    }
}

impl fmt::Debug for UnlockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("UnlockKey(…)")
    }
}

/// An unlock key with its number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    /// Sequence number of the unlock key within the cluster, starting at 1.
    pub number: u64,
    pub key: UnlockKey,
}

/// The kind of data that is sealed.
#[derive(Debug, Clone, Copy)]
enum Purpose {
    Identity,
    Membership,
}

impl Purpose {
    fn name(self) -> &'static [u8] {
        match self {
            Self::Identity => b"shoal identity at rest",
            Self::Membership => b"shoal membership at rest",
        }
    }
}

/// A node's keys as they are stored on disk: sealed if the membership has a lock, and otherwise in the clear.
#[derive(Clone, PartialEq, Eq)]
pub struct KeysAtRest {
    /// The node's key pair.
    pub identity: Vec<u8>,
    /// The node's membership.
    pub membership: Vec<u8>,
}

impl KeysAtRest {
    /// Converts a node's keys to their on-disk form.
    pub fn new(key: &NodeKey, membership: &Membership) -> Result<Self, IdentityError> {
        let identity = key.to_bytes();
        let plain = membership.to_bytes()?;
        let Some(lock) = &membership.lock else {
            return Ok(Self {
                identity: identity.to_vec(),
                membership: plain.to_vec(),
            });
        };

        let node = key.node_id();
        Ok(Self {
            identity: seal_for(&lock.key, Purpose::Identity, node, &identity)?,
            membership: seal_for(&lock.key, Purpose::Membership, node, &plain)?,
        })
    }

    /// Returns the node that sealed keys belong to; `None` if they are in the clear.
    pub fn sealed_node_id(identity: &[u8]) -> Option<NodeId> {
        let node = identity.strip_prefix(MAGIC)?.first_chunk::<NODE_BYTES>()?;
        Some(NodeId(u128::from_le_bytes(*node)))
    }

    /// Opens a node's keys. `unlock` is ignored if they are in the clear.
    pub fn open(
        identity: &[u8],
        membership: &[u8],
        unlock: Option<&UnlockKey>,
    ) -> Result<(NodeKey, Membership), IdentityError> {
        let Some(node) = Self::sealed_node_id(identity) else {
            return Ok((
                NodeKey::from_bytes(identity)?,
                Membership::from_bytes(membership)?,
            ));
        };

        let unlock = unlock.ok_or(IdentityError::Locked)?;
        let key = NodeKey::from_bytes(&open_for(unlock, Purpose::Identity, node, identity)?)?;
        let membership =
            Membership::from_bytes(&open_for(unlock, Purpose::Membership, node, membership)?)?;
        Ok((key, membership))
    }
}

impl fmt::Debug for KeysAtRest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AtRest(…)")
    }
}

fn seal_for(
    key: &UnlockKey,
    purpose: Purpose,
    node: NodeId,
    plain: &[u8],
) -> Result<Vec<u8>, IdentityError> {
    let header = [MAGIC, &node.0.to_le_bytes()].concat();
    let associated_data = [purpose.name(), header.as_slice()].concat();
    let sealed = seal::seal(&key.derive(purpose), &associated_data, plain)?;
    Ok([header, sealed].concat())
}

fn open_for(
    key: &UnlockKey,
    purpose: Purpose,
    node: NodeId,
    bytes: &[u8],
) -> Result<Zeroizing<Vec<u8>>, IdentityError> {
    let header = [MAGIC, &node.0.to_le_bytes()].concat();
    let sealed = bytes
        .strip_prefix(header.as_slice())
        .ok_or(IdentityError::Sealed)?;

    let associated_data = [purpose.name(), header.as_slice()].concat();
    seal::open(&key.derive(purpose), &associated_data, sealed)
}

#[cfg(test)]
mod tests {
    use shoal_protocol::WallTime;
    use shoal_protocol::settings::ClusterSettings;

    use super::*;
    use crate::create_cluster;

    const NOW: WallTime = WallTime(1_795_398_702_000_000_000);

    #[test]
    fn an_unlock_key_has_dockers_text_format() {
        // The text is from a real Docker Engine 20.10.
        let text = "SWMKEY-1-pJZtYLo2J/LAV5EZNKEnzUwcX83r9k7IdvBbVuAPXGU";
        let key = UnlockKey::from_text(text).unwrap();
        assert_eq!(*key.to_text(), text);
        assert_eq!(UnlockKey::from_text(&format!(" {text}\n")).unwrap(), key);
        for text in [
            "",
            "SWMKEY-1-",
            "pJZtYLo2J/LAV5EZNKEnzUwcX83r9k7IdvBbVuAPXGU",
            "SWMKEY-2-pJZtYLo2J/LAV5EZNKEnzUwcX83r9k7IdvBbVuAPXGU",
            "SWMKEY-1-pJZtYLo2J/LAV5EZNKEnzUwcX83r9k7IdvBbVuAPXG",
            "SWMKEY-1-pJZtYLo2J/LAV5EZNKEnzUwcX83r9k7IdvBbVuAPXGUAAAA",
            "SWMKEY-1-pJZtYLo2J/LAV5EZNKEnzUwcX83r9k7IdvBbVuAPXG!",
        ] {
            assert_eq!(UnlockKey::from_text(text), Err(InvalidUnlockKey), "{text}");
        }
        assert_eq!(
            UnlockKey::from_text(&"SWMKEY-1-".repeat(1 << 16)),
            Err(InvalidUnlockKey)
        );
        assert!(!format!("{key:?}").contains("pJZt"), "it is not printed");
    }

    fn locked() -> (NodeKey, Membership) {
        let key = NodeKey::generate();
        let settings = ClusterSettings {
            auto_lock: true,
            ..Default::default()
        };
        let (membership, _) = create_cluster(&key, &settings, NOW).unwrap();
        (key, membership)
    }

    fn shows(bytes: &[u8], secret: &[u8]) -> bool {
        bytes.windows(secret.len()).any(|window| window == secret)
    }

    #[test]
    fn a_locked_managers_disk_shows_no_key() {
        let (key, membership) = locked();
        let lock = membership.lock.clone().unwrap();
        let at_rest = KeysAtRest::new(&key, &membership).unwrap();
        assert_eq!(
            KeysAtRest::sealed_node_id(&at_rest.identity),
            Some(key.node_id())
        );
        let manager_key = membership.manager_key.clone().unwrap();
        for bytes in [&at_rest.identity, &at_rest.membership] {
            for secret in [&key.to_bytes()[..32], &manager_key.0, &lock.key.0] {
                assert!(!shows(bytes, secret));
            }
        }
        let (opened, place) =
            KeysAtRest::open(&at_rest.identity, &at_rest.membership, Some(&lock.key)).unwrap();
        assert_eq!((opened.node_id(), &place), (key.node_id(), &membership));

        // Without a lock the keys are in the clear and open without an unlock key.
        let open = Membership {
            lock: None,
            ..membership
        };
        let plain = KeysAtRest::new(&key, &open).unwrap();
        assert!(
            shows(&plain.identity, &key.to_bytes()) && shows(&plain.membership, &manager_key.0)
        );
        assert_eq!(KeysAtRest::sealed_node_id(&plain.identity), None);
        assert_eq!(
            KeysAtRest::open(&plain.identity, &plain.membership, None)
                .unwrap()
                .1,
            open
        );
    }

    #[test]
    fn sealed_keys_are_bound_to_their_unlock_key_and_purpose() {
        let (key, membership) = locked();
        let lock = membership.lock.clone().unwrap();
        let KeysAtRest {
            identity,
            membership: place,
        } = KeysAtRest::new(&key, &membership).unwrap();
        let (other_key, other) = locked();
        let others = KeysAtRest::new(
            &other_key,
            &Membership {
                lock: Some(lock.clone()),
                ..other
            },
        )
        .unwrap();
        let mut renamed = identity.clone();
        renamed[MAGIC.len()] ^= 1;
        let mut damaged = place.clone();
        *damaged.last_mut().unwrap() ^= 1;
        let unlock = Some(&lock.key);
        for (name, opened) in [
            ("no key", KeysAtRest::open(&identity, &place, None)),
            (
                "another key",
                KeysAtRest::open(&identity, &place, Some(&UnlockKey::generate().unwrap())),
            ),
            (
                "another node's",
                KeysAtRest::open(&identity, &others.membership, unlock),
            ),
            ("renamed", KeysAtRest::open(&renamed, &place, unlock)),
            ("damaged", KeysAtRest::open(&identity, &damaged, unlock)),
            ("swapped", KeysAtRest::open(&identity, &identity, unlock)),
            ("cut off", KeysAtRest::open(&identity[..40], &place, unlock)),
            ("nothing", KeysAtRest::open(&identity, &[], unlock)),
        ] {
            assert!(opened.is_err(), "{name}");
        }
    }
}
