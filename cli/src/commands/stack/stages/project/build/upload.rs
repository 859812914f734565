//! Uploads built images: only the layers that the manager lacks cross the client's connection, and only once.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use futures::{StreamExt, stream};
use hyper::Method;
use serde::Deserialize;
use serde_json::Value;
use shoal_protocol::docker_api::Image;
use shoal_protocol::text::units::human_size;

use super::archive::SavedImage;
use crate::client::{Client, decode, escape};
use crate::error::CliError;
use crate::output::{print, warn};

/// Upper bound on the manager's images that are searched for shared layers, the newest first.
const SEARCHED_IMAGES_MAX: usize = 256;
/// Upper bound on the images that are inspected at once.
const CONCURRENT_REQUESTS_MAX: usize = 8;

/// The built images of a deployment.
#[derive(Debug, Default)]
pub(crate) struct Images {
    uploads: Vec<Upload>,
    /// The names of all built images, including those that the manager already has.
    names: BTreeSet<String>,
}

#[derive(Debug)]
struct Upload {
    image: Arc<SavedImage>,
    names: BTreeSet<String>,
    /// Number of layers, from the lowest, that the manager has by the time of this upload.
    skipped: usize,
}

impl Images {
    /// Plans the upload of an image, unless the manager has it under all of these names.
    pub(super) async fn add(
        &mut self,
        client: &Client,
        image: SavedImage,
        names: BTreeSet<String>,
    ) -> Result<(), CliError> {
        self.names.extend(names.clone());

        let mut stored: Vec<Image> = client.get("/images/json").await?;
        if has_all(&stored, &names) {
            return Ok(());
        }

        stored.sort_by_key(|image| Reverse(image.created));
        stored.truncate(SEARCHED_IMAGES_MAX);
        let stored_layers: Vec<Vec<String>> = stream::iter(&stored)
            .map(|image| layers_of(client, &image.id))
            .buffer_unordered(CONCURRENT_REQUESTS_MAX)
            .collect()
            .await;

        // Uploads are sent in order, so the manager has the layers of the earlier ones by then.
        let uploaded_layers = self.uploads.iter().map(|earlier| &earlier.image.diff_ids);
        let skipped = stored_layers
            .iter()
            .chain(uploaded_layers)
            .map(|layers| common_prefix_len(layers, &image.diff_ids))
            .max()
            .unwrap_or(0);
        self.uploads.push(Upload {
            image: Arc::new(image),
            names,
            skipped,
        });
        Ok(())
    }

    /// Returns one line of the plan for each image.
    pub(crate) fn describe(&self) -> Vec<String> {
        self.uploads
            .iter()
            .map(|upload| format!("send image {}", upload.summary()))
            .collect()
    }

    /// Sends the images to all ready nodes. Fails unless the manager has them afterwards.
    pub(crate) async fn send(self, client: &Client) -> Result<(), CliError> {
        for mut upload in self.uploads {
            let mut refusal = upload.send(client).await?;
            // The lower layers were pruned in the meantime, or the engine's store has them with another compression.
            // If its disk was too small, the manager has removed old images by now.
            if refusal.is_some() {
                upload.skipped = 0;
                refusal = upload.send(client).await?;
            }
            if let Some(cause) = refusal {
                return Err(CliError::Failed(format!(
                    "failed to send image {}: {cause}",
                    upload.summary()
                )));
            }
        }

        // Nodes that lacked the lower layers, or that have joined since the upload, get a copy from the manager.
        for name in &self.names {
            let path = format!("/shoal/images/distribute?image={}", escape(name));
            let response = client
                .upload(Method::POST, &path, tokio::io::empty())
                .await?;
            warn(&decode::<Vec<String>>(&response)?);
        }
        Ok(())
    }
}

impl Upload {
    fn summary(&self) -> String {
        let names = Vec::from_iter(self.names.iter().map(String::as_str)).join(", ");
        let layers = self.image.diff_ids.len();
        format!("{names} ({} of {layers} layers)", layers - self.skipped)
    }

    /// Uploads the archive. Returns the nodes' errors if the manager has not stored the image.
    async fn send(&self, client: &Client) -> Result<Option<String>, CliError> {
        // Compressing may take minutes, during which the stack's lock has to be renewed.
        let (image, names, skipped) = (self.image.clone(), self.names.clone(), self.skipped);
        let archive = tokio::task::spawn_blocking(move || image.repack(&names, skipped))
            .await
            .unwrap_or_else(|panic| Err(io::Error::other(panic)))
            .map_err(pack_error)?;

        let size = human_size(archive.metadata().map_err(pack_error)?.len());
        print(&format!("Sending image {}: {size}\n", self.summary()))?;
        let body = tokio::fs::File::from_std(archive);
        let response = client
            .upload(Method::POST, "/images/load?all=1", body)
            .await?;

        let stored: Vec<Image> = client.get("/images/json").await?;
        if has_all(&stored, &self.names) {
            return Ok(None);
        }

        let errors: Vec<String> = serde_json::Deserializer::from_slice(&response)
            .into_iter::<Value>()
            .map_while(Result::ok)
            .filter_map(|message| message["error"].as_str().map(str::to_owned))
            .collect();
        Ok(Some(errors.join("; ")))
    }
}

fn pack_error(error: io::Error) -> CliError {
    CliError::Failed(format!(
        "failed to pack an image: {error}; set TMPDIR to a directory with free space"
    ))
}

fn common_prefix_len(one: &[String], other: &[String]) -> usize {
    one.iter().zip(other).take_while(|(a, b)| a == b).count()
}

fn has_all(stored: &[Image], names: &BTreeSet<String>) -> bool {
    names
        .iter()
        .all(|name| stored.iter().any(|image| image.repo_tags.contains(name)))
}

/// Returns the digests of an image's layers. There are none if the image was removed in the meantime.
async fn layers_of(client: &Client, id: &str) -> Vec<String> {
    let image: Value = client
        .get(&format!("/images/{id}/json"))
        .await
        .unwrap_or_default();
    Vec::deserialize(&image["RootFS"]["Layers"]).unwrap_or_default()
}
