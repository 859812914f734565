//! One pass over a volume: compares the paths of a scope with the snapshot, and writes what differs.
//!
//! An archive starts with new directories, files and hard links. It ends with the directories in which something has
//! changed, which restores their times and removes the names that are gone. Unpacking an archive is idempotent.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::{AtFlags, FileType, Stat, fstat, statat};
use shoal_images::archive::pack::{
    LISTING, TarWriter, extensions, header, list_names, open_beneath, special_entry,
};
use tar::EntryType;

use self::files::ChangedFile;
use super::scope::{Scope, Visit};
use super::shadow::{Shadow, Shadows};
use super::snapshot::{Attributes, Kind, Snapshot};
use super::{BLOCK_BYTES, absolute, file_type, join, open_root, split, unless_gone};
use crate::error::Context;

mod files;
mod links;
mod suspects;

/// Maximum idle time of a move, whose receiver gives up if nothing arrives for too long.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// What a pass is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// A move or a backup, which only an operator starts.
    Move,
    /// A replication cycle while the writers are running.
    Live,
    /// A replication cycle while the writers are frozen. After this deadline, the pass fails with
    /// [`io::ErrorKind::TimedOut`].
    Frozen(Instant),
}

/// The result of a pass.
pub(crate) struct Packed {
    /// What the receiver has once it has unpacked the archive.
    pub(crate) snapshot: Snapshot,
    /// The size of the changes, with each entry counted as at least one block; 0 if the archive is empty.
    pub(crate) changed_bytes: u64,
}

/// A pass in progress. After an error, its archive is unusable.
pub(crate) struct Packer<'a, W: Write> {
    volume: &'a Path,
    root: OwnedFd,
    device: u64,
    purpose: Purpose,
    shadows: Option<&'a Shadows>,
    out: TarWriter<W>,
    snapshot: Snapshot,
    scope: Scope,
    /// The changed paths of files that have or had several names, keyed by inode.
    linked: BTreeMap<u64, BTreeSet<Vec<u8>>>,
    /// The receiver's files that the archive patches or links to. No later entry may remove or replace one, or the
    /// archive could not be unpacked a second time.
    pinned: BTreeSet<Vec<u8>>,
    /// The directories that need an entry at the end.
    touched: BTreeSet<Vec<u8>>,
    /// Work that is deferred to [`Packer::finish`], so that frozen writers do not wait for it.
    clones: Vec<ChangedFile>,
    costly_shadows: Vec<Shadow>,
    directories: Vec<(Vec<u8>, Metadata)>,
    changed_bytes: u64,
    flushed_files: usize,
    /// Files with an earlier ctime were flushed along with their file system.
    flushed_until: Duration,
    pub(super) keepalive_at: Instant,
}

/// What an archive records about a file or a directory apart from its content.
struct Metadata {
    status: Stat,
    /// The exact timestamp, followed by the extended attributes.
    extensions: Vec<(String, Vec<u8>)>,
}

impl Metadata {
    fn of_directory(directory: &OwnedFd) -> io::Result<Self> {
        let status = fstat(directory)?;
        let extensions = extensions(&status, Some(directory))?;
        Ok(Self { status, extensions })
    }
}

impl<'a, W: Write> Packer<'a, W> {
    pub(crate) fn new(
        volume: &'a Path,
        base: Snapshot,
        purpose: Purpose,
        shadows: Option<&'a Shadows>,
        out: W,
    ) -> io::Result<Self> {
        let root = open_root(volume)?;
        Ok(Self {
            volume,
            device: fstat(&root)?.st_dev,
            root,
            purpose,
            shadows,
            out: TarWriter::new(out, Vec::new()),
            snapshot: base,
            scope: Scope::default(),
            linked: BTreeMap::new(),
            pinned: BTreeSet::new(),
            touched: BTreeSet::new(),
            clones: Vec::new(),
            costly_shadows: Vec::new(),
            directories: Vec::new(),
            changed_bytes: 0,
            flushed_files: 0,
            flushed_until: Duration::ZERO,
            keepalive_at: Instant::now() + KEEPALIVE_INTERVAL,
        })
    }

