//! The cgroup freezer, which pauses containers. Only the kernel has this state, so it survives a restart of the daemon
//! but not a reboot. Sources: Linux, `cgroup-v2.rst`, "Core Interface Files", and `freezer-subsystem.rst`.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::{is_unified, write};

/// Timeout for freezing all processes. One that waits for a disk may take long.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the freezer's control file, and the values that freeze and thaw the group.
fn control_file(group: &str) -> (PathBuf, &'static str, &'static str) {
    if is_unified() {
        (Path::new("/sys/fs/cgroup").join(group).join("cgroup.freeze"), "1", "0")
    } else {
        (Path::new("/sys/fs/cgroup/freezer").join(group).join("freezer.state"), "FROZEN", "THAWED")
    }
}

/// Returns true if the group is paused, or about to be.
pub fn is_frozen(group: &str) -> bool {
    let (path, _, off) = control_file(group);
    fs::read_to_string(path).is_ok_and(|state| state.trim() != off)
}

/// Freezes a group, and blocks until all its processes are frozen. After a timeout it thaws them.
pub fn freeze(group: &str) -> io::Result<()> {
    let (path, on, _) = control_file(group);
    let deadline = Instant::now() + FREEZE_TIMEOUT;
    let (report, done) =
        if is_unified() { (path.with_file_name("cgroup.events"), "frozen 1") } else { (path.clone(), on) };
    while Instant::now() < deadline {
        // Version 1 misses processes that fork meanwhile, until it is asked again.
        write(&path, on)?;
        if fs::read_to_string(&report)?.lines().any(|line| line == done) {
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(2));
    }
    thaw(group).and(Err(io::ErrorKind::TimedOut.into()))
}

/// Thaws a group. Succeeds if it is not frozen or does not exist.
pub fn thaw(group: &str) -> io::Result<()> {
    let (path, _, off) = control_file(group);
    write(&path, off).or_else(|error| if path.exists() { Err(error) } else { Ok(()) })
}
