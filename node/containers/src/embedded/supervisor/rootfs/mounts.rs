//! Mounts a service's volumes, directories and tmpfs on the root file system, before the runtime adds its own mounts.
//!
//! Every target is resolved inside the container's root, whatever symbolic links the image or a volume has. It is
//! mounted on by descriptor, so that it cannot be swapped in between. Mounts below `/dev` are left to the runtime,
//! which mounts a new `/dev`. All mounts are `nodev`, except for devices that every container has.

use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use libcontainer::oci_spec::runtime;
use rustix::fs::{CWD, FileType, Mode, OFlags, ResolveFlags, fstat, openat, openat2};
use rustix::mount::{MountFlags, MoveMountFlags, OpenTreeFlags, mount as mount_new, move_mount, open_tree};
use shoal_protocol::spec::Mount;
use shoal_protocol::spec::mount::{MountKind, Propagation};

use super::{MountPoint, Root, copy_up};
use crate::embedded::bundle::{Bundle, BundleDir};
use crate::embedded::supervisor::error::SuperviseError;
use crate::embedded::supervisor::runtime_spec::{self, Mounted};
use crate::embedded::volumes::{Content, VolumeDir, is_common_device};

/// Mode of a tmpfs for which neither the spec nor the image sets one. Source: Linux.
const TMPFS_MODE_DEFAULT: u32 = 0o1777;

/// Fills empty volumes and mounts everything that a container asks for, outer targets first.
pub fn mount_all(directory: &BundleDir, bundle: &Bundle, root: &Root) -> Result<Mounted, SuperviseError> {
    let mounts = outer_first(bundle);
    // This comes before all mounts, so that a volume gets the image's files and not those of another volume.
    for mount in mounts.iter().filter(|mount| mount.kind == MountKind::Volume) {
        let source = volume_of(bundle, mount)?;
        let options = mount.volume_options.clone().unwrap_or_default();
        copy_up::provide(&source, &options, &mount.target, root)
            .map_err(|error| SuperviseError::io(&format!("failed to provide the volume at {}", mount.target), error))?;
    }
    let mut mounted = Mounted::default();
    for mount in mounts {
        let mount_failed = |error: io::Error| {
            SuperviseError::invalid(&format!("failed to mount {} at {}", mount.kind.name(), mount.target), &error)
        };
        let tree = match mount.kind {
            MountKind::Bind => Some(bind(mount)?),
            MountKind::Volume => Some(clone_volume(&volume_of(bundle, mount)?.data(), mount).map_err(mount_failed)?),
            MountKind::Tmpfs => None,
            // Only a newer version can have accepted these kinds.
            kind @ (MountKind::Unset | MountKind::Npipe | MountKind::Cluster | MountKind::Image) => {
                return Err(SuperviseError::Invalid(format!("mounts of type '{}' are not supported yet", kind.name())));
            }
        };
        let is_directory = tree.as_ref().is_none_or(is_directory);
        let point = root.mount_point(&mount.target, is_directory).map_err(mount_failed)?;
        let target = real_target(directory, mount, &point)?;
        if target.starts_with("/dev/") {
            mounted.deferred.push(
                defer_to_runtime(directory, mount, tree, &target, &Tmpfs::new(bundle, mount, &point))
                    .map_err(mount_failed)?,
            );
        } else if let Some(tree) = tree {
            attach(&tree, &point).map_err(mount_failed)?;
        } else {
            mount_tmpfs(mount, &point, &Tmpfs::new(bundle, mount, &point)).map_err(mount_failed)?;
        }
        mounted.targets.push(target);
    }
    Ok(mounted)
}

