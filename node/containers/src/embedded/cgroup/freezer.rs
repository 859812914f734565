//! Pauses the processes of a control group. The kernel alone knows that, so it holds across restarts of the daemon and
//! ends with a boot. Sources: Linux, `cgroup-v2.rst`, "Core Interface Files", and `freezer-subsystem.rst`.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::{is_unified, write};

/// Time limit for all processes to stand still. One that waits for a disk may take long.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(10);

/// The file that pauses a group, and its words for that and for the opposite.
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

/// Pauses a group, and blocks until all its processes stand still. After an error they run.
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

/// Lets the processes of a group run. Succeeds if they do so already, or if there is no such group.
pub fn thaw(group: &str) -> io::Result<()> {
    let (path, _, off) = control_file(group);
    write(&path, off).or_else(|error| if path.exists() { Err(error) } else { Ok(()) })
}
