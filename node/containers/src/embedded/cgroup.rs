//! The cgroups of containers, in every hierarchy: reading their files, killing their processes, and removing them.
//!
//! libcontainer creates the groups. They are removed here, because that must also work after a crash, and for the
//! parents, which libcontainer leaves behind.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::Access;
use rustix::process::{Pid, Signal, kill_process};

pub(super) mod counters;
pub(super) mod device_filter;
mod freezer;
mod limits;
mod placement;
mod reserve;

pub use freezer::{find_by_name, freeze, freeze_until, is_frozen, thaw};
pub use limits::{CPU_PERIOD_MICROS, CgroupLimits, missing_controller_warnings};
pub use placement::{join_supervisors, node_group, node_groups, remove_node_groups};
pub use reserve::limit_memory;

/// The mount point of the unified hierarchy, or the directory that contains the hierarchies of cgroup v1.
const ROOT: &str = "/sys/fs/cgroup";

/// Timeout for the kernel to empty a group whose processes were killed.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the mount points of all hierarchies. Source: proc_pid_mountinfo(5).
fn hierarchies() -> io::Result<Vec<PathBuf>> {
    let mounts = fs::read_to_string("/proc/self/mountinfo")?;
    let mut found: Vec<PathBuf> = mounts.lines().filter_map(cgroup_mount_point).collect();
    found.dedup();
    Ok(found)
}

/// Returns the mount point in a line of `mountinfo` if the mount is a cgroup hierarchy.
fn cgroup_mount_point(line: &str) -> Option<PathBuf> {
    let (mount, source) = line.split_once(" - ")?;
    match source.split(' ').next()? {
        "cgroup" | "cgroup2" => mount.split(' ').nth(4).map(PathBuf::from),
        _ => None,
    }
}

/// Returns true if the unified hierarchy (cgroup v2) is the only one.
pub fn is_unified() -> bool {
    Path::new(ROOT).join("cgroup.controllers").exists()
}

/// Returns true if this process may create groups.
pub fn is_writable() -> bool {
    let roots = hierarchies().unwrap_or_default();
    roots
        .iter()
        .any(|root| rustix::fs::access(root, Access::WRITE_OK).is_ok())
}

/// Returns true if a controller, such as `memory`, is available.
fn has_controller(name: &str) -> bool {
    match fs::read_to_string(Path::new(ROOT).join("cgroup.controllers")) {
        Ok(names) => names.split_whitespace().any(|other| other == name),
        Err(_) => Path::new(ROOT).join(name).join("cgroup.procs").exists(),
    }
}

/// Returns true if the kernel limits swap.
pub fn limits_swap() -> bool {
    let roots = hierarchies().unwrap_or_default();
    roots.iter().any(|root| has_swap_limit(root))
}

/// Returns true if a hierarchy has a file for the swap limit. In cgroup v2 the root has none, so the groups below it
/// are checked.
fn has_swap_limit(root: &Path) -> bool {
    let mut groups = fs::read_dir(root).into_iter().flatten().flatten();
    root.join("memory.memsw.limit_in_bytes").exists()
        || groups.any(|group| group.path().join("memory.swap.max").exists())
}

/// Upper bound on the groups that are searched for a container's processes; containers with init systems have several.
const GROUPS_MAX: usize = 1000;

/// Reads a file of a group, from the first hierarchy that has it.
pub fn read(group: &str, file: &str) -> Option<String> {
    let hierarchies = hierarchies().ok()?;
    hierarchies
        .into_iter()
        .find_map(|root| fs::read_to_string(root.join(group).join(file)).ok())
}

/// Returns the process IDs of a group and of its descendants.
pub fn processes(group: &str) -> io::Result<BTreeSet<u32>> {
    let path = hierarchies()?
        .into_iter()
        .map(|root| root.join(group))
        .find(|path| path.exists())
        .ok_or(io::ErrorKind::NotFound)?;

    let mut pending = vec![path];
    let mut processes = BTreeSet::new();
    let mut seen = 0;
    while let Some(group) = pending.pop() {
        seen += 1;
        if seen > GROUPS_MAX {
            return Err(io::Error::other(format!(
                "the container has more than {GROUPS_MAX} cgroups"
            )));
        }

        let listed = fs::read_to_string(group.join("cgroup.procs"))?;
        processes.extend(listed.lines().filter_map(|pid| pid.parse::<u32>().ok()));
        pending.extend(children(&group));
    }
    Ok(processes)
}

