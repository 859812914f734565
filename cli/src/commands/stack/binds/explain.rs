//! Explains what happens to the writes to each mount, and what was guessed from names. Pure.

use std::collections::BTreeMap;

use shoal_compose::Stack;
use shoal_protocol::Level;
use shoal_protocol::spec::Mount;

use super::engine_files;
use super::source::{Content, Source, Sources};
use super::storage::{Edits, Storage, running_mount};
use crate::commands::stack::cluster::Cluster;
use crate::commands::stack::remarks::Remarks;

/// Returns remarks on the sources that are left out, and on the writable ones that have files. The stack's mounts must be translated already.
pub(super) fn explain(
    stack: &Stack,
    sources: &Sources,
    chosen: &BTreeMap<String, Storage>,
    cluster: &Cluster,
) -> Remarks {
    let mut remarks = Remarks::default();
    for source in sources.values() {
        let storage = &chosen[&source.path];
        if *storage == Storage::Absent && !engine_files::is_of_engine(&source.path) {
            remarks.warnings.push(format!(
                "{} is not mounted, as it exists neither here nor on a node; remove the mount, or create it on the nodes and deploy again",
                source.key
            ));
        }
        if !source.is_writable || source.files().next().is_none() {
            continue;
        }

        if storage.has_secret_per_file() {
            remarks.warnings.extend(read_only_warning(source));
        } else if is_newly_mounted(source, stack, cluster) {
            remarks.notes.extend(note(source, storage));
        }
    }
    remarks
}

fn read_only_warning(source: &Source) -> Option<String> {
    if source.is_declared_read_only() {
        return None;
    }

    let key = &source.key;
    Some(if source.packed().is_some() {
        format!(
            "the files of {key} stay read-only, as they were deployed; mount it with :rw to let services write, or \
             with :ro if they only read"
        )
    } else {
        format!(
            "the files of {key} are read-only, as writing needs shoal {} on all nodes; upgrade them, or mount it with \
             :ro",
            Level::SENT_FILES
        )
    })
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

fn note(source: &Source, storage: &Storage) -> Option<String> {
    let key = &source.key;
    match storage {
        Storage::Copy => {
            let guess = if source.is_file() {
                "a single file"
            } else {
                "settings by its target"
            };
            Some(format!(
                "writes to {key} do not persist: it counts as {guess}, so each task gets a copy; to keep them, mount \
                 it with :rw"
            ))
        }
        Storage::Volume(volume) if volume.edits == Edits::Merged => Some(format!(
            "writes to {key} persist, and your edits are merged with them; that ties its services to a node, unless \
             you mount it with :ro"
        )),
        Storage::Volume(volume) if volume.is_new && source.content() == Content::Data => {
            let guess = if source.is_file() {
                "its name or size"
            } else {
                "its name, target or files"
            };
            Some(format!(
                "writes to {key} persist, but your edits are not sent: it counts as data by {guess}; if it holds \
                 settings, mount it with :ro"
            ))
        }
        Storage::Host(_)
        | Storage::NewDirectory
        | Storage::Absent
        | Storage::Secrets
        | Storage::Volume(_) => None,
    }
}
