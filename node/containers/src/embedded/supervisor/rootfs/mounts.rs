//! Mounts a service's volumes, directories and tmpfs on the root file system, before the runtime adds its own mounts.
//!
//! Every target is resolved inside the container's root, whatever symbolic links the image or a volume has. The mount
//! uses a descriptor of the target, so that the target cannot be swapped in between. Mounts in `/dev` and `/sys` are
//! left to the runtime, which mounts new file systems there. Devices in a mount can be opened only if the container has
//! requested devices, or if they are common ones.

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

use super::{MountPoint, Root, copy_up, fd_path, open_directory_path, tmpfs};
use crate::cdi;
use crate::embedded::bundle::{Bundle, BundleDir};
use crate::embedded::supervisor::error::{SuperviseError, failed};
use crate::embedded::supervisor::runtime_spec::{self, Mounted};
use crate::embedded::supervisor::security::devices;
use crate::embedded::volumes::{Content, VolumeDir};

/// The options of a CDI file's bind mount, each with its attribute for mount_setattr(2).
const DESCRIBED_ATTRIBUTES: [(&str, u64); 4] = [
    ("ro", libc::MOUNT_ATTR_RDONLY),
    ("nosuid", libc::MOUNT_ATTR_NOSUID),
    ("nodev", libc::MOUNT_ATTR_NODEV),
    ("noexec", libc::MOUNT_ATTR_NOEXEC),
];

/// Fills empty volumes and mounts everything that a container asks for, outer targets first.
pub fn mount_all(
    directory: &BundleDir,
    bundle: &Bundle,
    root: &Root,
) -> Result<Mounted, SuperviseError> {
    let mounts = outer_first(bundle);
    // This comes before all mounts, so that a volume gets the image's files and not those of another volume.
    provide_volumes(bundle, &mounts, root)?;

    let allows_devices = devices::are_requested(&bundle.plan.spec);
    let mut mounted = Mounted::default();
    let mut read_only = Vec::new();
    for mount in mounts {
        let tree = clone_source(bundle, mount, allows_devices)?;
        let point = root
            .mount_point(&mount.target, tree.as_ref().is_none_or(is_directory))
            .map_err(mount_failed(mount))?;
        let target = real_target(directory, mount, &point)?;

        match tree {
            Some(tree) if is_deferred(&target) => {
                let staged =
                    stage(directory, mount, &tree, &target).map_err(mount_failed(mount))?;
                mounted.deferred.push(staged);
            }
            Some(tree) => attach(&tree, &point).map_err(mount_failed(mount))?,
            None if is_deferred(&target) => {
                let tmpfs = tmpfs::describe(mount, &target, &point).map_err(mount_failed(mount))?;
                mounted.deferred.push(tmpfs);
            }
            None => {
                let tmpfs = tmpfs::describe(mount, &target, &point).map_err(mount_failed(mount))?;
                tmpfs::mount(&tmpfs, &point).map_err(mount_failed(mount))?;
                if mount.read_only {
                    let top = root
                        .mount_point(&target, true)
                        .map_err(mount_failed(mount))?;
                    read_only.push(top.handle);
                }
            }
        }
        mounted.targets.push(target);
    }

    let mut described = Vec::from_iter(&bundle.cdi.mounts);
    described.sort_by_key(|mount| mount.container_path.matches('/').count());
    for mount in described {
        mount_for_device(directory, mount, root, &mut mounted)?;
    }

    // This comes last, because the targets of mounts below a tmpfs are created in it.
    for tmpfs in read_only {
        set_attributes(&tmpfs, libc::MOUNT_ATTR_RDONLY, 0, 0)
            .map_err(failed("failed to make a tmpfs read-only"))?;
    }
    Ok(mounted)
}

