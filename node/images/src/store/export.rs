//! Exports images and layers as archives, for `docker save` and pushes. Sources: OCI image specification 1.1, "Image
//! Layout"; Docker image specification 1.3, which adds `manifest.json`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};

use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use shoal_protocol::image::Reference;

use super::{ChangeGuard, ImageStore, Index, LayerPin};
use crate::archive::tar_split::assemble;
use crate::error::ImageError;
use crate::info::ImageDetails;
use crate::manifest::{INDEX_TYPE, MANIFEST_TYPE};

/// Size of a block of an archive in bytes.
const BLOCK_BYTES: usize = 512;

/// An image whose layers are pinned until it is dropped.
pub struct ExportedImage {
    pub details: ImageDetails,
    /// The tags that were requested.
    pub tags: Vec<String>,
    _layers: Vec<LayerPin>,
}

impl ImageStore {
    /// Pins a layer; `None` if the store lacks it or its tar-split data.
    pub fn pin_exportable(&self, diff_id: &str) -> Option<LayerPin> {
        let pin = self.pin(diff_id)?;
        let tar_split = self.tar_split_path(diff_id.trim_start_matches("sha256:"));
        tar_split.exists().then_some(pin)
    }

    /// Writes the archive of a layer that the caller has pinned.
    pub fn write_layer(&self, diff_id: &str, out: impl Write) -> io::Result<()> {
        let layer = diff_id.trim_start_matches("sha256:");
        assemble(
            File::open(self.tar_split_path(layer))?,
            &self.layers.join(layer),
            diff_id,
            out,
        )
    }

    /// Resolves names to images, and pins their layers. As in Docker, a name without a tag means all tags of its
    /// repository.
    pub fn export(&self, names: &[String]) -> Result<Vec<ExportedImage>, ImageError> {
        let mut wanted: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for name in names {
            for (id, tag) in self.resolve_name(name)? {
                let tags = wanted.entry(id).or_default();
                if let Some(tag) = tag
                    && !tags.contains(&tag)
                {
                    tags.push(tag);
                }
            }
        }

        wanted
            .into_iter()
            .map(|(id, tags)| self.export_image(&id, tags))
            .collect()
    }

    fn export_image(&self, id: &str, tags: Vec<String>) -> Result<ExportedImage, ImageError> {
        let details = self.details(id)?;

        let mut pins = Vec::new();
        for (layer, _) in &details.layers {
            let Some(pin) = self.pin_exportable(layer) else {
                let name = tags.first().map_or(id, String::as_str);
                return Err(ImageError::InUse(format!(
                    "the image {name} was stored by an earlier version of shoal; pull or load it again first"
                )));
            };
            pins.push(pin);
        }

        Ok(ExportedImage {
            details,
            tags,
            _layers: pins,
        })
    }

    /// Returns the identifier and the matching tag of each image that a name matches.
    fn resolve_name(&self, name: &str) -> Result<Vec<(String, Option<String>)>, ImageError> {
        let index = self.index();
        let found = matching_tags(&index, name);
        if !found.is_empty() {
            return Ok(found);
        }

        let id = index
            .find(name)
            .ok_or_else(|| ImageError::Missing(name.to_owned()))?;
        Ok(vec![(id, None)])
    }

    /// Writes images as `docker save` does.
    pub fn write_archive(&self, images: &[ExportedImage], mut out: impl Write) -> io::Result<()> {
        let documents = layout_documents(images);
        let layers: BTreeMap<_, _> = images
            .iter()
            .flat_map(|image| image.details.layers.iter().cloned())
            .collect();

        for (digest, bytes) in layers {
            write_member(&mut out, &blob_path(&digest), bytes, |out| {
                self.write_layer(&digest, out)
            })?;
        }

        // These come last, so that a truncated archive has no image.
        for (path, text) in documents {
            write_member(&mut out, &path, text.len() as u64, |out| {
                out.write_all(text.as_bytes())
            })?;
        }

        out.write_all(&[0; 2 * BLOCK_BYTES])
    }

    /// Records the name under which an image was pushed to a registry, as `NAME@DIGEST`.
    pub fn record_push(&self, id: &str, source: &str, _: &ChangeGuard) -> Result<(), ImageError> {
        let mut index = self.index().clone();
        let Some(record) = index.images.get_mut(id) else {
            return Ok(());
        };

        if let Some((_, digest)) = source.split_once('@') {
            record.manifests.insert(digest.to_owned());
        }
        record.sources.insert(source.to_owned());
        self.replace_index(index)
    }
}