    /// Returns the snapshot with what was captured so far.
    pub(crate) fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// Reads everything that the archive needs from the volume.
    pub(crate) fn capture(&mut self, scope: Scope) -> io::Result<()> {
        self.snapshot.has_mounts &= !scope.is_everything();
        self.scope = scope;
        while let Some((path, visit)) = self.scope.pop() {
            self.visit_directory(&path, visit)
                .context("copy", &absolute(self.volume, &path))?;
        }
        self.linked_files()?;

        for path in std::mem::take(&mut self.touched) {
            match unless_gone(open_beneath(&self.root, &path))? {
                Some(directory) => {
                    let metadata = Metadata::of_directory(&directory)?;
                    self.directories.push((path, metadata));
                }
                // The receiver's timestamp is now wrong, which matters if the directory reappears.
                None => self.snapshot.directory_mut(&path).attributes = Attributes::default(),
            }
        }
        Ok(())
    }

    /// Completes the archive. The volume may have changed since [`Packer::capture`].
    pub(crate) fn finish(mut self) -> io::Result<Packed> {
        self.purpose = Purpose::Live;
        for shadow in &self.costly_shadows {
            shadow.release()?;
        }
        for clone in std::mem::take(&mut self.clones) {
            self.send_file(clone, None)?;
        }
        for (path, metadata) in std::mem::take(&mut self.directories) {
            self.send_directory(&path, &metadata)?;
        }

        self.out.finish()?;
        Ok(Packed {
            snapshot: self.snapshot,
            changed_bytes: self.changed_bytes,
        })
    }

    fn visit_directory(&mut self, path: &[u8], visit: Visit) -> io::Result<()> {
        let known = self.snapshot.directories.get(path).cloned();
        if known.is_none() && visit != Visit::All {
            return Ok(()); // removed earlier in this pass
        }
        let Some(directory) = unless_gone(open_beneath(&self.root, path))? else {
            // The next pass finds out what happened to it. The volume's root must exist.
            return if path.is_empty() {
                Err(io::ErrorKind::NotFound.into())
            } else {
                Ok(())
            };
        };

        let metadata = Metadata::of_directory(&directory)?;
        let inode = self.inode(&metadata.status);
        if known.is_none() {
            self.count_entry();
            self.out
                .directory(header(&metadata.status, EntryType::Directory, 0), path, &[])?;
            self.touch_parent(path);
        }

        let known = known.unwrap_or_default();
        if !known.is_exact || known.attributes != self.attributes(&metadata) {
            self.touched.insert(path.to_owned());
        }
        if known.inode != inode {
            self.snapshot.directory_mut(path).inode = inode;
        }

        let names = match visit {
            Visit::Names(names) if known.inode == inode => Vec::from_iter(names),
            Visit::Names(_) | Visit::All => {
                let names = list_names(&directory)?;
                for entry in known.entries.iter().rev() {
                    if names
                        .binary_search_by(|name| name[..].cmp(&entry.name))
                        .is_err()
                    {
                        self.forget(&join(path, &entry.name));
                    }
                }
                names
            }
        };

        for name in names {
            let inner = join(path, &name);
            self.visit_entry(&directory, &inner)
                .context("copy", &absolute(self.volume, &inner))?;
        }
        Ok(())
    }

    fn visit_entry(&mut self, directory: &OwnedFd, path: &[u8]) -> io::Result<()> {
        self.keep_time()?;
        let (_, name) = split(path);
        let Some(status) = unless_gone(statat(directory, name, AtFlags::SYMLINK_NOFOLLOW))? else {
            self.forget(path);
            return Ok(());
        };

        match file_type(&status) {
            FileType::Directory => {
                if !self.snapshot.directories.contains_key(path) {
                    self.snapshot.insert(path, 0, Kind::Directory);
                }
                self.scope.add_tree(path.to_owned());
                Ok(())
            }
            FileType::RegularFile => self.visit_file(directory, path, &status),
            _ => self.visit_special(directory, path, &status),
        }
    }

