//! The image store: configurations and references in `images/`, unpacked layers in `layers/`.
//!
//! A layer is stored under its diff ID and unpacked once, however many images share it. It has a temporary name until
//! it is complete. The index is replaced atomically, after everything that it references is on disk. So a crash can
//! only leave extra files, which are removed when the store is opened. `images/recipes/` holds the [tar-split
//! data](crate::archive::tar_split) of each layer, except those that version 0.1 stored.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use shoal_control::storage::images::Usage;
use shoal_fs::{TempFile, discard, read_json, remove_tree, write_json, write_json_durably};
use shoal_protocol::WallTime;
use shoal_protocol::image::{Reference, is_digest};

use crate::archive::compression::{Format, decompress};
use crate::archive::unpack::{LAYER_BYTES_MAX, Unpacked, unpack};
use crate::error::ImageError;
use crate::image_archive::{ArchivedImage, ImageArchive};
use crate::info::{ImageDetails, ImageInfo};

mod commit;
mod config;
mod export;
mod gc;
mod manifests;
mod remove;
mod tag;

pub use self::config::Config;
pub use self::remove::{ChangeGuard, ContainerUsage, LayerPin, UnusedLayers};
pub use export::ExportedImage;

/// Upper bound on a decompressed archive in bytes; larger ones are refused.
pub const ARCHIVE_BYTES_MAX: u64 = 64 << 30;
/// Upper bound on the layers of an image; the kernel cannot mount more.
const LAYERS_MAX: usize = 127;

/// An image in the index. Its configuration is in a file of its own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    references: BTreeSet<String>,
    /// Digests of the manifests and indexes that it was loaded with.
    manifests: BTreeSet<String>,
    layers: Vec<String>,
    bytes: u64,
    created: WallTime,
    /// Its names at the registries that delivered it, as `NAME@DIGEST`; empty if it came from an archive.
    #[serde(default)] // earlier versions did not write this field or the next
    sources: BTreeSet<String>,
    #[serde(default)]
    usage: Usage,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Index {
    /// Images by identifier, which is `sha256:` and the digest of the configuration.
    images: BTreeMap<String, Record>,
}

/// An image from which a container can be created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Image {
    /// Identifier: `sha256:` and 64 hexadecimal digits.
    pub id: String,
    /// The part of its configuration that containers use.
    pub config: Config,
    /// Directories of its layers, lowest first.
    pub layers: Vec<PathBuf>,
}

/// The images of a node. Methods block, and changes are serialized.
pub struct ImageStore {
    images: PathBuf,
    layers: PathBuf,
    index: Mutex<Index>,
    /// Locked while layers are added or removed, so that loading the same image twice at once unpacks it once.
    change_lock: Arc<tokio::sync::Mutex<()>>,
    /// The number of pins of each pinned layer.
    pins: remove::PinCounts,
    counter: AtomicU64,
}

impl ImageStore {
    /// Opens the images below a data directory and removes the leftovers of a crash. `used` are the layers of existing
    /// containers, which are kept.
    pub fn open(data_dir: &Path, used: &BTreeSet<PathBuf>) -> Result<Self, ImageError> {
        let images = data_dir.join("images");
        let layers = data_dir.join("layers");
        discard(&images.join("tmp"));
        for directory in [
            &images.join("blobs/sha256"),
            &images.join("manifests"),
            &images.join("recipes"),
            &images.join("tmp"),
            &layers,
        ] {
            fs::create_dir_all(directory).map_err(|error| {
                ImageError::io(&format!("failed to create {}", directory.display()), error)
            })?;
        }

        let index = read_json(&images.join("index.json"))
            .map_err(|error| ImageError::io("failed to read the index of images", error))?
            .unwrap_or_default();
        let store = Self {
            images,
            layers,
            index: Mutex::new(index),
            change_lock: Arc::default(),
            pins: Arc::default(),
            counter: AtomicU64::new(0),
        };

        store
            .sweep(used)
            .map_err(|error| ImageError::io("failed to clean up images", error))?;
        Ok(store)
    }

