//! The state of a volume's files at the receiver: their names, and hashes of their attributes and blocks.
//!
//! A clone shares all entries with the original, so the versions of a snapshot take little more memory than one.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::num::NonZeroU64;
use std::ops::Deref;
use std::sync::Arc;

use rustix::fs::Stat;
use xxhash_rust::xxh3::xxh3_128_with_secret;

use super::shadow::Shadow;
use super::{join, split};

/// Maximum size of an encoded snapshot in bytes, enough for 256 GiB. Files that do not fit are omitted and sent in
/// full.
const ENCODED_BYTES_MAX: usize = 256 << 20;

/// What a file counts towards that limit, in addition to its path and hashes.
const FILE_OVERHEAD_BYTES: usize = 96;

/// What a directory of a decoded snapshot counts, in addition to its path, towards a second limit of the same size.
const DIRECTORY_OVERHEAD_BYTES: usize = 256;

pub(super) type Hash = [u8; 16];

/// The key of a snapshot's hashes.
///
/// The hash is XXH3 with 128 bits, because writers may be frozen while gigabytes are compared, and a cryptographic hash
/// would take most of that time. An attacker may choose a database's content, so the secret is random and of full
/// length, and neither it nor any hash leaves the two daemons.
#[derive(Clone)]
pub(super) struct Secret(pub(super) [u8; 192]);

impl Default for Secret {
    fn default() -> Self {
        Self(rand::random())
    }
}

impl Secret {
    pub(super) fn hash(&self, bytes: &[u8]) -> Hash {
        xxh3_128_with_secret(bytes, &self.0).to_le_bytes()
    }

    /// Returns a short hash of a list.
    pub(super) fn digest(&self, parts: impl IntoIterator<Item = impl AsRef<[u8]>>) -> u64 {
        let mut digest = Hash::default();
        for part in parts {
            digest = self.hash([digest, self.hash(part.as_ref())].as_flattened());
        }
        u128::from_le_bytes(digest) as u64
    }

    /// Hashes the attributes that every file system preserves exactly: type, mode, owner, and a link's target.
    pub(super) fn access(&self, status: &Stat, target: &[u8]) -> u64 {
        let numbers = [status.st_mode, status.st_uid, status.st_gid].map(u32::to_le_bytes);
        self.digest([numbers.as_flattened(), target])
    }

    pub(super) fn extensions(&self, extensions: &[(String, Vec<u8>)]) -> u64 {
        self.digest(
            extensions
                .iter()
                .flat_map(|(name, value)| [name.as_bytes(), value]),
        )
    }
}

/// The state of a volume's files at the receiver, from which the next changes are computed.
#[derive(Clone, Default)]
pub(crate) struct Snapshot {
    pub(super) secret: Secret,
    /// Keyed by path. A directory comes before its descendants.
    pub(super) directories: BTreeMap<Arc<[u8]>, Arc<Directory>>,
    /// The sum of the lengths of the files.
    pub(crate) bytes: u64,
    /// True if other file systems are mounted inside the volume.
    pub(super) has_mounts: bool,
}

#[derive(Clone, Default)]
pub(super) struct Directory {
    /// The sender's inode; 0 if unknown.
    pub(super) inode: u64,
    pub(super) attributes: Attributes,
    /// A hash of the extended attributes. Only a listing entry removes an attribute at the receiver.
    pub(super) xattrs: u64,
    /// True if the receiver has no names in this directory other than `entries`.
    pub(super) is_exact: bool,
    /// Sorted by name.
    pub(super) entries: Vec<Arc<Entry>>,
    /// The range of the entries' inodes. File systems keep those close together, so a search skips most directories.
    inodes: Option<(u64, u64)>,
}

pub(super) struct Entry {
    pub(super) name: Box<[u8]>,
    /// The sender's inode; 0 if unknown, and for a directory, whose inode is in [`Directory`].
    pub(super) inode: u64,
    pub(super) kind: Kind,
}

pub(super) enum Kind {
    Directory,
    File(FileVersion),
    /// A symbolic link, a FIFO or a device.
    Special(Attributes),
}

