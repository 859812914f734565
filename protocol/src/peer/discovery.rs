//! The multicast datagram with which a node announces itself on its local link. It has 36 bytes.
//!
//! A datagram only states where one node listens. Its tag is a digest over its content and the cluster's ID, which the
//! datagram does not contain: without that ID one can neither forge a datagram nor tell which clusters are on a link.
//! This keeps out noise, not attackers: an announcement only decides which node is dialled, and the handshake of the
//! connection proves that node's identity.

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::codec::{self, CodecError};
use crate::id::{ClusterId, NodeId};

/// Size limit of a datagram in bytes. Longer ones are refused without decoding.
pub const DATAGRAM_BYTES_MAX: usize = 64;

/// Length of a tag in bytes.
const TAG_BYTES: usize = 16;

/// The announcement of where a node listens. Its IP address is the source address of the datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Announcement {
    /// The node that listens.
    pub node: NodeId,
    /// TCP port on which other nodes reach it; never 0.
    pub port: u16,
}

/// The reasons to refuse a datagram.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AnnouncementError {
    /// The datagram is longer than any announcement.
    #[error("datagram of {bytes} bytes is larger than the limit of {DATAGRAM_BYTES_MAX}")]
    TooLarge {
        /// Size of the datagram in bytes.
        bytes: usize,
    },
    /// The datagram cannot be decoded.
    #[error(transparent)]
    Codec(#[from] CodecError),
    /// The announcement belongs to another cluster, or is forged.
    #[error("announcement belongs to another cluster or is forged")]
    Foreign,
    /// The announcement names port 0, on which no node can listen.
    #[error("announcement has port 0")]
    NoPort,
}

/// The announcement in its wire format.
#[derive(Serialize, Deserialize)]
struct Datagram {
    node: NodeId,
    port: u16,
    tag: [u8; TAG_BYTES],
}

impl Announcement {
    /// Encodes the announcement for the members of a cluster.
    pub fn encode(&self, cluster: ClusterId) -> Result<Vec<u8>, CodecError> {
        codec::encode(&Datagram {
            node: self.node,
            port: self.port,
            tag: self.tag(cluster),
        })
    }

    /// Decodes a datagram from a member of this cluster. Refuses those of other clusters.
    pub fn decode(bytes: &[u8], cluster: ClusterId) -> Result<Self, AnnouncementError> {
        if bytes.len() > DATAGRAM_BYTES_MAX {
            return Err(AnnouncementError::TooLarge { bytes: bytes.len() });
        }

        let Datagram { node, port, tag } = codec::decode_lenient(bytes)?;
        let announcement = Self { node, port };
        if announcement.tag(cluster) != tag {
            return Err(AnnouncementError::Foreign);
        }
        if port == 0 {
            return Err(AnnouncementError::NoPort);
        }
        Ok(announcement)
    }

    fn tag(&self, cluster: ClusterId) -> [u8; TAG_BYTES] {
        let hash = Sha256::new()
            .chain_update(b"shoal announcement")
            .chain_update(cluster.0.to_le_bytes())
            .chain_update(self.node.0.to_le_bytes())
            .chain_update(self.port.to_le_bytes())
            .finalize();
        hash[..TAG_BYTES].try_into().expect("SHA-256 has 32 bytes")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const CLUSTER: ClusterId = ClusterId(7);

    proptest! {
        #[test]
        fn announcements_round_trip(node: u128, port in 1u16..) {
            let announcement = Announcement { node: NodeId(node), port };
            let bytes = announcement.encode(CLUSTER).unwrap();
            prop_assert!(bytes.len() <= DATAGRAM_BYTES_MAX);
            prop_assert_eq!(Announcement::decode(&bytes, CLUSTER), Ok(announcement));
        }

        #[test]
        fn noise_is_refused(bytes in proptest::collection::vec(any::<u8>(), 0..100)) {
            prop_assert!(Announcement::decode(&bytes, CLUSTER).is_err());
        }
    }

    #[test]
    fn golden_bytes() {
        let bytes = Announcement {
            node: NodeId(2),
            port: 2377,
        }
        .encode(CLUSTER)
        .unwrap();
        let want = "01020000000000000000000000000000 00fb4909";
        let hex = hex::encode(&bytes);
        assert_eq!(&hex[..40], want.replace(' ', ""), "{hex}");
        assert_eq!(bytes.len(), 36);
    }

    #[test]
    fn announcements_of_other_clusters_are_refused() {
        let announcement = Announcement {
            node: NodeId(2),
            port: 2377,
        };
        let bytes = announcement.encode(CLUSTER).unwrap();
        assert_eq!(
            Announcement::decode(&bytes, ClusterId(8)),
            Err(AnnouncementError::Foreign)
        );
        for at in 1..bytes.len() {
            let mut forged = bytes.clone();
            forged[at] ^= 1;
            assert!(Announcement::decode(&forged, CLUSTER).is_err(), "byte {at}");
        }
        let nowhere = Announcement {
            port: 0,
            ..announcement
        }
        .encode(CLUSTER)
        .unwrap();
        assert_eq!(
            Announcement::decode(&nowhere, CLUSTER),
            Err(AnnouncementError::NoPort)
        );
        let long = vec![codec::VERSION; DATAGRAM_BYTES_MAX + 1];
        assert_eq!(
            Announcement::decode(&long, CLUSTER),
            Err(AnnouncementError::TooLarge { bytes: long.len() })
        );
    }
}
