//! Opens the files of a container for the daemon, whether it runs or not.

use std::fs;
use std::io;
use std::path::Path;

use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use shoal_protocol::spec::mount::MountKind;

pub use super::rootfs::Root;
use super::rootfs::{self, in_own_mounts};
use super::{SuperviseError, lock, mounts};
use crate::engine::bundle::{Bundle, BundleDir};

/// Name of the directory in the container's own on which its files are put together.
const DIRECTORY: &str = "outside";

/// Calls `work` with the root of a container. If the container does not run, what `work` changes there is lost, except
/// in volumes.
pub fn with_root<T: Send>(
    directory: &BundleDir,
    bundle: &Bundle,
    work: impl FnOnce(&Root) -> T + Send,
) -> Result<T, SuperviseError> {
    let failed = |error| SuperviseError::io("failed to open the root file system", error);
    if let Some(root) = of_running(directory).map_err(failed)? {
        return Ok(work(&root));
    }
    in_own_mounts(|| {
        let place = BundleDir(directory.path(DIRECTORY));
        let root = mount_layers(&place.0, directory, bundle).map_err(failed)?;
        // Secrets are gone with the container.
        let mut bundle = bundle.clone();
        bundle.plan.spec.mounts.retain(|mount| mount.kind != MountKind::Bind || Path::new(&mount.source).exists());
        mounts::mount_present(&place, &bundle, &root)?;
        Ok(work(&root))
    })
}

/// Calls `work` with the root that a standalone container has or will start with. It cannot start meanwhile.
pub fn with_lasting_root<T: Send>(
    directory: &BundleDir,
    bundle: &Bundle,
    work: impl FnOnce(&Root) -> T + Send,
) -> Result<T, SuperviseError> {
    let failed = |error| SuperviseError::io("failed to open the root file system", error);
    let _lock = match lock(directory, || Ok(of_running(directory)?.is_some())) {
        Err(SuperviseError::AlreadyStarted) => {
            let root = of_running(directory).and_then(|root| root.ok_or_else(|| io::Error::other("it has just ended")));
            return Ok(work(&root.map_err(failed)?));
        }
        locked => locked?,
    };
    in_own_mounts(|| {
        rootfs::mount_layers(&directory.0, &bundle.layers).map_err(failed)?;
        let done = Root::open(&directory.0).map_err(failed).and_then(|root| {
            root.create_dir_all(&bundle.dir).map_err(failed)?;
            mounts::mount_all(directory, bundle, &root).map(|_| work(&root))
        });
        // The end of this thread would do it, but perhaps after the next mount.
        let _ = unmount(directory.path("rootfs"), UnmountFlags::DETACH);
        done
    })
}

fn of_running(directory: &BundleDir) -> io::Result<Option<Root>> {
    let Some(state) = directory.state()? else { return Ok(None) };
    let root = Root::of_process(state.container.pid);
    // Checked after opening: if the right process has the ID now, the root is its own.
    Ok(root.ok().filter(|_| state.container.lives().unwrap_or(false)))
}

/// Mounts what the container has written as one more layer. The kernel allows each writable layer for one mount only,
/// so every caller has its own, in memory.
fn mount_layers(place: &Path, directory: &BundleDir, bundle: &Bundle) -> io::Result<Root> {
    match fs::create_dir(place) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        Ok(()) | Err(_) => mount("tmpfs", place, "tmpfs", MountFlags::NODEV, None)?,
    }
    let written = Some(directory.path("upper")).filter(|written| written.exists());
    rootfs::mount_layers(place, &bundle.layers.iter().cloned().chain(written).collect::<Vec<_>>())?;
    Root::open(place)
}
