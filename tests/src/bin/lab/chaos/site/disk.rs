//! A node's data directory as an ext4 file system on a loop device, which can hang, fail and fill up.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::fs::{FallocateFlags, fallocate, major};
use rustix::io::Errno;
use shoal_tests::lab::{Node, process};
use shoal_tests::shoal;

/// Size of the file system. Its image is sparse.
const DISK_BYTES: u64 = 4 << 30;
const BLOCK_BYTES: u64 = 4096;

/// Source: Linux, `Documentation/admin-guide/devices.txt`.
const LOOP_MAJOR: u32 = 7;

/// Source: Linux, `include/uapi/linux/ext4.h`, `EXT4_IOC_SHUTDOWN` and `EXT4_GOING_FLAGS_LOGFLUSH`.
const SHUTDOWN: u32 = 0x8004_587d;
const FLUSH_LOG: u32 = 1;

/// Name of the file that fills the disk.
const FILLER: &str = "filler";

const COMMAND_WAIT: Duration = Duration::from_secs(60);

/// The disk of a node. Its loop device is released when it is unmounted.
pub(super) struct Disk {
    image: PathBuf,
    mount_point: PathBuf,
}

impl Disk {
    pub(super) fn of(node: Node<'_>) -> Self {
        Self {
            image: node.dir().join("disk.img"),
            mount_point: node.data_dir(),
        }
    }

    /// Creates the file system and mounts it.
    pub(super) fn create(&self) -> Result<()> {
        File::create_new(&self.image)?.set_len(DISK_BYTES)?;
        run("mkfs.ext4", &["-q", "-m0"], &[&self.image])?;
        self.mount()?;
        Ok(fs::remove_dir(self.mount_point.join("lost+found"))?)
    }

    /// Blocks all writes until [`Disk::thaw`].
    pub(super) fn freeze(&self) -> Result<()> {
        run("fsfreeze", &["--freeze"], &[self.mounted()?]).map(drop)
    }

    pub(super) fn thaw(&self) -> Result<()> {
        run("fsfreeze", &["--unfreeze"], &[self.mounted()?]).map(drop)
    }

    /// Shuts the file system down, so that reads and writes fail until [`Disk::mount_again`].
    pub(super) fn abort(&self) -> Result<()> {
        let root = File::open(self.mounted()?)?;
        // SAFETY: the call only reads the flags, which outlive it.
        let result = unsafe { libc::ioctl(root.as_raw_fd(), SHUTDOWN as _, &FLUSH_LOG) };
        ensure!(result == 0, std::io::Error::last_os_error());
        Ok(())
    }

    /// Unmounts and mounts the file system. The node's processes must have ended.
    pub(super) fn mount_again(&self) -> Result<()> {
        process::unmount_below(&self.mount_point)?;

        // The supervisors of other nodes have the aborted file system in their mount namespaces. A mount of the same
        // image would get it again, so a copy takes the image's place.
        let copy = self.image.with_extension("copy");
        run("cp", &["--sparse=always"], &[&self.image, &copy])?;
        fs::rename(copy, &self.image)?;
        self.mount()
    }

    /// Allocates all free blocks until [`Disk::free`].
    pub(super) fn fill(&self) -> Result<()> {
        let filler = File::create(self.mounted()?.join(FILLER))?;
        let mut step = DISK_BYTES;
        while step >= BLOCK_BYTES {
            match fallocate(
                &filler,
                FallocateFlags::empty(),
                filler.metadata()?.len(),
                step,
            ) {
                Ok(()) => {}
                Err(Errno::NOSPC) => step /= 2,
                Err(error) => return Err(error).context("failed to fill the disk"),
            }
        }
        Ok(())
    }

    pub(super) fn free(&self) -> Result<()> {
        Ok(fs::remove_file(self.mounted()?.join(FILLER))?)
    }

    fn mount(&self) -> Result<()> {
        run("mount", &["-o", "loop"], &[&self.image, &self.mount_point]).map(drop)
    }

    /// Returns the mount point. Fails if the disk is not mounted, as a fault would then hit the host's file system.
    fn mounted(&self) -> Result<&Path> {
        let device = fs::metadata(&self.mount_point)?.dev();
        ensure!(
            major(device) == LOOP_MAJOR && device != fs::metadata(&self.image)?.dev(),
            "no disk is mounted at {}",
            self.mount_point.display()
        );
        Ok(&self.mount_point)
    }
}

fn run(program: &str, flags: &[&str], paths: &[&Path]) -> Result<String> {
    let mut command = Command::new(program);
    // In its own process group, Ctrl-C does not end a command that heals the disk.
    command.args(flags).args(paths).process_group(0);
    shoal::run(command, COMMAND_WAIT)?
        .success()
        .with_context(|| format!("{program} {flags:?} {paths:?}"))
}
