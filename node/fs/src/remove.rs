//! Safely removes directory trees with untrusted content, such as the files of containers.
//!
//! A container can nest directories to any depth, so this module neither recurses nor keeps more than a few directories
//! open: deeper ones are first moved to the top of the tree. Every system call names one entry of an open directory,
//! and never `..`. As a result, no symbolic link is followed, no mount is entered and nothing outside the tree is
//! removed, even if another process moves directories concurrently.

use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{
    AtFlags, CWD, Dir, Mode, OFlags, ResolveFlags, openat, openat2, renameat, unlinkat,
};
use rustix::io::Errno;

/// Upper bound on nested directories that are open at the same time; deeper ones are moved up.
const OPEN_MAX: usize = 16;

/// Removes a file, or a directory with everything in it. Succeeds if it does not exist. After an error, as much as
/// possible has been removed, and the call can be repeated.
pub fn remove_tree(path: &Path) -> io::Result<()> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "the path does not name an entry of a directory",
        ));
    };

    let parent = if parent.as_os_str().is_empty() {
        Path::new(".")
    } else {
        parent
    };
    let parent = match openat(
        CWD,
        parent,
        OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC,
        Mode::empty(),
    ) {
        Err(Errno::NOENT) => return Ok(()),
        other => other?,
    };

    let remover = Remover {
        parent,
        levels: Vec::new(),
        moved: 0,
        failure: None,
    };
    let name = CString::new(name.as_bytes())?;
    Ok(remover.remove(name)?)
}

/// Removes files that are no longer needed. Returns true if they are gone. A failure is logged, and the files are left
/// for a later attempt.
pub fn discard(path: &Path) -> bool {
    let result = remove_tree(path);
    if let Err(error) = &result {
        tracing::warn!(path = %path.display(), %error, "failed to remove unused files; will retry");
    }
    result.is_ok()
}

struct Remover {
    /// The directory that contains the tree.
    parent: OwnedFd,
    /// The directories that are being emptied, from the top of the tree down.
    levels: Vec<Level>,
    /// Number of directories that were moved to the top. This counter also supplies their new names.
    moved: u64,
    /// The first error, which usually causes the later ones.
    failure: Option<Errno>,
}

struct Level {
    name: CString,
    entries: Dir,
    /// True if entries were removed from it, or moved into it, since it was last read from the beginning.
    is_changed: bool,
}