/// Returns the number of processes of a group that the kernel killed for lack of memory.
pub fn out_of_memory_kills(group: &str) -> u64 {
    let mut kills = 0;
    for root in hierarchies().unwrap_or_default() {
        for file in ["memory.oom_control", "memory.events"] {
            let text = fs::read_to_string(root.join(group).join(file)).unwrap_or_default();
            kills = kills.max(parse_oom_kills(&text));
        }
    }
    kills
}

fn parse_oom_kills(text: &str) -> u64 {
    text.lines()
        .find_map(|line| line.strip_prefix("oom_kill "))
        .and_then(|count| count.trim().parse().ok())
        .unwrap_or(0)
}

/// Opens a group in every hierarchy that has it. A process joins the group by writing `0` to these files.
pub fn open_procs_files(group: &str) -> io::Result<Vec<File>> {
    let mut files = Vec::new();
    for root in hierarchies()? {
        let path = root.join(group);
        if path.exists() {
            files.push(open_for_writing(&path.join("cgroup.procs"))?);
        }
    }

    if files.is_empty() {
        return Err(io::ErrorKind::NotFound.into());
    }
    Ok(files)
}

/// A guard that keeps this process in a container's cgroup, in the hierarchies without controllers. Dropping it moves
/// the process back.
///
/// libcontainer skips these hierarchies. Without a group in them, a container would see the host's whole tree, with
/// the names of all units.
pub struct TemporaryMembership(Vec<File>);

impl TemporaryMembership {
    /// Moves this process into the group. With the unified hierarchy alone, it only creates the group's parents.
    pub fn join(group: &str) -> io::Result<Self> {
        let mut membership = Self(Vec::new());
        if is_unified() {
            // libcontainer fails if another container creates one of them at the same moment.
            if let Some(parent) = Path::new(ROOT).join(group).parent() {
                fs::create_dir_all(parent)?;
            }
            return Ok(membership);
        }

        let mounts = fs::read_to_string("/proc/self/mountinfo")?;
        let own_groups = fs::read_to_string("/proc/self/cgroup")?;
        for (root, own_group) in without_controllers(&mounts, &own_groups) {
            // If the original cgroup is not visible, this process could not return to it.
            let Ok(original) = open_for_writing(&root.join(own_group).join("cgroup.procs")) else {
                continue;
            };

            let path = root.join(group);
            fs::create_dir_all(&path)?;
            membership.0.push(original);
            write(&path.join("cgroup.procs"), "0")?; // 0 means the writer itself
        }
        Ok(membership)
    }
}

impl Drop for TemporaryMembership {
    fn drop(&mut self) {
        for mut original in &self.0 {
            let _ = original.write_all(b"0"); // the group may have been removed in the meantime
        }
    }
}

/// Returns the mount points of the hierarchies without controllers, and a process's group in each. Source:
/// proc_pid_mountinfo(5), cgroups(7).
fn without_controllers<'a>(mounts: &'a str, groups: &'a str) -> Vec<(&'a Path, &'a str)> {
    mounts
        .lines()
        .filter_map(|line| {
            let (root, name) = parse_controllerless_mount(line)?;
            Some((root, group_in_hierarchy(groups, name)?))
        })
        .collect()
}

/// Parses a line of `mountinfo` for a named or the unified hierarchy. Returns its mount point, and its name as in
/// `/proc/PID/cgroup`.
fn parse_controllerless_mount(line: &str) -> Option<(&Path, &str)> {
    let (mount, source) = line.split_once(" - ")?;
    let root = Path::new(mount.split(' ').nth(4)?);
    let kind = source.split(' ').next()?;
    let mut options = source.rsplit(' ').next()?.split(',');

    let name = match kind {
        "cgroup" => options.find(|option| option.starts_with("name="))?,
        "cgroup2" => "",
        _ => return None,
    };
    Some((root, name))
}

/// Returns a process's group in the hierarchy `name`. `groups` is the content of `/proc/PID/cgroup`.
fn group_in_hierarchy<'a>(groups: &'a str, name: &str) -> Option<&'a str> {
    groups.lines().find_map(|line| {
        let (_, rest) = line.split_once(':')?;
        let (controllers, group) = rest.split_once(':')?;
        (controllers == name).then(|| group.trim_start_matches('/'))
    })
}

/// Kills every process of a group. Unlike the parent-death signal, a process cannot opt out of this.
pub fn kill(group: &str) -> io::Result<()> {
    for root in hierarchies()? {
        let path = root.join(group);
        if path.exists() {
            kill_all(&path)?;
        }
    }
    Ok(())
}

