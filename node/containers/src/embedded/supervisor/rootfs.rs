//! The root file system of a container: the layers of its image below a writable one, and lookups in it.
//!
//! It is mounted in the supervisor's own mount namespace, so no mount is left when the last process of the container
//! has exited. Every path is looked up below the container's root, wherever the image's symbolic links point.

use std::collections::BTreeSet;
use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::thread;

use rustix::fs::{
    CWD, FileType, Mode, OFlags, ResolveFlags, fstat, makedev, mkdirat, openat, openat2, readlinkat,
};
use rustix::io::Errno;
use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_change};
use rustix::thread::{UnshareFlags, unshare_unsafe};

pub use self::init_layer::is_init_layer_path;
pub use self::users::User;
use super::error::{SuperviseError, failed};
use crate::driver::interpreter::{self, Interpreter};
use crate::driver::{ExecFailure, path_lookup};

pub mod access;
mod copy_up;
mod init_layer;
pub(crate) mod mounts;
mod tmpfs;
mod users;

/// Upper bound on the symbolic links in one path lookup. Source: Linux.
const LINKS_MAX: usize = 40;

/// Upper bound on the part of `/etc/passwd` or `/etc/group` that is read, in bytes. Entries after it are not found.
const DATABASE_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Hides future mounts from the host. Unmounts by the host still take effect here.
pub fn detach_mounts() -> io::Result<()> {
    Ok(mount_change(
        "/",
        MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC,
    )?)
}

/// Calls `work` on a thread with its own mount namespace, which is destroyed when the thread exits.
pub fn in_mount_namespace<T: Send>(
    work: impl FnOnce() -> Result<T, SuperviseError> + Send,
) -> Result<T, SuperviseError> {
    let joined = thread::scope(|scope| {
        let thread = scope.spawn(|| {
            unshare_mounts().map_err(failed("failed to create a mount namespace"))?;
            work()
        });
        thread.join()
    });

    joined.unwrap_or_else(|_| {
        Err(SuperviseError::Failed(
            "failed to access the container's files: the thread panicked".to_owned(),
        ))
    })
}

/// Moves this thread to a new mount namespace whose mounts the host does not see.
fn unshare_mounts() -> io::Result<()> {
    // SAFETY: only mounts are separated; file descriptor tables stay shared.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS) }?;
    detach_mounts()
}

/// Mounts the layers of a container, lowest first, and its writable directory on `<directory>/rootfs`. Creates the
/// files and directories there that every container has.
pub fn mount_layers(
    directory: &Path,
    layers: &[impl AsRef<Path>],
    allows_devices: bool,
) -> io::Result<()> {
    for name in ["rootfs", "upper", "work", "lower"] {
        fs::create_dir_all(directory.join(name))?;
    }

    // Use descriptors, not paths: the kernel accepts one page of options, and a path may contain a separator.
    let mut lower: Vec<OwnedFd> = highest_first(layers)
        .into_iter()
        .map(open_layer)
        .collect::<Result<_, _>>()?;
    if lower.is_empty() {
        lower.push(open_layer(&directory.join("lower"))?);
    }
    let upper = open_layer(&directory.join("upper"))?;
    let work = open_layer(&directory.join("work"))?;

    let lower_paths: Vec<String> = lower.iter().map(fd_path).collect();
    let options = format!(
        "lowerdir={},upperdir={},workdir={}{}",
        lower_paths.join(":"),
        fd_path(&upper),
        fd_path(&work),
        shoal_images::overlayfs::mount_options()
    );
    let options = CString::new(options)?;
    // Programs in a chroot need their own `/dev/null`, so devices are allowed if the cgroup limits them. Otherwise only
    // those in the container's `/dev` work, which is a separate mount.
    let flags = if allows_devices {
        MountFlags::empty()
    } else {
        MountFlags::NODEV
    };

    mount(
        "overlay",
        directory.join("rootfs"),
        "overlay",
        flags,
        options.as_c_str(),
    )?;
    Ok(init_layer::create(Root::open(directory)?.0)?)
}

