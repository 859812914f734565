//! Looks for what a container starts with, in its own file system, before it is started: its working directory, its
//! user and its program.

use std::thread;

use rustix::thread::{UnshareFlags, unshare_unsafe};

use super::rootfs::{self, Root};
use super::{SuperviseError, mounts, program_in};
use crate::engine::bundle::{Bundle, BundleDir};

/// Name of the directory with the file system, in the container's own.
const DIRECTORY: &str = "rehearsal";

/// Fails if the container cannot start because of its settings. Says nothing if that depends on a volume that is not
/// here yet.
pub fn rehearse(directory: &BundleDir, bundle: &Bundle) -> Result<(), SuperviseError> {
    // The mounts are in a namespace of this thread's own, which ends with it.
    let tried = thread::scope(|scope| scope.spawn(|| look(directory, bundle)).join());
    tried.unwrap_or_else(|_| Err(SuperviseError::Failed("the thread that looked for the program panicked".to_owned())))
}

fn look(directory: &BundleDir, bundle: &Bundle) -> Result<(), SuperviseError> {
    let failed = |error| SuperviseError::io("failed to mount the layers of the image", error);
    // SAFETY: only mounts are separated; file descriptor tables stay shared.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS) }.map_err(|error| failed(error.into()))?;
    rootfs::detach_mounts().map_err(failed)?;
    // A writable layer of its own, as the kernel allows each for one mount only.
    let place = BundleDir(directory.path(DIRECTORY));
    rootfs::mount_layers(&place.0, &bundle.layers).map_err(failed)?;
    let root = Root::open(&place.0).map_err(failed)?;
    let is_all = mounts::mount_present(&place, bundle, &root)?;
    let found = root.user(&bundle.user, &bundle.plan.spec.groups).and_then(|_| program_in(&root, bundle));
    match found {
        Err(SuperviseError::Invalid(_)) if !is_all => Ok(()),
        found => found.map(drop),
    }
}