/// Hashes of what an archive records about a file apart from its content.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Attributes {
    /// See [`Secret::access`].
    pub(super) access: u64,
    /// A hash of the timestamp and the extended attributes.
    pub(super) others: u64,
}

/// A file as it was last sent.
#[derive(Clone, Default)]
pub(super) struct FileVersion {
    /// Its ctime in nanoseconds; `None` if that might not reveal a later change.
    pub(super) stamp: Option<NonZeroU64>,
    pub(super) attributes: Attributes,
    pub(super) size: u64,
    pub(super) blocks: Blocks,
    pub(super) link: Link,
    pub(super) shadow: Option<Arc<Shadow>>,
}

/// Whether the receiver's file may have other names. Those have the same inode in the snapshot.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Link {
    #[default]
    Only,
    /// The content was sent under this name.
    First,
    Further,
}

/// The hashes of a file's blocks. Most files have one, which needs no allocation.
#[derive(Clone, Default)]
pub(super) enum Blocks {
    #[default]
    None,
    One(Hash),
    Many(Arc<Vec<Hash>>),
}

impl From<Vec<Hash>> for Blocks {
    fn from(hashes: Vec<Hash>) -> Self {
        match hashes[..] {
            [] => Self::None,
            [hash] => Self::One(hash),
            _ => Self::Many(hashes.into()),
        }
    }
}

impl Deref for Blocks {
    type Target = [Hash];

    fn deref(&self) -> &[Hash] {
        match self {
            Self::None => &[],
            Self::One(hash) => std::slice::from_ref(hash),
            Self::Many(hashes) => hashes,
        }
    }
}

impl Entry {
    pub(super) fn file(&self) -> Option<&FileVersion> {
        match &self.kind {
            Kind::File(version) => Some(version),
            Kind::Directory | Kind::Special(_) => None,
        }
    }

    /// Returns the file if its content was sent under this name.
    fn content(&self) -> Option<&FileVersion> {
        self.file().filter(|version| version.link != Link::Further)
    }

    fn bytes(&self) -> u64 {
        self.content().map_or(0, |version| version.size)
    }
}

impl Directory {
    fn position(&self, name: &[u8]) -> Result<usize, usize> {
        self.entries
            .binary_search_by(|entry| (*entry.name).cmp(name))
    }

    /// Returns the entries that have one of these inodes.
    pub(super) fn find<'a>(
        &'a self,
        inodes: &'a BTreeSet<u64>,
    ) -> impl Iterator<Item = &'a Arc<Entry>> {
        let entries = match self.inodes {
            Some((low, high)) if inodes.range(low..=high).next().is_some() => &self.entries[..],
            Some(_) | None => &[],
        };
        entries.iter().filter(|entry| inodes.contains(&entry.inode))
    }
}

impl Snapshot {
    pub(super) fn entry(&self, path: &[u8]) -> Option<&Arc<Entry>> {
        let (parent, name) = split(path);
        let directory = self.directories.get(parent)?;
        directory.entries.get(directory.position(name).ok()?)
    }

    /// Returns a directory, which is added if it is new.
    pub(super) fn directory_mut(&mut self, path: &[u8]) -> &mut Directory {
        Arc::make_mut(self.directories.entry(path.into()).or_default())
    }

    /// Adds an entry, or replaces an existing one along with its descendants.
    pub(super) fn insert(&mut self, path: &[u8], inode: u64, kind: Kind) {
        let (parent, name) = split(path);
        let entry = Arc::new(Entry {
            name: name.into(),
            inode,
            kind,
        });
        self.bytes += entry.bytes();

        let directory = self.directory_mut(parent);
        if inode != 0 {
            let (low, high) = directory.inodes.unwrap_or((inode, inode));
            directory.inodes = Some((low.min(inode), high.max(inode)));
        }
        match directory.position(name) {
            Ok(index) => {
                let former = std::mem::replace(&mut directory.entries[index], entry);
                self.discount(path, &former);
            }
            Err(index) => directory.entries.insert(index, entry),
        }
    }