/// Returns the tags that a name without a digest matches, each with the ID of its image.
fn matching_tags(index: &Index, name: &str) -> Vec<(String, Option<String>)> {
    let reference = match Reference::parse(name) {
        Some(reference) if !name.contains('@') => reference,
        _ => return Vec::new(),
    };
    let Some(wanted) = reference.tagged() else {
        return Vec::new();
    };
    let has_no_tag = reference.clone().with_default_tag() != reference;

    let mut found = Vec::new();
    for (id, record) in &index.images {
        for tag in &record.references {
            if *tag == wanted || (has_no_tag && repository(tag) == repository(&wanted)) {
                found.push((id.clone(), Some(tag.clone())));
            }
        }
    }
    found
}

fn repository(tag: &str) -> Option<&str> {
    tag.rsplit_once(':').map(|(repository, _)| repository)
}

/// Returns all files of an archive of these images except the layers, by path.
fn layout_documents(images: &[ExportedImage]) -> BTreeMap<String, String> {
    let mut documents = BTreeMap::new();
    let mut oci_entries = Vec::new();
    let mut docker_entries = Vec::new();

    for ExportedImage { details, tags, .. } in images {
        let manifest = make_manifest(details);
        let digest = format!("sha256:{}", hex::encode(Sha256::digest(&manifest)));
        let entry = descriptor(MANIFEST_TYPE, &digest, manifest.len() as u64);
        if tags.is_empty() {
            oci_entries.push(entry);
        } else {
            oci_entries.extend(tags.iter().filter_map(|tag| annotate(entry.clone(), tag)));
        }

        let config_path = blob_path(&details.info.id);
        let layer_paths: Vec<String> = details
            .layers
            .iter()
            .map(|(digest, _)| blob_path(digest))
            .collect();
        let repo_tags = if tags.is_empty() { None } else { Some(tags) };
        docker_entries
            .push(json!({"Config": config_path, "RepoTags": repo_tags, "Layers": layer_paths}));

        documents.insert(config_path, details.config.clone());
        documents.insert(blob_path(&digest), manifest);
    }

    let index = json!({"schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": oci_entries});
    for (path, document) in [
        ("index.json", index),
        ("manifest.json", docker_entries.into()),
        ("oci-layout", json!({"imageLayoutVersion": "1.0.0"})),
    ] {
        documents.insert(path.to_owned(), document.to_string());
    }
    documents
}

/// Returns a manifest that references an image's configuration and its uncompressed layers.
pub(super) fn make_manifest(details: &ImageDetails) -> String {
    let ImageDetails {
        info,
        config,
        layers,
    } = details;
    let layers: Vec<Value> = layers
        .iter()
        .map(|(digest, size)| descriptor("application/vnd.oci.image.layer.v1.tar", digest, *size))
        .collect();

    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": MANIFEST_TYPE,
        "config": descriptor("application/vnd.oci.image.config.v1+json", &info.id, config.len() as u64),
        "layers": layers,
    });
    manifest.to_string()
}

fn descriptor(media_type: &str, digest: &str, size: u64) -> Value {
    json!({"mediaType": media_type, "digest": digest, "size": size})
}

/// Annotates an index entry with a name, for containerd and for OCI tools.
fn annotate(mut entry: Value, tag: &str) -> Option<Value> {
    let reference = Reference::parse(tag)?;
    let full = format!(
        "{}/{}:{}",
        reference.registry(),
        reference.repository(),
        reference.version()
    );

    entry["annotations"] = json!({
        "io.containerd.image.name": full,
        "org.opencontainers.image.ref.name": reference.version(),
    });
    Some(entry)
}

fn blob_path(digest: &str) -> String {
    format!("blobs/{}", digest.replacen(':', "/", 1))
}

/// Writes a file of an archive, whose content `write` writes.
fn write_member<W: Write>(
    out: &mut W,
    path: &str,
    bytes: u64,
    write: impl FnOnce(&mut W) -> io::Result<()>,
) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_path(path)?;
    header.set_size(bytes);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_cksum();

    out.write_all(header.as_bytes())?;
    write(out)?;
    let padding = bytes.next_multiple_of(BLOCK_BYTES as u64) - bytes;
    out.write_all(&[0; BLOCK_BYTES][..padding as usize])
}