fn open_layer(path: &Path) -> io::Result<OwnedFd> {
    open_directory_path(path)
        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
}

/// Opens a directory of the host with `O_PATH`.
fn open_directory_path(path: impl rustix::path::Arg) -> rustix::io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    openat(CWD, path, flags, Mode::empty())
}

/// Returns the path by which this process can name an open file.
fn fd_path(handle: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", handle.as_raw_fd())
}

/// Returns the layers from the top down, without duplicates. Builders write equal layers for instructions that change
/// nothing, and overlayfs refuses a repeated directory. The topmost copy is enough, because it repeats every change of
/// the lower ones.
fn highest_first(layers: &[impl AsRef<Path>]) -> Vec<&Path> {
    let mut seen = BTreeSet::new();
    layers
        .iter()
        .rev()
        .map(AsRef::as_ref)
        .filter(|layer| seen.insert(*layer))
        .collect()
}

/// The target of a mount.
pub struct MountPoint {
    /// The directory or file.
    pub handle: OwnedFd,
    /// Its permission bits; `None` if it was created for the mount.
    pub mode: Option<u32>,
}

/// The root file system of a container, seen from outside of it.
pub struct Root(OwnedFd);

impl Root {
    /// Opens the root of a container whose layers are mounted.
    pub fn open(directory: &Path) -> io::Result<Self> {
        Ok(Self(open_directory_path(directory.join("rootfs"))?))
    }

    /// Opens the root of a running container, with everything that is mounted there.
    pub fn of_process(pid: u32) -> io::Result<Self> {
        Ok(Self(open_directory_path(format!("/proc/{pid}/root"))?))
    }

    /// Opens the container's `/dev/null`. With the host's, a container could change its permissions.
    pub fn null(&self) -> io::Result<File> {
        self.device("/dev/null", makedev(1, 3))
    }

    /// Opens a device after checking its number, because a container may replace it with one that only the host may
    /// open.
    pub fn device(&self, path: &str, number: u64) -> io::Result<File> {
        let handle = self.resolve(path, OFlags::PATH)?;
        let status = fstat(&handle)?;
        if FileType::from_raw_mode(status.st_mode) != FileType::CharacterDevice
            || status.st_rdev != number
        {
            return Err(io::Error::other(format!(
                "{path} in the container is not the expected device"
            )));
        }

        File::options()
            .read(true)
            .write(true)
            .open(fd_path(&handle))
    }

    /// Opens a path as the container would.
    pub fn resolve(
        &self,
        path: impl rustix::path::Arg,
        flags: OFlags,
    ) -> rustix::io::Result<OwnedFd> {
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        openat2(
            &self.0,
            path,
            flags | OFlags::CLOEXEC,
            Mode::empty(),
            resolve,
        )
    }

    /// Creates a directory with its parents, as Docker does for working directories that an image lacks.
    pub fn create_dir_all(&self, path: &str) -> io::Result<()> {
        self.open_or_create(path, true)?;
        Ok(())
    }

