//! Explains which mounts are left out, and what it costs to keep the writes to sent files. Pure.

use std::collections::BTreeMap;

use shoal_compose::Stack;
use shoal_protocol::spec::Mount;

use super::storage::{Storage, running_mount};
use crate::cluster::Cluster;
use crate::translation::remarks::Remarks;
use shoal_project::source::{Source, Sources};

/// Returns the remarks on a stack whose mounts are translated already.
pub(super) fn explain(
    stack: &Stack,
    sources: &Sources,
    chosen: &BTreeMap<String, Storage>,
    cluster: &Cluster,
) -> Remarks {
    let mut remarks = Remarks::default();
    for source in sources.values() {
        let key = &source.key;
        match &chosen[&source.path] {
            Storage::Absent => remarks.warnings.push(format!(
                "{key} is not mounted, as it exists neither here nor on a node; remove the mount, or create it on the nodes and deploy again"
            )),
            Storage::Volume(volume) if volume.is_merged && is_newly_mounted(source, stack, cluster) => {
                remarks.notes.push(format!(
                    "writes to {key} are kept, so its tasks share a node and are updated stop-first; if they only \
                     read it, add :ro"
                ));
            }
            Storage::Host(_)
            | Storage::NewDirectory
            | Storage::Secrets
            | Storage::Copy
            | Storage::Volume(_) => {}
        }
    }
    remarks
}

/// Returns true if a service mounts a source for the first time, or from different storage.
fn is_newly_mounted(source: &Source, stack: &Stack, cluster: &Cluster) -> bool {
    source.mounts.iter().any(|(index, bind)| {
        let spec = &stack.services[*index].spec;
        let mut mounts = spec.task_template.container_spec.mounts.iter();
        let new = mounts.find(|mount| mount.target == bind.target);
        let old = running_mount(cluster, &spec.name, &bind.target);
        old.is_none() || old.map(storage_of) != new.map(storage_of)
    })
}

fn storage_of(mount: &Mount) -> (&str, Option<&str>) {
    (&mount.source, mount.archive())
}
