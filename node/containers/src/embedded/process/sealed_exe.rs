//! A sealed copy of `shoald` in a memfd. Every process that enters a container runs from it.
//!
//! A container can open the binary of every process that it sees (`/proc/PID/exe`), and write to it once no process
//! executes it (CVE-2019-5736). So supervisors and health checks never run from the file on disk.
//!
//! One copy serves all containers. Supervisors run health checks from their own copy, even if the daemon has exited or
//! its file has changed. A restarted daemon reuses the copy of a supervisor if it is the same binary.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rustix::fs::{
    MemfdFlags, Mode, SealFlags, fchmod, fcntl_add_seals, fcntl_get_seals, memfd_create,
};
use rustix::io::Errno;

/// Name of the processes that run from the copy.
pub const NAME: &str = "shoald";
/// The same name for [`rustix::thread::set_name`]. Otherwise the kernel names the processes after a file descriptor.
pub const COMMAND: &std::ffi::CStr = c"shoald";

/// Permissions of the copy: only root can read and execute it.
const MODE: Mode = Mode::RUSR.union(Mode::XUSR);
/// With these seals, no process can write to the file or remove the seals.
const SEALS: SealFlags = SealFlags::WRITE
    .union(SealFlags::SHRINK)
    .union(SealFlags::GROW)
    .union(SealFlags::SEAL);

/// Number of bytes that are compared at a time.
const CHUNK_BYTES: usize = 1 << 20;

/// An immutable binary in memory.
#[derive(Debug)]
pub struct SealedExe(File);

impl SealedExe {
    /// Returns a sealed copy of a binary. Reuses the copy of a process in `running` if one has the same content.
    pub fn copy_of(binary: &Path, running: impl IntoIterator<Item = u32>) -> io::Result<Self> {
        let file = File::open(binary)?;
        for pid in running {
            if let Ok(copy) = Self::of_process(&pid.to_string())
                && has_same_content(&file, &copy.0)?
            {
                return Ok(copy);
            }
        }
        Self::create(file)
    }

    /// Returns the binary of this process. Fails if that is not a sealed copy.
    pub fn current() -> io::Result<Self> {
        Self::of_process("self")
    }

    fn of_process(process: &str) -> io::Result<Self> {
        let file = File::open(format!("/proc/{process}/exe"))?;
        match fcntl_get_seals(&file) {
            Ok(seals) if seals.contains(SEALS) => Ok(Self(file)),
            Ok(_) | Err(Errno::INVAL) => Err(io::Error::other(
                "the process is not running from a sealed copy",
            )),
            Err(error) => Err(error.into()),
        }
    }

    fn create(mut binary: File) -> io::Result<Self> {
        let mut copy = create_executable_memory()?;
        io::copy(&mut binary, &mut copy)?;
        fchmod(&copy, MODE)?;
        let _ = fcntl_add_seals(&copy, SealFlags::EXEC);
        fcntl_add_seals(&copy, SEALS)?;

        // A file that is open for writing cannot be executed, so it is reopened read-only.
        File::open(fd_path(&copy)).map(Self)
    }

    /// Returns the path by which child processes of this one can execute the binary.
    pub fn path(&self) -> PathBuf {
        // If the kernel cannot seal the execute permission, a container may have removed it.
        let _ = fchmod(&self.0, MODE);
        fd_path(&self.0)
    }
}

/// Creates an empty file in memory that can be sealed and executed.
pub fn create_executable_memory() -> io::Result<File> {
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    match memfd_create(NAME, flags | MemfdFlags::EXEC) {
        // Linux before 6.3 supports neither this flag nor the seal on the execute permission.
        Err(Errno::INVAL) => Ok(memfd_create(NAME, flags)?.into()),
        Err(Errno::ACCESS) => Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            "the kernel forbids programs in memory; set the sysctl vm.memfd_noexec to 0 or 1",
        )),
        other => Ok(other?.into()),
    }
}

fn fd_path(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

fn has_same_content(one: &File, other: &File) -> io::Result<bool> {
    let length = one.metadata()?.len();
    if other.metadata()?.len() != length {
        return Ok(false);
    }

    let mut left = vec![0; CHUNK_BYTES];
    let mut right = vec![0; CHUNK_BYTES];
    let mut offset = 0;
    while offset < length {
        let count = usize::try_from(length - offset)
            .unwrap_or(CHUNK_BYTES)
            .min(CHUNK_BYTES);
        one.read_exact_at(&mut left[..count], offset)?;
        other.read_exact_at(&mut right[..count], offset)?;
        if left[..count] != right[..count] {
            return Ok(false);
        }
        offset += count as u64;
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_copy_is_executed_and_never_changed() {
        let program = SealedExe::copy_of(Path::new("/bin/sh"), []).unwrap();
        let output = Command::new(program.path())
            .args(["-c", "echo works"])
            .output()
            .unwrap();
        assert_eq!(output.stdout, b"works\n");
        let before = fs::read(program.path()).unwrap();
        let mut writer = File::options().write(true).open(program.path()).unwrap();
        assert!(writer.write_all(b"#!/bin/sh").is_err() && writer.set_len(0).is_err());
        assert_eq!(fs::read(program.path()).unwrap(), before);
    }

    #[test]
    fn a_running_copy_is_used_again_if_it_is_the_same_program() {
        let sleep = Path::new("/bin/sleep");
        let other = Path::new("/bin/sh");
        let first = SealedExe::copy_of(sleep, []).unwrap();
        let inode = |program: &SealedExe| rustix::fs::fstat(&program.0).unwrap().st_ino;
        let start = |program: &Path| {
            Command::new(program)
                .arg("1000")
                .stdin(Stdio::null())
                .spawn()
                .unwrap()
        };
        let mut sealed = start(&first.path());
        let mut plain = start(sleep);
        let running = [plain.id(), sealed.id()];
        let again = SealedExe::copy_of(sleep, running);
        let different = SealedExe::copy_of(other, running);
        for child in [&mut sealed, &mut plain] {
            child.kill().unwrap();
            child.wait().unwrap();
        }
        assert_eq!(inode(&again.unwrap()), inode(&first));
        assert_ne!(inode(&different.unwrap()), inode(&first));
        assert!(SealedExe::current().is_err(), "tests are run from a file");
    }
}
