//! Opens the files of a container for the daemon, whether or not the container is running.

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
use crate::embedded::supervisor::error::{SuperviseError, failed};
use crate::embedded::supervisor::lock;

/// Name of the scratch mount point in the container's directory.
const DIRECTORY: &str = "outside";

/// Error text for a container whose root cannot be opened.
const OPEN_FAILED: &str = "failed to open the root file system";

/// Calls `work` with the root of a container. If the container is not running, changes that `work` makes are lost,
/// except in volumes.
pub fn with_root<T: Send>(
    directory: &BundleDir,
    bundle: &Bundle,
    work: impl FnOnce(&Root) -> T + Send,
) -> Result<T, SuperviseError> {
    if let Some(root) = running_root(directory).map_err(failed(OPEN_FAILED))? {
        return Ok(work(&root));
    }

    in_mount_namespace(|| {
        let scratch = BundleDir(directory.path(DIRECTORY));
        mount_scratch_overlay(directory, &current_layers(directory, bundle))
            .map_err(failed(OPEN_FAILED))?;
        let root = Root::open(&scratch.0).map_err(failed(OPEN_FAILED))?;

        // Secrets do not outlive the container, so binds whose source is gone are skipped.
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

/// Calls `work` with the root that a standalone container has or will start with. The container cannot start during
/// the call.
pub fn with_writable_root<T: Send>(
    directory: &BundleDir,
    bundle: &Bundle,
    work: impl FnOnce(&Root) -> T + Send,
) -> Result<T, SuperviseError> {
    let _lock = match lock(directory, || Ok(running_root(directory)?.is_some())) {
        Err(SuperviseError::AlreadyStarted) => {
            let root = running_root(directory)
                .and_then(|root| {
                    root.ok_or_else(|| io::Error::other("the container has just exited"))
                })
                .map_err(failed(OPEN_FAILED))?;
            return Ok(work(&root));
        }
        locked => locked?,
    };

    in_mount_namespace(|| {
        super::mount_layers(&directory.0, &bundle.layers, false).map_err(failed(OPEN_FAILED))?;
        let result = open_with_mounts(directory, bundle).map(|root| work(&root));
        // The thread's exit would unmount it too, but possibly only after the next mount.
        let _ = unmount(directory.path("rootfs"), UnmountFlags::DETACH);
        result
    })
}

/// Opens a root whose layers are mounted, and adds the container's working directory and mounts.
fn open_with_mounts(directory: &BundleDir, bundle: &Bundle) -> Result<Root, SuperviseError> {
    let root = Root::open(&directory.0).map_err(failed(OPEN_FAILED))?;
    root.create_dir_all(&bundle.dir)
        .map_err(failed(OPEN_FAILED))?;
    mounts::mount_all(directory, bundle, &root)?;
    Ok(root)
}

/// Opens a container's own files, without what is mounted over them. They can be read as long as the handle is open.
pub fn current_files(directory: &BundleDir, bundle: &Bundle) -> io::Result<OwnedFd> {
    let running = match directory.state()? {
        Some(state) => state.container.open()?,
        None => None,
    };

    detached_mount(|| match &running {
        Some(process) => {
            move_into_thread_name_spaces(process.as_fd(), ThreadNameSpaceType::MOUNT)?;
            Ok(PathBuf::from("/"))
        }
        None => mount_scratch_overlay(directory, &current_layers(directory, bundle)),
    })
}

/// Like [`current_files`], without the writable layer.
pub fn image_files(directory: &BundleDir, bundle: &Bundle) -> io::Result<OwnedFd> {
    detached_mount(|| mount_scratch_overlay(directory, &bundle.layers))
}

/// Returns a detached copy of one mount. `find` runs in a new mount namespace, and returns the mount's path.
fn detached_mount(find: impl FnOnce() -> io::Result<PathBuf> + Send) -> io::Result<OwnedFd> {
    in_mount_namespace(|| Ok(find().and_then(clone_without_devices))).map_err(io::Error::other)?
}

fn clone_without_devices(path: PathBuf) -> io::Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let tree = open_tree(CWD, path, flags)?;
    // The container may put a device in the place of a file that the daemon is about to open.
    mounts::set_attributes(&tree, libc::MOUNT_ATTR_NODEV, 0, 0)?;
    Ok(tree)
}

fn running_root(directory: &BundleDir) -> io::Result<Option<Root>> {
    let Some(state) = directory.state()? else {
        return Ok(None);
    };
    let Ok(root) = Root::of_process(state.container.pid) else {
        return Ok(None);
    };

    // Checked after opening: if the right process has the PID now, the root is its own.
    let is_alive = state.container.is_alive().unwrap_or(false);
    Ok(is_alive.then_some(root))
}

/// Returns the image's layers, lowest first, and then the container's writable layer unless it never ran.
fn current_layers(directory: &BundleDir, bundle: &Bundle) -> Vec<PathBuf> {
    let mut layers = bundle.layers.clone();
    let upper = directory.path("upper");
    if upper.exists() {
        layers.push(upper);
    }
    layers
}

/// Mounts layers, lowest first, and returns their root. The kernel allows each writable layer in one mount only, so
/// every caller gets its own, in memory.
fn mount_scratch_overlay(directory: &BundleDir, layers: &[PathBuf]) -> io::Result<PathBuf> {
    let scratch = directory.path(DIRECTORY);
    if let Err(error) = fs::create_dir(&scratch)
        && error.kind() != io::ErrorKind::AlreadyExists
    {
        return Err(error);
    }

    mount("tmpfs", &scratch, "tmpfs", MountFlags::NODEV, None)?;
    super::mount_layers(&scratch, layers, false)?;
    Ok(scratch.join("rootfs"))
}
