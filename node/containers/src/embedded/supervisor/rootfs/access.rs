//! Opens the files of a container for the daemon, whether it runs or not.

use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::CWD;
use rustix::mount::{MountFlags, OpenTreeFlags, UnmountFlags, mount, open_tree, unmount};
use rustix::thread::{ThreadNameSpaceType, move_into_thread_name_spaces};
use shoal_protocol::spec::mount::MountKind;

pub use super::{Root, is_init_layer_path};
use super::{in_mount_namespace, mounts};
use crate::embedded::bundle::{Bundle, BundleDir};
use crate::embedded::supervisor::error::SuperviseError;
use crate::embedded::supervisor::lock;

/// Name of the scratch mount point in the container's directory.
const DIRECTORY: &str = "outside";

/// Calls `work` with the root of a container. If the container does not run, what `work` changes there is lost, except
/// in volumes.
pub fn with_root<T: Send>(
    directory: &BundleDir,
    bundle: &Bundle,
    work: impl FnOnce(&Root) -> T + Send,
) -> Result<T, SuperviseError> {
    let failed = |error| SuperviseError::io("failed to open the root file system", error);
    if let Some(root) = running_root(directory).map_err(failed)? {
        return Ok(work(&root));
    }
    in_mount_namespace(|| {
        let scratch = BundleDir(directory.path(DIRECTORY));
        mount_scratch_overlay(
            directory,
            bundle.layers.iter().cloned().chain(upper_layer(directory)),
        )
        .map_err(failed)?;
        let root = Root::open(&scratch.0).map_err(failed)?;
        // Secrets are gone with the container.
        let mut bundle = bundle.clone();
        bundle
            .plan
            .spec
            .mounts
            .retain(|mount| mount.kind != MountKind::Bind || Path::new(&mount.source).exists());
        mounts::mount_existing(&scratch, &bundle, &root)?;
        Ok(work(&root))
    })
}

/// Calls `work` with the root that a standalone container has or will start with. It cannot start meanwhile.
pub fn with_writable_root<T: Send>(
    directory: &BundleDir,
    bundle: &Bundle,
    work: impl FnOnce(&Root) -> T + Send,
) -> Result<T, SuperviseError> {
    let failed = |error| SuperviseError::io("failed to open the root file system", error);
    let _lock = match lock(directory, || Ok(running_root(directory)?.is_some())) {
        Err(SuperviseError::AlreadyStarted) => {
            let root = running_root(directory)
                .and_then(|root| root.ok_or_else(|| io::Error::other("it has just ended")));
            return Ok(work(&root.map_err(failed)?));
        }
        locked => locked?,
    };
    in_mount_namespace(|| {
        super::mount_layers(&directory.0, &bundle.layers, false).map_err(failed)?;
        let done = Root::open(&directory.0).map_err(failed).and_then(|root| {
            root.create_dir_all(&bundle.dir).map_err(failed)?;
            mounts::mount_all(directory, bundle, &root).map(|_| work(&root))
        });
        // The thread's exit would unmount it too, but possibly only after the next mount.
        let _ = unmount(directory.path("rootfs"), UnmountFlags::DETACH);
        done
    })
}

/// Opens a container's own files, without what is mounted over them. They can be read as long as the handle is open.
pub fn current_files(directory: &BundleDir, bundle: &Bundle) -> io::Result<OwnedFd> {
    let running = directory
        .state()?
        .map(|state| state.container.open())
        .transpose()?
        .flatten();
    detached_mount(|| match &running {
        Some(process) => {
            move_into_thread_name_spaces(process.as_fd(), ThreadNameSpaceType::MOUNT)?;
            Ok(PathBuf::from("/"))
        }
        None => mount_scratch_overlay(
            directory,
            bundle.layers.iter().cloned().chain(upper_layer(directory)),
        ),
    })
}

/// Like [`current_files`], without the writable layer.
pub fn image_files(directory: &BundleDir, bundle: &Bundle) -> io::Result<OwnedFd> {
    detached_mount(|| mount_scratch_overlay(directory, bundle.layers.iter().cloned()))
}

/// Returns a detached copy of one mount. `find` runs in a new mount namespace, and returns the mount's path.
fn detached_mount(find: impl FnOnce() -> io::Result<PathBuf> + Send) -> io::Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let open = || {
        let tree = open_tree(CWD, find()?, flags)?;
        // The container may put a device in the place of a file that the daemon is about to open.
        mounts::set_attributes(&tree, libc::MOUNT_ATTR_NODEV, 0, 0).map(|()| tree)
    };
    in_mount_namespace(|| Ok(open())).map_err(io::Error::other)?
}

fn running_root(directory: &BundleDir) -> io::Result<Option<Root>> {
    let Some(state) = directory.state()? else {
        return Ok(None);
    };
    let root = Root::of_process(state.container.pid);
    // Checked after opening: if the right process has the ID now, the root is its own.
    Ok(root
        .ok()
        .filter(|_| state.container.is_alive().unwrap_or(false)))
}

/// Returns the layer that the container has written, unless it never ran.
fn upper_layer(directory: &BundleDir) -> Option<PathBuf> {
    Some(directory.path("upper")).filter(|upper_layer| upper_layer.exists())
}

/// Mounts layers, lowest first, and returns their root. The kernel allows each writable layer for one mount only, so
/// every caller has its own, in memory.
fn mount_scratch_overlay(
    directory: &BundleDir,
    layers: impl Iterator<Item = PathBuf>,
) -> io::Result<PathBuf> {
    let scratch = directory.path(DIRECTORY);
    match fs::create_dir(&scratch) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        Ok(()) | Err(_) => mount("tmpfs", &scratch, "tmpfs", MountFlags::NODEV, None)?,
    }
    super::mount_layers(&scratch, &layers.collect::<Vec<_>>(), false)?;
    Ok(scratch.join("rootfs"))
}
