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
use shoal_protocol::credentials::registry_auth::RegistryAuth;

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
        let image_bytes = sizes.then_some(image_bytes);

        blocking("failed to list containers", move || {
            list_containers(&containers, image_bytes.as_ref())
        })
        .await
    }

    async fn image(&self, image: &str) -> Result<ImageDetails, DriverError> {
        let images = Arc::clone(&self.images);
        let image = image.to_owned();
        tokio::task::spawn_blocking(move || images.details(&image))
            .await
            .map_err(failed("failed to read the image"))?
            .map_err(|error| self.image_error(error))
    }

    async fn image_details(&self) -> Result<Vec<ImageDetails>, DriverError> {
        let images = Arc::clone(&self.images);
        tokio::task::spawn_blocking(move || {
            images
                .list()
                .iter()
                .map(|image| images.details(&image.id))
                .collect::<Result<_, _>>()
        })
        .await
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

fn list_containers(
    containers: &Path,
    image_bytes: Option<&BTreeMap<String, u64>>,
) -> io::Result<Vec<ContainerInfo>> {
    let mut found = Vec::new();
    for (directory, bundle) in bundle::list(containers)? {
        match info(&directory, bundle, image_bytes) {
            Ok(info) => found.push(info),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {} // removed since it was listed
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}

/// Describes a container. If `image_bytes`, the size of each image by ID, is given, also measures the container's
/// files.
fn info(
    directory: &BundleDir,
    bundle: Bundle,
    image_bytes: Option<&BTreeMap<String, u64>>,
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
            // `state.json` may be the file that was damaged.
            started: directory
                .state()
                .unwrap_or_default()
                .map(|state| state.started),
            ended: exit.ended,
        },
    };

    let sizes = image_bytes.map(|image_bytes| measure(directory, &bundle, image_bytes));
    let health = match bundle.health {
        Some(_) => Some(directory.health()?),
        None => None,
    };
    let is_paused =
        matches!(state, ContainerState::Running { .. }) && cgroup::is_frozen(&bundle.cgroup);
    let created = match &bundle.standalone {
        Some(record) => record.created,
        // A task's bundle is written once, when the container is created.
        None => modified(&directory.path("bundle.json"))?,
    };

    Ok(ContainerInfo {
        is_paused,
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
        created,
        standalone: bundle.standalone,
        plan: bundle.plan,
        state,
        health: health.map(health_info),
        exposed: bundle.exposed,
        sizes: sizes.transpose()?,
    })
}

fn measure(
    directory: &BundleDir,
    bundle: &Bundle,
    image_bytes: &BTreeMap<String, u64>,
) -> io::Result<ContainerSizes> {
    Ok(ContainerSizes {
        written_bytes: tree_bytes(&directory.path("upper"))?,
        image_bytes: image_bytes
            .get(&bundle.image_id)
            .copied()
            .unwrap_or_default(),
    })
}

fn health_info(record: HealthRecord) -> ContainerHealth {
    ContainerHealth {
        status: record.status,
        failures: record.failures,
        totals: record.totals,
        checks: record.log.into_iter().map(check_info).collect(),
    }
}

fn check_info(record: CheckRecord) -> CheckInfo {
    CheckInfo {
        began: record.began,
        ended: record.ended,
        code: record.code,
        output: record.output,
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
