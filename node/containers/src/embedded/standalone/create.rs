//! Creates, renames and removes standalone containers.

use shoal_control::task::ContainerPlan;
use shoal_protocol::record::SlotName;
use shoal_protocol::spec::NodeNetwork;
use shoal_protocol::spec::mount::{Mount, MountKind};
use shoal_protocol::{ServiceId, TaskId};

use super::Container;
use super::endpoints::{SHORT_ID_LENGTH, update_routing};
use super::state_machine::Event;
use crate::clock::wall_now;
use crate::driver::DriverError;
use crate::driver::container_manager::{NewContainer, StandaloneRecord};
use crate::driver::secrets::replace_docker_socket;
use crate::driver::volumes::LABEL_ANONYMOUS;
use crate::embedded::EmbeddedDriver;
use crate::embedded::bundle::{self, Bundle, BundleDir};
use crate::embedded::container::lifecycle::{RunState, remove_container};
use crate::embedded::error::blocking;
use crate::embedded::volumes;

/// Upper bound on the standalone containers of a node, running or not.
const CONTAINERS_MAX: usize = 1024;

impl EmbeddedDriver {
    pub(super) async fn create_container(&self, new: NewContainer) -> Result<(), DriverError> {
        let hooks = self.standalone.hooks()?;

        let _admission = self.standalone.admit(&new.spec.mounts).await?;
        let _allocation_guard = self.standalone.allocation_lock.lock().await;
        if self.standalone.containers.lock().len() >= CONTAINERS_MAX {
            let text = format!(
                "this node is at its limit of {CONTAINERS_MAX} containers; run 'docker container prune'"
            );
            return Err(DriverError::Refused(text));
        }
        self.check_name(&new.name)?;

        let id = new.id.clone();
        let (mut plan, mut record) = self.build_plan(new)?;
        replace_docker_socket(hooks.socket.as_deref(), &mut plan.spec.mounts);

        let usage_guard = self.storage.usage_lock.lock().await;
        let mut bundle = Bundle {
            container_id: id,
            ..self.resolve(&plan)?
        };
        let directory = BundleDir(self.storage.containers.join(plan.task.to_string()));
        record.anonymous = name_anonymous_volumes(&mut bundle.plan.spec.mounts);
        bundle.volumes = volumes::resolve(
            &bundle.plan.spec.mounts,
            &self.config.data_dir,
            &directory.0,
        );
        update_routing(&mut bundle, &record);
        bundle.standalone = Some(record);

        let containers = self.storage.containers.clone();
        let stored = bundle.clone();
        blocking("failed to create container", move || {
            create_volumes(&stored)?;
            bundle::store(&containers, &stored)
        })
        .await
        .map_err(|error| error.or_full(&self.config.data_dir))?;
        drop(usage_guard);

        let container = Container::new(directory, bundle, &RunState::Created);
        self.standalone
            .containers
            .lock()
            .insert(plan.task, container.clone());
        self.standalone.publish();
        self.standalone.emit_event(&container, "create", &[]);
        Ok(())
    }

    fn build_plan(
        &self,
        new: NewContainer,
    ) -> Result<(ContainerPlan, StandaloneRecord), DriverError> {
        let NewContainer {
            id,
            name,
            mut spec,
            network,
            stop_grace,
            log_driver,
            limits,
            settings,
            endpoints,
        } = new;

        // The task ID is the first half of the container ID.
        let task = id
            .get(..32)
            .and_then(|digits| u128::from_str_radix(digits, 16).ok())
            .map(TaskId)
            .ok_or_else(|| DriverError::Invalid(format!("invalid container ID: {id}")))?;
        if spec.hostname.is_empty() && network != NodeNetwork::Host {
            spec.hostname = id.chars().take(SHORT_ID_LENGTH).collect();
        }

        let (attachments, endpoints) = endpoints.into_iter().unzip();
        let plan = ContainerPlan {
            task,
            service: ServiceId::default(),
            service_name: String::new(),
            slot: SlotName::Node(self.config.node),
            node: self.config.node,
            name,
            spec,
            stop_grace,
            files: Vec::new(),
            network,
            log_driver,
            limits,
            host_ports: Vec::new(),
            context: Default::default(),
            attachments,
            is_isolated: false,
            stable_hostname: None,
            cdi_devices: Vec::new(),
        };
        let record = StandaloneRecord {
            settings,
            endpoints,
            created: wall_now(),
            ..StandaloneRecord::default()
        };
        Ok((plan, record))
    }

    /// Fails if a container has this name. The message is Docker's, because Compose matches it.
    fn check_name(&self, name: &str) -> Result<(), DriverError> {
        let Some(other) = self
            .standalone
            .all()
            .iter()
            .map(|container| container.bundle())
            .find(|other| other.plan.name == name)
        else {
            return Ok(());
        };

        Err(DriverError::Refused(format!(
            "Conflict. The container name \"/{name}\" is already in use by container \"{}\". You have to remove (or \
             rename) that container to be able to reuse that name.",
            other.container_id
        )))
    }

    pub(super) async fn rename_container(
        &self,
        container: &Container,
        name: &str,
    ) -> Result<(), DriverError> {
        let _locked = container.lock().await?;
        let _guard = self.standalone.allocation_lock.lock().await;
        self.check_name(name)?;

        let before = format!("/{}", container.bundle().plan.name);
        container
            .update_bundle(|bundle, _| name.clone_into(&mut bundle.plan.name))
            .await?;

        self.standalone.publish();
        self.standalone
            .emit_event(container, "rename", &[("oldName", before)]);
        Ok(())
    }

    /// Removes a container that is not running. The caller holds its lock.
    pub(super) async fn destroy(
        &self,
        container: &Container,
        with_volumes: bool,
    ) -> Result<(), DriverError> {
        remove_container(&container.directory, &self.network, &self.pending_deletes).await?;
        self.standalone
            .containers
            .lock()
            .remove(&container.bundle().plan.task);
        self.standalone.publish();

        self.storage
            .remove_anonymous_volumes(&container.record(), with_volumes)
            .await;

        self.standalone.emit_event(container, "destroy", &[]);
        container.report(Event::Destroyed);
        container.wake_watcher.notify_one();
        Ok(())
    }
}

/// Generates names for anonymous volumes, and returns them. Such a volume outlives its container, because Compose
/// passes it on when it recreates the container.
fn name_anonymous_volumes(mounts: &mut [Mount]) -> Vec<String> {
    let mut names = Vec::new();
    for mount in mounts {
        if mount.kind != MountKind::Volume || !mount.source.is_empty() {
            continue;
        }

        mount.source = hex::encode(rand::random::<[u8; 32]>());
        let options = mount.volume_options.get_or_insert_default();
        options
            .labels
            .insert(LABEL_ANONYMOUS.to_owned(), String::new());
        names.push(mount.source.clone());
    }
    names
}

fn create_volumes(bundle: &Bundle) -> std::io::Result<()> {
    for mount in &bundle.plan.spec.mounts {
        let Some(volume) = bundle.volumes.get(&mount.target) else {
            continue;
        };
        // Existing volumes are skipped: a container holds their lock while it fills or mounts them.
        let is_missing = matches!(volume.0.join(volumes::RECORD).try_exists(), Ok(false));
        if !is_missing {
            continue;
        }

        let options = mount.volume_options.clone().unwrap_or_default();
        let driver_options = options.driver_config.map(|driver| driver.options);
        volume.provide(&options.labels, &driver_options.unwrap_or_default())?;
    }
    Ok(())
}
