//! Creates a volume, and fills an empty one with the image's files at its target, as Docker does.
//!
//! Files in a volume are never overwritten, and each copy appears in it as a whole. So the next container completes a
//! copy that was interrupted. Other containers may use the volume at the same time, so no symbolic link in it is
//! followed.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};

use rustix::fs::{
    AtFlags, CWD, Dir, FileType, Gid, Mode, OFlags, RenameFlags, Stat, Timespec, Timestamps, Uid,
    XattrFlags, chownat, fchmod, fchown, fgetxattr, flistxattr, fsetxattr, fstat, futimens,
    mkdirat, mknodat, openat, readlinkat, renameat_with, statat, symlinkat, unlinkat,
};
use rustix::io::Errno;
use shoal_protocol::spec::mount::VolumeOptions;

use super::Root;
use crate::embedded::volumes::VolumeDir;
use crate::embedded::volumes::device::Device;

/// Upper bound on nested directories; an image with more cannot fill a volume. Each level keeps two descriptors open.
const DEPTH_MAX: usize = 200;
/// Upper bound on an extended attribute, and on the names of all of a file, in bytes. Source: Linux, `XATTR_SIZE_MAX`.
const ATTRIBUTE_BYTES_MAX: usize = 64 * 1024;

/// Name of a file that exists while a volume is being filled.
const FILLING: &str = "filling";
/// Name of a file that is being copied into the volume.
const PARTIAL: &str = "partial";

const DIRECTORY: OFlags = OFlags::RDONLY
    .union(OFlags::DIRECTORY)
    .union(OFlags::NOFOLLOW)
    .union(OFlags::CLOEXEC);

/// Creates a volume if there is none, and fills it if it is empty.
pub fn provide(
    volume: &VolumeDir,
    options: &VolumeOptions,
    target: &str,
    root: &Root,
) -> io::Result<()> {
    let device = options
        .driver_config
        .as_ref()
        .map(|driver| driver.options.clone())
        .unwrap_or_default();
    let (record, _lock) = volume.provide(&options.labels, &device)?;
    let record = volume.update_options(record, &device)?;
    let device = Device::parse(&record.options).map_err(io::Error::other)?;
    let is_mounted = device.is_some();
    if let Some(device) = device {
        // Only this container sees the mount, which ends with it.
        device.mount(&volume.data())?;
    }
    let filling = volume.0.join(FILLING);
    let is_empty = fs::read_dir(volume.data())?.next().is_none();
    if options.no_copy || !is_empty && !filling.try_exists()? {
        return Ok(());
    }
    let Some(source) = root.directory(target)? else {
        return Ok(());
    };
    File::create(&filling)?;
    let staging = openat(CWD, &volume.0, DIRECTORY, Mode::empty())?;
    let data = openat(&staging, "_data", DIRECTORY, Mode::empty())?;
    let copier = match is_mounted {
        false => Copier {
            staging,
            partial: PARTIAL.to_owned(),
        },
        // A rename cannot cross mounts. The name is unique, because other nodes may fill the same storage.
        true => Copier {
            staging: data.try_clone()?,
            partial: format!(".{PARTIAL}-{}", record.created.0),
        },
    };
    copier.fill(&source, &data, 0)?;
    fs::remove_file(filling)
}

struct Copier {
    /// The directory in which a file is written before it is moved to its place, and its name there.
    staging: OwnedFd,
    partial: String,
}

impl Copier {
    /// Copies the content of a directory, and then the directory's own attributes.
    fn fill(&self, source: &OwnedFd, target: &OwnedFd, depth: usize) -> io::Result<()> {
        if depth > DEPTH_MAX {
            return Err(io::Error::other(format!(
                "the image has directories nested deeper than {DEPTH_MAX} levels"
            )));
        }
        for entry in Dir::read_from(source)? {
            let entry = entry?;
            let name = entry.file_name();
            if name == c"." || name == c".." {
                continue;
            }
            let status = statat(source, name, AtFlags::SYMLINK_NOFOLLOW)?;
            match FileType::from_raw_mode(status.st_mode) {
                FileType::Directory => {
                    ignore(Errno::EXIST, mkdirat(target, name, Mode::RWXU))?;
                    let inner = openat(source, name, DIRECTORY, Mode::empty())?;
                    self.fill(
                        &inner,
                        &openat(target, name, DIRECTORY, Mode::empty())?,
                        depth + 1,
                    )?;
                }
                FileType::RegularFile => self.file(source, target, name, &status)?,
                FileType::Symlink => {
                    let link = readlinkat(source, name, Vec::new())?;
                    if ignore(Errno::EXIST, symlinkat(link, target, name))? {
                        let (uid, gid) = owner(&status);
                        chownat(
                            target,
                            name,
                            Some(uid),
                            Some(gid),
                            AtFlags::SYMLINK_NOFOLLOW,
                        )?;
                    }
                }
                kind @ FileType::Fifo => {
                    let mode = Mode::from_raw_mode(status.st_mode & 0o7777);
                    if ignore(Errno::EXIST, mknodat(target, name, kind, mode, 0))? {
                        let (uid, gid) = owner(&status);
                        chownat(
                            target,
                            name,
                            Some(uid),
                            Some(gid),
                            AtFlags::SYMLINK_NOFOLLOW,
                        )?;
                    }
                }
                // These do not work as copies: containers cannot open devices, and no program listens on a copied
                // socket.
                FileType::CharacterDevice
                | FileType::BlockDevice
                | FileType::Socket
                | FileType::Unknown => {}
            }
        }
        copy_attributes(source, target, &fstat(source)?)
    }