/// Mounts the existing sources, and neither creates nor fills a volume. Returns false if a volume is missing whose
/// files may arrive later.
pub fn mount_existing(directory: &BundleDir, bundle: &Bundle, root: &Root) -> Result<bool, SuperviseError> {
    let mut is_complete = true;
    for mount in outer_first(bundle) {
        let mount_failed = |error: io::Error| {
            SuperviseError::invalid(&format!("failed to mount {} at {}", mount.kind.name(), mount.target), &error)
        };
        let tree = match mount.kind {
            MountKind::Bind => bind(mount)?,
            MountKind::Volume => match volume_of(bundle, mount)?.content().map_err(mount_failed)? {
                Content::Files(data) => clone_volume(&data, mount).map_err(mount_failed)?,
                Content::Empty => continue,
                Content::Unknown => {
                    is_complete &= mount.source.is_empty(); // an unnamed one gets the image's files
                    continue;
                }
            },
            MountKind::Tmpfs | MountKind::Unset | MountKind::Npipe | MountKind::Cluster | MountKind::Image => continue,
        };
        let point = root.mount_point(&mount.target, is_directory(&tree)).map_err(mount_failed)?;
        if !real_target(directory, mount, &point)?.starts_with("/dev/") {
            attach(&tree, &point).map_err(mount_failed)?;
        }
    }
    Ok(is_complete)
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
    source.cloned().ok_or_else(|| SuperviseError::Failed(format!("no directory for the volume at {}", mount.target)))
}

/// Returns a copy of the mount of a volume, or of the part that the spec asks for. Symbolic links cannot lead out of
/// the volume.
fn clone_volume(data: &Path, mount: &Mount) -> io::Result<OwnedFd> {
    let subpath = mount.volume_options.as_ref().map_or("", |options| &options.subpath);
    if subpath.is_empty() {
        return clone_tree(data, false, mount.read_only, Propagation::Rprivate);
    }
    let volume = openat(CWD, data, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let part = openat2(&volume, subpath, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), resolve);
    let part =
        part.map_err(|error| io::Error::new(error.kind(), format!("cannot access {subpath} in the volume: {error}")))?;
    let source = format!("/proc/self/fd/{}", part.as_raw_fd());
    clone_tree(Path::new(&source), false, mount.read_only, Propagation::Rprivate)
}

fn is_directory(tree: &OwnedFd) -> bool {
    fstat(tree).is_ok_and(|status| FileType::from_raw_mode(status.st_mode) == FileType::Directory)
}

/// Returns the target as the container will see it. Refuses targets in the runtime's own file systems, because programs
/// and the runtime itself trust what they read there.
fn real_target(directory: &BundleDir, mount: &Mount, point: &MountPoint) -> Result<String, SuperviseError> {
    let path = fs::read_link(format!("/proc/self/fd/{}", point.handle.as_raw_fd()));
    let path = path.map_err(|error| SuperviseError::io("failed to resolve a mount's target", error))?;
    let below = path.strip_prefix(directory.path("rootfs")).map_err(|_| {
        SuperviseError::Failed(format!("the target {} is outside of the container: {}", mount.target, path.display()))
    })?;
    if below == Path::new("") || below == Path::new("dev") || below.starts_with("proc") || below.starts_with("sys") {
        let name = below.components().next().map(|name| name.as_os_str().to_string_lossy().into_owned());
        return Err(SuperviseError::Invalid(format!(
            "\"{}\" cannot be mounted because it is inside /{}",
            mount.target,
            name.unwrap_or_default()
        )));
    }
    Ok(format!("/{}", below.display()))
}

fn bind(mount: &Mount) -> Result<OwnedFd, SuperviseError> {
    let options = mount.bind_options.clone().unwrap_or_default();
    let source = Path::new(&mount.source);
    clone_tree(source, !options.non_recursive, mount.read_only, options.propagation).map_err(|error| {
        match error.kind() {
            io::ErrorKind::NotFound => SuperviseError::Invalid(crate::driver::missing_source_message(&mount.source)),
            _ => SuperviseError::invalid(&format!("failed to bind {}", mount.source), &error),
        }
    })
}

/// Tries the system calls that bind mounts need.
pub(crate) fn try_clone(source: &Path) -> io::Result<()> {
    clone_tree(source, false, true, Propagation::Unset).map(drop)
}

