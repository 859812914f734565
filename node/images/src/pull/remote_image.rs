//! Reads the documents of an image from a registry or a peer, and writes them as an archive.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;

use bytes::Bytes;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use shoal_protocol::image::Reference;

use super::PullError;
use crate::manifest::{self, Manifest};
use crate::registry::{Descriptor, Document, RegistryError, Repository};
use crate::store::{ARCHIVE_BYTES_MAX, Config};

/// Upper bound on the depth of nested indexes; deeper images are refused. The store has the same limit.
const INDEX_DEPTH_MAX: usize = 3;

/// Where the indexes, the manifest and the configuration of an image come from.
pub(super) enum Documents<'a, 'r> {
    Registry(&'a mut Repository<'r>),
    /// The documents that a peer sent, keyed by digests that this node computed.
    Sent(BTreeMap<String, Bytes>),
}

impl Documents<'_, '_> {
    pub(super) fn sent(documents: Vec<String>) -> Self {
        let by_digest = documents
            .into_iter()
            .map(|text| (digest_of(text.as_bytes()), Bytes::from(text)));
        Self::Sent(by_digest.collect())
    }

    fn invalid(&self, reason: String) -> RegistryError {
        let registry = match self {
            Self::Registry(repository) => repository.registry(),
            Self::Sent(_) => "a peer",
        };
        RegistryError::Invalid {
            registry: registry.to_owned(),
            reason,
        }
    }

    async fn manifest(
        &mut self,
        version: &str,
    ) -> Result<(Descriptor, Document, Bytes), RegistryError> {
        let bytes = match self {
            Self::Registry(repository) => return repository.manifest(version).await,
            Self::Sent(sent) => sent.get(version).cloned(),
        };
        let bytes = bytes.ok_or_else(|| self.invalid(format!("it did not send {version}")))?;

        let (document, media_type) =
            manifest::parse(&bytes, "").map_err(|error| self.invalid(error.to_string()))?;
        let descriptor = Descriptor {
            media_type,
            digest: version.to_owned(),
            size: bytes.len() as u64,
            platform: None,
        };
        Ok((descriptor, document, bytes))
    }

    /// Checks that this node can unpack an image, and that its size is within the limit.
    fn check_manifest(&self, manifest: &Manifest) -> Result<(), RegistryError> {
        manifest
            .check()
            .map_err(|error| self.invalid(error.to_string()))?;

        let bytes = manifest
            .layers
            .iter()
            .fold(0u64, |sum, layer| sum.saturating_add(layer.size));
        if bytes > ARCHIVE_BYTES_MAX {
            return Err(self.invalid(format!(
                "the image of {bytes} bytes exceeds {ARCHIVE_BYTES_MAX} bytes"
            )));
        }
        Ok(())
    }

    async fn config(&mut self, config: &Descriptor) -> Result<Bytes, RegistryError> {
        let bytes = match self {
            Self::Registry(repository) => return repository.document(config).await,
            Self::Sent(sent) => sent.get(&config.digest).cloned(),
        };
        bytes.ok_or_else(|| self.invalid(format!("it did not send {}", config.digest)))
    }
}

pub(super) fn digest_of(bytes: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(bytes)))
}

/// An image without its layers.
pub(super) struct RemoteImage {
    pub(super) manifest_digest: String,
    /// The document that was requested: an index, or the manifest.
    pub(super) root: Descriptor,
    /// The digest of its configuration.
    pub(super) id: String,
    pub(super) layers: Vec<Descriptor>,
    pub(super) diff_ids: Vec<String>,
    /// All its documents, by digest.
    pub(super) documents: BTreeMap<String, Bytes>,
}

impl RemoteImage {
    /// Fetches the manifest and the configuration of the image for this machine. `version` is a tag or a digest.
    pub(super) async fn fetch(
        mut source: Documents<'_, '_>,
        version: &str,
    ) -> Result<Self, PullError> {
        let (root, mut document, bytes) = source.manifest(version).await?;
        let mut documents = BTreeMap::from([(root.digest.clone(), bytes)]);
        let mut manifest_digest = root.digest.clone();

        let mut indexes = 0;
        let manifest = loop {
            let index = match document {
                Document::Manifest(manifest) => break manifest,
                Document::Index(_) if indexes == INDEX_DEPTH_MAX => {
                    let reason =
                        format!("image index is nested deeper than {INDEX_DEPTH_MAX} levels");
                    return Err(source.invalid(reason).into());
                }
                Document::Index(index) => index,
            };
            indexes += 1;

            let entry = index.for_this_platform().ok_or_else(|| {
                let architecture = manifest::platform_architecture();
                RegistryError::Missing(format!(
                    "no matching manifest for linux/{architecture} in the manifest list entries"
                ))
            })?;
            let (descriptor, inner, bytes) = source.manifest(&entry.digest).await?;
            documents.insert(descriptor.digest.clone(), bytes);
            (manifest_digest, document) = (descriptor.digest, inner);
        };
        source.check_manifest(&manifest)?;

        let config = source.config(&manifest.config).await?;
        let parsed: Config = serde_json::from_slice(&config).map_err(|error| {
            source.invalid(format!("failed to parse the image configuration: {error}"))
        })?;
        documents.insert(manifest.config.digest.clone(), config);

        let diff_ids = parsed.diff_ids().to_vec();
        if diff_ids.len() != manifest.layers.len() {
            let named = diff_ids.len();
            let present = manifest.layers.len();
            let reason = format!(
                "the image configuration lists {named} layers, but its manifest has {present}"
            );
            return Err(source.invalid(reason).into());
        }

        Ok(Self {
            manifest_digest,
            root,
            id: manifest.config.digest,
            layers: manifest.layers,
            diff_ids,
            documents,
        })
    }

    /// Writes an archive of the documents, which tags the image if there is a `tag`. Source: OCI image
    /// specification 1.1, "Image Layout".
    pub(super) fn write_layout(&self, tag: Option<&Reference>, file: &File) -> io::Result<()> {
        let mut entry = json!(self.root);
        if let Some(tag) = tag {
            entry["annotations"] = json!({"io.containerd.image.name": tag.to_string()});
        }
        let index: Value = json!({"schemaVersion": 2, "manifests": [entry]});

        let mut archive = tar::Builder::new(file);
        for (digest, bytes) in &self.documents {
            append(&mut archive, &blob_path(digest), bytes)?;
        }
        append(&mut archive, "index.json", index.to_string().as_bytes())?;
        archive.finish()
    }
}

fn append(archive: &mut tar::Builder<&File>, path: &str, content: &[u8]) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_size(content.len() as u64);
    header.set_mode(0o600);
    archive.append_data(&mut header, path, content)
}

/// Returns the path of a blob in an image layout.
pub(super) fn blob_path(digest: &str) -> String {
    format!("blobs/sha256/{}", digest.trim_start_matches("sha256:"))
}