    /// Returns the free disk space in bytes, or `u64::MAX` if it is unknown.
    pub fn free_bytes(&self) -> u64 {
        rustix::fs::statvfs(&self.layers).map_or(u64::MAX, |space| {
            space.f_bavail.saturating_mul(space.f_frsize)
        })
    }

    /// Reports whether the store has the layer with this diff ID, in which case an archive need not include it.
    pub fn has_layer(&self, diff_id: &str) -> bool {
        let layer = diff_id.trim_start_matches("sha256:");
        is_digest(diff_id) && self.layers.join(layer).exists() && self.size_path(layer).exists()
    }

    /// Creates a temporary file on the store's disk.
    pub fn temp_file(&self) -> Result<TempFile, ImageError> {
        let name = format!("incoming-{}", self.counter.fetch_add(1, Ordering::Relaxed));
        let path = self.images.join("tmp").join(name);
        TempFile::create(path.clone())
            .map_err(|error| ImageError::io(&format!("failed to create {}", path.display()), error))
    }

    /// Stores the images of an archive. Returns their references, or identifiers for images without any.
    pub fn load(&self, input: TempFile) -> Result<Vec<String>, ImageError> {
        self.load_with_blobs(input, &BTreeMap::new(), None)
    }

    /// Like [`Self::load`], for an archive whose `blobs` are in separate files, keyed by their path in the archive.
    /// `source` is the image's name at the registry that it was pulled from, as `NAME@DIGEST`.
    pub(crate) fn load_with_blobs(
        &self,
        input: TempFile,
        blobs: &BTreeMap<String, Arc<TempFile>>,
        source: Option<&str>,
    ) -> Result<Vec<String>, ImageError> {
        let _guard = self.change_lock.blocking_lock();

        let decompressed = self.decompress_archive(&input)?;
        let plain = decompressed.as_ref().unwrap_or(&input);
        (&plain.file).rewind().map_err(ImageError::archive)?;

        let file = plain.file.try_clone().map_err(ImageError::archive)?;
        let archive = ImageArchive::open(file)?.with_blobs(blobs);
        self.store_atomically(&archive, &archive.images()?, source)
    }

    /// Returns a decompressed copy of an archive, or `None` if it is not compressed.
    fn decompress_archive(&self, input: &TempFile) -> Result<Option<TempFile>, ImageError> {
        let mut file = &input.file;
        file.rewind().map_err(ImageError::archive)?;
        let (format, decoder) = decompress(file).map_err(ImageError::archive)?;
        if format == Format::Plain {
            return Ok(None);
        }

        let plain = self.temp_file()?;
        let bytes = io::copy(&mut decoder.take(ARCHIVE_BYTES_MAX + 1), &mut &plain.file)
            .map_err(ImageError::archive)?;
        if bytes > ARCHIVE_BYTES_MAX {
            return Err(ImageError::Invalid(format!(
                "archive exceeds {ARCHIVE_BYTES_MAX} bytes"
            )));
        }
        Ok(Some(plain))
    }

    /// Stores all of the images or none. Their layers are in the archive or in the store. The caller holds the change
    /// lock.
    fn store_atomically(
        &self,
        archive: &ImageArchive,
        images: &[ArchivedImage],
        source: Option<&str>,
    ) -> Result<Vec<String>, ImageError> {
        let mut new_layers = Vec::new();
        let stored = self.store_all(archive, images, source, &mut new_layers);
        if stored.is_err() {
            // No image references these layers, and none can while the caller holds the lock.
            for layer in new_layers {
                tracing::debug!(layer, "removing a layer of an image that failed to load");
                self.discard_layer(&layer);
            }
        }
        stored
    }