    /// Removes an entry along with its descendants. Returns false if there is no such entry.
    pub(super) fn remove(&mut self, path: &[u8]) -> bool {
        let (parent, name) = split(path);
        let Some(directory) = self.directories.get(parent) else {
            return false;
        };
        let Ok(index) = directory.position(name) else {
            return false;
        };

        let directory = self.directory_mut(parent);
        directory.is_exact = false;
        let former = directory.entries.remove(index);
        self.discount(path, &former);
        true
    }

    /// Drops the descendants of a removed entry, and subtracts their sizes and its own.
    fn discount(&mut self, path: &[u8], former: &Entry) {
        self.bytes -= former.bytes();

        let mut remaining = vec![path.to_owned()];
        while let Some(path) = remaining.pop() {
            let Some(directory) = self.directories.remove(&path[..]) else {
                continue;
            };
            for entry in &directory.entries {
                self.bytes -= entry.bytes();
                if matches!(entry.kind, Kind::Directory) {
                    remaining.push(join(&path, &entry.name));
                }
            }
        }
    }

    /// Writes the snapshot for another node: the secret, then each file's path and hashes, each with a length prefix.
    ///
    /// Only one name of each file is written, so the sender replaces the other names and never patches them.
    pub(crate) fn encode(&self, mut out: impl Write) -> io::Result<()> {
        out.write_all(&self.secret.0)?;

        let mut budget = ENCODED_BYTES_MAX;
        for (parent, directory) in &self.directories {
            for entry in &directory.entries {
                let Some(version) = entry.content() else {
                    continue;
                };
                let path = join(parent, &entry.name);
                let hashes = version.blocks.as_flattened();
                if spend(&mut budget, FILE_OVERHEAD_BYTES + path.len() + hashes.len()).is_ok() {
                    write_field(&mut out, &path)?;
                    write_field(&mut out, hashes)?;
                }
            }
        }
        write_field(&mut out, &[])
    }

    /// Parses the output of [`Snapshot::encode`]. The first pass from the result must walk the whole volume.
    pub(crate) fn decode(mut from: impl Read) -> io::Result<Self> {
        let mut snapshot = Self::default();
        from.read_exact(&mut snapshot.secret.0)?;

        let mut budget = ENCODED_BYTES_MAX;
        let mut directory_budget = ENCODED_BYTES_MAX;
        loop {
            let path = read_field(&mut from, &mut budget)?;
            if path.is_empty() {
                return Ok(snapshot);
            }
            spend(&mut budget, FILE_OVERHEAD_BYTES)?;
            let hashes = read_field(&mut from, &mut budget)?;

            if snapshot
                .insert_parents(&path, &mut directory_budget)
                .is_ok()
            {
                let blocks = hashes.as_chunks().0.to_vec().into();
                let version = FileVersion {
                    blocks,
                    ..FileVersion::default()
                };
                snapshot.insert(&path, 0, Kind::File(version));
            }
        }
    }

    fn insert_parents(&mut self, path: &[u8], budget: &mut usize) -> io::Result<()> {
        for slash in (1..path.len()).filter(|index| path[*index] == b'/') {
            let parent = &path[..slash];
            if !self.directories.contains_key(parent) {
                spend(budget, DIRECTORY_OVERHEAD_BYTES + parent.len())?;
                self.insert(parent, 0, Kind::Directory);
            }
        }
        Ok(())
    }
}

fn spend(budget: &mut usize, bytes: usize) -> io::Result<()> {
    let Some(remaining) = budget.checked_sub(bytes) else {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the list of a volume's blocks is too long",
        ));
    };
    *budget = remaining;
    Ok(())
}

fn write_field(out: &mut impl Write, bytes: &[u8]) -> io::Result<()> {
    let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    out.write_all(&length.to_le_bytes())?;
    out.write_all(bytes)
}

fn read_field(from: &mut impl Read, budget: &mut usize) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    from.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length) as usize;
    spend(budget, length)?;

    let mut bytes = vec![0; length];
    from.read_exact(&mut bytes)?;
    Ok(bytes)
}