/// Kills every process of a group and of its descendants, and blocks until all have exited. The group remains, with its
/// counters. Succeeds if there is no such group.
pub fn drain(group: &str) -> io::Result<()> {
    let deadline = Instant::now() + DRAIN_TIMEOUT;
    loop {
        for root in hierarchies()? {
            for descendant in descendants(&root.join(group)) {
                kill_all(&descendant)?;
            }
        }
        kill(group)?;

        match processes(group) {
            Ok(left) if left.is_empty() => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(error),
            Ok(_) if Instant::now() >= deadline => return Err(io::ErrorKind::TimedOut.into()),
            Ok(_) => std::thread::sleep(Duration::from_millis(2)),
        }
    }
}

/// Kills every process of a group, and removes the group from every hierarchy. Blocks. Succeeds if there is no such
/// group.
pub fn remove(group: &str) -> io::Result<()> {
    let deadline = Instant::now() + DRAIN_TIMEOUT;
    for root in hierarchies()? {
        remove_from_hierarchy(&root.join(group), deadline)?;
    }
    Ok(())
}

/// Removes a group from one hierarchy, killing its processes until that succeeds or the deadline passes.
fn remove_from_hierarchy(path: &Path, deadline: Instant) -> io::Result<()> {
    while path.exists() {
        match fs::remove_dir(path) {
            Ok(()) => break,
            Err(error) if error.kind() == io::ErrorKind::NotFound => break,
            Err(error) if Instant::now() >= deadline => {
                return Err(io::Error::new(
                    error.kind(),
                    format!("{}: {error}", path.display()),
                ));
            }
            Err(_) => {}
        }

        // A privileged container may have created groups. The next attempt reports what is left.
        for descendant in descendants(path).iter().rev() {
            let _ = kill_all(descendant).and_then(|()| fs::remove_dir(descendant));
        }
        kill_all(path)?;
        std::thread::sleep(Duration::from_millis(2));
    }
    Ok(())
}

/// Returns up to [`GROUPS_MAX`] descendants of a group, depth first, each before its children.
fn descendants(group: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut pending: Vec<PathBuf> = children(group).collect();
    while found.len() < GROUPS_MAX
        && let Some(group) = pending.pop()
    {
        pending.extend(children(&group));
        found.push(group);
    }
    found
}

fn children(group: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(group).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|entry| entry.path())
}

fn kill_all(path: &Path) -> io::Result<()> {
    // cgroup v2 can kill all processes at once since Linux 5.14.
    if write(&path.join("cgroup.kill"), "1").is_ok() {
        return Ok(());
    }

    let processes = fs::read_to_string(path.join("cgroup.procs")).unwrap_or_default();
    let pids = processes
        .lines()
        .filter_map(|line| line.parse().ok())
        .filter_map(Pid::from_raw);
    for pid in pids {
        match kill_process(pid, Signal::KILL) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => {}
            Err(error) => return Err(error.into()),
        }
    }

    // In cgroup v1, frozen processes die only after they are thawed. Only one hierarchy has this file.
    let _ = write(&path.join("freezer.state"), "THAWED");
    Ok(())
}

/// Writes to an existing control file.
fn write(path: &Path, text: &str) -> io::Result<()> {
    open_for_writing(path)?.write_all(text.as_bytes())
}

fn open_for_writing(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_group_is_removed_with_those_below_it() {
        let group = format!("shoal-nested-{}", std::process::id());
        let path = hierarchies().unwrap()[0].join(&group);
        fs::create_dir_all(path.join("docker/inner")).unwrap();
        remove(&group).unwrap();
        assert!(!path.exists());
    }

    #[test]
    fn names_identify_hierarchies_without_controllers() {
        let mounts = "33 32 0:30 / /sys/fs/cgroup/cpu rw,relatime - cgroup cgroup rw,cpu,cpuacct\n\
                      41 32 0:38 / /sys/fs/cgroup/systemd rw shared:9 - cgroup cgroup rw,xattr,name=systemd\n\
                      42 32 0:39 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw\n\
                      43 32 0:40 / /tmp rw - tmpfs tmpfs rw\n";
        let groups = "9:name=systemd:/system.slice/a:b.service\n1:cpu,cpuacct:/x\n0::/\n";
        let want = [
            ("/sys/fs/cgroup/systemd", "system.slice/a:b.service"),
            ("/sys/fs/cgroup/unified", ""),
        ]
        .map(|(root, group)| (Path::new(root), group));
        assert_eq!(without_controllers(mounts, groups), want);
    }

    #[test]
    fn kills_are_counted_in_both_formats() {
        assert_eq!(
            parse_oom_kills("oom_kill_disable 0\nunder_oom 0\noom_kill 2\n"),
            2
        );
        assert_eq!(
            parse_oom_kills("low 0\nhigh 0\nmax 3\noom 1\noom_kill 1\noom_group_kill 0\n"),
            1
        );
        assert_eq!(parse_oom_kills(""), 0);
    }
}
