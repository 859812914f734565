//! Garbage collection of the engine's images, by the rules in [`shoal_control::storage::images`].
//!
//! The engine also serves other programs, so only shoal's own images are candidates: those that this node brought into
//! the engine by a pull, and those that a deployment has built. An image with any other tag is somebody else's.

use std::collections::BTreeMap;
use std::io;

use bollard::errors::Error;
use bollard::query_parameters::{ListContainersOptionsBuilder, RemoveImageOptionsBuilder};
use serde::{Deserialize, Serialize};
use shoal_control::storage::images::{
    DiskSpace, GcPolicy, Usage, Wanted, digest_of, mark_needed, next_to_remove,
};
use shoal_fs::{read_json, swap_json_durably};
use shoal_protocol::credentials::registry_auth::RegistryAuth;
use shoal_protocol::image::{Reference, is_built};

use super::{DockerDriver, failed, image, status};
use crate::clock::wall_now;
use crate::disk_space;
use crate::driver::{Driver, DriverError, ImageInfo, PullProgress};

/// The file in the data directory with [`OwnImages`].
const FILE: &str = "engine-images.json";
/// Stands in for the disk of an engine on another machine, whose images only expire.
const UNKNOWN_DISK: DiskSpace = DiskSpace {
    device: 0,
    free: 1,
    total: 1,
};

/// The images that shoal has pulled or built, by ID.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct OwnImages {
    usage: BTreeMap<String, Usage>,
    /// The tags that a pull gave each image.
    pulled: BTreeMap<String, Vec<String>>,
}

impl OwnImages {
    /// Returns the record for the images that the engine has now.
    fn among(&self, images: &[ImageInfo]) -> Self {
        let mut own = Self::default();
        for ImageInfo { id, tags, .. } in images {
            let pulled = self
                .pulled
                .get(id)
                .filter(|pulled| tags.iter().all(|tag| pulled.contains(tag)));
            let usage = Usage {
                is_pulled: pulled.is_some(),
                is_built: !tags.is_empty() && tags.iter().all(|tag| is_built(tag)),
                ..self.usage.get(id).cloned().unwrap_or_default()
            };

            own.pulled
                .extend(pulled.map(|tags| (id.clone(), tags.clone())));
            if usage.is_pulled || usage.is_built {
                own.usage.insert(id.clone(), usage);
            }
        }
        own
    }
}

impl DockerDriver {
    /// Pulls an image, and records it as shoal's own unless the engine already had it under another name.
    pub(super) async fn pull_and_record(
        &self,
        name: &str,
        auth: Option<&RegistryAuth>,
        arrived: &PullProgress,
    ) -> Result<(), DriverError> {
        let before = self.images().await?;
        image::pull(
            &self.long_timeout,
            name,
            auth,
            &self.config.hostname,
            arrived,
        )
        .await?;

        if let Some(new) = find(&self.images().await?, name)
            && before.iter().all(|old| old.id != new.id)
        {
            let _lock = self.image_lock.lock().await;
            let mut own = self.own_images();
            own.pulled.insert(new.id.clone(), new.tags.clone());
            self.store_own_images(&own);
        }
        Ok(())
    }

    /// Removes unused images one at a time, until the policy selects no more.
    pub(super) async fn collect_garbage(
        &self,
        wanted: &Wanted,
        policy: GcPolicy,
    ) -> Result<(), DriverError> {
        let _lock = self.image_lock.lock().await;
        let directory = self.image_directory().await?;
        let images = self.images().await?;
        let wanted = wanted.resolve(
            |name| Some(find(&images, name)?.id.clone()),
            self.images_of_containers().await?,
        );

        let mut own = self.own_images().among(&images);
        let before = own.clone();
        mark_needed(&mut own.usage, &wanted, wall_now());
        if own != before {
            self.store_own_images(&own);
        }

        loop {
            let space = disk_space::measure(&directory).unwrap_or(UNKNOWN_DISK);
            let next = next_to_remove(&own.usage, &wanted, space, &policy, wall_now());
            let Some((image, reason)) =
                next.and_then(|(id, reason)| Some((find(&images, &id)?, reason)))
            else {
                return Ok(());
            };

            own.usage.remove(&image.id);
            match self.remove_names(image).await {
                Ok(()) => {
                    disk_space::log_removal(image.tags.first().unwrap_or(&image.id), reason);
                    own.pulled.remove(&image.id);
                    self.store_own_images(&own);
                }
                Err(error) => {
                    tracing::debug!(image = image.id, %error, "the engine keeps an unused image")
                }
            }
        }
    }

    /// Returns the IDs of the images of all containers, including those that are not shoal's.
    async fn images_of_containers(&self) -> Result<Vec<String>, DriverError> {
        let options = ListContainersOptionsBuilder::new().all(true).build();
        let containers = self
            .docker
            .list_containers(Some(options))
            .await
            .map_err(|error| failed("failed to list containers", error))?;
        Ok(containers
            .into_iter()
            .filter_map(|container| container.image_id)
            .collect())
    }

    /// Removes an image without force, so the engine refuses if a container has just begun to use it. Its untagged
    /// parents stay, as they may be a builder's cache.
    async fn remove_names(&self, image: &ImageInfo) -> Result<(), Error> {
        for name in image.tags.iter().chain([&image.id]) {
            let options = RemoveImageOptionsBuilder::new().noprune(true).build();
            match self.docker.remove_image(name, Some(options), None).await {
                Err(error) if status(&error) != Some(404) => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        Ok(())
    }

    /// Reads the record. If it is lost, the images that were pulled so far are kept.
    fn own_images(&self) -> OwnImages {
        let read: io::Result<Option<OwnImages>> = read_json(&self.config.data_dir.join(FILE));
        read.ok().flatten().unwrap_or_default()
    }

    fn store_own_images(&self, own: &OwnImages) {
        if let Err(error) = swap_json_durably(&self.config.data_dir.join(FILE), own) {
            tracing::warn!(%error, "failed to record which images shoal has pulled; some may never be removed");
        }
    }
}

/// Finds an image by its ID, by a digest, or else by its tag.
fn find<'a>(images: &'a [ImageInfo], name: &str) -> Option<&'a ImageInfo> {
    let digest = digest_of(name);
    if digest.starts_with("sha256:") {
        return images.iter().find(|image| {
            image.id == digest || image.digests.iter().any(|other| digest_of(other) == digest)
        });
    }

    let tag = Reference::parse(name)?.with_default_tag().tagged()?;
    images.iter().find(|image| image.tags.contains(&tag))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_images_without_a_foreign_tag_are_shoals_own() {
        let built = "shop_web:shoal-0123456789ab";
        let record = OwnImages {
            pulled: [("pulled".to_owned(), vec!["app:1".to_owned()])].into(),
            ..OwnImages::default()
        };

        for (id, tags, is_own) in [
            ("pulled", vec!["app:1"], true),
            ("pulled", vec![], true),
            ("pulled", vec!["app:1", "mine:1"], false),
            ("other", vec!["app:1"], false),
            ("other", vec![], false),
            ("other", vec![built], true),
            ("other", vec![built, "mine:1"], false),
        ] {
            let image = ImageInfo {
                id: id.to_owned(),
                tags: tags.iter().map(ToString::to_string).collect(),
                digests: Vec::new(),
                size: 0,
                created: wall_now(),
            };
            assert_eq!(
                record.among(&[image]).usage.contains_key(id),
                is_own,
                "{id} {tags:?}"
            );
        }
    }
}
