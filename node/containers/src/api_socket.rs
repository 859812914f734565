//! Gives running containers the sockets of a new daemon.
//!
//! A bind mount refers to a file and not to its path, and a socket's file cannot be bound again. So a container that mounts
//! the API has a dead socket after a restart. That mount is replaced in the container's namespace, whichever driver runs it.

use std::fs::{self, File};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::{io, thread};

use rustix::fs::CWD;
use rustix::mount::{MoveMountFlags, UnmountFlags, move_mount, unmount};
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe};

use crate::embedded::supervisor::rootfs::mounts::clone_file;
use crate::mount_table::{self, MountEntry};

/// What the kernel appends to the source of a mount once that file is removed.
const DELETED: &str = "//deleted";

/// Replaces the mounts of earlier sockets at `socket` in the container of the process `pid`. This call blocks.
pub fn remount(pid: u32, socket: &Path) -> io::Result<()> {
    let socket = socket.canonicalize()?;
    let own = fs::read_to_string("/proc/self/mountinfo")?;
    let theirs = fs::read_to_string(format!("/proc/{pid}/mountinfo"))?;

    for mount in dead_mounts(&socket, &own, &theirs) {
        let namespace = File::open(format!("/proc/{pid}/ns/mnt"))?;
        let tree = clone_file(&socket, !mount.is_writable)?;
        let target = mount.point.clone();

        // A thread cannot leave a mount namespace again, so each has its own.
        let replacing =
            thread::Builder::new().spawn(move || replace(&namespace, &target, &tree))?;
        replacing
            .join()
            .map_err(|_| io::Error::other("its thread has panicked"))??;
        tracing::info!(pid, target = %mount.point.display(), "mounted the new API socket in a container");
    }
    Ok(())
}

/// Returns the mounts in the table `theirs` of files that were at `socket`, which is a path in the table `own`.
fn dead_mounts(socket: &Path, own: &str, theirs: &str) -> Vec<MountEntry> {
    let above = mount_table::parse(own).filter(|mount| socket.starts_with(&mount.point));
    // Of several mounts at one point, the last is visible.
    let Some(holder) = above.max_by_key(|mount| mount.point.as_os_str().len()) else {
        return Vec::new();
    };

    let below = socket.trim_prefix(&holder.point);
    let mut source = PathBuf::from(&holder.source).join(below).into_os_string();
    source.push(DELETED);
    mount_table::parse(theirs)
        .filter(|mount| mount.device == holder.device && mount.source == source)
        .collect()
}

/// Enters a mount namespace for good, where paths cannot lead out of the container, and replaces a mount.
fn replace(namespace: &File, target: &Path, tree: &OwnedFd) -> io::Result<()> {
    // SAFETY: the table of descriptors stays shared. Only this thread's root and working directory become its own.
    unsafe { unshare_unsafe(UnshareFlags::FS) }?;
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount))?;

    // The kernel mounts nothing on top of a removed file.
    unmount(target, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?;
    Ok(move_mount(
        tree,
        "",
        CWD,
        target,
        MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH,
    )?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_mount_of_the_same_socket_is_replaced() {
        let own = "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n2 1 0:25 / /run rw - tmpfs tmpfs rw\n";
        let theirs = "\
            3 9 0:25 /shoal/shoal.sock//deleted /run/docker.sock ro - tmpfs tmpfs rw\n\
            4 9 0:25 /shoal/read.sock//deleted /read-only rw - tmpfs tmpfs rw\n\
            5 9 0:25 /shoal/shoal.sock /alive rw - tmpfs tmpfs rw\n\
            6 9 0:77 /shoal/shoal.sock//deleted /of-another-file-system rw - tmpfs tmpfs rw\n\
            7 9 0:25 /other/shoal/shoal.sock//deleted /of-another-directory rw - tmpfs tmpfs rw\n";

        let dead = dead_mounts(Path::new("/run/shoal/shoal.sock"), own, theirs);
        let found = Vec::from_iter(dead.iter().map(|mount| (&*mount.point, mount.is_writable)));
        assert_eq!(found, [(Path::new("/run/docker.sock"), false)]);
    }
}
