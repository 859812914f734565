//! Looks for what a container starts with, in its own file system, before it is started: its working directory, its
//! user and its program.

use super::error::SuperviseError;
use super::find_program;
use super::rootfs::{self, Root, mounts};
use crate::embedded::bundle::{Bundle, BundleDir};

/// Name of the directory with the file system, in the container's own.
const DIRECTORY: &str = "rehearsal";

/// Fails if the container cannot start because of its settings. Says nothing if that depends on a volume that is not
/// here yet.
pub fn check_program(directory: &BundleDir, bundle: &Bundle) -> Result<(), SuperviseError> {
    rootfs::in_mount_namespace(|| check_bundle(directory, bundle))
}

fn check_bundle(directory: &BundleDir, bundle: &Bundle) -> Result<(), SuperviseError> {
    let failed = |error| SuperviseError::io("failed to mount the layers of the image", error);
    // A writable layer of its own, as the kernel allows each for one mount only.
    let scratch = BundleDir(directory.path(DIRECTORY));
    rootfs::mount_layers(&scratch.0, &bundle.layers).map_err(failed)?;
    let root = Root::open(&scratch.0).map_err(failed)?;
    let is_complete = mounts::mount_existing(&scratch, bundle, &root)?;
    let found = root.user(&bundle.user, &bundle.plan.spec.groups).and_then(|_| find_program(&root, bundle));
    match found {
        Err(error) if error.is_invalid() && !is_complete => Ok(()),
        found => found.map(drop),
    }
}