    fn visit_special(&mut self, directory: &OwnedFd, path: &[u8], status: &Stat) -> io::Result<()> {
        let found = unless_gone(special_entry(directory, split(path).1, status))?;
        let Some((header, target)) = found.flatten() else {
            self.forget(path);
            return Ok(());
        };

        let inode = self.inode(status);
        let attributes = Attributes {
            access: self.snapshot.secret.access(status, &target),
            others: self.snapshot.secret.digest([header.as_bytes()]),
        };
        if let Some(known) = self.snapshot.entry(path)
            && known.inode == inode
            && matches!(known.kind, Kind::Special(sent) if sent == attributes)
        {
            return Ok(());
        }

        self.count_entry();
        self.touch_parent(path);
        self.snapshot.insert(path, inode, Kind::Special(attributes));
        self.out.link(header, path, &target)
    }

    fn send_directory(&mut self, path: &[u8], metadata: &Metadata) -> io::Result<()> {
        self.count_entry();
        let attributes = self.attributes(metadata);
        // The first extension is the timestamp.
        let xattrs = self.snapshot.secret.extensions(&metadata.extensions[1..]);
        let directory = self.snapshot.directory_mut(path);

        // Only a listing makes the receiver remove the names and extended attributes that this side does not have.
        let (kind, content) = if directory.is_exact && directory.xattrs == xattrs {
            (EntryType::Directory, Vec::new())
        } else {
            let names: Vec<&[u8]> = directory.entries.iter().map(|entry| &*entry.name).collect();
            (EntryType::new(LISTING), names.join(&0))
        };
        directory.attributes = attributes;
        directory.xattrs = xattrs;
        directory.is_exact = true;

        self.out.extensions(&metadata.extensions)?;
        self.out.directory(
            header(&metadata.status, kind, content.len() as u64),
            path,
            &content,
        )
    }

    /// Makes the receiver remove a name.
    fn forget(&mut self, path: &[u8]) {
        if self.snapshot.remove(path) {
            self.touch_parent(path);
        }
    }

    fn touch_parent(&mut self, path: &[u8]) {
        self.touched.insert(split(path).0.to_owned());
    }

    fn count_entry(&mut self) {
        self.changed_bytes += BLOCK_BYTES as u64;
    }

    fn attributes(&self, metadata: &Metadata) -> Attributes {
        let secret = &self.snapshot.secret;
        Attributes {
            access: secret.access(&metadata.status, &[]),
            others: secret.extensions(&metadata.extensions),
        }
    }

    /// Returns a number that uniquely identifies a file within the volume.
    fn inode(&mut self, status: &Stat) -> u64 {
        if status.st_dev == self.device {
            return status.st_ino;
        }
        self.snapshot.has_mounts = true;
        self.snapshot
            .secret
            .digest([status.st_dev, status.st_ino].map(u64::to_le_bytes))
    }

    /// Fails after the deadline of a pause. During a move, sends keep-alives, in case no changes are found for a while.
    fn keep_time(&mut self) -> io::Result<()> {
        let now = Instant::now();
        match self.purpose {
            Purpose::Frozen(deadline) if now >= deadline => Err(io::ErrorKind::TimedOut.into()),
            Purpose::Move if now >= self.keepalive_at => {
                self.keepalive_at = now + KEEPALIVE_INTERVAL;
                self.touched.insert(Vec::new());
                let root = header(&fstat(&self.root)?, EntryType::Directory, 0);
                self.out.directory(root, &[], &[])?;
                self.out.flush()
            }
            Purpose::Move | Purpose::Live | Purpose::Frozen(_) => Ok(()),
        }
    }
}