/// Copies a mount without attaching it to a directory. With `recursive`, includes the mounts below it.
fn clone_tree(source: &Path, recursive: bool, read_only: bool, propagation: Propagation) -> io::Result<OwnedFd> {
    let mut flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    if recursive {
        flags |= OpenTreeFlags::AT_RECURSIVE;
    }
    let tree = open_tree(CWD, source, flags)?;
    let mut attributes = if is_common_device(&fstat(&tree)?) { 0 } else { libc::MOUNT_ATTR_NODEV };
    if read_only {
        attributes |= libc::MOUNT_ATTR_RDONLY;
    }
    // All mounts in the supervisor's namespace are slaves of the host's already.
    let (all, top) = match propagation {
        Propagation::Unset | Propagation::Rprivate => (libc::MS_PRIVATE, 0),
        Propagation::Private => (0, libc::MS_PRIVATE),
        // The driver refuses shared mounts, which would propagate in both directions.
        Propagation::Slave | Propagation::Rslave | Propagation::Shared | Propagation::Rshared => (0, 0),
    };
    set_attributes(&tree, attributes, all, libc::AT_RECURSIVE)?;
    if top != 0 {
        set_attributes(&tree, 0, top, 0)?;
    }
    Ok(tree)
}

/// Sets attributes and propagation of a mount. Source: mount_setattr(2).
pub(crate) fn set_attributes(tree: &OwnedFd, set: u64, propagation: u64, flags: libc::c_int) -> io::Result<()> {
    #[repr(C)]
    struct Attributes {
        set: u64,
        clear: u64,
        propagation: u64,
        user_namespace: u64,
    }
    let attributes = Attributes { set, clear: 0, propagation, user_namespace: 0 };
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
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// The options of a tmpfs.
struct Tmpfs {
    /// The data argument of mount(2).
    data: Vec<String>,
    is_executable: bool,
}

impl Tmpfs {
    fn new(bundle: &Bundle, mount: &Mount, point: &MountPoint) -> Self {
        let options = mount.tmpfs_options.clone().unwrap_or_default();
        let mode = match (options.mode, point.mode) {
            (0, Some(mode)) => mode,
            (0, None) => TMPFS_MODE_DEFAULT,
            (mode, _) => mode,
        };
        let size = (options.size_bytes > 0).then(|| format!("size={}", options.size_bytes));
        let extra =
            bundle.standalone.iter().filter_map(|record| record.settings.tmpfs_options.get(&mount.target)).flatten();
        let (owner, flags): (Vec<String>, Vec<String>) = extra.cloned().partition(|option| option.contains('='));
        let data = [format!("mode={mode:o}")].into_iter().chain(size).chain(owner).collect();
        Self { data, is_executable: flags.last().is_some_and(|flag| flag == "exec") }
    }
}

fn mount_tmpfs(mount: &Mount, point: &MountPoint, tmpfs: &Tmpfs) -> io::Result<()> {
    let mut flags = MountFlags::NOSUID | MountFlags::NODEV;
    flags.set(MountFlags::NOEXEC, !tmpfs.is_executable);
    if mount.read_only {
        flags |= MountFlags::RDONLY;
    }
    let data = std::ffi::CString::new(tmpfs.data.join(","))?;
    let target = format!("/proc/self/fd/{}", point.handle.as_raw_fd());
    Ok(mount_new("tmpfs", target, "tmpfs", flags, data.as_c_str())?)
}

/// Returns a mount in the format of the runtime's specification. A copied mount is attached in the container's
/// directory for the runtime.
fn defer_to_runtime(
    directory: &BundleDir,
    mount: &Mount,
    tree: Option<OwnedFd>,
    target: &str,
    tmpfs: &Tmpfs,
) -> io::Result<runtime::Mount> {
    let access: &[&str] = if mount.read_only { &["ro"] } else { &[] };
    let Some(tree) = tree else {
        let data: Vec<&str> = tmpfs.data.iter().map(String::as_str).collect();
        let options =
            [access, &["nosuid", "nodev", if tmpfs.is_executable { "exec" } else { "noexec" }], &data].concat();
        return runtime_spec::mount(target, "tmpfs", "tmpfs", &options).map_err(io::Error::other);
    };
    let staged = directory.path("mounts").join(target.replace('/', "_"));
    let handle = if is_directory(&tree) {
        fs::create_dir_all(&staged)?;
        openat(CWD, &staged, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?
    } else {
        fs::create_dir_all(directory.path("mounts"))?;
        OwnedFd::from(fs::OpenOptions::new().create(true).truncate(false).write(true).open(&staged)?)
    };
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    move_mount(&tree, "", &handle, "", flags)?;
    runtime_spec::mount(target, "bind", staged, &[access, &["rbind", "nodev"]].concat()).map_err(io::Error::other)
}