    /// Opens a path, creating its missing components: directories, and a file at the end unless `is_directory`. A
    /// dangling link is followed too, and its target is created. Also returns whether the last component was created.
    fn open_or_create(
        &self,
        path: &str,
        is_directory: bool,
    ) -> rustix::io::Result<(OwnedFd, bool)> {
        let mut ancestors = vec![self.resolve("/", OFlags::PATH | OFlags::DIRECTORY)?];
        let mut pending = reversed_components(path.as_bytes());
        let mut links = 0;
        let mut is_new = false;

        while let Some(name) = pending.pop() {
            if name == b".." {
                ancestors.truncate(ancestors.len().saturating_sub(1).max(1));
                continue;
            }

            let parent = &ancestors[ancestors.len() - 1];
            let kind = if is_directory || !pending.is_empty() {
                OFlags::DIRECTORY
            } else {
                OFlags::empty()
            };
            is_new = match readlinkat(parent, name.as_slice(), Vec::new()) {
                Ok(_) if links == LINKS_MAX => return Err(Errno::LOOP),
                Ok(target) => {
                    links += 1;
                    pending.extend(reversed_components(target.as_bytes()));
                    if target.as_bytes().starts_with(b"/") {
                        ancestors.truncate(1);
                    }
                    continue;
                }
                Err(Errno::NOENT) if kind.is_empty() => {
                    let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
                    openat(parent, name.as_slice(), flags, Mode::from_raw_mode(0o644))?;
                    true
                }
                Err(Errno::NOENT) => {
                    mkdirat(parent, name.as_slice(), Mode::from_raw_mode(0o755))?;
                    true
                }
                Err(Errno::INVAL) => false, // not a link
                Err(error) => return Err(error),
            };

            let flags = kind | OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            ancestors.push(openat(parent, name.as_slice(), flags, Mode::empty())?);
        }

        let last = ancestors.pop().expect("the root stays");
        Ok((last, is_new))
    }

