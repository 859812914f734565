//! Exports images and layers as archives, for `docker save` and pushes. Sources: OCI image specification 1.1, "Image
//! Layout"; Docker image specification 1.3, which adds `manifest.json`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};

use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use shoal_protocol::image::Reference;

use super::{ChangeGuard, ImageStore, LayerPin};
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
        self.pin(diff_id).filter(|_| {
            self.tar_split_path(diff_id.trim_start_matches("sha256:"))
                .exists()
        })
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

    /// Resolves names to images, and pins their layers. As with Docker, a name without a tag means all tags of its
    /// repository.
    pub fn export(&self, names: &[String]) -> Result<Vec<ExportedImage>, ImageError> {
        let mut wanted: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for name in names {
            for (id, tag) in self.resolve_name(name)? {
                let tags = wanted.entry(id).or_default();
                tags.extend(tag.filter(|tag| !tags.contains(tag)));
            }
        }
        let export = |(id, tags): (String, Vec<String>)| {
            let details = self.details(&id)?;
            let layer_pins = details
                .layers
                .iter()
                .map(|(layer, _)| self.pin_exportable(layer))
                .collect::<Option<_>>();
            let name = tags.first().unwrap_or(&id);
            let text = format!(
                "an earlier version of shoal has stored the image {name}: pull or load it again first"
            );
            Ok(ExportedImage {
                _layers: layer_pins.ok_or(ImageError::InUse(text))?,
                details,
                tags,
            })
        };
        wanted.into_iter().map(export).collect()
    }

    /// Returns the identifier and the matching tag of each image that a name matches.
    fn resolve_name(&self, name: &str) -> Result<Vec<(String, Option<String>)>, ImageError> {
        let index = self.index();
        let reference = Reference::parse(name);
        let tagged = reference.as_ref().and_then(Reference::tagged);
        let is_bare =
            reference.is_some_and(|reference| reference.clone().with_default_tag() != reference);
        let repository = |tag: &str| {
            tag.rsplit_once(':')
                .map(|(repository, _)| repository.to_owned())
        };
        let is_match = |tag: &str| {
            tagged.as_deref().is_some_and(|wanted_tag| {
                wanted_tag == tag || is_bare && repository(wanted_tag) == repository(tag)
            })
        };
        let tags = index
            .images
            .iter()
            .flat_map(|(id, record)| record.references.iter().map(move |tag| (id, tag)));
        let found: Vec<_> = tags
            .filter(|(_, tag)| is_match(tag))
            .map(|(id, tag)| (id.clone(), Some(tag.clone())))
            .collect();
        if found.is_empty() || name.contains('@') {
            return Ok(vec![(
                index
                    .find(name)
                    .ok_or_else(|| ImageError::Missing(name.to_owned()))?,
                None,
            )]);
        }
        Ok(found)
    }

    /// Writes images as `docker save` does.
    pub fn write_archive(&self, images: &[ExportedImage], mut out: impl Write) -> io::Result<()> {
        let mut documents = BTreeMap::new();
        let mut listed = Vec::new();
        let mut indexed = Vec::new();
        for ExportedImage { details, tags, .. } in images {
            let ImageDetails {
                info,
                config,
                layers,
            } = details;
            let manifest = make_manifest(details);
            let digest = format!("sha256:{}", hex::encode(Sha256::digest(&manifest)));
            let entry = descriptor(MANIFEST_TYPE, &digest, manifest.len() as u64);
            indexed.extend(tags.is_empty().then(|| entry.clone()));
            indexed.extend(tags.iter().filter_map(|tag| annotate(entry.clone(), tag)));
            let paths: Vec<String> = layers.iter().map(|(digest, _)| blob_path(digest)).collect();
            let tags = Some(tags).filter(|tags| !tags.is_empty());
            listed.push(json!({"Config": blob_path(&info.id), "RepoTags": tags, "Layers": paths}));
            documents.extend([
                (blob_path(&info.id), config.clone()),
                (blob_path(&digest), manifest),
            ]);
        }
        let index = json!({"schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": indexed});
        let top = [
            ("index.json", index),
            ("manifest.json", listed.into()),
            ("oci-layout", json!({"imageLayoutVersion": "1.0.0"})),
        ];
        documents.extend(top.map(|(path, document)| (path.to_owned(), document.to_string())));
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

    /// Records the name under which a registry has an image now, as `NAME@DIGEST`.
    pub fn record_push(&self, id: &str, source: &str, _: &ChangeGuard) -> Result<(), ImageError> {
        let mut index = self.index().clone();
        let Some(record) = index.images.get_mut(id) else {
            return Ok(());
        };
        record
            .manifests
            .extend(source.split_once('@').map(|(_, digest)| digest.to_owned()));
        record.sources.insert(source.to_owned());
        self.replace_index(index)
    }
}

/// Returns a manifest that names an image's configuration and its uncompressed layers.
pub(super) fn make_manifest(details: &ImageDetails) -> String {
    let ImageDetails {
        info,
        config,
        layers,
    } = details;
    let layer = |(digest, size): &(String, u64)| {
        descriptor("application/vnd.oci.image.layer.v1.tar", digest, *size)
    };
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": MANIFEST_TYPE,
        "config": descriptor("application/vnd.oci.image.config.v1+json", &info.id, config.len() as u64),
        "layers": layers.iter().map(layer).collect::<Vec<_>>(),
    });
    manifest.to_string()
}

fn descriptor(media_type: &str, digest: &str, size: u64) -> Value {
    json!({"mediaType": media_type, "digest": digest, "size": size})
}

/// Annotates an index entry with a name, for containerd and for tools of the OCI.
fn annotate(mut entry: Value, tag: &str) -> Option<Value> {
    let reference = Reference::parse(tag)?;
    let full = format!(
        "{}/{}:{}",
        reference.registry(),
        reference.repository(),
        reference.version()
    );
    entry["annotations"] = json!({"io.containerd.image.name": full, "org.opencontainers.image.ref.name": reference.version()});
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