/// Mounts what a CDI file asks for, such as the libraries and programs of a GPU's driver.
fn mount_for_device(
    directory: &BundleDir,
    described: &cdi::Mount,
    root: &Root,
    mounted: &mut Mounted,
) -> Result<(), SuperviseError> {
    let mount = Mount {
        kind: MountKind::Bind,
        source: described.host_path.clone(),
        target: described.container_path.clone(),
        read_only: described.has_option("ro"),
        ..Mount::default()
    };
    if !described.is_bind() {
        let options = Vec::from_iter(described.options.iter().map(String::as_str));
        let other = runtime_spec::mount(&mount.target, &described.kind, &mount.source, &options);
        mounted.deferred.push(
            other
                .map_err(io::Error::other)
                .map_err(mount_failed(&mount))?,
        );
        return Ok(());
    }

    let attributes = DESCRIBED_ATTRIBUTES
        .iter()
        .filter(|(option, _)| described.has_option(option))
        .fold(0, |all, (_, attribute)| all | attribute);
    let source = Path::new(&mount.source);
    let tree = clone_tree(
        source,
        described.has_option("rbind"),
        attributes,
        Propagation::Rprivate,
    )
    .map_err(|error| {
        SuperviseError::Failed(format!(
            "failed to mount {} for a CDI device: {error}; generate the node's CDI file again",
            mount.source
        ))
    })?;

    let point = root
        .mount_point(&mount.target, is_directory(&tree))
        .map_err(mount_failed(&mount))?;
    let target = real_target(directory, &mount, &point)?;
    if is_deferred(&target) {
        let staged = stage(directory, &mount, &tree, &target).map_err(mount_failed(&mount))?;
        mounted.deferred.push(staged);
    } else {
        attach(&tree, &point).map_err(mount_failed(&mount))?;
    }
    mounted.targets.push(target);
    Ok(())
}

/// Creates the missing volumes among `mounts`, and fills the empty ones.
fn provide_volumes(bundle: &Bundle, mounts: &[&Mount], root: &Root) -> Result<(), SuperviseError> {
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
    Ok(())
}

/// Returns a detached copy of a mount's source; `None` for a tmpfs, which has no source.
fn clone_source(
    bundle: &Bundle,
    mount: &Mount,
    allows_devices: bool,
) -> Result<Option<OwnedFd>, SuperviseError> {
    match mount.kind {
        MountKind::Bind => bind(mount, allows_devices).map(Some),
        MountKind::Volume => clone_volume(&volume_of(bundle, mount)?.data(), mount, allows_devices)
            .map(Some)
            .map_err(mount_failed(mount)),
        MountKind::Tmpfs => Ok(None),
        // Only a newer version can have accepted these kinds.
        MountKind::Unset | MountKind::Npipe | MountKind::Cluster | MountKind::Image => {
            Err(SuperviseError::Invalid(format!(
                "mounts of type '{}' are not supported yet",
                mount.kind.name()
            )))
        }
    }
}

/// Returns a function for `map_err` that names the mount.
fn mount_failed(mount: &Mount) -> impl FnOnce(io::Error) -> SuperviseError {
    move |error| {
        let what = format!("failed to mount {} at {}", mount.kind.name(), mount.target);
        SuperviseError::invalid(&what, &error)
    }
}

