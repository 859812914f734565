//! The preflight check of a container: finds its user and its program in its file system without starting it.

use super::error::{SuperviseError, failed};
use super::find_program;
use super::rootfs::{self, Root, mounts};
use crate::embedded::bundle::{Bundle, BundleDir};

/// Name of the scratch mount point in the container's directory.
const DIRECTORY: &str = "rehearsal";

/// Fails if the container cannot start because of its settings. Succeeds if that depends on a volume that has not
/// arrived yet.
pub fn check_program(directory: &BundleDir, bundle: &Bundle) -> Result<(), SuperviseError> {
    rootfs::in_mount_namespace(|| check_bundle(directory, bundle))
}

fn check_bundle(directory: &BundleDir, bundle: &Bundle) -> Result<(), SuperviseError> {
    let what = "failed to mount the layers of the image";
    // This needs a separate writable layer, because overlayfs allows each in one mount only.
    let scratch = BundleDir(directory.path(DIRECTORY));
    rootfs::mount_layers(&scratch.0, &bundle.layers, false).map_err(failed(what))?;
    let root = Root::open(&scratch.0).map_err(failed(what))?;
    let is_complete = mounts::mount_existing(&scratch, bundle, &root)?;

    let found = root
        .user(&bundle.user, &bundle.plan.spec.groups)
        .and_then(|_| find_program(&root, bundle));
    match found {
        Err(error) if error.is_invalid() && !is_complete => Ok(()),
        found => found.map(drop),
    }
}
