//! Keeps a container from starting while another one writes to its data, unless the user has asked for sharing.
//!
//! This is the last check before a start, so it applies whichever client or manager has caused the overlap. A task
//! waits for three kinds of writer: its predecessor in the slot, a task that was removed, and a task of a service that
//! is related to its own by [`shoal_protocol::spec::data::REPLACES`].

use shoal_protocol::spec::data::{DataMount, REPLACES, Storage, replaced};
use shoal_protocol::spec::image_volumes::Owner;
use shoal_protocol::spec::templates::{TaskContext, expand_source};
use shoal_protocol::spec::{ContainerSpec, volume_sharing};
use shoal_protocol::value::TaskReport;

use super::ServiceAnnotations;

/// Storage that a task writes to on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Written {
    mount: DataMount,
    /// True if no other slot mounts it.
    is_per_slot: bool,
}

/// Returns the storage that a task's mounts write to, with their templates expanded.
pub fn written(container: &ContainerSpec, context: &TaskContext) -> Vec<Written> {
    let mut written = Vec::new();
    for mount in &container.mounts {
        if mount.data().is_some()
            && let Some(data) = expand_source(mount, context).and_then(|expanded| expanded.data())
        {
            written.push(Written {
                mount: data,
                is_per_slot: mount.source.contains("{{"),
            });
        }
    }
    written
}

/// A task of this node, reduced to what decides conflicts between writers.
#[derive(Debug, Clone, Copy)]
pub struct Writer<'a> {
    /// Its report.
    pub status: &'a TaskReport,
    /// `None` if the record of its service was never seen.
    pub service: Option<&'a ServiceAnnotations>,
    /// `None` if its template is not known, so that it may write to anything.
    pub written: Option<&'a [Written]>,
    /// True if the task or its service was removed.
    pub is_removed: bool,
}

impl Writer<'_> {
    /// Returns the reason why this task may not start while the container of `other` runs.
    pub fn conflict(&self, other: &Self) -> Option<String> {
        let own = self.service?;
        let is_same_service = self.status.service == other.status.service;
        let their_name = other.service.map_or("", |service| &service.name);

        // Two services of one name cannot both exist, even if this node has missed the removal so far.
        if other.is_removed || (!is_same_service && own.name == their_name) {
            let storage = self.overlaps(other).into_iter().next()?.mount.storage;
            return Some(format!(
                "a removed task may write to {storage} until it has stopped"
            ));
        }

        if is_same_service && self.status.slot == other.status.slot {
            let exclusive = self
                .overlaps(other)
                .into_iter()
                .find(|written| !own.sharing.allows(written.is_per_slot));
            let storage = exclusive?.mount.storage;
            return Some(format!(
                "the previous task writes to {storage} until it has stopped"
            ));
        }

        // Any other tasks may share storage, unless a label says that one of their services replaces the other.
        let theirs = other.service?;
        let labelled = if replaced(&own.labels).contains(their_name) {
            &own.name
        } else if replaced(&theirs.labels).contains(&own.name) {
            their_name
        } else {
            return None;
        };

        let storage = self.overlaps(other).into_iter().next()?.mount.storage;
        Some(format!(
            "service {their_name} writes to {storage}; remove it or scale it to 0, or let both write by removing the \
             label {REPLACES} from {labelled} and setting {}={}",
            volume_sharing::VOLUMES,
            volume_sharing::SHARED
        ))
    }

    /// Returns the storage that this task would write to, and that `other` writes to.
    fn overlaps(&self, other: &Self) -> Vec<Written> {
        let their_image_volumes = other.image_volumes();
        let mut found = Vec::new();
        for own in self.written.unwrap_or_default() {
            let is_written = match other.written {
                Some(written) => written
                    .iter()
                    .any(|theirs| theirs.mount.overlaps(&own.mount)),
                // The mounts of the other task are unknown, so it is assumed to write to every volume.
                None => matches!(own.mount.storage, Storage::Volume(_)),
            };
            if is_written || their_image_volumes.contains(&own.mount.storage.name()) {
                found.push(own.clone());
            }
        }

        // The volumes of this task's image are known only once its container exists, but their owner is.
        if let Some(service) = self.service
            && let Some(owner) = Owner::of_slot(
                self.status.service,
                &service.name,
                &service.labels,
                self.status.slot,
            )
        {
            for volume in their_image_volumes.iter().filter(|name| owner.has(name)) {
                found.push(Written {
                    mount: DataMount::of_volume(volume, ""),
                    is_per_slot: true,
                });
            }
        }
        found
    }

    fn image_volumes(&self) -> Vec<&str> {
        let volumes = self.status.unnamed_volumes.iter().flatten();
        volumes.map(|(_, name)| name.as_str()).collect()
    }
}
