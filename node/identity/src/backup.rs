//! Backups of a cluster: the replicated state and the managers' key, sealed with a passphrase.
//!
//! A file consists of [`MAGIC`], a salt, and the sealed payload. The key is derived from the passphrase and the salt by
//! PBKDF2 (RFC 8018) with HMAC-SHA-256 and the iteration count that OWASP recommends (Password Storage Cheat Sheet,
//! 2023). The payload is a sequence of length-prefixed codec frames: first [`Header`], then the records. No frame is
//! therefore larger than a message between nodes, however large the state is.

use std::num::NonZeroU32;

use aws_lc_rs::pbkdf2;
use serde::{Deserialize, Serialize};
use shoal_protocol::docker_api::KnownError;
use shoal_protocol::peer::catalog::Position;
use shoal_protocol::record::Record;
use shoal_protocol::value::{ClusterObject, Value};
use shoal_protocol::{Key, WallTime, codec};
use zeroize::Zeroizing;

use super::{ManagerKey, random, seal};

/// First bytes of a backup. The last digit is the format version.
const MAGIC: &[u8] = b"shoal backup 1\n";

const SALT_BYTES: usize = 16;

const ROUNDS: NonZeroU32 = NonZeroU32::new(600_000).expect("more than none");

/// Maximum size of a backup in bytes. It exceeds the total size of the objects that a cluster may have.
pub const BACKUP_BYTES_MAX: usize = 512 << 20;

/// An error from writing or reading a backup. Nothing was changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    /// The passphrase is empty, so the backup would not be protected.
    #[error("the passphrase is empty")]
    NoPassphrase,
    /// The file is not a backup, or a later version wrote it.
    #[error("the file is not a backup, or a later version of shoal wrote it")]
    NotABackup,
    /// The passphrase is wrong, or the file was modified or truncated.
    #[error("{}", KnownError::WrongPassphrase)]
    Sealed,
    /// The operating system returned no random bytes, or encoding the state failed.
    #[error("failed to write the backup")]
    Failed,
}

/// The content of a backup, from which a cluster can be restored.
#[derive(Debug, Clone, PartialEq)]
pub struct Backup {
    /// Time at which the backup was made.
    pub created: WallTime,
    /// The managers' key, which opens the secrets in the records.
    pub key: ManagerKey,
    /// Position in the catalog up to which the records include every acknowledged write.
    pub applied: Position,
    /// The records of the replicated state.
    pub records: Vec<Record>,
}

#[derive(Serialize, Deserialize)]
struct Header {
    created: WallTime,
    key: ManagerKey,
    applied: Position,
    records: u64,
}

impl Backup {
    /// Returns the object of the cluster that was backed up.
    pub fn cluster(&self) -> Result<ClusterObject, BackupError> {
        let record = self
            .records
            .iter()
            .find(|record| record.key == Key::Cluster)
            .ok_or(BackupError::NotABackup)?;
        match Value::from_record(record) {
            Ok(Some(Value::Cluster(cluster))) => Ok(cluster),
            _ => Err(BackupError::NotABackup),
        }
    }

    /// Returns the backup as the contents of a file. Key derivation is slow by design, so call this on a thread that
    /// may block.
    pub fn seal(&self, passphrase: &[u8]) -> Result<Vec<u8>, BackupError> {
        let salt = random::<SALT_BYTES>().map_err(|_| BackupError::Failed)?;
        let key = derive_key(passphrase, &salt)?;

        let header = Header {
            created: self.created,
            key: self.key.clone(),
            applied: self.applied,
            records: self.records.len() as u64,
        };
        let mut plain = Zeroizing::new(Vec::new());
        write_frame(&mut plain, &header)?;
        for record in &self.records {
            write_frame(&mut plain, record)?;
        }

        let sealed = seal::seal(&key, MAGIC, &plain).map_err(|_| BackupError::Failed)?;
        Ok([MAGIC, &salt, &sealed].concat())
    }

