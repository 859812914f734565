//! Volume sharing: whether tasks that mount the same named volume have to run on one node.
//!
//! A volume is a directory of one node, so tasks see the same files only if they run on that node. Services with a
//! single task share their volumes by default. For a service with more tasks, a label decides whether its replicas are
//! colocated.

use std::collections::{BTreeMap, BTreeSet};

use super::{LABEL_STACK, ModeKind, Mount, ServiceSpec, SpecError};
use crate::labels::table;

/// Label for the meaning of a service's named volumes: [`SHARED`] or [`PER_REPLICA`].
pub const VOLUMES: &str = table::VOLUMES.name;

/// Value of [`VOLUMES`]: all replicas run on the node that has the volumes.
pub const SHARED: &str = "shared";

/// Value of [`VOLUMES`]: replicas are spread, and each has the volumes of its node.
pub const PER_REPLICA: &str = "per-replica";

/// Two stacks that each declare a volume of one name as their own, and write to it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "volume {volume} holds the data of service {service} in stack {stack}, and two writers can destroy it; remove the \
     volume's 'name:' from the file to get one of your own, or declare it 'external: true' to share it"
)]
pub struct ForeignVolume {
    /// Name of the volume.
    pub volume: String,
    /// The service that already writes to it.
    pub service: String,
    /// The stack of that service.
    pub stack: String,
}

/// Checks that a service of a stack does not begin to write to a volume of another stack. `deployed` are the services
/// of the cluster, and `may_meet` reports whether one of them could run on the same node.
///
/// A volume that the service's stack already writes to is allowed, and so is one that is declared external.
pub fn check_ownership(
    spec: &ServiceSpec,
    deployed: &[&ServiceSpec],
    may_meet: impl Fn(&ServiceSpec) -> bool,
) -> Result<(), ForeignVolume> {
    for (volume, own_stack) in spec.owned_volumes() {
        let mut own_services = deployed
            .iter()
            .filter(|other| other.stack() == Some(own_stack));
        if own_services.any(|other| other.written_volumes().any(|name| name == volume)) {
            continue;
        }

        for other in deployed {
            let mut theirs = other.owned_volumes();
            if let Some((_, stack)) = theirs.find(|(name, _)| *name == volume)
                && may_meet(other)
            {
                return Err(ForeignVolume {
                    volume: volume.to_owned(),
                    service: other.name.clone(),
                    stack: stack.to_owned(),
                });
            }
        }
    }
    Ok(())
}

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

    /// Returns the names of the [common](Self::common_mounts) volumes that tasks can write to.
    pub fn written_volumes(&self) -> impl Iterator<Item = &str> {
        let written = self.common_mounts().filter(|mount| !mount.read_only);
        written.map(|mount| mount.source.as_str())
    }

    /// Returns the name of the service's stack.
    pub fn stack(&self) -> Option<&str> {
        self.labels.get(LABEL_STACK).map(String::as_str)
    }

    /// Returns the written volumes that the service's stack declares as its own, each with the name of that stack.
    fn owned_volumes(&self) -> impl Iterator<Item = (&str, &str)> {
        let written = self.common_mounts().filter(|mount| !mount.read_only);
        written.filter_map(|mount| {
            let stack = mount.owning_stack()?;
            (self.stack() == Some(stack)).then_some((mount.source.as_str(), stack))
        })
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
        if !is_split {
            return BTreeSet::new();
        }

        self.common_mounts()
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

    /// Returns a service of a stack that mounts the volume `db` as its own, as an external one, or read-only.
    fn in_stack(stack: &str, how: &str) -> ServiceSpec {
        let labels = json!({LABEL_STACK: stack});
        let mut mount = json!({"Type": "volume", "Source": "db", "Target": "/data", "ReadOnly": how == "reads"});
        if how != "external" {
            mount["VolumeOptions"] = json!({"Labels": labels});
        }
        let container = json!({"Mounts": [mount]});
        let spec = json!({"Name": format!("{stack}_db"), "Labels": labels, "TaskTemplate": {"ContainerSpec": container}});
        crate::json::read_value(spec).unwrap()
    }

    #[test]
    fn a_stack_does_not_begin_to_write_to_the_volume_of_another() {
        for (new, deployed, may_meet, is_allowed) in [
            ("owns", &[("live", "owns")][..], true, false),
            (
                "owns",
                &[("live", "owns"), ("staging", "reads")],
                true,
                false,
            ),
            ("owns", &[("live", "owns")], false, true),
            ("external", &[("live", "owns")], true, true),
            ("reads", &[("live", "owns")], true, true),
            ("owns", &[("live", "external")], true, true),
            ("owns", &[("live", "owns"), ("staging", "owns")], true, true),
        ] {
            let specs = Vec::from_iter(deployed.iter().map(|(stack, how)| in_stack(stack, how)));
            let specs = Vec::from_iter(&specs);
            let got = check_ownership(&in_stack("staging", new), &specs, |_| may_meet);
            assert_eq!(got.is_ok(), is_allowed, "{new} beside {deployed:?}");
        }
    }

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
