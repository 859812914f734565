//! Creates a volume, and fills an empty one with the image's files at its target, as Docker does.
//!
//! Files in a volume are never overwritten, and each copy appears in it atomically. So the next container completes a
//! copy that was interrupted. Other containers may use the volume at the same time, so no symbolic link in it is
//! followed.

use std::ffi::CStr;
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
/// Upper bound in bytes on an extended attribute, and on a file's list of their names. Source: Linux, `XATTR_SIZE_MAX`.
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
    let driver_options = options
        .driver_config
        .as_ref()
        .map(|driver| driver.options.clone())
        .unwrap_or_default();
    let (record, _lock) = volume.provide(&options.labels, &driver_options)?;
    let record = volume.update_options(record, &driver_options)?;

    let device = Device::parse(&record.options).map_err(io::Error::other)?;
    let is_mounted = device.is_some();
    if let Some(device) = device {
        // Only this container sees the mount, which is removed when it exits.
        device.mount(&volume.data())?;
    }

    let filling = volume.0.join(FILLING);
    let is_empty = fs::read_dir(volume.data())?.next().is_none();
    if options.no_copy || (!is_empty && !filling.try_exists()?) {
        return Ok(());
    }
    let Some(source) = root.directory(target)? else {
        return Ok(());
    };

    File::create(&filling)?;
    let staging = openat(CWD, &volume.0, DIRECTORY, Mode::empty())?;
    let data = openat(&staging, "_data", DIRECTORY, Mode::empty())?;
    let copier = if is_mounted {
        // A rename cannot cross mounts. The name is unique, because other nodes may fill the same storage.
        Copier {
            staging: data.try_clone()?,
            partial: format!(".{PARTIAL}-{}", record.created.0),
        }
    } else {
        Copier {
            staging,
            partial: PARTIAL.to_owned(),
        }
    };
    copier.fill(&source, &data, 0)?;
    fs::remove_file(filling)
}

struct Copier {
    /// The directory in which a file is written before it is moved into place, and its name there.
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
                    let inner_source = openat(source, name, DIRECTORY, Mode::empty())?;
                    let inner_target = openat(target, name, DIRECTORY, Mode::empty())?;
                    self.fill(&inner_source, &inner_target, depth + 1)?;
                }
                FileType::RegularFile => self.copy_file(source, target, name, &status)?,
                FileType::Symlink => {
                    let link = readlinkat(source, name, Vec::new())?;
                    if ignore(Errno::EXIST, symlinkat(link, target, name))? {
                        copy_owner(target, name, &status)?;
                    }
                }
                kind @ FileType::Fifo => {
                    let mode = Mode::from_raw_mode(status.st_mode & 0o7777);
                    if ignore(Errno::EXIST, mknodat(target, name, kind, mode, 0))? {
                        copy_owner(target, name, &status)?;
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

    fn copy_file(
        &self,
        source: &OwnedFd,
        target: &OwnedFd,
        name: &CStr,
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

        if !ignore(Errno::EXIST, self.move_into_place(target, name))? {
            unlinkat(&self.staging, &self.partial, AtFlags::empty())?;
        }
        Ok(())
    }

    /// Renames the staged file to `name` in `target`. Fails with `EEXIST` instead of replacing a file.
    fn move_into_place(&self, target: &OwnedFd, name: &CStr) -> rustix::io::Result<()> {
        match renameat_with(
            &self.staging,
            &self.partial,
            target,
            name,
            RenameFlags::NOREPLACE,
        ) {
            Err(Errno::INVAL) => {} // NFS and others do not support that flag
            result => return result,
        }

        match statat(target, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(_) => Err(Errno::EXIST),
            Err(Errno::NOENT) => rustix::fs::renameat(&self.staging, &self.partial, target, name),
            Err(error) => Err(error),
        }
    }
}

/// Gives an entry of `target` the owner in `status`, without following a symbolic link.
fn copy_owner(target: &OwnedFd, name: &CStr, status: &Stat) -> rustix::io::Result<()> {
    let (uid, gid) = owner(status);
    chownat(
        target,
        name,
        Some(uid),
        Some(gid),
        AtFlags::SYMLINK_NOFOLLOW,
    )
}

/// Copies owner, mode, extended attributes and times, in an order in which none undoes another.
fn copy_attributes(source: impl AsFd, target: impl AsFd, status: &Stat) -> io::Result<()> {
    let (uid, gid) = owner(status);
    fchown(&target, Some(uid), Some(gid))?;
    fchmod(&target, Mode::from_raw_mode(status.st_mode & 0o7777))?;
    copy_extended_attributes(&source, &target)?;

    let times = Timestamps {
        last_access: timespec(status.st_atime, status.st_atime_nsec),
        last_modification: timespec(status.st_mtime, status.st_mtime_nsec),
    };
    Ok(futimens(&target, &times)?)
}

fn copy_extended_attributes(source: impl AsFd, target: impl AsFd) -> io::Result<()> {
    let mut list = vec![0u8; ATTRIBUTE_BYTES_MAX];
    let length = flistxattr(&source, &mut list).unwrap_or(0); // a file system that does not support them has none
    let names = list[..length]
        .split(|byte| *byte == 0)
        .filter_map(|name| std::str::from_utf8(name).ok());

    let mut value = vec![0u8; ATTRIBUTE_BYTES_MAX];
    for name in names {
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
    Ok(())
}

fn timespec(seconds: i64, nanos: u64) -> Timespec {
    Timespec {
        tv_sec: seconds,
        tv_nsec: i64::try_from(nanos).unwrap_or_default(),
    }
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
