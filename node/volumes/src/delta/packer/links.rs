//! Sends the files that have or had several names (hard links).
//!
//! A patch changes the receiver's file under all its names. Whenever one name of such a file has changed, all of its
//! names in the snapshot are therefore examined: one gets the patch, and each of the others is relinked or removed.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write};

use rustix::fs::{AtFlags, Stat, statat};
use shoal_images::archive::pack::{header, open_beneath};
use tar::EntryType;

use super::Packer;
use crate::delta::snapshot::{FileVersion, Kind, Link};
use crate::delta::{absolute, join, open_file, split, unless_gone};
use crate::error::Context;

impl<W: Write> Packer<'_, W> {
    /// Defers a changed name to [`Packer::linked_files`].
    pub(super) fn defer_linked(&mut self, path: &[u8], status: &Stat) {
        let inode = self.inode(status);
        let paths = self.linked.entry(inode).or_default();
        paths.insert(path.to_owned());
    }

    pub(super) fn linked_files(&mut self) -> io::Result<()> {
        let mut files = std::mem::take(&mut self.linked);
        if files.is_empty() {
            return Ok(());
        }

        let inodes: BTreeSet<u64> = files.keys().copied().collect();
        for (parent, directory) in &self.snapshot.directories {
            for entry in directory
                .find(&inodes)
                .filter(|entry| entry.file().is_some())
            {
                files
                    .entry(entry.inode)
                    .or_default()
                    .insert(join(parent, &entry.name));
            }
        }

        for (inode, paths) in files {
            self.linked_file(inode, paths)?;
        }
        Ok(())
    }

    fn linked_file(&mut self, inode: u64, paths: BTreeSet<Vec<u8>>) -> io::Result<()> {
        let mut opened = None;
        let mut names = Vec::new();
        for path in paths {
            self.keep_time()?;
            if self.pinned.contains(&path) {
                continue; // if a writer has changed it since it was sent, the next pass examines it
            }
            if let Some(file) = self.open_if_same(&path, inode)? {
                opened.get_or_insert(file);
                names.push(path);
            } else if self
                .snapshot
                .entry(&path)
                .is_some_and(|known| known.inode == inode)
            {
                self.forget(&path);
            }
        }
        let Some((file, status)) = opened else {
            return Ok(());
        };

        let patchable = names
            .iter()
            .position(|path| self.base_of(path, inode).is_some());
        let first = names.remove(patchable.unwrap_or_default());
        let base = self.base_of(&first, inode).cloned();
        let link = if status.st_nlink == 1 && names.is_empty() {
            Link::Only
        } else {
            Link::First
        };
        self.changed_file(file, status, &first, base, link)
            .context("copy", &absolute(self.volume, &first))?;

        for path in names {
            let sent = self.snapshot.entry(&first).and_then(|entry| entry.file());
            let sent = sent.expect("a file with several names is sent at once");
            let version = FileVersion {
                link: Link::Further,
                ..sent.clone()
            };
            self.snapshot.insert(&path, inode, Kind::File(version));
            self.touch_parent(&path);
            self.count_entry();
            self.out
                .link(header(&status, EntryType::Link, 0), &path, &first)?;
        }
        self.pinned.insert(first);
        Ok(())
    }

    /// Opens a path if it is still a name of this file.
    fn open_if_same(&mut self, path: &[u8], inode: u64) -> io::Result<Option<(File, Stat)>> {
        let (parent, name) = split(path);
        let Some(directory) = unless_gone(open_beneath(&self.root, parent))? else {
            return Ok(None);
        };

        // It may be a device by now, and opening a device could have side effects.
        let status = unless_gone(statat(&directory, name, AtFlags::SYMLINK_NOFOLLOW))?;
        if status.is_none_or(|status| self.inode(&status) != inode) {
            return Ok(None);
        }
        Ok(open_file(&directory, name)?.filter(|(_, status)| self.inode(status) == inode))
    }

    /// Returns the receiver's file at a path, unless it is hard-linked to names that belong to another file.
    fn base_of(&self, path: &[u8], inode: u64) -> Option<&FileVersion> {
        let known = self.snapshot.entry(path)?;
        known
            .file()
            .filter(|version| version.link == Link::Only || known.inode == inode)
    }
}
