//! Mounts a service's volumes, directories and tmpfs on the root file system, before the runtime adds its own mounts.
//!
//! Every target is resolved inside the container's root, whatever symbolic links the image or a volume has. It is
//! mounted on by descriptor, so that it cannot be swapped in between. Mounts in `/dev` and `/sys` are left to the
//! runtime, which mounts these anew. Devices in a mount can be opened only if the container has requested devices, or
//! if they are common ones.

use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use libcontainer::oci_spec::runtime;
use rustix::fs::{
    CWD, FileType, Mode, OFlags, ResolveFlags, StatVfsMountFlags, fstat, fstatvfs, openat, openat2,
};
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};
use shoal_protocol::spec::Mount;
use shoal_protocol::spec::mount::{MountKind, Propagation};

use super::{MountPoint, Root, copy_up, tmpfs};
use crate::embedded::bundle::{Bundle, BundleDir};
use crate::embedded::supervisor::error::SuperviseError;
use crate::embedded::supervisor::runtime_spec::{self, Mounted};
use crate::embedded::supervisor::security::devices;
use crate::embedded::volumes::{Content, VolumeDir};

/// Fills empty volumes and mounts everything that a container asks for, outer targets first.
pub fn mount_all(
    directory: &BundleDir,
    bundle: &Bundle,
    root: &Root,
) -> Result<Mounted, SuperviseError> {
    let mounts = outer_first(bundle);
    // This comes before all mounts, so that a volume gets the image's files and not those of another volume.
    for mount in mounts
        .iter()
        .filter(|mount| mount.kind == MountKind::Volume)
    {
        let source = volume_of(bundle, mount)?;
        let options = mount.volume_options.clone().unwrap_or_default();
        copy_up::provide(&source, &options, &mount.target, root).map_err(|error| {
            SuperviseError::io(
                &format!("failed to provide the volume at {}", mount.target),
                error,
            )
        })?;
    }
    let allows_devices = devices::are_requested(&bundle.plan.spec);
    let mut mounted = Mounted::default();
    let mut read_only = Vec::new();
    for mount in mounts {
        let mount_failed = |error: io::Error| {
            SuperviseError::invalid(
                &format!("failed to mount {} at {}", mount.kind.name(), mount.target),
                &error,
            )
        };
        let tree = match mount.kind {
            MountKind::Bind => Some(bind(mount, allows_devices)?),
            MountKind::Volume => Some(
                clone_volume(&volume_of(bundle, mount)?.data(), mount, allows_devices)
                    .map_err(mount_failed)?,
            ),
            MountKind::Tmpfs => None,
            // Only a newer version can have accepted these kinds.
            kind
            @ (MountKind::Unset | MountKind::Npipe | MountKind::Cluster | MountKind::Image) => {
                return Err(SuperviseError::Invalid(format!(
                    "mounts of type '{}' are not supported yet",
                    kind.name()
                )));
            }
        };
        let is_directory = tree.as_ref().is_none_or(is_directory);
        let point = root
            .mount_point(&mount.target, is_directory)
            .map_err(mount_failed)?;
        let target = real_target(directory, mount, &point)?;
        let describe_tmpfs = || tmpfs::describe(mount, &target, &point).map_err(mount_failed);
        match (tree, is_deferred(&target)) {
            (Some(tree), true) => mounted
                .deferred
                .push(stage(directory, mount, &tree, &target).map_err(mount_failed)?),
            (Some(tree), false) => attach(&tree, &point).map_err(mount_failed)?,
            (None, true) => mounted.deferred.push(describe_tmpfs()?),
            (None, false) => {
                tmpfs::mount(&describe_tmpfs()?, &point).map_err(mount_failed)?;
                if mount.read_only {
                    read_only.push(
                        root.mount_point(&target, true)
                            .map_err(mount_failed)?
                            .handle,
                    );
                }
            }
        }
        mounted.targets.push(target);
    }
    for tmpfs in read_only {
        set_attributes(&tmpfs, libc::MOUNT_ATTR_RDONLY, 0, 0)
            .map_err(|error| SuperviseError::io("failed to make a tmpfs read-only", error))?;
    }
    Ok(mounted)
}