    /// Opens a directory for reading; `None` if there is none.
    pub fn directory(&self, path: &str) -> io::Result<Option<OwnedFd>> {
        match self.resolve(path, OFlags::RDONLY | OFlags::DIRECTORY) {
            Ok(directory) => Ok(Some(directory)),
            Err(Errno::NOENT | Errno::NOTDIR) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Opens the target of a mount. If there is none, creates it as a directory or file, with its parents.
    pub fn mount_point(&self, path: &str, is_directory: bool) -> io::Result<MountPoint> {
        let (handle, is_new) = self.open_or_create(path, is_directory)?;
        let mode = if is_new {
            None
        } else {
            Some(fstat(&handle)?.st_mode & 0o7777)
        };
        Ok(MountPoint { handle, mode })
    }

    /// Reads the beginning of a regular file; empty if there is none. An image may have a device at the path, which
    /// must not be opened with the privileges of this process.
    fn read(&self, path: &str, bytes_max: u64) -> Vec<u8> {
        let mut text = Vec::new();
        if let Ok(handle) = self.resolve(path, OFlags::PATH)
            && fstat(&handle).is_ok_and(|status| is_regular_file(status.st_mode))
            && let Ok(file) = File::open(fd_path(&handle))
        {
            let _ = file.take(bytes_max).read_to_end(&mut text);
        }
        text
    }

    /// Finds a user in the container's databases; see [`users::find`].
    pub fn user(&self, wanted: &str, groups: &[String]) -> Result<User, SuperviseError> {
        let read = |path| String::from_utf8_lossy_owned(self.read(path, DATABASE_BYTES_MAX));
        users::find(wanted, groups, &read("etc/passwd"), &read("etc/group"))
    }

    /// Returns the path by which a program in the container is executed, as a shell with this working directory and
    /// `PATH` would find it. Scripts see this path, so a path that is relative to the working directory stays relative.
    pub fn program(
        &self,
        name: &str,
        directory: &str,
        search: &str,
    ) -> Result<String, SuperviseError> {
        let mut not_executable = None;
        for candidate in path_lookup::candidates(name, directory, search) {
            let Ok(file) = self.resolve(&candidate, OFlags::PATH) else {
                continue;
            };
            let status = fstat(&file).map_err(failed("failed to stat the program"))?;
            if is_regular_file(status.st_mode) && status.st_mode & 0o111 != 0 {
                self.check_interpreter(&candidate, directory)?;
                return Ok(if name.contains('/') {
                    name.to_owned()
                } else {
                    candidate
                });
            }
            not_executable = Some(candidate);
        }

        Err(match not_executable {
            Some(path) => SuperviseError::CannotExecute(
                ExecFailure::NotExecutable,
                format!("exec: \"{path}\": permission denied"),
            ),
            None => SuperviseError::CannotExecute(
                ExecFailure::NotFound,
                path_lookup::not_found_message(name),
            ),
        })
    }

    /// Fails if the program at `path` cannot be executed because of its interpreter.
    fn check_interpreter(&self, path: &str, directory: &str) -> Result<(), SuperviseError> {
        let head = self.read(path, interpreter::HEAD_BYTES as u64);
        let Some(needed) = Interpreter::of(&head) else {
            return Ok(());
        };
        if let Interpreter::Path(file) = &needed
            && !matches!(
                self.resolve(path_lookup::absolute(file, directory), OFlags::PATH),
                Err(Errno::NOENT)
            )
        {
            return Ok(());
        }

        let message = needed.failure_message(path);
        Err(SuperviseError::CannotExecute(
            ExecFailure::NotFound,
            message,
        ))
    }
}

/// Returns the components of a path in reverse order, without empty ones and `.`.
fn reversed_components(path: &[u8]) -> Vec<Vec<u8>> {
    path.split(|byte| *byte == b'/')
        .rev()
        .filter(|part| !matches!(*part, b"" | b"."))
        .map(<[u8]>::to_vec)
        .collect()
}

fn is_regular_file(mode: u32) -> bool {
    FileType::from_raw_mode(mode) == FileType::RegularFile
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, symlink};

    #[test]
    #[ignore = "needs root"]
    fn a_layer_that_comes_twice_counts_where_it_is_highest() {
        // SAFETY: this separates the mounts of this thread alone, which has no open directories.
        unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::NEWNS) }
            .expect("mounts need root");
        detach_mounts().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let layer = |name: &str, content: &str| {
            let layer = directory.path().join(name);
            fs::create_dir(&layer).unwrap();
            fs::write(layer.join("file"), content).unwrap();
            layer
        };
        let one = layer("one", "1");
        let two = layer("two", "2");
        mount_layers(directory.path(), &[&one, &two, &one, &one], false).unwrap();
        let content = fs::read_to_string(directory.path().join("rootfs/file"));
        rustix::mount::unmount(
            directory.path().join("rootfs"),
            rustix::mount::UnmountFlags::DETACH,
        )
        .unwrap();
        assert_eq!(content.unwrap(), "1");
    }

    #[test]
    fn lookups_stay_below_the_root() {
        let directory = tempfile::tempdir().unwrap();
        let rootfs = directory.path().join("rootfs");
        fs::create_dir_all(rootfs.join("bin")).unwrap();
        symlink("/etc", rootfs.join("etc")).unwrap();
        symlink("../../../..", rootfs.join("up")).unwrap();
        for (name, mode) in [("run", 0o755), ("data", 0o644)] {
            fs::write(rootfs.join("bin").join(name), "").unwrap();
            fs::set_permissions(
                rootfs.join("bin").join(name),
                fs::Permissions::from_mode(mode),
            )
            .unwrap();
        }
        let root = Root::open(directory.path()).unwrap();
        assert_eq!(
            root.read("etc/passwd", DATABASE_BYTES_MAX),
            b"",
            "the host's file must not be seen"
        );
        assert_eq!(root.program("run", "/", "/sbin:/bin").unwrap(), "/bin/run");
        assert_eq!(root.program("./run", "/bin", "").unwrap(), "./run");
        assert!(
            root.program("data", "/", "/bin")
                .unwrap_err()
                .to_string()
                .contains("permission denied")
        );
        assert!(
            root.program("sh", "/", "/up/bin:/up/usr/bin")
                .unwrap_err()
                .to_string()
                .contains("not found in $PATH")
        );
        let causes =
            ["data", "sh"].map(|name| root.program(name, "/", "/bin").unwrap_err().exec_failure());
        assert_eq!(
            causes,
            [
                Some(ExecFailure::NotExecutable),
                Some(ExecFailure::NotFound)
            ]
        );
        root.create_dir_all("/up/work/deep").unwrap();
        assert!(rootfs.join("work/deep").is_dir());
    }
}
