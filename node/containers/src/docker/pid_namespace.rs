//! Translates the engine's process IDs to those of this node. They differ if the engine has a PID namespace of its own,
//! as Docker in Docker has. Source: pid_namespaces(7).

use std::fs::{self, File};
use std::io;

use rustix::fs::{AtFlags, Mode, OFlags, openat, statat};

/// Returns this node's ID of a process. `process` is its directory in the engine's `/proc`, where it has `engine_pid`.
pub(super) fn node_pid(process: &File, engine_pid: u32) -> Option<u32> {
    let wanted = identify(process)?;
    let is_wanted = |pid: &u32| match File::open(format!("/proc/{pid}")) {
        Ok(candidate) => identify(&candidate) == Some(wanted),
        Err(_) => false,
    };

    if is_wanted(&engine_pid) {
        return Some(engine_pid);
    }

    fs::read_dir("/proc")
        .ok()?
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .find(is_wanted)
}

/// What names a process in the same way from everywhere: its own PID namespace, and its ID in that.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Identity {
    namespace_inode: u64,
    pid: u32,
}

/// Returns `None` if the process has exited, or may not be inspected.
fn identify(process: &File) -> Option<Identity> {
    let namespace = statat(process, "ns/pid", AtFlags::empty()).ok()?;

    let flags = OFlags::RDONLY | OFlags::CLOEXEC;
    let status = openat(process, "status", flags, Mode::empty()).ok()?;
    let status = io::read_to_string(File::from(status)).ok()?;
    let ids = status
        .lines()
        .find_map(|line| line.strip_prefix("NSpid:"))?;

    Some(Identity {
        namespace_inode: namespace.st_ino,
        pid: ids.split_whitespace().last()?.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::parent_id;
    use std::process::{self, Command};

    use super::*;

    #[test]
    fn a_process_is_found_whatever_its_id_means_on_this_node() {
        let own = File::open("/proc/self").unwrap();

        for engine_pid in [process::id(), parent_id(), u32::MAX] {
            assert_eq!(node_pid(&own, engine_pid), Some(process::id()));
        }
    }

    #[test]
    fn a_process_that_has_exited_is_not_found() {
        let mut child = Command::new("true").spawn().unwrap();
        let directory = File::open(format!("/proc/{}", child.id())).unwrap();
        child.wait().unwrap();

        assert_eq!(node_pid(&directory, child.id()), None);
    }
}