    /// Opens the output of [`Backup::seal`]. This is as slow as sealing.
    pub fn open(file: &[u8], passphrase: &[u8]) -> Result<Self, BackupError> {
        let rest = file.strip_prefix(MAGIC).ok_or(BackupError::NotABackup)?;
        let (salt, sealed) = rest
            .split_first_chunk::<SALT_BYTES>()
            .ok_or(BackupError::NotABackup)?;
        let key = derive_key(passphrase, salt)?;
        let plain = seal::open(&key, MAGIC, sealed).map_err(|_| BackupError::Sealed)?;

        let mut frames = plain.as_slice();
        let Header {
            created,
            key,
            applied,
            records: count,
        } = read_frame(&mut frames)?;
        let mut records = Vec::new();
        while !frames.is_empty() {
            records.push(read_frame(&mut frames)?);
        }
        if records.len() as u64 != count {
            return Err(BackupError::NotABackup);
        }

        Ok(Self {
            created,
            key,
            applied,
            records,
        })
    }
}

fn derive_key(passphrase: &[u8], salt: &[u8]) -> Result<Zeroizing<[u8; 32]>, BackupError> {
    if passphrase.is_empty() {
        return Err(BackupError::NoPassphrase);
    }

    let mut key = Zeroizing::new([0; 32]);
    pbkdf2::derive(
        pbkdf2::PBKDF2_HMAC_SHA256,
        ROUNDS,
        salt,
        passphrase,
        key.as_mut(),
    );
    Ok(key)
}

fn write_frame<T: Serialize>(plain: &mut Vec<u8>, value: &T) -> Result<(), BackupError> {
    let frame = Zeroizing::new(codec::encode(value).map_err(|_| BackupError::Failed)?);
    let length = u32::try_from(frame.len()).map_err(|_| BackupError::Failed)?;
    plain.extend(length.to_le_bytes());
    plain.extend_from_slice(&frame);
    Ok(())
}

fn read_frame<T: serde::de::DeserializeOwned>(frames: &mut &[u8]) -> Result<T, BackupError> {
    let (length, rest) = frames
        .split_first_chunk::<4>()
        .ok_or(BackupError::NotABackup)?;
    let length = u32::from_le_bytes(*length) as usize;
    let (frame, rest) = rest
        .split_at_checked(length)
        .ok_or(BackupError::NotABackup)?;

    *frames = rest;
    codec::decode(frame).map_err(|_| BackupError::NotABackup)
}

#[cfg(test)]
mod tests {
    use shoal_control::core::bootstrap;
    use shoal_protocol::spec::Availability;

    use super::*;
    use crate::{NodeKey, create_cluster};

    #[test]
    fn a_backup_opens_with_its_passphrase_alone() {
        let node = NodeKey::generate();
        let made = WallTime(7);
        let (membership, cluster) = create_cluster(&node, &Default::default(), made).unwrap();
        let (records, _) =
            bootstrap::first_records(node.node_id(), Availability::Active, cluster.clone(), made)
                .unwrap();
        let key = membership.manager_key.clone().unwrap();
        let backup = Backup {
            created: made,
            key,
            applied: Position {
                index: 9,
                ..Position::default()
            },
            records,
        };
        let file = backup.seal(b"correct horse").unwrap();
        assert_eq!(Backup::open(&file, b"correct horse").unwrap(), backup);
        assert_eq!(backup.cluster().unwrap(), cluster);
        assert!(
            !file.windows(4).any(|window| window == b"BEGI"),
            "nothing of it is in the clear"
        );

        let mut damaged = file.clone();
        *damaged.last_mut().unwrap() ^= 1;
        let mut newer = file.clone();
        newer[MAGIC.len() - 2] = b'2';
        for (name, file, passphrase, want) in [
            (
                "another passphrase",
                file.as_slice(),
                b"wrong".as_slice(),
                BackupError::Sealed,
            ),
            ("none", &file, b"", BackupError::NoPassphrase),
            ("damaged", &damaged, b"correct horse", BackupError::Sealed),
            (
                "cut short",
                &file[..file.len() / 2],
                b"correct horse",
                BackupError::Sealed,
            ),
            (
                "a later version",
                &newer,
                b"correct horse",
                BackupError::NotABackup,
            ),
            (
                "something else",
                b"hello",
                b"correct horse",
                BackupError::NotABackup,
            ),
            ("nothing", b"", b"correct horse", BackupError::NotABackup),
        ] {
            assert_eq!(Backup::open(file, passphrase), Err(want), "{name}");
        }
        assert_eq!(backup.seal(b""), Err(BackupError::NoPassphrase));
    }
}
