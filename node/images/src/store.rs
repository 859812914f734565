//! The image store: configurations and references in `images/`, unpacked layers in `layers/`.
//!
//! A layer is stored under its diff ID and unpacked once, however many images share it. It has a temporary name until
//! it is complete. The index is replaced atomically, after everything that it references is on the disk. So a crash can
//! only leave extra files, which are removed when the store is opened. `images/recipes/` has the [tar-split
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
use shoal_control::images::Usage;
use shoal_fs::{TempFile, discard, read_json, remove_tree, write_json, write_json_durably};
use shoal_protocol::WallTime;
use shoal_protocol::image::{Reference, is_digest};

use crate::archive::compression::{Format, decompress};
use crate::archive::unpack::{LAYER_BYTES_MAX, unpack};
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
/// Upper bound on the layers of an image; the kernel mounts no more.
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
    #[serde(default)] // as are the fields that earlier versions did not write
    sources: BTreeSet<String>,
    #[serde(default)]
    usage: Usage,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Index {
    /// Images by identifier, which is `sha256:` and the digest of the configuration.
    images: BTreeMap<String, Record>,
}

/// An image that a container can be made from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Image {
    /// Identifier: `sha256:` and 64 hexadecimal digits.
    pub id: String,
    /// The part of its configuration that containers use.
    pub config: Config,
    /// Directories of its layers, lowest first.
    pub layers: Vec<PathBuf>,
}

