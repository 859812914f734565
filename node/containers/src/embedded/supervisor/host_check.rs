//! Checks that the host can run containers: overlayfs must work in the data directory, the kernel must have the mount
//! API of Linux 5.12, and the daemon must be allowed to create namespaces and cgroups, to mount sysfs, and to execute a
//! copy of itself in memory.
//!
//! The check mounts instead of comparing versions or file system types, because distributions backport system calls and
//! file systems gain features.

use std::fs;
use std::io;
use std::path::Path;

use rustix::mount::{MountFlags, mount};
use rustix::thread::{UnshareFlags, unshare_unsafe};
use shoal_fs::remove_tree;
use shoal_images::overlayfs::is_in_user_namespace;

use super::rootfs::{self, mounts};
use crate::embedded::cgroup;
use crate::embedded::process::sealed_exe::create_executable_memory;

/// The remedy for an operation that the machine's own container denies.
const NESTING: &str = "if this machine is an LXC container, allow nesting ('pct set ID --features nesting=1' on a \
                       Proxmox host) and restart it";

/// Returns a message for operators that says why no container can start on this machine; `None` if containers can
/// start. `scratch` names a directory below the data directory, which is created and removed.
pub fn find_problem(data_dir: &Path, scratch: &str) -> Option<String> {
    let directory = data_dir.join(scratch);
    let path = directory.as_path();

    // The mounts are in a namespace that is private to the thread, and is destroyed with it.
    let result = std::thread::scope(|scope| scope.spawn(|| try_all(path)).join());
    if let Err(error) = remove_tree(path) {
        tracing::warn!(directory = %path.display(), %error, "failed to clean up after the host check");
    }

    match result {
        Ok(Ok(())) => None,
        Ok(Err(problem)) => Some(describe(&problem, data_dir)),
        Err(_) => Some("failed to test a container's mounts: the thread panicked".to_owned()),
    }
}

enum Problem {
    /// The writable layer of a container was refused.
    Layer(io::Error),
    /// A namespace or another mount was refused.
    Mount(io::Error),
    ReadOnlyCgroups,
    /// The sealed copy of the daemon was refused.
    SealedCopy(io::Error),
}

fn try_all(directory: &Path) -> Result<(), Problem> {
    create_executable_memory().map_err(Problem::SealedCopy)?;

    let namespaces = UnshareFlags::NEWNS
        | UnshareFlags::NEWNET
        | UnshareFlags::NEWIPC
        | UnshareFlags::NEWUTS
        | UnshareFlags::NEWPID;
    // SAFETY: only namespaces are separated; file descriptor tables stay shared.
    unsafe { unshare_unsafe(namespaces) }.map_err(|error| Problem::Mount(error.into()))?;
    rootfs::detach_mounts().map_err(Problem::Mount)?;

    let none: [&Path; 0] = [];
    let root = directory.join("rootfs");
    rootfs::mount_layers(directory, &none, false).map_err(Problem::Layer)?;
    mounts::try_clone(&root).map_err(Problem::Mount)?;

    let flags = MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    mount("sysfs", &root, "sysfs", flags, None).map_err(|error| Problem::Mount(error.into()))?;

    if !cgroup::is_writable() {
        return Err(Problem::ReadOnlyCgroups);
    }
    Ok(())
}

fn describe(problem: &Problem, data_dir: &Path) -> String {
    match problem {
        Problem::Mount(error) if error.raw_os_error() == Some(libc::ENOSYS) => {
            let uname = rustix::system::uname();
            let release = uname.release().to_string_lossy();
            format!("this machine runs Linux {release}: containers need Linux 5.12 or newer")
        }
        Problem::Mount(error) if error.raw_os_error() == Some(libc::ENOSPC) => {
            "the kernel allows no further namespace, which containers need; raise the sysctls user.max_*_namespaces \
             for mnt, net, ipc, uts and pid"
                .to_owned()
        }
        Problem::SealedCopy(error) => {
            format!("failed to create a sealed copy of shoald in memory: {error}")
        }
        Problem::Layer(error) | Problem::Mount(error)
            if error.kind() == io::ErrorKind::PermissionDenied =>
        {
            let place = if is_in_user_namespace() {
                " in its user namespace"
            } else {
                ""
            };
            format!(
                "the daemon is not allowed to mount a container's file systems{place} ({error}); {NESTING}"
            )
        }
        Problem::Layer(error) => layer_message(data_dir, error),
        Problem::Mount(error) => format!("failed to mount a directory for a container: {error}"),
        Problem::ReadOnlyCgroups => {
            format!(
                "the daemon cannot create cgroups, because /sys/fs/cgroup is read-only or not mounted; {NESTING}"
            )
        }
    }
}

fn layer_message(data_dir: &Path, error: &io::Error) -> String {
    if error.raw_os_error() == Some(libc::ENODEV) {
        return "this kernel has no overlayfs, which containers need: load the module overlay"
            .to_owned();
    }

    let path = data_dir
        .canonicalize()
        .unwrap_or_else(|_| data_dir.to_owned());
    let mounts = fs::read_to_string("/proc/thread-self/mountinfo").unwrap_or_default();
    format!(
        "the data directory {} is on the file system {}, which cannot hold the writable layers of containers \
         ({error}): set data-dir to a directory on ext4, xfs or btrfs",
        path.display(),
        file_system(&mounts, &path).unwrap_or("of an unknown type")
    )
}

/// Returns the type of the file system that a path is on. Source of the format: proc_pid_mountinfo(5).
fn file_system<'a>(mounts: &'a str, path: &Path) -> Option<&'a str> {
    let mounts = mounts.lines().filter_map(|line| {
        let (mount, source) = line.split_once(" - ")?;
        Some((mount.split(' ').nth(4)?, source.split(' ').next()?))
    });

    // If several mounts share a mount point, the last one is visible.
    mounts
        .filter(|(point, _)| path.starts_with(point.replace("\\040", " ")))
        .max_by_key(|(point, _)| point.len())
        .map(|(_, kind)| kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_system_of_a_path_is_that_of_the_last_mount_above_it() {
        let mounts = "22 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw\n\
                      30 22 0:25 / /var/lib rw - xfs /dev/vdb rw\n\
                      31 30 0:26 / /var/lib/shoal rw,noatime shared:3 master:1 - nfs4 server:/export rw\n\
                      32 30 0:27 / /var/lib/my\\040data rw - btrfs /dev/vdc rw\n\
                      33 31 0:28 / /var/lib/shoal rw - overlay overlay rw\n";
        for (path, want) in [
            ("/home", "ext4"),
            ("/var/lib/shoal2", "xfs"),
            ("/var/lib/shoal/containers", "overlay"),
            ("/var/lib/my data/x", "btrfs"),
        ] {
            assert_eq!(file_system(mounts, Path::new(path)), Some(want), "{path}");
        }
        assert_eq!(file_system("", Path::new("/")), None);
    }
}
