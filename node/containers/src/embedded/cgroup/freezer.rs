//! The cgroup freezer, which pauses containers. Only the kernel has this state, so it survives a restart of the daemon
//! but not a reboot. Sources: Linux, `cgroup-v2.rst`, "Core Interface Files", and `freezer-subsystem.rst`.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::{ROOT, children, is_unified, write};

/// Timeout for freezing all processes. A process that waits for disk I/O can take a long time to freeze.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(10);

/// Upper bound on the depth to which the hierarchy is searched for a container's group.
const SEARCH_DEPTH_MAX: usize = 8;

/// Returns the freezer's control file, and the values that freeze and thaw the group.
fn control_file(group: &str) -> (PathBuf, &'static str, &'static str) {
    if is_unified() {
        (Path::new(ROOT).join(group).join("cgroup.freeze"), "1", "0")
    } else {
        let directory = Path::new(ROOT).join("freezer").join(group);
        (directory.join("freezer.state"), "FROZEN", "THAWED")
    }
}

/// Finds the outermost group whose name contains a container's ID. That works with each of Docker's cgroup drivers.
pub fn find_by_name(container: &str) -> Option<String> {
    let root = control_file("").0.parent()?.to_owned();

    let mut level = vec![root.clone()];
    for _ in 0..SEARCH_DEPTH_MAX {
        if let Some(found) = level.iter().find(|group| name_contains(group, container)) {
            return Some(found.strip_prefix(&root).ok()?.to_str()?.to_owned());
        }
        level = level.iter().flat_map(|group| children(group)).collect();
    }
    None
}

fn name_contains(group: &Path, text: &str) -> bool {
    group
        .file_name()
        .is_some_and(|name| name.to_string_lossy().contains(text))
}

/// Returns true if the group is paused, or about to be.
pub fn is_frozen(group: &str) -> bool {
    let (path, _, off) = control_file(group);
    fs::read_to_string(path).is_ok_and(|state| state.trim() != off)
}

/// Freezes a group, and blocks until all its processes are frozen. After a timeout it thaws them.
pub fn freeze(group: &str) -> io::Result<()> {
    freeze_until(group, Instant::now() + FREEZE_TIMEOUT)
}

/// Like [`freeze`], but gives up at `deadline`.
pub fn freeze_until(group: &str, deadline: Instant) -> io::Result<()> {
    let (path, on, _) = control_file(group);
    let (status_file, frozen_line) = if is_unified() {
        (path.with_file_name("cgroup.events"), "frozen 1")
    } else {
        (path.clone(), on)
    };

    while Instant::now() < deadline {
        // cgroup v1 misses processes that fork during the freeze, so the write is repeated.
        write(&path, on)?;
        let status = fs::read_to_string(&status_file)?;
        if status.lines().any(|line| line == frozen_line) {
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(2));
    }

    thaw(group)?;
    Err(io::ErrorKind::TimedOut.into())
}

/// Thaws a group. Succeeds if it is not frozen or does not exist.
pub fn thaw(group: &str) -> io::Result<()> {
    let (path, _, off) = control_file(group);
    match write(&path, off) {
        Err(_) if !path.exists() => Ok(()),
        result => result,
    }
}