    /// Stores images. Adds the layers that did not exist before to `new_layers`.
    fn store_all(
        &self,
        archive: &ImageArchive,
        images: &[ArchivedImage],
        source: Option<&str>,
        new_layers: &mut Vec<String>,
    ) -> Result<Vec<String>, ImageError> {
        let mut index = self.index().clone();
        let mut references = Vec::new();
        for image in images {
            references.extend(self.store(archive, image, source, &mut index, new_layers)?);
        }

        // One flush covers all layers. The index must not reference layers that a power loss could still remove.
        File::open(&self.layers)
            .and_then(|directory| Ok(rustix::fs::syncfs(directory)?))
            .map_err(|error| ImageError::io("failed to write the image to disk", error))?;
        self.replace_index(index)?;
        Ok(references)
    }

    /// Stores the layers and configuration of one image, and adds it to `index`. Returns its tags, or else its ID.
    fn store(
        &self,
        archive: &ImageArchive,
        image: &ArchivedImage,
        source: Option<&str>,
        index: &mut Index,
        new_layers: &mut Vec<String>,
    ) -> Result<Vec<String>, ImageError> {
        let config: Config = serde_json::from_slice(&image.config).map_err(|error| {
            ImageError::Invalid(format!("failed to parse the image configuration: {error}"))
        })?;
        let diff_ids = layer_names(&config, image)?;
        let names = tags(image)?;

        let mut bytes = 0;
        for (diff_id, member) in diff_ids.iter().zip(&image.layers) {
            bytes += self.store_layer(archive, member, diff_id, new_layers)?;
        }

        let id = format!("sha256:{}", hex::encode(Sha256::digest(&image.config)));
        write_blob(&self.config_path(&id), &image.config).map_err(|error| {
            ImageError::io("failed to store the configuration of the image", error)
        })?;

        // A tag moves from any image that had it before.
        for record in index.images.values_mut() {
            record
                .references
                .retain(|reference| !names.contains(reference));
        }

        let record = index.images.entry(id.clone()).or_insert_with(|| Record {
            references: BTreeSet::new(),
            manifests: BTreeSet::new(),
            layers: diff_ids.iter().map(|id| (*id).to_owned()).collect(),
            bytes,
            created: config
                .created
                .as_deref()
                .and_then(WallTime::parse)
                .unwrap_or_default(),
            sources: BTreeSet::new(),
            usage: Usage::default(),
        });
        record.set_source(source);
        record.references.extend(names.iter().cloned());
        record.manifests.extend(image.digests.iter().cloned());

        Ok(if names.is_empty() { vec![id] } else { names })
    }

    /// Unpacks a layer if it or its tar-split data does not exist yet. Returns the size of its archive in bytes.
    fn store_layer(
        &self,
        archive: &ImageArchive,
        member: &str,
        diff_id: &str,
        new_layers: &mut Vec<String>,
    ) -> Result<u64, ImageError> {
        let mut stored_bytes: Option<u64> = read_json(&self.size_path(diff_id))
            .map_err(|error| ImageError::io("failed to read a layer", error))?;
        if !self.layers.join(diff_id).exists() {
            stored_bytes = None;
        }
        if let Some(bytes) = stored_bytes
            && (self.tar_split_path(diff_id).exists() || archive.layer(member).is_err())
        {
            return Ok(bytes);
        }

        let partial = self.layers.join(format!(
            "partial-{}",
            self.counter.fetch_add(1, Ordering::Relaxed)
        ));
        let tar_split = self.temp_file()?;
        fs::create_dir(&partial).map_err(layer_error)?;

        let layer = archive.layer(member)?;
        let result =
            unpack(layer, &partial, &tar_split.file, LAYER_BYTES_MAX).and_then(|unpacked| {
                if unpacked.diff_id != diff_id {
                    return Err(ImageError::Invalid(format!(
                        "layer {member} does not match its digest {diff_id}"
                    )));
                }

                let installed = match stored_bytes {
                    Some(_) => self.install_tar_split(diff_id, &tar_split),
                    None => self.install_layer(&unpacked, &partial, &tar_split, new_layers),
                };
                installed.map_err(layer_error)?;
                Ok(unpacked.bytes)
            });
        discard(&partial);

        match (result, stored_bytes) {
            // A layer works without its tar-split data.
            (Err(error), Some(bytes)) => {
                tracing::debug!(layer = diff_id, %error, "failed to add tar-split data; keeping the layer without it");
                Ok(bytes)
            }
            (result, _) => result,
        }
    }

