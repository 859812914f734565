//! Pulls a task's image. If the service has pinned its tag to an image ID, only that image is accepted.

use std::time::Duration;

use async_trait::async_trait;
use shoal_containers::driver::secrets::FileError;
use shoal_containers::driver::{DriverError, PullProgress};
use shoal_control::storage::images::pins;
use shoal_control::task::DriverReport;
use shoal_protocol::TaskId;
use shoal_protocol::image::{Reference, is_built};
use shoal_protocol::spec::ContainerSpec;
use shoal_volumes::moves::TarStream;
use tokio_util::io::StreamReader;

use super::{PULL_POLL_INTERVAL, Shared, with_timeout};

/// Timeout for downloading and storing a built image, as for a pull.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_mins(30);

/// The source of the images that were built by `shoal stack deploy` or loaded, and so are in no registry.
#[async_trait]
pub trait BuiltImages: Send + Sync {
    /// Returns the image of a task as an archive, or why it is not available.
    async fn download(&self, task: TaskId, image: &str) -> Result<TarStream, String>;
}

impl Shared {
    /// Pulls the image of a task unless the node has it. Returns the name by which the driver finds it.
    pub(super) async fn ensure_image(
        &self,
        task: TaskId,
        spec: &ContainerSpec,
    ) -> Result<String, FileError> {
        if let Some(name) = self.find_pinned_image(spec).await? {
            return Ok(name);
        }

        let image = spec.image_to_pull();
        // The tag of a built image pins it, even on a node whose engine computes IDs differently.
        let is_pinned_by_id = !spec.image_ids().is_empty() && !is_built(image);
        let has_tag = self.has_tag(image).await?;

        // The pinned image was not found above, so a local image with its tag is a different one.
        if !has_tag || is_pinned_by_id {
            self.pull(task, spec, has_tag).await?;
        }
        if !is_pinned_by_id {
            return Ok(image.to_owned());
        }

        let mismatch = format!(
            "this node's image {image} differs from the service's; run 'shoal image load --all' to copy the service's \
             image to all nodes, or deploy again"
        );
        let pinned = self.find_pinned_image(spec).await?;
        Ok(pinned.ok_or(DriverError::Refused(mismatch))?)
    }

    /// Returns true if [`Shared::ensure_image`] would have nothing to pull.
    pub(super) async fn has_image(&self, spec: &ContainerSpec) -> Result<bool, DriverError> {
        let image = spec.image_to_pull();
        if !spec.image_ids().is_empty() && !is_built(image) {
            return Ok(self.find_pinned_image(spec).await?.is_some());
        }
        self.has_tag(image).await
    }

    /// Returns true if the driver has any image under this name.
    async fn has_tag(&self, image: &str) -> Result<bool, DriverError> {
        with_timeout(
            self.timeouts.start,
            "look for the image",
            self.driver.has_image(image),
        )
        .await
    }

    /// Finds the image that the service has pinned by ID. Returns its tag, or the ID if the tag now names another
    /// image.
    async fn find_pinned_image(&self, spec: &ContainerSpec) -> Result<Option<String>, DriverError> {
        let ids = spec.image_ids();
        if ids.is_empty() {
            return Ok(None);
        }

        let mut images = with_timeout(
            self.timeouts.start,
            "look for the image",
            self.driver.images(),
        )
        .await?;
        images.retain(|image| ids.contains(&image.id.as_str()));

        let tag = Reference::parse(&spec.image)
            .and_then(|reference| reference.with_default_tag().tagged());
        if tag.is_some_and(|tag| images.iter().any(|image| image.tags.contains(&tag))) {
            return Ok(Some(spec.image.clone()));
        }
        Ok(images.pop().map(|image| image.id))
    }

    async fn download_built(&self, task: TaskId, image: &str) -> Result<(), DriverError> {
        let Some(source) = &self.built_images else {
            return Err(download_error(image, "this node has none"));
        };

        // Another replica may have downloaded the image while this one waited for the lock.
        let source = source.lock().await;
        if self.driver.has_image(image).await? {
            return Ok(());
        }

        let archive = source
            .download(task, image)
            .await
            .map_err(|cause| download_error(image, &cause))?;
        self.driver
            .load_image(&mut StreamReader::new(archive))
            .await?;
        Ok(())
    }

    /// Downloads an image and reports the progress. The driver enforces the timeout. No permit is held meanwhile, so
    /// that a slow pull does not delay tasks whose images are present.
    async fn pull(
        &self,
        task: TaskId,
        spec: &ContainerSpec,
        only_from_peers: bool,
    ) -> Result<(), FileError> {
        let unwanted = self
            .lock()
            .workers
            .get(&task)
            .map(|worker| worker.unwanted.clone())
            .unwrap_or_default();

        let progress = PullProgress::default();
        let pull = async {
            tokio::select! {
                pulled = self.download(task, spec, only_from_peers, &progress) => pulled,
                never = self.report_pull_progress(task, &progress) => match never {},
            }
        };

        match unwanted.run_until_cancelled(pull).await {
            Some(result) => result,
            None => {
                let reason = "the pull was cancelled because the task is no longer wanted";
                Err(DriverError::Refused(reason.to_owned()).into())
            }
        }
    }

    /// Downloads an image. Tries other nodes first, which needs neither the registry nor credentials from a manager.
    async fn download(
        &self,
        task: TaskId,
        spec: &ContainerSpec,
        only_from_peers: bool,
        progress: &PullProgress,
    ) -> Result<(), FileError> {
        let image = spec.image_to_pull();
        let tag = is_built(image).then_some(image);
        for pin in pins(spec) {
            if self.driver.pull_from_peers(pin, tag, progress).await {
                return Ok(());
            }
        }

        if only_from_peers {
            return Ok(());
        }
        if spec.lacks_registry() {
            let download = self.download_built(task, &spec.image);
            match with_timeout(DOWNLOAD_TIMEOUT, "download the image", download).await {
                // An image that was loaded may be in a registry too.
                Err(error) if !is_built(image) => {
                    tracing::debug!(%task, image, %error, "no manager provided the image");
                }
                result => return Ok(result?),
            }
        }

        tracing::debug!(%task, image, "no peer provided the image; pulling it from the registry");
        let auth = self.files.credentials(task).await?;
        Ok(self.driver.pull(image, auth.as_ref(), progress).await?)
    }

    /// Reports progress in steps of 10%, because every report is replicated to all nodes. Never returns.
    async fn report_pull_progress(&self, task: TaskId, progress: &PullProgress) -> ! {
        let mut reported = None;
        loop {
            tokio::time::sleep(PULL_POLL_INTERVAL).await;
            let (received, total) = *progress.borrow();
            let tenths = received.saturating_mul(10).checked_div(total);
            if tenths.is_some() && tenths != reported {
                reported = tenths;
                self.report(task, DriverReport::Pulling { received, total })
                    .await;
            }
        }
    }
}

fn download_error(image: &str, cause: &str) -> DriverError {
    DriverError::Refused(format!(
        "failed to get the built image {image} from a manager: {cause}; run 'shoal stack deploy --build'"
    ))
}
