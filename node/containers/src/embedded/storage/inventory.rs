//! Implements [`Inventory`]: lists and inspects containers and images for the API.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use async_trait::async_trait;
use shoal_images::registry::{RegistryError, Resolved};
use shoal_protocol::WallTime;
use shoal_protocol::registry_auth::RegistryAuth;

use super::Storage;
use crate::driver::DriverError;
use crate::driver::inventory::{
    CheckInfo, ContainerHealth, ContainerInfo, ContainerSizes, ContainerState, ImageDetails,
    Inventory,
};
use crate::driver::volumes::tree_bytes;
use crate::embedded::bundle::{self, Bundle, BundleDir, CheckRecord, HealthRecord};
use crate::embedded::cgroup;
use crate::embedded::container::lifecycle::{RunState, read_state};
use crate::embedded::error::{blocking, failed};

#[async_trait]
impl Inventory for Storage {
    async fn containers(&self, sizes: bool) -> Result<Vec<ContainerInfo>, DriverError> {
        let containers = self.containers.clone();
        let image_bytes: BTreeMap<String, u64> = self
            .images
            .list()
            .into_iter()
            .map(|image| (image.id, image.size))
            .collect();
        let sizes = sizes.then_some(image_bytes);
        let list = move || {
            let found = bundle::list(&containers)?
                .into_iter()
                .filter_map(|(directory, bundle)| {
                    match info(&directory, bundle, sizes.as_ref()) {
                        Err(error) if error.kind() == io::ErrorKind::NotFound => None, // removed since it was listed
                        result => Some(result),
                    }
                });
            found.collect::<io::Result<Vec<_>>>()
        };
        blocking("failed to list containers", list).await
    }

    async fn image(&self, image: &str) -> Result<ImageDetails, DriverError> {
        let images = Arc::clone(&self.images);
        let image = image.to_owned();
        let details = tokio::task::spawn_blocking(move || images.details(&image)).await;
        details
            .map_err(failed("failed to read the image"))?
            .map_err(|error| self.image_error(error))
    }

    async fn image_details(&self) -> Result<Vec<ImageDetails>, DriverError> {
        let images = Arc::clone(&self.images);
        let list = move || {
            images
                .list()
                .iter()
                .map(|image| images.details(&image.id))
                .collect::<Result<_, _>>()
        };
        let details = tokio::task::spawn_blocking(list).await;
        details
            .map_err(failed("failed to read the images"))?
            .map_err(|error| self.image_error(error))
    }

    async fn resolve(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
    ) -> Result<Resolved, RegistryError> {
        self.puller.registries().resolve(image, auth).await
    }
}

/// Describes a container. `images` has the sizes of images by identifier. With it, the sizes of the container's files
/// are added up, too.
fn info(
    directory: &BundleDir,
    bundle: Bundle,
    images: Option<&BTreeMap<String, u64>>,
) -> io::Result<ContainerInfo> {
    let state = match read_state(directory)? {
        RunState::Created => ContainerState::Created,
        RunState::Running(state) => ContainerState::Running {
            pid: state.container.pid,
            started: state.started,
        },
        RunState::Exited(exit) => ContainerState::Exited {
            code: exit.code,
            error: exit.error,
            started: directory
                .state()
                .unwrap_or_default()
                .map(|state| state.started), // it may be what was damaged
            ended: exit.ended,
        },
    };
    let sizes = images.map(|images| {
        let written_bytes = tree_bytes(&directory.path("upper"))?;
        let image_bytes = images.get(&bundle.image_id).copied().unwrap_or_default();
        Ok::<_, io::Error>(ContainerSizes {
            written_bytes,
            image_bytes,
        })
    });
    let health = bundle
        .health
        .is_some()
        .then(|| directory.health())
        .transpose()?;
    Ok(ContainerInfo {
        is_paused: matches!(state, ContainerState::Running { .. })
            && cgroup::is_frozen(&bundle.cgroup),
        id: bundle.container_id,
        image_id: bundle.image_id,
        args: bundle.args,
        env: bundle.env,
        dir: bundle.dir,
        user: bundle.user,
        hostname: bundle.hostname,
        address: bundle.address,
        gateway: bundle.gateway,
        prefix: bundle.prefix,
        volumes: bundle
            .volumes
            .into_iter()
            .map(|(target, volume)| (target, volume.data()))
            .collect(),
        // A task's file is written once, when the container is created.
        created: bundle.standalone.as_ref().map_or_else(
            || modified(&directory.path("bundle.json")),
            |record| Ok(record.created),
        )?,
        standalone: bundle.standalone,
        plan: bundle.plan,
        state,
        health: health.map(health_info),
        exposed: bundle.exposed,
        sizes: sizes.transpose()?,
    })
}

fn health_info(record: HealthRecord) -> ContainerHealth {
    let check = |CheckRecord {
                     began,
                     ended,
                     code,
                     output,
                 }| CheckInfo {
        began,
        ended,
        code,
        output,
    };
    ContainerHealth {
        status: record.status,
        failures: record.failures,
        totals: record.totals,
        checks: record.log.into_iter().map(check).collect(),
    }
}

fn modified(path: &Path) -> io::Result<WallTime> {
    let since = fs::metadata(path)?
        .modified()?
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    Ok(WallTime(
        u64::try_from(since.as_nanos()).unwrap_or(u64::MAX),
    ))
}
