//! The init layer: the files and directories that every container gets, whatever its image has at these paths.
//!
//! In an image they may be missing, of the wrong type, or dangling links, as `/etc/resolv.conf` often is. Docker
//! replaces them in a layer between the image and the container; this does so in the writable layer. Source: moby,
//! `daemon/initlayer`.

use std::os::fd::{AsFd, OwnedFd};

use rustix::fs::{AtFlags, Mode, OFlags, mkdirat, openat, symlinkat, unlinkat};
use rustix::io::{Errno, Result};

/// The type of an entry.
enum Kind {
    Directory,
    File,
    /// A symbolic link to this path.
    Link(&'static str),
}

const ENTRIES: [(&str, Kind); 8] = [
    ("dev", Kind::Directory),
    ("proc", Kind::Directory),
    ("sys", Kind::Directory),
    (".dockerenv", Kind::File),
    ("etc/resolv.conf", Kind::File),
    ("etc/hosts", Kind::File),
    ("etc/hostname", Kind::File),
    ("etc/mtab", Kind::Link("/proc/mounts")),
];

/// Returns true for a path of the init layer, which does not count as a change by the container.
pub fn is_init_layer_path(path: &[u8]) -> bool {
    ENTRIES.iter().any(|(entry, _)| entry.as_bytes() == path)
}

/// Creates all entries below a container's root. Conflicting files and links are removed, but not directories.
pub fn create(root: impl AsFd) -> Result<()> {
    for (path, kind) in &ENTRIES {
        let (parent, name) = match path.split_once('/') {
            Some((parent, name)) => (make_directory(&root, parent)?, name),
            None => (open_directory(&root, ".")?, *path),
        };

        match kind {
            Kind::Directory => drop(make_directory(&parent, name)?),
            Kind::File => {
                clear(&parent, name)?;
                let flags = OFlags::CREATE | OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                ignore(
                    Errno::ISDIR,
                    openat(&parent, name, flags, Mode::from_raw_mode(0o755)).map(drop),
                )?;
            }
            Kind::Link(target) => {
                clear(&parent, name)?;
                ignore(Errno::EXIST, symlinkat(*target, &parent, name))?;
            }
        }
    }
    Ok(())
}

fn make_directory(parent: impl AsFd, name: &str) -> Result<OwnedFd> {
    clear(&parent, name)?;
    ignore(
        Errno::EXIST,
        mkdirat(&parent, name, Mode::from_raw_mode(0o755)),
    )?;
    open_directory(parent, name)
}

fn open_directory(parent: impl AsFd, name: &str) -> Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    openat(parent, name, flags, Mode::empty())
}

/// Removes whatever has this name, unless it is a directory.
fn clear(parent: impl AsFd, name: &str) -> Result<()> {
    match unlinkat(parent, name, AtFlags::empty()) {
        Err(Errno::NOENT | Errno::ISDIR) => Ok(()),
        other => other,
    }
}

fn ignore(expected: Errno, result: Result<()>) -> Result<()> {
    match result {
        Err(error) if error == expected => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    /// Guards against CVE-2026-41579: an image with `/dev` as a link writes on the host.
    #[test]
    fn links_at_the_system_directories_of_an_image_are_replaced() {
        let outside = tempfile::tempdir().unwrap();
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        let outside = outside.path();
        fs::write(outside.join("hosts"), "of the machine").unwrap();
        symlink(outside, at("etc")).unwrap();
        symlink("loop", at("dev")).unwrap();
        fs::write(at("proc"), "a file").unwrap();
        fs::create_dir_all(at("sys/kept")).unwrap();
        let handle = fs::File::open(root.path()).unwrap();
        for _ in 0..2 {
            create(&handle).unwrap();
            for name in ["dev", "proc", "sys/kept", "etc"] {
                assert!(fs::symlink_metadata(at(name)).unwrap().is_dir(), "{name}");
            }
            for name in ["etc/hosts", "etc/hostname", "etc/resolv.conf", ".dockerenv"] {
                assert_eq!(fs::read(at(name)).unwrap(), b"", "{name}");
            }
            assert_eq!(
                fs::read_link(at("etc/mtab")).unwrap().to_str(),
                Some("/proc/mounts")
            );
            assert_eq!(fs::read(outside.join("hosts")).unwrap(), b"of the machine");
        }
    }
}