    /// Adds the tar-split data of an existing layer. Its files are left alone, because containers may be using them.
    fn install_tar_split(&self, layer: &str, tar_split: &TempFile) -> io::Result<()> {
        // The index may already reference this layer.
        tar_split.file.sync_all()?;
        fs::rename(&tar_split.path, self.tar_split_path(layer))
    }

    /// Moves a layer that was unpacked in `partial` into place, and adds it to `new_layers`.
    fn install_layer(
        &self,
        unpacked: &Unpacked,
        partial: &Path,
        tar_split: &TempFile,
        new_layers: &mut Vec<String>,
    ) -> io::Result<()> {
        let layer = &unpacked.diff_id;
        fs::rename(&tar_split.path, self.tar_split_path(layer))?;
        write_json(&self.size_path(layer), &unpacked.bytes)?;

        let directory = self.layers.join(layer);
        remove_tree(&directory)?;
        new_layers.push(layer.clone());
        fs::rename(partial, directory)
    }

    /// Reports whether [`ImageStore::find`] would find an image.
    pub fn has(&self, image: &str) -> bool {
        self.index().find(image).is_some()
    }

    /// Finds an image by reference, identifier or an identifier prefix.
    pub fn find(&self, image: &str) -> Result<Image, ImageError> {
        let (id, layers) = {
            let index = self.index();
            let id = index
                .find(image)
                .ok_or_else(|| ImageError::Missing(image.to_owned()))?;
            (id.clone(), index.images[&id].layers.clone())
        };

        let config = read_json(&self.config_path(&id))
            .map_err(|error| {
                ImageError::io("failed to read the configuration of the image", error)
            })?
            .ok_or_else(|| ImageError::Missing(image.to_owned()))?;

        Ok(Image {
            id,
            config,
            layers: layers.iter().map(|layer| self.layers.join(layer)).collect(),
        })
    }

    pub fn list(&self) -> Vec<ImageInfo> {
        self.index()
            .images
            .iter()
            .map(|(id, record)| record.info(id))
            .collect()
    }

    /// Returns all details of an image, which is looked up as by [`ImageStore::find`].
    pub fn details(&self, image: &str) -> Result<ImageDetails, ImageError> {
        let (info, layers) = {
            let index = self.index();
            let id = index
                .find(image)
                .ok_or_else(|| ImageError::Missing(image.to_owned()))?;
            (
                index.images[&id].info(&id),
                index.images[&id].layers.clone(),
            )
        };

        self.read_details(info, &layers)
            .map_err(|error| ImageError::io("failed to read the image", error))
    }

    fn read_details(&self, info: ImageInfo, layer_names: &[String]) -> io::Result<ImageDetails> {
        let config = fs::read_to_string(self.config_path(&info.id))?;

        let mut layers = Vec::new();
        for layer in layer_names {
            let bytes = read_json(&self.size_path(layer))?.unwrap_or_default();
            layers.push((format!("sha256:{layer}"), bytes));
        }

        Ok(ImageDetails {
            info,
            config,
            layers,
        })
    }

    fn config_path(&self, id: &str) -> PathBuf {
        self.images
            .join("blobs/sha256")
            .join(id.trim_start_matches("sha256:"))
    }

    fn size_path(&self, layer: &str) -> PathBuf {
        self.layers.join(format!("{layer}.size"))
    }

    fn tar_split_path(&self, layer: &str) -> PathBuf {
        self.images.join("recipes").join(layer)
    }

    fn index(&self) -> MutexGuard<'_, Index> {
        self.index.lock()
    }

    fn replace_index(&self, index: Index) -> Result<(), ImageError> {
        write_json_durably(&self.images.join("index.json"), &index)
            .map_err(|error| ImageError::io("failed to write the index of images", error))?;
        *self.index() = index;
        Ok(())
    }
}

