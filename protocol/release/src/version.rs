//! Compares the specs of a service by what its tasks run.

use std::collections::BTreeSet;

use shoal_protocol::spec::{ContainerSpec, ServiceSpec};

/// Returns true if two specs run the same program with the same variables and files. Scaling, moving or restarting a
/// service changes none of these.
pub fn is_same_version(one: &ServiceSpec, other: &ServiceSpec) -> bool {
    let [one, other] = [one, other].map(|spec| &spec.task_template.container_spec);
    (&one.image, &one.command, &one.args) == (&other.image, &other.command, &other.args)
        && BTreeSet::from_iter(&one.env) == BTreeSet::from_iter(&other.env)
        && file_names(one) == file_names(other)
}

fn file_names(container: &ContainerSpec) -> BTreeSet<&str> {
    container.files().map(|file| file.name).collect()
}

/// Returns the number of replicas; `None` for a global service or a job.
pub(crate) fn replicas(spec: &ServiceSpec) -> Option<u64> {
    spec.tasks_at_once().filter(|_| !spec.mode.is_job())
}
