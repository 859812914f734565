//! Where the cgroups of containers and their supervisors are.
//!
//! With cgroup v2, systemd owns the tree except for the units that it delegates (systemd, `CGROUP_DELEGATION.md`). So
//! both are in the unit [`UNIT`], beside the daemon's:
//!
//! ```text
//! system.slice/shoald.service
//! system.slice/shoal-runtime.service/supervisors
//! system.slice/shoal-runtime.service/NODE/TASK
//! ```
//!
//! Without that unit, containers are in `shoal/NODE/TASK`, and supervisors stay in the daemon's cgroup. A container's
//! bundle records its cgroup, so a daemon adopts containers in either place.

use std::fs;
use std::io;
use std::path::Path;

use shoal_protocol::NodeId;

use super::{ROOT, hierarchies, is_unified, write};

/// The delegated unit, as `scripts/packaging` installs it.
const UNIT: &str = "shoal-runtime.service";

/// The group of the supervisors in that unit.
const SUPERVISORS: &str = "supervisors";

/// The parent of all nodes' groups on a machine without that unit.
const FALLBACK: &str = "shoal";

/// Returns the parent cgroup of a node's containers.
pub fn node_group(node: NodeId) -> String {
    let parent = delegated_group().unwrap_or_else(|| FALLBACK.to_owned());
    format!("{parent}/{node}")
}

/// Returns all cgroups that may contain containers of a node, including those of an earlier daemon.
pub fn node_groups(node: NodeId) -> Vec<String> {
    let mut groups = vec![node_group(node), format!("{FALLBACK}/{node}")];
    groups.dedup();
    groups
}

/// Removes a node's groups if they are empty. Groups that other nodes on this machine use are kept.
pub fn remove_node_groups(node: NodeId) -> io::Result<()> {
    let groups = node_groups(node);
    for root in hierarchies()? {
        for group in &groups {
            let _ = fs::remove_dir(root.join(group));
        }
        let _ = fs::remove_dir(root.join(FALLBACK));
    }
    Ok(())
}

/// Moves this process, the supervisor of a container, to the delegated unit if the container's `group` is in it.
pub fn join_supervisors(group: &str) -> io::Result<()> {
    let Some(unit) = Path::new(group)
        .ancestors()
        .find(|path| path.ends_with(UNIT))
    else {
        return Ok(());
    };
    let unit = Path::new(ROOT).join(unit);
    let supervisors = unit.join(SUPERVISORS);
    fs::create_dir_all(&supervisors)?;

    // A group with processes cannot enable controllers for its children, so the unit's main process moves too.
    let members = supervisors.join("cgroup.procs");
    for pid in fs::read_to_string(unit.join("cgroup.procs"))?.lines() {
        write(&members, pid)?;
    }
    write(&members, "0") // 0 means the writer itself
}

/// Returns the cgroup of the delegated unit, if that is running beside this process's unit.
fn delegated_group() -> Option<String> {
    if !is_unified() {
        return None;
    }
    let group = sibling_unit(&fs::read_to_string("/proc/self/cgroup").ok()?)?;
    Path::new(ROOT).join(&group).exists().then_some(group)
}

/// Returns the path that [`UNIT`] has in a process's slice. Source of the format: cgroups(7).
fn sibling_unit(membership: &str) -> Option<String> {
    let own = membership
        .lines()
        .find_map(|line| line.strip_prefix("0::/"))?;
    let (slice, _) = own.rsplit_once('/')?;
    Some(format!("{slice}/{UNIT}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delegated_unit_is_in_the_slice_of_the_daemon() {
        assert_eq!(
            sibling_unit("1:net_cls:/\n0::/system.slice/shoald.service\n").as_deref(),
            Some("system.slice/shoal-runtime.service")
        );
        assert_eq!(sibling_unit("0::/\n"), None);
    }
}