/// Mounts the existing sources, and neither creates nor fills a volume. Returns false if a volume is missing whose
/// files may arrive later.
pub fn mount_existing(
    directory: &BundleDir,
    bundle: &Bundle,
    root: &Root,
) -> Result<bool, SuperviseError> {
    // The program may be one that a device brings along, as `nvidia-smi` is.
    let mut is_complete = bundle.cdi.mounts.is_empty();
    for mount in outer_first(bundle) {
        // The files of this version are merged into the volume only just before the task starts.
        is_complete &= mount.archive().is_none();
        let tree = match mount.kind {
            MountKind::Bind => bind(mount, false)?,
            MountKind::Volume => match volume_of(bundle, mount)?
                .content()
                .map_err(mount_failed(mount))?
            {
                Content::Files(data) => {
                    clone_volume(&data, mount, false).map_err(mount_failed(mount))?
                }
                Content::Empty => continue,
                Content::Unknown => {
                    is_complete &= mount.source.is_empty(); // an anonymous volume gets the image's files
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
            .map_err(mount_failed(mount))?;
        if !is_deferred(&real_target(directory, mount, &point)?) {
            attach(&tree, &point).map_err(mount_failed(mount))?;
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

/// Returns a copy of the mount of a volume, or of the subpath that the spec asks for. Symbolic links cannot escape the
/// volume.
fn clone_volume(data: &Path, mount: &Mount, allows_devices: bool) -> io::Result<OwnedFd> {
    let attributes = attributes(mount, allows_devices);
    let subpath = mount
        .volume_options
        .as_ref()
        .map_or("", |options| &options.subpath);
    if subpath.is_empty() {
        return clone_tree(data, false, attributes, Propagation::Rprivate);
    }

    let volume = open_directory_path(data)?;
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let part = openat2(&volume, subpath, flags, Mode::empty(), resolve).map_err(|error| {
        io::Error::new(
            error.kind(),
            format!("failed to access {subpath} in the volume: {error}"),
        )
    })?;

    let source = fd_path(&part);
    clone_tree(Path::new(&source), false, attributes, Propagation::Rprivate)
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
    let path = fs::read_link(fd_path(&point.handle))
        .map_err(failed("failed to resolve a mount's target"))?;
    let below = path.strip_prefix(directory.path("rootfs")).map_err(|_| {
        SuperviseError::Failed(format!(
            "the target {} is outside of the container: {}",
            mount.target,
            path.display()
        ))
    })?;

    // Monitoring agents bind the host's `/sys`. The spec itself must ask for that; a link in the image is not enough.
    let is_explicit_bind =
        mount.kind == MountKind::Bind && Path::new("/").join(below) == Path::new(&mount.target);
    let is_protected = below.starts_with("proc") || (below.starts_with("sys") && !is_explicit_bind);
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
    let attributes = attributes(mount, allows_devices);

    let tree = clone_tree(
        source,
        !options.non_recursive,
        attributes,
        options.propagation,
    );
    tree.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => {
            SuperviseError::Invalid(crate::driver::missing_source_message(&mount.source))
        }
        _ => SuperviseError::invalid(&format!("failed to bind {}", mount.source), &error),
    })
}

/// Returns the attributes of a bind mount or volume, for mount_setattr(2).
fn attributes(mount: &Mount, allows_devices: bool) -> u64 {
    let mut attributes = 0;
    if mount.read_only {
        attributes |= libc::MOUNT_ATTR_RDONLY;
    }
    if !allows_devices {
        attributes |= libc::MOUNT_ATTR_NODEV;
    }
    attributes
}

/// Returns a detached mount of a file.
pub(crate) fn clone_file(source: &Path, is_read_only: bool) -> io::Result<OwnedFd> {
    let attributes = if is_read_only {
        libc::MOUNT_ATTR_RDONLY
    } else {
        0
    };
    clone_tree(source, false, attributes, Propagation::Rprivate)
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

    // All mounts in the supervisor's namespace are already slaves of the host's.
    let (tree_propagation, top_propagation) = match propagation {
        Propagation::Unset | Propagation::Rprivate => (libc::MS_PRIVATE, 0),
        Propagation::Private => (0, libc::MS_PRIVATE),
        // The driver refuses shared mounts, which would propagate in both directions.
        Propagation::Slave | Propagation::Rslave | Propagation::Shared | Propagation::Rshared => {
            (0, 0)
        }
    };
    set_attributes(&tree, attributes, tree_propagation, libc::AT_RECURSIVE)?;
    if top_propagation != 0 {
        set_attributes(&tree, 0, top_propagation, 0)?;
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
    if mount.read_only {
        options.push("ro");
    }
    if fstatvfs(tree)?.f_flag.contains(StatVfsMountFlags::NODEV) {
        options.push("nodev");
    }
    runtime_spec::mount(target, "bind", staged, &options).map_err(io::Error::other)
}