/// The images of a node. Calls block, and changes are made one at a time.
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
    /// Opens the images below a data directory and removes what a crash left. `used` are the layers of existing
    /// containers, which stay.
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

    /// Returns the number of bytes that are free on the disk; `u64::MAX` if that is unknown.
    pub fn free_bytes(&self) -> u64 {
        rustix::fs::statvfs(&self.layers).map_or(u64::MAX, |space| {
            space.f_bavail.saturating_mul(space.f_frsize)
        })
    }

    /// Returns true if there is a layer whose content has this digest. An archive need not include it then.
    pub fn has_layer(&self, diff_id: &str) -> bool {
        let digits = diff_id
            .strip_prefix("sha256:")
            .filter(|_| is_digest(diff_id));
        digits.is_some_and(|digits| {
            self.layers.join(digits).exists() && self.layers.join(format!("{digits}.size")).exists()
        })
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
        let mut unpacked = None;
        let rewind = |mut file: &File| file.rewind().map_err(ImageError::archive);
        rewind(&input.file)?;
        let (format, decoder) = decompress(&input.file).map_err(ImageError::archive)?;
        if format != Format::Plain {
            let plain = self.temp_file()?;
            let bytes = io::copy(&mut decoder.take(ARCHIVE_BYTES_MAX + 1), &mut &plain.file);
            if bytes.map_err(ImageError::archive)? > ARCHIVE_BYTES_MAX {
                return Err(ImageError::Invalid(format!(
                    "archive exceeds {ARCHIVE_BYTES_MAX} bytes"
                )));
            }
            unpacked = Some(plain);
        }
        let plain = unpacked.as_ref().unwrap_or(&input);
        rewind(&plain.file)?;
        let file = plain.file.try_clone().map_err(ImageError::archive)?;
        let archive = ImageArchive::open(file)?.with_blobs(blobs);
        self.store_atomically(&archive, &archive.images()?, source)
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
        // One flush is enough for all layers. The index must not name layers that a power loss can still remove.
        File::open(&self.layers)
            .and_then(|directory| Ok(rustix::fs::syncfs(directory)?))
            .map_err(|error| ImageError::io("failed to write the image to disk", error))?;
        self.replace_index(index)?;
        Ok(references)
    }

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
        let diff_ids: Vec<&str> = config
            .diff_ids()
            .iter()
            .map(|id| {
                id.strip_prefix("sha256:").filter(|digits| {
                    digits.len() == 64
                        && digits
                            .bytes()
                            .all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
                })
            })
            .collect::<Option<_>>()
            .ok_or_else(|| {
                ImageError::Invalid("the image has a layer digest that is not SHA-256".to_owned())
            })?;
        if diff_ids.len() != image.layers.len() || diff_ids.len() > LAYERS_MAX {
            let named = diff_ids.len();
            let present = image.layers.len();
            return Err(ImageError::Invalid(format!(
                "the image names {named} layers, the archive has {present} (at most {LAYERS_MAX})"
            )));
        }
        let parsed: Vec<Reference> = image
            .references
            .iter()
            .map(|text| Reference::parse(text))
            .collect::<Option<_>>()
            .ok_or_else(|| {
                ImageError::Invalid(format!(
                    "the archive has an invalid reference: {:?}",
                    image.references
                ))
            })?;
        let mut bytes = 0;
        for (diff_id, member) in diff_ids.iter().zip(&image.layers) {
            bytes += self.store_layer(archive, member, diff_id, new_layers)?;
        }
        let digest = hex::encode(Sha256::digest(&image.config));
        write_blob(
            &self.images.join("blobs/sha256").join(&digest),
            &image.config,
        )
        .map_err(|error| ImageError::io("failed to store the configuration of the image", error))?;

        let id = format!("sha256:{digest}");
        let names: Vec<String> = parsed.iter().filter_map(Reference::tagged).collect();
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
        let directory = self.layers.join(diff_id);
        let size = self.layers.join(format!("{diff_id}.size"));
        let stored_bytes =
            read_json(&size).map_err(|error| ImageError::io("failed to read a layer", error))?;
        let stored_bytes: Option<u64> = stored_bytes.filter(|_| directory.exists());
        if let Some(bytes) = stored_bytes
            .filter(|_| self.tar_split_path(diff_id).exists() || archive.layer(member).is_err())
        {
            return Ok(bytes);
        }
        let partial = self.layers.join(format!(
            "partial-{}",
            self.counter.fetch_add(1, Ordering::Relaxed)
        ));
        let tar_split = self.temp_file()?;
        let failed = |error: io::Error| ImageError::io("failed to store a layer", error);
        fs::create_dir(&partial).map_err(failed)?;
        let result = unpack(
            archive.layer(member)?,
            &partial,
            &tar_split.file,
            LAYER_BYTES_MAX,
        )
        .and_then(|unpacked| {
            if unpacked.diff_id != diff_id {
                return Err(ImageError::Invalid(format!(
                    "layer {member} does not match its digest {diff_id}"
                )));
            }
            // The index may name this layer already.
            stored_bytes
                .map_or(Ok(()), |_| tar_split.file.sync_all())
                .map_err(failed)?;
            fs::rename(&tar_split.path, self.tar_split_path(diff_id)).map_err(failed)?;
            // Containers may use a layer that lacked only its tar-split data.
            if stored_bytes.is_none() {
                write_json(&size, &unpacked.bytes).map_err(failed)?;
                remove_tree(&directory).map_err(failed)?;
                new_layers.push(diff_id.to_owned());
                fs::rename(&partial, &directory).map_err(failed)?;
            }
            Ok(unpacked.bytes)
        });
        discard(&partial);
        // A layer works without its tar-split data.
        result.or_else(|error| stored_bytes.ok_or(error))
    }

    /// Returns true if [`ImageStore::find`] finds an image.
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
        let digest = id.trim_start_matches("sha256:");
        let config = read_json(&self.images.join("blobs/sha256").join(digest))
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

    /// Returns all details of an image, which is found as by [`ImageStore::find`].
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
        let failed = |error| ImageError::io("failed to read the image", error);
        let config = self
            .images
            .join("blobs/sha256")
            .join(info.id.trim_start_matches("sha256:"));
        let config = fs::read_to_string(config).map_err(failed)?;
        let sized = |layer: String| {
            let bytes = read_json(&self.layers.join(format!("{layer}.size")))?.unwrap_or_default();
            Ok::<_, io::Error>((format!("sha256:{layer}"), bytes))
        };
        let layers = layers
            .into_iter()
            .map(sized)
            .collect::<Result<_, _>>()
            .map_err(failed)?;
        Ok(ImageDetails {
            info,
            config,
            layers,
        })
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
    /// Records the registry that the image was pulled from; `None` if it was loaded from an archive. A loaded image
    /// stops counting as pulled, because its registry may be gone.
    fn set_source(&mut self, source: Option<&str>) {
        match source {
            Some(source) => {
                self.sources.insert(source.to_owned());
                self.usage.is_pulled = true;
            }
            None => (self.sources, self.usage) = Default::default(),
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
    fn find(&self, image: &str) -> Option<String> {
        /// Minimum length of an identifier prefix. Docker accepts fewer digits, but those could also be the name of an
        /// image.
        const PREFIX_DIGITS_MIN: usize = 12;
        if let Some(reference) = Reference::parse(image) {
            let name = reference.tagged();
            let by_name = self
                .images
                .iter()
                .find(|(_, record)| match (&reference.digest, &name) {
                    (Some(digest), _) => record.manifests.contains(digest),
                    (None, Some(name)) => record.references.contains(name),
                    (None, None) => false,
                });
            if let Some((id, _)) = by_name {
                return Some(id.clone());
            }
        }
        let digits = image.strip_prefix("sha256:").unwrap_or(image);
        if digits.len() < PREFIX_DIGITS_MIN || !digits.bytes().all(|byte| byte.is_ascii_hexdigit())
        {
            return None;
        }
        let mut matching = self
            .images
            .keys()
            .filter(|id| id.trim_start_matches("sha256:").starts_with(digits));
        matching
            .next()
            .filter(|_| matching.next().is_none())
            .cloned()
    }
}

fn write_blob(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let partial = path.with_extension("partial");
    fs::write(&partial, bytes)?;
    fs::rename(partial, path)
}

#[cfg(test)]
mod tests;
