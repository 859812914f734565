//! Implements [`Images`]: pull, push, save, commit and garbage collection. Files are deleted outside of the locks, so
//! that neither a pull nor a new container waits for that.

use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use futures::FutureExt;
use futures::stream::{BoxStream, StreamExt, TryStreamExt};
use shoal_control::storage::images::{GcPolicy, Wanted};
use shoal_images::archive::{TarStream, blocking_reader, decompress, stream_from_writer};
use shoal_images::registry::RegistryError;
use shoal_images::{PushError, push};
use shoal_protocol::TaskId;
use shoal_protocol::credentials::registry_auth::RegistryAuth;
use shoal_protocol::image::Reference;

use super::Storage;
use crate::clock::wall_now;
use crate::disk_space;
use crate::driver::DriverError;
use crate::driver::images::{Images, NewImage, Pull, PushStep};
use crate::embedded::container::diff;
use crate::embedded::error::failed;

/// Upper bound on the requested images that are remembered between two garbage collections. Further ones are protected
/// only by their services.
const REQUESTED_MAX: usize = 1024;

#[async_trait]
impl Images for Storage {
    async fn pull(&self, image: &str, auth: Option<&RegistryAuth>) -> Result<Pull, DriverError> {
        let to_driver_error = self.pull_errors(image);
        let (state, result) = self.puller.start(image, auth).map_err(&to_driver_error)?;
        Ok(Pull {
            state,
            result: result
                .map(move |result| result.map_err(to_driver_error))
                .boxed(),
        })
    }

    async fn tags(
        &self,
        name: &Reference,
        auth: Option<&RegistryAuth>,
    ) -> Result<Vec<Reference>, RegistryError> {
        self.puller.registries().tags(name, auth).await
    }

    async fn push(
        &self,
        image: &str,
        auth: Option<RegistryAuth>,
    ) -> Result<BoxStream<'static, Result<PushStep, DriverError>>, DriverError> {
        let registries = self.puller.registries().clone();
        let steps = push(self.images.clone(), registries, image, auth)
            .map_err(|error| self.image_error(error))?;

        let node = self.hostname.clone();
        Ok(steps.map_err(move |error| push_error(error, &node)).boxed())
    }

    async fn save(&self, images: Vec<String>) -> Result<TarStream, DriverError> {
        let exported = self
            .images
            .export(&images)
            .map_err(|error| self.image_error(error))?;
        let store = self.images.clone();
        Ok(stream_from_writer(move |out| {
            store.write_archive(&exported, out)
        }))
    }

    async fn documents(&self, digest: &str) -> Option<Vec<String>> {
        self.puller.peer_exchange().send_documents(digest).await
    }

    async fn layer(&self, diff_id: &str, to: shoal_protocol::NodeId) -> Option<TarStream> {
        self.puller.peer_exchange().send(diff_id, to).await
    }

    async fn commit(&self, task: TaskId, image: NewImage) -> Result<String, DriverError> {
        let (directory, bundle) = self.bundle(task)?;
        let base_layers = bundle.layers.clone();
        self.commit_image(image, base_layers, move |out| {
            diff::write_layer(&directory, &bundle, out)
        })
        .await
    }

    async fn import(&self, files: TarStream, image: NewImage) -> Result<String, DriverError> {
        let files = blocking_reader(files);
        self.commit_image(image, Vec::new(), |out| {
            io::copy(&mut decompress(files)?.1, out).map(drop)
        })
        .await
    }

    async fn tag(&self, image: &str, name: &str) -> Result<(), DriverError> {
        let store_guard = self.images.lock_changes().await;
        let images = Arc::clone(&self.images);
        let image = image.to_owned();
        let name = name.to_owned();
        tokio::task::spawn_blocking(move || images.tag(&image, &name, &store_guard))
            .await
            .map_err(failed("failed to tag the image"))?
            .map_err(|error| self.image_error(error))
    }

    async fn log_in(&self, auth: &RegistryAuth) -> Result<(), RegistryError> {
        self.puller.registries().log_in(auth).await
    }
}

impl Storage {
    /// Removes unused images one at a time, until the policy selects no more.
    pub(crate) async fn collect_garbage(
        &self,
        wanted: &Wanted,
        rules: GcPolicy,
    ) -> Result<(), DriverError> {
        let what = "failed to remove unused images";
        let mut wanted = wanted.clone();
        wanted.needed.append(&mut self.requested.lock());
        let wanted = Arc::new(wanted);

        loop {
            let store_guard = self.images.lock_changes().await;
            let usage_guard = self.usage_lock.lock().await;
            let usage = self.usage().map_err(failed("failed to list containers"))?;

            let images = Arc::clone(&self.images);
            let wanted = Arc::clone(&wanted);
            let space = disk_space::measure(&self.layer_directory()).map_err(failed(what))?;
            let removed = tokio::task::spawn_blocking(move || {
                images.remove_unused(&wanted, space, &usage, &rules, wall_now(), &store_guard)
            })
            .await
            .map_err(failed(what))?;
            drop(usage_guard);

            let Some(removed) = removed.map_err(|error| self.image_error(error))? else {
                return Ok(());
            };
            tokio::task::spawn_blocking(|| removed.layers.delete())
                .await
                .map_err(failed(what))?;

            disk_space::log_removal(&removed.name, removed.reason);
        }
    }

    async fn commit_image(
        &self,
        image: NewImage,
        base_layers: Vec<PathBuf>,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static,
    ) -> Result<String, DriverError> {
        let images = Arc::clone(&self.images);
        tokio::task::spawn_blocking(move || images.commit(image, &base_layers, write))
            .await
            .map_err(failed("failed to create the image"))?
            .map_err(|error| self.image_error(error).or_full(&self.data_dir))
    }

    /// Returns true if an image is present, and protects it from the next garbage collection.
    pub(crate) fn has_for_task(&self, image: &str) -> bool {
        self.mark_requested(image);
        self.images.has(image)
    }

    pub(super) fn mark_requested(&self, image: &str) {
        let mut requested = self.requested.lock();
        if requested.len() < REQUESTED_MAX {
            requested.insert(image.to_owned());
        }
    }
}

fn push_error(error: PushError, node: &str) -> DriverError {
    match error {
        PushError::Untagged => DriverError::Invalid(error.to_string()),
        PushError::Registry(error) => DriverError::Refused(error.to_string()),
        PushError::Store(error) => DriverError::from_image(error, node),
    }
}
