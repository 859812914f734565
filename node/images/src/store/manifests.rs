//! Keeps the manifests and indexes of pulled images in `images/manifests/`, so that other nodes can get an image
//! without its registry. Images that versions before 0.4 pulled have none.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::{fs, io};

use bytes::Bytes;
use shoal_fs::discard;

use super::export::make_manifest;
use super::{ImageStore, Index, write_blob};

impl ImageStore {
    /// Stores the manifests of an image that is in the store, by their digests. The image works without them, so a
    /// failure is only logged.
    pub(crate) fn keep_manifests(&self, manifests: &BTreeMap<String, Bytes>) {
        for (digest, bytes) in manifests {
            if let Err(error) = write_blob(&self.manifest_path(digest), bytes) {
                tracing::warn!(
                    %digest,
                    %error,
                    "failed to store a manifest; other nodes need the registry for its image"
                );
            }
        }
    }

    /// Returns the documents that link a digest to the layers of an image: manifests first, then the configuration. For
    /// an image's ID, there is one manifest, which is generated for the purpose.
    pub fn documents(&self, digest: &str) -> Option<Vec<String>> {
        let (id, manifests) = {
            let index = self.index();
            let (id, record) = index
                .images
                .iter()
                .find(|(id, record)| *id == digest || record.manifests.contains(digest))?;
            (id.clone(), record.manifests.clone())
        };
        let details = self.details(&id).ok()?;

        let mut documents: Vec<String> = if id == digest {
            vec![make_manifest(&details)]
        } else {
            manifests
                .iter()
                .filter_map(|digest| fs::read_to_string(self.manifest_path(digest)).ok())
                .collect()
        };
        if documents.is_empty() {
            return None;
        }

        documents.push(details.config);
        Some(documents)
    }

    /// Removes the manifests of images that are gone.
    pub(super) fn remove_unused_manifests(&self, index: &Index) -> io::Result<()> {
        for entry in fs::read_dir(self.images.join("manifests"))? {
            let entry = entry?;
            let digest = format!("sha256:{}", entry.file_name().to_string_lossy());
            let is_used = index
                .images
                .values()
                .any(|record| record.manifests.contains(&digest));
            if !is_used {
                discard(&entry.path());
            }
        }
        Ok(())
    }

    fn manifest_path(&self, digest: &str) -> PathBuf {
        self.images
            .join("manifests")
            .join(digest.trim_start_matches("sha256:"))
    }
}
