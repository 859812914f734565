//! Removes images, and the layers that no other image and no container needs.
//!
//! Containers need only layers, so removing the image of a stopped container does not affect its files.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;
use shoal_fs::discard;
use shoal_protocol::image::Reference;

use super::{ImageStore, Index};
use crate::error::ImageError;
use crate::info::RemovedImage;

/// The exclusive lock for changes to the store.
pub type ChangeGuard = tokio::sync::OwnedMutexGuard<()>;

/// Name prefix of layers that await deletion.
const TRASH_PREFIX: &str = "removed-";

/// The images and layers that containers use.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContainerUsage {
    /// Identifiers of the images of containers, each with true if one of its containers is running.
    pub images: BTreeMap<String, bool>,
    /// Directories of their layers.
    pub layers: BTreeSet<PathBuf>,
}

/// The number of pins of each pinned layer.
pub(super) type PinCounts = Arc<Mutex<BTreeMap<String, usize>>>;

/// Protects a layer from removal until it is dropped, even if no image references the layer.
#[derive(Debug)]
pub struct LayerPin {
    layer: String,
    pins: PinCounts,
}

impl Drop for LayerPin {
    fn drop(&mut self) {
        let mut pins = self.pins.lock();
        if let Entry::Occupied(mut count) = pins.entry(self.layer.clone()) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

/// Unused layers whose files await deletion.
#[must_use = "the files stay until `delete` is called"]
#[derive(Debug, Default)]
pub struct UnusedLayers(Vec<PathBuf>);

impl UnusedLayers {
    /// Removes the layers. This may take long, and needs no lock.
    pub fn delete(self) {
        for layer in self.0 {
            discard(&layer);
        }
    }
}

impl ContainerUsage {
    /// Fails if a running container uses the image, or, unless `force` is set, a stopped one.
    fn check(&self, image: &str, id: &str, force: bool) -> Result<(), ImageError> {
        match self.images.get(id) {
            Some(true) => Err(ImageError::InUse(format!(
                "image {image} is used by a running container; first remove its service, or update it to another image"
            ))),
            Some(false) if !force => Err(ImageError::InUse(format!(
                "image {image} is used by a stopped container; use --force to remove the image"
            ))),
            Some(false) | None => Ok(()),
        }
    }
}

impl ImageStore {
    /// Acquires the lock for changes to the store.
    pub async fn lock_changes(&self) -> ChangeGuard {
        Arc::clone(&self.change_lock).lock_owned().await
    }

    /// Removes a reference, and the image if that was its last one. Fails if containers use the image, unless `force`
    /// is set and they have all stopped.
    pub fn remove(
        &self,
        image: &str,
        in_use: &ContainerUsage,
        force: bool,
        _: &ChangeGuard,
    ) -> Result<(RemovedImage, UnusedLayers), ImageError> {
        let mut index = self.index().clone();
        let id = index
            .find(image)
            .ok_or_else(|| ImageError::Missing(image.to_owned()))?;
        let Some(record) = index.images.get_mut(&id) else {
            return Err(ImageError::Missing(image.to_owned()));
        };

        let mut removed = RemovedImage::default();
        let name = Reference::parse(image).and_then(|reference| reference.tagged());
        if let Some(name) = name
            && record.references.remove(&name)
        {
            removed.untagged.push(name);
        }

        // An image that was specified by ID or digest is deleted with all of its tags.
        if removed.untagged.is_empty() || record.references.is_empty() {
            in_use.check(image, &id, force)?;
            if let Some(record) = index.images.remove(&id) {
                removed.untagged.extend(record.references);
            }
            removed.deleted = Some(id);
        }

        self.replace_index(index)?;
        let trash = self
            .trash_unused(&in_use.layers)
            .map_err(|error| ImageError::io("failed to clean up images", error))?;
        Ok((removed, trash))
    }

    /// Pins a layer, so that an archive need not include it; `None` if the store lacks it.
    pub fn pin(&self, diff_id: &str) -> Option<LayerPin> {
        let layer = diff_id.strip_prefix("sha256:")?.to_owned();
        // The lock prevents the layer from being removed between the check and the pin.
        let mut pins = self.pins.lock();
        if !self.has_layer(diff_id) {
            return None;
        }

        *pins.entry(layer.clone()).or_default() += 1;
        Some(LayerPin {
            layer,
            pins: Arc::clone(&self.pins),
        })
    }

    /// Removes a layer that is not in use.
    pub(super) fn discard_layer(&self, layer: &str) {
        self.remove_layer_metadata(layer);
        discard(&self.layers.join(layer));
    }

    /// Removes the size file and the tar-split data of a layer. Without its size file, a directory is not a layer.
    fn remove_layer_metadata(&self, layer: &str) {
        discard(&self.size_path(layer));
        discard(&self.tar_split_path(layer));
    }

    /// Removes unused layers and configurations, and finishes the deletions of an earlier process.
    pub(super) fn sweep(&self, used: &BTreeSet<PathBuf>) -> io::Result<()> {
        self.trash_unused(used)?.delete();

        for entry in fs::read_dir(&self.layers)? {
            let entry = entry?;
            if entry
                .file_name()
                .to_string_lossy()
                .starts_with(TRASH_PREFIX)
            {
                discard(&entry.path());
            }
        }
        Ok(())
    }

    /// Renames unused layers for later deletion, and removes unused configurations and manifests.
    fn trash_unused(&self, used: &BTreeSet<PathBuf>) -> io::Result<UnusedLayers> {
        let index = self.index().clone();
        let trash = self.trash_unused_layers(&index, used)?;
        self.remove_unused_configs(&index)?;
        self.remove_unused_manifests(&index)?;
        Ok(trash)
    }

    fn trash_unused_layers(
        &self,
        index: &Index,
        used: &BTreeSet<PathBuf>,
    ) -> io::Result<UnusedLayers> {
        let layers: BTreeSet<&String> = index
            .images
            .values()
            .flat_map(|record| &record.layers)
            .collect();

        // Held until the layers are renamed, so that none of them is pinned in between.
        let pins = self.pins.lock();
        let mut unused = BTreeSet::new();
        for entry in fs::read_dir(&self.layers)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            let layer = name.trim_end_matches(".size").to_owned();
            let is_needed = layers.contains(&layer)
                || used.contains(&self.layers.join(&layer))
                || pins.contains_key(&layer);
            if !is_needed && !layer.starts_with(TRASH_PREFIX) {
                unused.insert(layer);
            }
        }

        let trash = unused
            .iter()
            .filter_map(|layer| self.trash_layer(layer))
            .collect();
        Ok(UnusedLayers(trash))
    }

    fn remove_unused_configs(&self, index: &Index) -> io::Result<()> {
        for entry in fs::read_dir(self.images.join("blobs/sha256"))? {
            let entry = entry?;
            let id = format!("sha256:{}", entry.file_name().to_string_lossy());
            if !index.images.contains_key(&id) {
                discard(&entry.path());
            }
        }
        Ok(())
    }

    /// Renames a layer for deletion and returns its new path; `None` if it is gone, or had to be deleted in place.
    fn trash_layer(&self, layer: &str) -> Option<PathBuf> {
        tracing::debug!(layer, "removing an unused layer");
        self.remove_layer_metadata(layer);

        let directory: &Path = &self.layers.join(layer);
        let trash = self.layers.join(format!(
            "{TRASH_PREFIX}{}",
            self.counter.fetch_add(1, Ordering::Relaxed)
        ));

        match fs::rename(directory, &trash) {
            Ok(()) => Some(trash),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(_) => {
                discard(directory);
                None
            }
        }
    }
}
