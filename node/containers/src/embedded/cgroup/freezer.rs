//! The cgroup freezer, which pauses containers. Only the kernel has this state, so it survives a restart of the daemon
//! but not a reboot. Sources: Linux, `cgroup-v2.rst`, "Core Interface Files", and `freezer-subsystem.rst`.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::{ROOT, children, is_unified, write};

/// Timeout for freezing all processes. One that waits for a disk may take long.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(10);

/// Upper bound on the levels of the hierarchy in which a container's group is looked for.
const SEARCH_DEPTH_MAX: usize = 8;

/// Returns the freezer's control file, and the values that freeze and thaw the group.
fn control_file(group: &str) -> (PathBuf, &'static str, &'static str) {
    if is_unified() {
        (Path::new(ROOT).join(group).join("cgroup.freeze"), "1", "0")
    } else {
        (
            Path::new(ROOT)
                .join("freezer")
                .join(group)
                .join("freezer.state"),
            "FROZEN",
            "THAWED",
        )
    }
}

/// Finds the outermost group whose name contains a container's identifier, as with each of Docker's cgroup drivers.
pub fn find_by_name(container: &str) -> Option<String> {
    let root = control_file("").0.parent()?.to_owned();
    let below =
        |level: &Vec<PathBuf>| Some(level.iter().flat_map(|group| children(group)).collect());
    let mut groups = std::iter::successors(Some(vec![root.clone()]), below)
        .take(SEARCH_DEPTH_MAX)
        .flatten();
    let found = groups.find(|group| {
        group
            .file_name()
            .is_some_and(|name| name.to_string_lossy().contains(container))
    })?;
    Some(found.strip_prefix(root).ok()?.to_str()?.to_owned())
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

/// Like [`freeze`], with the time at which it gives up.
pub fn freeze_until(group: &str, deadline: Instant) -> io::Result<()> {
    let (path, on, _) = control_file(group);
    let (report, done) = if is_unified() {
        (path.with_file_name("cgroup.events"), "frozen 1")
    } else {
        (path.clone(), on)
    };
    while Instant::now() < deadline {
        // Version 1 misses processes that fork meanwhile, until it is asked again.
        write(&path, on)?;
        if fs::read_to_string(&report)?
            .lines()
            .any(|line| line == done)
        {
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
