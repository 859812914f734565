//! Finds the files that a process can change without an event: by a shared mapping, or by asynchronous writes. Sources:
//! proc_pid_fd(5), proc_pid_maps(5).

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::fs::{AtFlags, FileType, StatxFlags, statx};

use crate::error::Context;

/// Time for which the list of the machine's mappings is cached. Reading the mappings of all processes is too slow to do
/// in every replication cycle.
const HOST_SCAN_INTERVAL: Duration = Duration::from_secs(10);

/// The files that any process on the machine has mapped as shared, such as a database tool that an operator runs.
#[derive(Default)]
pub(crate) struct HostMappings(Mutex<Option<(Instant, BTreeSet<u64>)>>);

impl HostMappings {
    /// Returns their inodes, on any file system.
    pub(crate) fn inodes(&self) -> BTreeSet<u64> {
        let mut last = self.0.lock();
        if let Some((at, inodes)) = &*last
            && at.elapsed() < HOST_SCAN_INTERVAL
        {
            return inodes.clone();
        }

        let mut inodes = BTreeSet::new();
        for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
            let is_process = entry
                .file_name()
                .as_encoded_bytes()
                .iter()
                .all(u8::is_ascii_digit);
            // A process may exit meanwhile. Writers in containers are listed in every cycle, and errors there count.
            if is_process {
                let _ = add_mappings(&entry.path(), &mut inodes);
            }
        }

        *last = Some((Instant::now(), inodes.clone()));
        inodes
    }
}

/// Adds the inodes of the files that a process has open or mapped as shared, on any file system.
pub(crate) fn open_inodes(pid: u32, inodes: &mut BTreeSet<u64>) -> io::Result<()> {
    // A cgroup lists a process that is not visible from this PID namespace as 0.
    if pid == 0 {
        return Err(io::Error::other("a writer is in another PID namespace"));
    }

    let process = PathBuf::from(format!("/proc/{pid}"));
    match add_descriptors(&process, inodes).and_then(|()| add_mappings(&process, inodes)) {
        // The process has exited, and so has closed its files.
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESRCH)) => Ok(()),
        other => other.context("list the open files of", &process),
    }
}

fn add_descriptors(process: &Path, inodes: &mut BTreeSet<u64>) -> io::Result<()> {
    let descriptors = File::open(process.join("fd"))?;
    for entry in rustix::fs::Dir::read_from(&descriptors)? {
        // Do not contact the server of a network file system: it might be frozen too.
        let wanted = StatxFlags::TYPE | StatxFlags::INO;
        let Ok(status) = statx(
            &descriptors,
            entry?.file_name(),
            AtFlags::STATX_DONT_SYNC,
            wanted,
        ) else {
            continue; // closed since it was listed
        };
        if FileType::from_raw_mode(status.stx_mode.into()) == FileType::RegularFile {
            inodes.insert(status.stx_ino);
        }
    }
    Ok(())
}

fn add_mappings(process: &Path, inodes: &mut BTreeSet<u64>) -> io::Result<()> {
    let maps = fs::read(process.join("maps"))?;
    for line in String::from_utf8_lossy(&maps).lines() {
        let mut fields = line.split(' ');
        let is_shared = fields
            .nth(1)
            .is_some_and(|permissions| permissions.ends_with('s'));
        if is_shared && let Some(Ok(inode @ 1..)) = fields.nth(2).map(str::parse::<u64>) {
            inodes.insert(inode);
        }
    }
    Ok(())
}
