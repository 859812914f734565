//! Finds and signals the processes of a node, and removes what they leave behind. Relies only on what the kernel shows.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

/// Returns the processes that run `shoald` with `data_dir` among their arguments: the daemon, its helpers and
/// supervisors.
pub fn of_data_dir(data_dir: &Path) -> BTreeSet<i32> {
    all()
        .into_iter()
        .filter(|pid| is_of_data_dir(*pid, data_dir))
        .collect()
}

/// Returns true if process `pid` runs `shoald` with `data_dir` among its arguments.
pub fn is_of_data_dir(pid: i32, data_dir: &Path) -> bool {
    let wanted = data_dir.to_string_lossy();
    let arguments = arguments(pid);
    let program = arguments
        .first()
        .map(|first| Path::new(first).file_name().unwrap_or_default().to_owned());
    program.is_some_and(|name| name == "shoald")
        && arguments.iter().any(|argument| argument.contains(&*wanted))
}

/// Returns a process's start time in clock ticks since the machine's boot, or `None` if it is gone. Source: proc(5),
/// `starttime`.
pub fn start_time(pid: i32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The program's name, in parentheses, may contain any character. The third field follows it.
    stat.rsplit_once(") ")?
        .1
        .split(' ')
        .nth(22 - 3)?
        .parse()
        .ok()
}

/// Returns a process's arguments. Empty if the process is gone or a zombie.
pub fn arguments(pid: i32) -> Vec<String> {
    let bytes = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    bytes
        .split(|byte| *byte == 0)
        .filter(|part| !part.is_empty())
        .map(|p| String::from_utf8_lossy(p).into())
        .collect()
}

/// Returns a process that has `variable`, given as `NAME=VALUE`, in its environment. This finds containers of any
/// driver.
pub fn with_variable(variable: &str) -> Option<i32> {
    all().into_iter().find(|pid| has_variable(*pid, variable))
}

fn has_variable(pid: i32, variable: &str) -> bool {
    let variables = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
    variables
        .split(|byte| *byte == 0)
        .any(|entry| entry == variable.as_bytes())
}

/// Returns the processes that any thread of a process has started.
pub fn children(pid: i32) -> Vec<i32> {
    let mut children = Vec::new();
    for thread in fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten()
    {
        let listed = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        children.extend(
            listed
                .split_whitespace()
                .filter_map(|child| child.parse::<i32>().ok()),
        );
    }
    children
}

/// Returns the path of a process's network namespace.
pub fn network(pid: i32) -> PathBuf {
    PathBuf::from(format!("/proc/{pid}/ns/net"))
}

fn all() -> Vec<i32> {
    let Ok(entries) = fs::read_dir("/proc") else {
        return Vec::new();
    };
    entries
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect()
}

/// Returns the processes in the cgroups of a node's tasks, by task: `shoal/<node id>/<task id>` in any hierarchy.
pub fn of_tasks(node_id: &str) -> BTreeMap<String, BTreeSet<i32>> {
    let mut tasks: BTreeMap<String, BTreeSet<i32>> = BTreeMap::new();
    for directory in cgroups_of(node_id) {
        let Ok(entries) = fs::read_dir(&directory) else {
            continue;
        };
        for entry in entries.flatten().filter(|entry| entry.path().is_dir()) {
            let task = entry.file_name().to_string_lossy().into_owned();
            if tasks.contains_key(&task) {
                continue; // a container is in all hierarchies, and to read the processes of each takes long
            }
            let pids = processes_below(&entry.path());
            if !pids.is_empty() {
                tasks.insert(task, pids);
            }
        }
    }
    tasks
}

/// Returns the directories of a node's cgroups: one with cgroup v2, one for each hierarchy with cgroup v1.
fn cgroups_of(node_id: &str) -> Vec<PathBuf> {
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let roots = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(1);
        let point = fields.next()?;
        let kind = fields.next()?;
        kind.starts_with("cgroup").then(|| PathBuf::from(point))
    });
    roots
        .map(|root| root.join("shoal").join(node_id))
        .filter(|path| path.is_dir())
        .collect()
}

fn processes_below(directory: &Path) -> BTreeSet<i32> {
    let procs = fs::read_to_string(directory.join("cgroup.procs")).unwrap_or_default();
    let mut pids: BTreeSet<i32> = procs.lines().filter_map(|line| line.parse().ok()).collect();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.path().is_dir() {
            pids.extend(processes_below(&entry.path()));
        }
    }
    pids
}

/// Thaws the paused containers of a node. With cgroup v1, a frozen process does not end even after SIGKILL.
pub fn thaw(node_id: &str) {
    for container in cgroups_of(node_id)
        .iter()
        .flat_map(fs::read_dir)
        .flatten()
        .flatten()
    {
        // Only the freezer's hierarchy has this file.
        let _ = fs::write(container.path().join("freezer.state"), "THAWED");
    }
}

/// Removes the empty cgroups of a node.
pub fn remove_cgroups(node_id: &str) {
    fn remove(directory: &Path) {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            if entry.path().is_dir() {
                remove(&entry.path());
            }
        }
        // A cgroup that is still busy stays, which is no reason to fail.
        let _ = fs::remove_dir(directory);
    }
    cgroups_of(node_id)
        .iter()
        .for_each(|directory| remove(directory));
}

/// Opens file descriptors for processes, so that a signal cannot reach a new process with a reused ID.
pub fn open_pidfds(pids: impl IntoIterator<Item = i32>) -> Vec<OwnedFd> {
    pids.into_iter()
        .filter_map(|pid| pidfd_open(Pid::from_raw(pid)?, PidfdFlags::empty()).ok())
        .collect()
}

/// Sends a signal to processes from [`open_pidfds`]. Skips those that have ended.
pub fn signal(processes: &[OwnedFd], signal: Signal) {
    for process in processes {
        // For root, the only possible failure is that the process is gone.
        let _ = pidfd_send_signal(process, signal);
    }
}

/// Returns true if all processes have ended and closed their files. A process loses its memory, and with it its
/// arguments, earlier than that. Source: pidfd_open(2), a descriptor is readable once its process has ended.
pub fn have_ended(processes: &[OwnedFd]) -> bool {
    processes.iter().all(|process| {
        let mut waiting = [PollFd::new(process, PollFlags::IN)];
        poll(
            &mut waiting,
            Some(&Timespec {
                tv_sec: 0,
                tv_nsec: 0,
            }),
        )
        .is_ok_and(|ready| ready > 0)
    })
}

/// Unmounts everything below a directory and removes it. Uses `rm`, because containers can nest directories deeper than
/// the standard library can remove.
pub fn remove_directory(directory: &Path) -> Result<()> {
    unmount_below(directory)?;
    let status = Command::new("rm")
        .args(["-rf", "--"])
        .arg(directory)
        .status()
        .context("run rm")?;
    ensure!(status.success(), "failed to remove {}", directory.display());
    Ok(())
}

/// Unmounts everything below a directory.
pub fn unmount_below(directory: &Path) -> Result<()> {
    // A test has mounts of its own, and so has its thread.
    let mounts = fs::read_to_string("/proc/thread-self/mounts").context("read mounts")?;
    let points = mounts
        .lines()
        .filter_map(|line| line.split(' ').nth(1))
        .map(PathBuf::from);
    let mut below: Vec<PathBuf> = points
        .filter(|point| point.starts_with(directory))
        .collect();

    // Later mounts may lie on top of earlier ones, so they go first.
    below.reverse();
    for point in below {
        unmount(&point, UnmountFlags::DETACH)
            .with_context(|| format!("unmount {}", point.display()))?;
    }
    Ok(())
}