impl Record {
    /// Records the registry that the image was pulled from, or `None` if it was loaded from an archive. A loaded image
    /// no longer counts as pulled, because its registry may be gone.
    fn set_source(&mut self, source: Option<&str>) {
        match source {
            Some(source) => {
                self.sources.insert(source.to_owned());
                self.usage.is_pulled = true;
            }
            None => {
                self.sources = BTreeSet::new();
                self.usage = Usage::default();
            }
        }
    }

    fn info(&self, id: &str) -> ImageInfo {
        ImageInfo {
            id: id.to_owned(),
            tags: self.references.iter().cloned().collect(),
            digests: self.sources.iter().cloned().collect(),
            size: self.bytes,
            created: self.created,
        }
    }
}

impl Index {
    /// Returns the ID of the image with this reference, ID or unique ID prefix.
    fn find(&self, image: &str) -> Option<String> {
        self.find_by_reference(image)
            .or_else(|| self.find_by_id_prefix(image))
            .cloned()
    }

    fn find_by_reference(&self, image: &str) -> Option<&String> {
        let reference = Reference::parse(image)?;
        let name = reference.tagged();

        let (id, _) = self
            .images
            .iter()
            .find(|(_, record)| match (&reference.digest, &name) {
                (Some(digest), _) => record.manifests.contains(digest),
                (None, Some(name)) => record.references.contains(name),
                (None, None) => false,
            })?;
        Some(id)
    }

    fn find_by_id_prefix(&self, image: &str) -> Option<&String> {
        /// Minimum length of an identifier prefix. Docker accepts fewer digits, but those could also be the name of an
        /// image.
        const PREFIX_DIGITS_MIN: usize = 12;

        let digits = image.trim_prefix("sha256:");
        if digits.len() < PREFIX_DIGITS_MIN || !digits.bytes().all(|byte| byte.is_ascii_hexdigit())
        {
            return None;
        }

        let mut matching = self
            .images
            .keys()
            .filter(|id| id.trim_start_matches("sha256:").starts_with(digits));
        match (matching.next(), matching.next()) {
            (Some(id), None) => Some(id),
            _ => None,
        }
    }
}

/// Returns the diff IDs of an image without their prefix. Fails if one is malformed, or if the archive has a different
/// number of layers.
fn layer_names<'a>(config: &'a Config, image: &ArchivedImage) -> Result<Vec<&'a str>, ImageError> {
    let mut names = Vec::new();
    for diff_id in config.diff_ids() {
        // Unlike `is_digest`, this refuses uppercase digits.
        match diff_id.strip_prefix("sha256:") {
            Some(digits) if digits.len() == 64 && is_lowercase_hex(digits) => names.push(digits),
            _ => {
                return Err(ImageError::Invalid(
                    "the image has a layer digest that is not SHA-256".to_owned(),
                ));
            }
        }
    }

    let named = names.len();
    let present = image.layers.len();
    if named != present || named > LAYERS_MAX {
        return Err(ImageError::Invalid(format!(
            "the image configuration lists {named} layers, the archive has {present} (at most {LAYERS_MAX})"
        )));
    }
    Ok(names)
}

fn is_lowercase_hex(text: &str) -> bool {
    text.bytes()
        .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// Returns the normalized tags of an image. Fails if one of its references is invalid.
fn tags(image: &ArchivedImage) -> Result<Vec<String>, ImageError> {
    let mut tags = Vec::new();
    for text in &image.references {
        let Some(reference) = Reference::parse(text) else {
            return Err(ImageError::Invalid(format!(
                "the archive has an invalid reference: {:?}",
                image.references
            )));
        };
        tags.extend(reference.tagged());
    }
    Ok(tags)
}

fn layer_error(error: io::Error) -> ImageError {
    ImageError::io("failed to store a layer", error)
}

fn write_blob(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let partial = path.with_extension("partial");
    fs::write(&partial, bytes)?;
    fs::rename(partial, path)
}

#[cfg(test)]
mod tests;