    fn file(
        &self,
        source: &OwnedFd,
        target: &OwnedFd,
        name: &std::ffi::CStr,
        status: &Stat,
    ) -> io::Result<()> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let mut from = File::from(openat(source, name, flags, Mode::empty())?);
        ignore(
            Errno::NOENT,
            unlinkat(&self.staging, &self.partial, AtFlags::empty()),
        )?;
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let mut to = File::from(openat(
            &self.staging,
            &self.partial,
            flags,
            Mode::RUSR | Mode::WUSR,
        )?);
        io::copy(&mut from, &mut to)?;
        copy_attributes(&from, &to, status)?;
        let moved = match renameat_with(
            &self.staging,
            &self.partial,
            target,
            name,
            RenameFlags::NOREPLACE,
        ) {
            // NFS and others lack that flag.
            Err(Errno::INVAL) => match statat(target, name, AtFlags::SYMLINK_NOFOLLOW) {
                Err(Errno::NOENT) => {
                    rustix::fs::renameat(&self.staging, &self.partial, target, name)
                }
                found => found.and(Err(Errno::EXIST)),
            },
            moved => moved,
        };
        if !ignore(Errno::EXIST, moved)? {
            unlinkat(&self.staging, &self.partial, AtFlags::empty())?;
        }
        Ok(())
    }
}

/// Copies owner, mode, extended attributes and times, in an order in which none undoes another.
fn copy_attributes(source: impl AsFd, target: impl AsFd, status: &Stat) -> io::Result<()> {
    let (uid, gid) = owner(status);
    fchown(&target, Some(uid), Some(gid))?;
    fchmod(&target, Mode::from_raw_mode(status.st_mode & 0o7777))?;
    let mut names = vec![0u8; ATTRIBUTE_BYTES_MAX];
    let length = flistxattr(&source, &mut names).unwrap_or(0); // a file system without them has none
    let mut value = vec![0u8; ATTRIBUTE_BYTES_MAX];
    for name in names[..length]
        .split(|byte| *byte == 0)
        .filter_map(|name| std::str::from_utf8(name).ok())
    {
        // Other attributes belong to the file system, such as those of overlayfs, or to the machine.
        if name.starts_with("user.")
            || name == "security.capability"
            || name.starts_with("system.posix_acl_")
        {
            let length = fgetxattr(&source, name, &mut value[..])?;
            ignore(
                Errno::NOTSUP,
                fsetxattr(&target, name, &value[..length], XattrFlags::empty()),
            )?;
        }
    }
    let time = |secs, nanos| Timespec {
        tv_sec: secs,
        tv_nsec: nanos,
    };
    let times = Timestamps {
        last_access: time(
            status.st_atime,
            i64::try_from(status.st_atime_nsec).unwrap_or_default(),
        ),
        last_modification: time(
            status.st_mtime,
            i64::try_from(status.st_mtime_nsec).unwrap_or_default(),
        ),
    };
    Ok(futimens(&target, &times)?)
}

fn owner(status: &Stat) -> (Uid, Gid) {
    (Uid::from_raw(status.st_uid), Gid::from_raw(status.st_gid))
}

/// Returns true if a call succeeded, and false if it failed with the expected error.
fn ignore(expected: Errno, result: rustix::io::Result<()>) -> io::Result<bool> {
    match result {
        Ok(()) => Ok(true),
        Err(error) if error == expected => Ok(false),
        Err(error) => Err(error.into()),
    }
}
