//! Finds mounts of Docker Engine's own files, in which monitoring tools find nothing on a node without it. Pure.

use std::collections::BTreeSet;
use std::path::Path;

use shoal_compose::Stack;
use shoal_protocol::spec::mount::clean_path;

use crate::cluster::Cluster;

const FOR_LOGS: &str =
    "to collect logs, use the log driver journald, or read them through /var/run/docker.sock";
const FOR_VOLUMES: &str = "mount the volumes by their names instead";
const FOR_METRICS: &str = "for the containers' use of resources, scrape shoal's metrics, such as shoal_task_memory_bytes; for their logs, use the log driver journald";

/// The directories of the engine and of its runtime, each with what to use instead. The first match counts.
const DIRECTORIES: [(&str, &str); 8] = [
    ("/var/lib/docker/containers", FOR_LOGS),
    ("/var/lib/docker/volumes", FOR_VOLUMES),
    ("/var/lib/docker", FOR_METRICS),
    ("/var/lib/containerd", FOR_METRICS),
    ("/run/docker", FOR_METRICS),
    ("/run/containerd", FOR_METRICS),
    ("/var/run/docker", FOR_METRICS),
    ("/var/run/containerd", FOR_METRICS),
];

/// Describes each such mount of a service that may run on a node without the engine.
pub(super) fn unusable(stack: &Stack, cluster: &Cluster) -> BTreeSet<String> {
    let mut unusable = BTreeSet::new();
    for service in &stack.services {
        for bind in &service.binds {
            let path = clean_path(&bind.source);
            let Some(remedy) = remedy(&path) else {
                continue;
            };

            let nodes = cluster.eligible_nodes(&service.spec);
            let is_missing = cluster.nodes_with(&path).is_empty();
            let name = &service.spec.name;
            if let Some(node) = nodes.iter().find(|node| !node.has_engine()) {
                unusable.insert(format!(
                    "{name} would find nothing in {path}, as node {} runs its containers without Docker Engine; {remedy}",
                    node.description.hostname
                ));
            } else if is_missing && !cluster.paths.is_empty() {
                unusable.insert(format!(
                    "{name} would find nothing in {path}, as no node has it; see where Docker Engine keeps its files with 'docker info'"
                ));
            }
        }
    }
    unusable
}

fn remedy(path: &str) -> Option<&'static str> {
    let mut directories = DIRECTORIES.into_iter();
    let (_, remedy) = directories.find(|(directory, _)| Path::new(path).starts_with(directory))?;
    Some(remedy)
}