/// Mounts the existing sources, and neither creates nor fills a volume. Returns false if a volume is missing whose
/// files may arrive later.
pub fn mount_existing(
    directory: &BundleDir,
    bundle: &Bundle,
    root: &Root,
) -> Result<bool, SuperviseError> {
    let mut is_complete = true;
    for mount in outer_first(bundle) {
        let mount_failed = |error: io::Error| {
            SuperviseError::invalid(
                &format!("failed to mount {} at {}", mount.kind.name(), mount.target),
                &error,
            )
        };
        // The files of this version are merged into the volume only before the task starts.
        is_complete &= mount.archive().is_none();
        let tree = match mount.kind {
            MountKind::Bind => bind(mount, false)?,
            MountKind::Volume => match volume_of(bundle, mount)?.content().map_err(mount_failed)? {
                Content::Files(data) => clone_volume(&data, mount, false).map_err(mount_failed)?,
                Content::Empty => continue,
                Content::Unknown => {
                    is_complete &= mount.source.is_empty(); // an unnamed one gets the image's files
                    continue;
                }
            },
            MountKind::Tmpfs
            | MountKind::Unset
            | MountKind::Npipe
            | MountKind::Cluster
            | MountKind::Image => continue,
        };
        let point = root
            .mount_point(&mount.target, is_directory(&tree))
            .map_err(mount_failed)?;
        if !is_deferred(&real_target(directory, mount, &point)?) {
            attach(&tree, &point).map_err(mount_failed)?;
        }
    }
    Ok(is_complete)
}

/// Returns true if a target is in a file system that the runtime mounts later.
fn is_deferred(target: &str) -> bool {
    ["/dev", "/sys"]
        .iter()
        .any(|directory| Path::new(target).starts_with(directory))
}

fn outer_first(bundle: &Bundle) -> Vec<&Mount> {
    let mut mounts: Vec<&Mount> = bundle.plan.spec.mounts.iter().collect();
    mounts.sort_by_key(|mount| mount.target.matches('/').count());
    mounts
}

fn attach(tree: &OwnedFd, point: &MountPoint) -> io::Result<()> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    Ok(move_mount(tree, "", &point.handle, "", flags)?)
}

fn volume_of(bundle: &Bundle, mount: &Mount) -> Result<VolumeDir, SuperviseError> {
    let source = bundle.volumes.get(&mount.target);
    source.cloned().ok_or_else(|| {
        SuperviseError::Failed(format!("no directory for the volume at {}", mount.target))
    })
}

/// Returns a copy of the mount of a volume, or of the part that the spec asks for. Symbolic links cannot lead out of
/// the volume.
fn clone_volume(data: &Path, mount: &Mount, allows_devices: bool) -> io::Result<OwnedFd> {
    let subpath = mount
        .volume_options
        .as_ref()
        .map_or("", |options| &options.subpath);
    if subpath.is_empty() {
        return clone_tree(
            data,
            false,
            attributes(mount, allows_devices),
            Propagation::Rprivate,
        );
    }
    let volume = openat(
        CWD,
        data,
        OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC,
        Mode::empty(),
    )?;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let part = openat2(
        &volume,
        subpath,
        OFlags::PATH | OFlags::CLOEXEC,
        Mode::empty(),
        resolve,
    );
    let part = part.map_err(|error| {
        io::Error::new(
            error.kind(),
            format!("cannot access {subpath} in the volume: {error}"),
        )
    })?;
    let source = format!("/proc/self/fd/{}", part.as_raw_fd());
    clone_tree(
        Path::new(&source),
        false,
        attributes(mount, allows_devices),
        Propagation::Rprivate,
    )
}

fn is_directory(tree: &OwnedFd) -> bool {
    fstat(tree).is_ok_and(|status| FileType::from_raw_mode(status.st_mode) == FileType::Directory)
}

/// Returns the target as the container will see it. Refuses targets in the runtime's own file systems, because programs
/// and the runtime itself trust what they read there.
fn real_target(
    directory: &BundleDir,
    mount: &Mount,
    point: &MountPoint,
) -> Result<String, SuperviseError> {
    let path = fs::read_link(format!("/proc/self/fd/{}", point.handle.as_raw_fd()));
    let path =
        path.map_err(|error| SuperviseError::io("failed to resolve a mount's target", error))?;
    let below = path.strip_prefix(directory.path("rootfs")).map_err(|_| {
        SuperviseError::Failed(format!(
            "the target {} is outside of the container: {}",
            mount.target,
            path.display()
        ))
    })?;
    // Monitoring agents bind the host's `/sys`. The spec has to ask for that itself, and not a link in the image.
    let is_explicit_bind =
        mount.kind == MountKind::Bind && Path::new("/").join(below) == Path::new(&mount.target);
    let is_protected = below.starts_with("proc") || below.starts_with("sys") && !is_explicit_bind;
    if below == Path::new("") || below == Path::new("dev") || is_protected {
        let name = below
            .components()
            .next()
            .map(|name| name.as_os_str().to_string_lossy().into_owned());
        return Err(SuperviseError::Invalid(format!(
            "\"{}\" cannot be mounted because it is inside /{}",
            mount.target,
            name.unwrap_or_default()
        )));
    }
    Ok(format!("/{}", below.display()))
}

