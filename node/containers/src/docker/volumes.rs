//! Named volumes of the engine. Source: Docker Engine API v1.41, "Volumes".

use std::collections::BTreeSet;

use async_trait::async_trait;
use bollard::Docker;
use bollard::models::{ContainerSummary, ContainerSummaryStateEnum, Volume, VolumeCreateRequest};
use bollard::query_parameters::{
    ListContainersOptionsBuilder, ListVolumesOptions, RemoveVolumeOptionsBuilder,
};
use shoal_control::task::ContainerPlan;
use shoal_control::task::plan::LABEL_TASK;
use shoal_protocol::WallTime;

use super::{failed, message, status};
use crate::driver::DriverError;
use crate::driver::volumes::{
    VolumeInfo, VolumeRemoval, VolumeSettings, VolumeUser, VolumeWriter, Volumes,
};
use crate::embedded::cgroup;

/// Length of the names that the engine generates for anonymous volumes.
const ANONYMOUS_NAME_CHARS: usize = 64;

pub(super) struct EngineVolumes(pub(super) Docker);

#[async_trait]
impl Volumes for EngineVolumes {
    async fn volumes(&self, sizes: bool) -> Result<Vec<VolumeInfo>, DriverError> {
        let listed = self.0.list_volumes(None::<ListVolumesOptions>).await;
        let listed = listed
            .map_err(|error| failed("failed to list volumes", error))?
            .volumes
            .unwrap_or_default();

        let mut volumes: Vec<VolumeInfo> = listed.into_iter().filter(is_named).map(info).collect();
        volumes.sort_by(|one, other| one.name.cmp(&other.name));
        if !sizes {
            return Ok(volumes);
        }

        tokio::task::spawn_blocking(move || volumes.into_iter().map(with_size).collect())
            .await
            .map_err(|error| DriverError::Failed {
                what: "failed to add up the sizes of volumes".to_owned(),
                source: error.into(),
            })
    }

    async fn create_volume(
        &self,
        name: &str,
        settings: &VolumeSettings,
    ) -> Result<VolumeInfo, DriverError> {
        let request = VolumeCreateRequest {
            name: Some(name.to_owned()),
            labels: Some(settings.labels.clone().into_iter().collect()),
            driver_opts: Some(settings.options.clone().into_iter().collect()),
            ..VolumeCreateRequest::default()
        };

        let created = self.0.create_volume(request).await;
        created.map(info).map_err(|error| match status(&error) {
            Some(400) => DriverError::Invalid(message(error)),
            Some(_) | None => failed("failed to create the volume", error),
        })
    }

    async fn remove_volume(&self, name: &str) -> Result<VolumeRemoval, DriverError> {
        let options = RemoveVolumeOptionsBuilder::new().build();
        let Err(error) = self.0.remove_volume(name, Some(options)).await else {
            return Ok(VolumeRemoval::Removed);
        };

        match status(&error) {
            Some(404) => Ok(VolumeRemoval::Missing),
            Some(409) => {
                let users = self.volume_users().await?;
                let containers = users
                    .into_iter()
                    .filter(|user| user.volumes.contains(name))
                    .map(|user| user.container);
                Ok(VolumeRemoval::InUse(containers.collect()))
            }
            Some(_) | None => Err(failed("failed to remove the volume", error)),
        }
    }

    async fn volume_users(&self) -> Result<Vec<VolumeUser>, DriverError> {
        let options = ListContainersOptionsBuilder::new().all(true).build();
        let containers = self.0.list_containers(Some(options)).await;
        let users = containers
            .map_err(|error| failed("failed to list containers", error))?
            .into_iter()
            .map(user);
        Ok(users.filter(|user| !user.volumes.is_empty()).collect())
    }

    async fn volume_writers(&self) -> Result<Vec<VolumeWriter>, DriverError> {
        let options = ListContainersOptionsBuilder::new().all(true).build();
        let containers = self.0.list_containers(Some(options)).await;

        let mut writers = Vec::new();
        for container in containers.map_err(|error| failed("failed to list containers", error))? {
            let volumes = written_volumes(&container);
            let user = user(container);
            if !user.has_ended && !volumes.is_empty() {
                writers.push(VolumeWriter {
                    task: user.task,
                    cgroup_name: user.container,
                    volumes,
                });
            }
        }
        Ok(writers)
    }

