//! The paths of a volume that a pass must examine.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use rustix::fs::{AtFlags, FileType, Stat, fstat, statat};
use shoal_images::archive::pack::{list_names, open_beneath};

use super::snapshot::Snapshot;
use super::{change_time, file_type, join, open_root, unless_gone};

/// Maps the paths of directories to what may have changed in each.
#[derive(Debug, Default)]
pub(crate) struct Scope(BTreeMap<Vec<u8>, Visit>);

/// What to examine in a directory, apart from its own attributes. An examined subdirectory is walked in full.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Visit {
    All,
    Names(BTreeSet<Vec<u8>>),
}

/// What may have changed anywhere on a file system.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// Files and directories whose content or attributes have changed.
    pub(super) inodes: BTreeSet<u64>,
    /// Names that were added, removed or rebound to another file, keyed by the inode of their directory.
    pub(super) names: BTreeMap<u64, BTreeSet<Vec<u8>>>,
}

impl Scope {
    pub(crate) fn everything() -> Self {
        Self([(Vec::new(), Visit::All)].into())
    }

    /// Maps changes to paths in a volume. An inode that the snapshot lacks is either outside the volume, or below a
    /// name that has changed.
    pub(super) fn of(changes: &Changes, snapshot: &Snapshot) -> Self {
        let mut scope = Self::default();
        for (path, directory) in &snapshot.directories {
            let mut names = changes
                .names
                .get(&directory.inode)
                .cloned()
                .unwrap_or_default();
            for entry in directory.find(&changes.inodes) {
                names.insert(entry.name.to_vec());
            }
            if !names.is_empty() || changes.inodes.contains(&directory.inode) {
                scope.0.insert(path.to_vec(), Visit::Names(names));
            }
        }
        scope
    }

    pub(crate) fn is_everything(&self) -> bool {
        self.0.get(&b""[..]) == Some(&Visit::All)
    }

    pub(super) fn add_tree(&mut self, path: Vec<u8>) {
        self.0.insert(path, Visit::All);
    }

    /// Removes and returns the next directory. A directory comes before its descendants.
    pub(super) fn pop(&mut self) -> Option<(Vec<u8>, Visit)> {
        self.0.pop_first()
    }

    /// Returns a path that has changed since a time. Fails with [`io::ErrorKind::TimedOut`] after `deadline`.
    pub(crate) fn find_changed(
        self,
        volume: &Path,
        since: SystemTime,
        deadline: Instant,
    ) -> io::Result<Option<String>> {
        let since = since.duration_since(UNIX_EPOCH).unwrap_or_default();
        self.find(volume, deadline, |_, status| {
            let time = change_time(status);
            // A time in the future dates from before the clock was set back.
            time > since && UNIX_EPOCH.elapsed().is_ok_and(|now| time <= now)
        })
    }

    /// Returns the first path that matches. Fails with [`io::ErrorKind::TimedOut`] after `deadline`.
    pub(super) fn find(
        mut self,
        volume: &Path,
        deadline: Instant,
        mut matches: impl FnMut(&[u8], &Stat) -> bool,
    ) -> io::Result<Option<String>> {
        let root = open_root(volume)?;
        while let Some((path, visit)) = self.pop() {
            let Some(directory) = unless_gone(open_beneath(&root, &path))? else {
                continue;
            };
            if matches(&path, &fstat(&directory)?) {
                return Ok(Some(display_path(&path)));
            }

            let names = match visit {
                Visit::All => list_names(&directory)?,
                Visit::Names(names) => Vec::from_iter(names),
            };
            for name in names {
                if Instant::now() > deadline {
                    return Err(io::ErrorKind::TimedOut.into());
                }
                let inner = join(&path, &name);
                match unless_gone(statat(&directory, name, AtFlags::SYMLINK_NOFOLLOW))? {
                    Some(status) if file_type(&status) == FileType::Directory => {
                        self.add_tree(inner)
                    }
                    Some(status) if matches(&inner, &status) => {
                        return Ok(Some(display_path(&inner)));
                    }
                    Some(_) | None => {}
                }
            }
        }
        Ok(None)
    }
}

fn display_path(path: &[u8]) -> String {
    format!("./{}", String::from_utf8_lossy(path))
}
