//! Volume sharing: whether tasks that mount the same named volume have to run on one node.
//!
//! A volume is a directory of one node, so tasks see the same files only if they run on that node. Services with a
//! single task share their volumes by default. For a service with more tasks, a label decides whether its replicas are
//! colocated.

use std::collections::{BTreeMap, BTreeSet};

use super::{ModeKind, Mount, ServiceSpec, SpecError};
use crate::labels::table;

/// Label for the meaning of a service's named volumes: [`SHARED`] or [`PER_REPLICA`].
pub const VOLUMES: &str = table::VOLUMES.name;

/// Value of [`VOLUMES`]: all replicas run on the node that has the volumes.
pub const SHARED: &str = "shared";

/// Value of [`VOLUMES`]: replicas are spread, and each has the volumes of its node.
pub const PER_REPLICA: &str = "per-replica";

/// Checks the value of [`VOLUMES`].
pub(super) fn validate(spec: &ServiceSpec) -> Result<(), SpecError> {
    let is_global = matches!(spec.mode.kind(), ModeKind::Global | ModeKind::GlobalJob);
    if table::VOLUMES.choice(&spec.labels)? == Some(SHARED) && is_global {
        return Err(table::VOLUMES
            .invalid("a global service runs on each node, so its tasks cannot share a volume"));
    }
    Ok(())
}

/// Returns the value of [`VOLUMES`].
pub fn label_value(labels: &BTreeMap<String, String>) -> Option<&str> {
    labels.get(VOLUMES).map(String::as_str)
}

impl ServiceSpec {
    /// Returns the mounts of volumes that are on a node's disk and have the same name for each task.
    pub fn common_mounts(&self) -> impl Iterator<Item = &Mount> {
        let mounts = self.task_template.container_spec.mounts.iter();
        mounts.filter(|mount| mount.is_local_volume() && !mount.source.contains("{{"))
    }

    /// Returns true if each volume name means a single volume in the cluster, rather than one on each node.
    pub fn shares_volumes(&self) -> bool {
        match (label_value(&self.labels), self.tasks_at_once()) {
            (Some(PER_REPLICA), _) | (_, None) => false,
            (label, Some(tasks)) => tasks <= 1 || label == Some(SHARED),
        }
    }

    /// Returns the volumes that would exist once for each node with a replica, although the user has not asked for
    /// that.
    pub fn split_volumes(&self) -> BTreeSet<&str> {
        let is_split = label_value(&self.labels).is_none()
            && self.tasks_at_once().is_some_and(|tasks| tasks > 1);
        self.common_mounts()
            .filter(|_| is_split)
            .map(|mount| mount.source.as_str())
            .collect()
    }

    /// Returns the number of tasks that may run at once; `None` for one on each node.
    pub fn tasks_at_once(&self) -> Option<u64> {
        match self.mode.kind() {
            ModeKind::Replicated { replicas } => Some(replicas),
            ModeKind::ReplicatedJob {
                completions,
                concurrent,
            } => Some(concurrent.min(completions)),
            ModeKind::Global | ModeKind::GlobalJob => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn replicas_share_a_volume_only_if_they_are_asked_to() {
        let replicas = |number: u64| json!({"Replicated": {"Replicas": number}});
        for (mode, label, source, want) in [
            (replicas(1), None, "data", Ok((true, false))),
            (replicas(3), None, "data", Ok((false, true))),
            (replicas(3), None, "data-{{.Task.Slot}}", Ok((false, false))),
            (replicas(3), Some(SHARED), "data", Ok((true, false))),
            (replicas(3), Some(PER_REPLICA), "data", Ok((false, false))),
            (json!({"Global": {}}), None, "data", Ok((false, false))),
            (json!({"Global": {}}), Some(SHARED), "data", Err(())),
            (replicas(3), Some("all"), "data", Err(())),
        ] {
            let container =
                json!({"Mounts": [{"Type": "volume", "Source": source, "Target": "/data"}]});
            let labels: BTreeMap<_, _> = label.map(|label| (VOLUMES, label)).into_iter().collect();
            let spec = json!({"Labels": labels, "Mode": mode, "TaskTemplate": {"ContainerSpec": container}});
            let read: ServiceSpec = crate::json::read_value(spec.clone()).unwrap();
            let got =
                validate(&read).map(|()| (read.shares_volumes(), !read.split_volumes().is_empty()));
            assert_eq!(got.map_err(drop), want, "{spec}");
        }
    }
}