    // The engine's own pause is not used: it has no deadline, and thawing would depend on the engine.
    async fn writer_cgroups(&self, volumes: &BTreeSet<String>) -> Result<Vec<String>, DriverError> {
        let options = ListContainersOptionsBuilder::new().build();
        let containers = self
            .0
            .list_containers(Some(options))
            .await
            .map_err(|error| failed("failed to list containers", error))?;

        containers
            .into_iter()
            .filter(|container| is_writer(container, volumes))
            .filter_map(|container| container.id)
            .map(|id| find_cgroup(&id))
            .collect()
    }
}

/// Reports whether a container is running or paused, and can write to one of `volumes`.
fn is_writer(container: &ContainerSummary, volumes: &BTreeSet<String>) -> bool {
    use ContainerSummaryStateEnum::{PAUSED, RUNNING};
    matches!(container.state, Some(RUNNING | PAUSED))
        && !written_volumes(container).is_disjoint(volumes)
}

fn find_cgroup(id: &str) -> Result<String, DriverError> {
    cgroup::find_by_name(id).ok_or_else(|| {
        DriverError::Refused(format!(
            "container {id} has just exited, or shoald cannot see the engine's cgroups"
        ))
    })
}

/// Reports whether a user named the volume. Anonymous volumes are removed with their container.
fn is_named(volume: &Volume) -> bool {
    volume.name.len() != ANONYMOUS_NAME_CHARS
        || !volume.name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn info(volume: Volume) -> VolumeInfo {
    VolumeInfo {
        created: volume
            .created_at
            .and_then(|time| WallTime::parse(&time.to_string()))
            .unwrap_or(WallTime(0)),
        name: volume.name,
        settings: VolumeSettings {
            labels: volume.labels.into_iter().collect(),
            options: volume.options.into_iter().collect(),
        },
        path: volume.mountpoint.into(),
        bytes: None,
        written: None,
    }
}

/// Adds up the sizes of a volume's files, if they are on this machine.
fn with_size(volume: VolumeInfo) -> VolumeInfo {
    volume.clone().measured().unwrap_or(volume)
}

fn written_volumes(container: &ContainerSummary) -> BTreeSet<String> {
    let mounts = container.mounts.iter().flatten();
    let writable = mounts.filter(|mount| mount.rw != Some(false));
    writable.filter_map(|mount| mount.name.clone()).collect()
}

fn user(container: ContainerSummary) -> VolumeUser {
    use ContainerSummaryStateEnum::{DEAD, EXITED, REMOVING};

    let labels = container.labels.unwrap_or_default();
    let named = container
        .mounts
        .into_iter()
        .flatten()
        .filter(|mount| mount.typ.as_deref() == Some("volume"));
    let volumes: BTreeSet<String> = named.filter_map(|mount| mount.name).collect();
    let name = container
        .names
        .into_iter()
        .flatten()
        .next()
        .unwrap_or_default();

    VolumeUser {
        container: container.id.unwrap_or_default(),
        task: labels.get(LABEL_TASK).and_then(|task| task.parse().ok()),
        name: name.trim_start_matches('/').to_owned(),
        has_ended: matches!(container.state, Some(EXITED | DEAD | REMOVING)),
        volumes,
    }
}

/// Refuses a task whose volume options differ from those of the existing volume. The engine would silently ignore them.
pub(super) async fn check_options(
    docker: &Docker,
    plan: &ContainerPlan,
) -> Result<(), DriverError> {
    for mount in &plan.spec.mounts {
        if !mount.is_named_volume() || mount.needs_engine() {
            continue;
        }

        let driver = mount
            .volume_options
            .as_ref()
            .and_then(|options| options.driver_config.as_ref());
        let Some(wanted) = driver
            .map(|driver| &driver.options)
            .filter(|options| !options.is_empty())
        else {
            continue;
        };

        let present = match docker.inspect_volume(&mount.source).await {
            Ok(volume) => volume.options,
            Err(error) if status(&error) == Some(404) => continue,
            Err(error) => return Err(failed("failed to inspect a volume", error)),
        };

        let has_same_options = present.len() == wanted.len()
            && wanted
                .iter()
                .all(|(name, value)| present.get(name) == Some(value));
        if !has_same_options {
            let name = &mount.source;
            return Err(DriverError::Refused(format!(
                "volume {name} already exists with different options; give the new volume another name, or run \
                 'shoal volume rm {name}' to remove the existing one"
            )));
        }
    }
    Ok(())
}