impl Remover {
    fn remove(mut self, name: CString) -> rustix::io::Result<()> {
        self.remove_entry(&name)?;

        while let Some(level) = self.levels.last_mut() {
            let result = match level.entries.next() {
                Some(Ok(entry)) if matches!(entry.file_name().to_bytes(), b"." | b"..") => Ok(()),
                Some(Ok(entry)) => self.remove_entry(entry.file_name()),
                Some(Err(error)) => Err(error),
                None => self.remove_innermost(),
            };
            if let Err(error) = result {
                self.failure.get_or_insert(error);
            }
        }

        match self.failure {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Removes an entry of the innermost directory. If the entry is a directory, opens it or moves it to the top of the
    /// tree.
    fn remove_entry(&mut self, name: &CStr) -> rustix::io::Result<()> {
        let directory = match self.levels.last() {
            Some(level) => level.entries.fd()?,
            None => self.parent.as_fd(),
        };

        match unlinkat(directory, name, AtFlags::empty()) {
            Err(Errno::ISDIR) => {}
            Err(Errno::NOENT) => return Ok(()),
            Err(error) => return Err(error),
            Ok(()) => {
                self.mark_changed();
                return Ok(());
            }
        }

        if self.levels.len() < OPEN_MAX {
            let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
            let entries = Dir::new(openat2(directory, name, flags, Mode::empty(), resolve)?)?;
            self.levels.push(Level {
                name: name.to_owned(),
                entries,
                is_changed: false,
            });
            return Ok(());
        }

        let top = self.levels[0].entries.fd()?;
        loop {
            self.moved += 1;
            match renameat(directory, name, top, self.moved.to_string()) {
                // The top directory already has an entry with this name.
                Err(Errno::EXIST | Errno::NOTEMPTY | Errno::NOTDIR) => {}
                Err(error) => return Err(error),
                Ok(()) => break,
            }
        }
        self.levels[0].is_changed = true;
        self.mark_changed();
        Ok(())
    }

    /// Removes the innermost directory, after all of its entries have been read.
    fn remove_innermost(&mut self) -> rustix::io::Result<()> {
        let Some(mut level) = self.levels.pop() else {
            return Ok(());
        };
        let directory = match self.levels.last() {
            Some(above) => above.entries.fd()?,
            None => self.parent.as_fd(),
        };

        match unlinkat(directory, &level.name, AtFlags::REMOVEDIR) {
            Err(Errno::NOENT) => Ok(()),
            // Entries that were moved here or created meanwhile may not have been read yet.
            Err(Errno::NOTEMPTY | Errno::EXIST) if level.is_changed => {
                level.is_changed = false;
                level.entries.rewind();
                self.levels.push(level);
                Ok(())
            }
            Err(error) => Err(error),
            Ok(()) => {
                self.mark_changed();
                Ok(())
            }
        }
    }

    fn mark_changed(&mut self) {
        if let Some(level) = self.levels.last_mut() {
            level.is_changed = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use rustix::fs::mkdirat;

    use super::*;

    /// Creates directories within each other, deeper than any path can name.
    fn nest(top: &Path, depth: usize) {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let mut directory = openat(CWD, top, flags, Mode::empty()).unwrap();
        for _ in 0..depth {
            mkdirat(&directory, "1", Mode::RWXU).unwrap();
            directory = openat(&directory, "1", flags, Mode::empty()).unwrap();
        }
    }

    #[test]
    fn deep_trees_are_removed_with_little_stack_and_few_descriptors() {
        let directory = tempfile::tempdir().unwrap();
        let tree = directory.path().join("tree");
        fs::create_dir_all(tree.join("2/a")).unwrap();
        nest(&tree, 20_000);
        nest(&tree.join("2/a"), 100);
        fs::write(tree.join("3"), "in the way of what is moved").unwrap();
        let removing = tree.clone();
        let thread = std::thread::Builder::new().stack_size(128 * 1024);
        thread
            .spawn(move || remove_tree(&removing))
            .unwrap()
            .join()
            .unwrap()
            .unwrap();
        assert!(!tree.exists());
        remove_tree(&tree).expect("what is not there needs no removal");
        remove_tree(&tree.join("below")).expect("nor does what is below it");
    }

    #[test]
    fn links_are_removed_and_not_followed() {
        let directory = tempfile::tempdir().unwrap();
        let tree = directory.path().join("tree");
        let outside = directory.path().join("outside");
        for path in [&tree, &outside] {
            fs::create_dir(path).unwrap();
        }
        fs::write(outside.join("file"), "kept").unwrap();
        symlink(&outside, tree.join("link")).unwrap();
        symlink("..", tree.join("up")).unwrap();
        symlink(&outside, directory.path().join("alias")).unwrap();
        remove_tree(&tree).unwrap();
        remove_tree(&directory.path().join("alias")).unwrap();
        assert!(!tree.exists() && fs::symlink_metadata(directory.path().join("alias")).is_err());
        assert_eq!(fs::read_to_string(outside.join("file")).unwrap(), "kept");
    }

    /// While a tree is removed, a thread moves its directories back and forth between the tree and a place outside of
    /// it.
    #[test]
    fn nothing_outside_is_removed_when_directories_are_moved_meanwhile() {
        let directory = tempfile::tempdir().unwrap();
        let tree = directory.path().join("tree");
        let outside = directory.path().join("outside");
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("file"), "kept").unwrap();
        for _ in 0..50 {
            fs::create_dir(&tree).unwrap();
            nest(&tree, 40);
            let mover = std::thread::spawn({
                let inner = tree.join("1/1/1");
                let place = outside.join("moved");
                move || {
                    while fs::rename(&inner, &place).is_ok() {
                        let _ = fs::rename(&place, &inner);
                    }
                }
            });
            while tree.exists() {
                let _ = remove_tree(&tree); // misses directories that are moved at the wrong moment
            }
            mover.join().unwrap();
            remove_tree(&outside.join("moved")).unwrap();
        }
        assert_eq!(fs::read_to_string(outside.join("file")).unwrap(), "kept");
    }
}
