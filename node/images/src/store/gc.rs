//! Garbage collection of unused images, one at a time. [`shoal_control::storage::images`] decides which.

use std::collections::BTreeMap;

use shoal_control::storage::images::{
    DiskSpace, GcPolicy, Reason, Usage, Wanted, mark_needed, next_to_remove,
};
use shoal_protocol::WallTime;
use shoal_protocol::image::is_built;

use super::{ChangeGuard, ContainerUsage, ImageStore, Record, UnusedLayers};
use crate::error::ImageError;

/// An image that garbage collection has removed.
pub struct CollectedImage {
    /// Its names, or its identifier if it had none.
    pub name: String,
    pub reason: Reason,
    pub layers: UnusedLayers,
}

impl ImageStore {
    /// Records which images are needed, and removes the next one that is not. Returns `None` if all are kept. `wanted`
    /// are references of images that are needed in addition to those of the containers.
    pub fn remove_unused(
        &self,
        wanted: &Wanted,
        space: DiskSpace,
        in_use: &ContainerUsage,
        rules: &GcPolicy,
        now: WallTime,
        change_lock: &ChangeGuard,
    ) -> Result<Option<CollectedImage>, ImageError> {
        let mut index = self.index().clone();
        let wanted = wanted.resolve(
            |reference| index.find(reference),
            in_use.images.keys().cloned(),
        );
        let mut images: BTreeMap<String, Usage> = index
            .images
            .iter()
            .map(|(id, record)| (id.clone(), usage(record)))
            .collect();
        mark_needed(&mut images, &wanted, now);
        let next = next_to_remove(&images, &wanted, space, rules, now);

        let mut is_changed = false;
        for (id, record) in &mut index.images {
            let updated = images.remove(id).unwrap_or_default();
            is_changed |= record.usage != updated;
            record.usage = updated;
        }
        if is_changed {
            self.replace_index(index)?;
        }

        let Some((id, reason)) = next else {
            return Ok(None);
        };
        let name = self.name(&id);
        let (_, layers) = self.remove(&id, in_use, false, change_lock)?;
        Ok(Some(CollectedImage {
            name,
            reason,
            layers,
        }))
    }

    /// Returns the names of an image, or its identifier if it has none.
    fn name(&self, id: &str) -> String {
        let index = self.index();
        let mut names: Vec<&str> = Vec::new();
        if let Some(record) = index.images.get(id) {
            names.extend(
                record
                    .references
                    .iter()
                    .chain(&record.sources)
                    .map(String::as_str),
            );
        }

        if names.is_empty() {
            id.to_owned()
        } else {
            names.join(", ")
        }
    }
}

/// Returns the usage of an image, with `is_built` derived from its current tags.
fn usage(record: &Record) -> Usage {
    let is_built =
        !record.references.is_empty() && record.references.iter().all(|tag| is_built(tag));
    Usage {
        is_built,
        ..record.usage.clone()
    }
}