fn bind(mount: &Mount, allows_devices: bool) -> Result<OwnedFd, SuperviseError> {
    let options = mount.bind_options.clone().unwrap_or_default();
    let source = Path::new(&mount.source);
    clone_tree(
        source,
        !options.non_recursive,
        attributes(mount, allows_devices),
        options.propagation,
    )
    .map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => {
            SuperviseError::Invalid(crate::driver::missing_source_message(&mount.source))
        }
        _ => SuperviseError::invalid(&format!("failed to bind {}", mount.source), &error),
    })
}

/// Returns the attributes of a bind mount or volume, for mount_setattr(2).
fn attributes(mount: &Mount, allows_devices: bool) -> u64 {
    let access = if mount.read_only {
        libc::MOUNT_ATTR_RDONLY
    } else {
        0
    };
    if allows_devices {
        access
    } else {
        access | libc::MOUNT_ATTR_NODEV
    }
}

/// Tries the system calls that bind mounts need.
pub(crate) fn try_clone(source: &Path) -> io::Result<()> {
    clone_tree(source, false, libc::MOUNT_ATTR_RDONLY, Propagation::Unset).map(drop)
}

/// Copies a mount without attaching it to a directory. With `recursive`, includes the mounts below it.
fn clone_tree(
    source: &Path,
    recursive: bool,
    mut attributes: u64,
    propagation: Propagation,
) -> io::Result<OwnedFd> {
    let mut flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    if recursive {
        flags |= OpenTreeFlags::AT_RECURSIVE;
    }
    let tree = open_tree(CWD, source, flags)?;
    if devices::is_common(&fstat(&tree)?) {
        attributes &= !libc::MOUNT_ATTR_NODEV;
    }
    // All mounts in the supervisor's namespace are slaves of the host's already.
    let (all, top) = match propagation {
        Propagation::Unset | Propagation::Rprivate => (libc::MS_PRIVATE, 0),
        Propagation::Private => (0, libc::MS_PRIVATE),
        // The driver refuses shared mounts, which would propagate in both directions.
        Propagation::Slave | Propagation::Rslave | Propagation::Shared | Propagation::Rshared => {
            (0, 0)
        }
    };
    set_attributes(&tree, attributes, all, libc::AT_RECURSIVE)?;
    if top != 0 {
        set_attributes(&tree, 0, top, 0)?;
    }
    Ok(tree)
}

/// Sets attributes and propagation of a mount. Source: mount_setattr(2).
pub(crate) fn set_attributes(
    tree: &OwnedFd,
    set: u64,
    propagation: u64,
    flags: libc::c_int,
) -> io::Result<()> {
    #[repr(C)]
    struct Attributes {
        set: u64,
        clear: u64,
        propagation: u64,
        user_namespace: u64,
    }
    let attributes = Attributes {
        set,
        clear: 0,
        propagation,
        user_namespace: 0,
    };
    // SAFETY: the kernel reads the path and the structure, both of which outlive the call, and no more than their
    // sizes.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            tree.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH | flags,
            &raw const attributes,
            size_of::<Attributes>(),
        )
    };
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Attaches a copied mount in the container's directory, and returns the mount by which the runtime binds it.
fn stage(
    directory: &BundleDir,
    mount: &Mount,
    tree: &OwnedFd,
    target: &str,
) -> io::Result<runtime::Mount> {
    let staged = directory.path("mounts").join(target.replace('/', "_"));
    let handle = if is_directory(tree) {
        fs::create_dir_all(&staged)?;
        openat(CWD, &staged, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?
    } else {
        fs::create_dir_all(directory.path("mounts"))?;
        OwnedFd::from(
            fs::OpenOptions::new()
                .create(true)
                .truncate(false)
                .write(true)
                .open(&staged)?,
        )
    };
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    move_mount(tree, "", &handle, "", flags)?;
    let mut options = vec!["rbind"];
    options.extend(mount.read_only.then_some("ro"));
    options.extend(
        fstatvfs(tree)?
            .f_flag
            .contains(StatVfsMountFlags::NODEV)
            .then_some("nodev"),
    );
    runtime_spec::mount(target, "bind", staged, &options).map_err(io::Error::other)
}
