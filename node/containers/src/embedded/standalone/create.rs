//! Creates, renames and removes standalone containers.

use std::collections::BTreeMap;

use shoal_control::task::ContainerPlan;
use shoal_protocol::record::SlotName;
use shoal_protocol::spec::NodeNetwork;
use shoal_protocol::spec::mount::{Mount, MountKind};
use shoal_protocol::{ServiceId, TaskId};

use super::endpoints::{SHORT_ID, arrange};
use super::{Own, locked};
use crate::driver::DriverError;
use crate::driver::files::give_socket;
use crate::driver::keeper::{NewContainer, Standing};
use crate::driver::volumes::LABEL_ANONYMOUS;
use crate::embedded::EmbeddedDriver;
use crate::embedded::bundle::{self, Bundle, BundleDir};
use crate::embedded::clock::wall_now;
use crate::embedded::container::lifecycle::{Life, clear};
use crate::embedded::error::blocking;
use crate::embedded::volumes::{self, VolumeDir};

/// Upper bound on the standalone containers of a node, whether they run or not.
const CONTAINERS_MAX: usize = 1024;

impl EmbeddedDriver {
    pub(super) async fn make(&self, new: NewContainer) -> Result<(), DriverError> {
        let surroundings = self.kept.surroundings()?;
        if !self.config.overlay.leads_out() {
            let text = "an earlier version would remove the container: run 'shoal upgrade finish' first";
            return Err(DriverError::Refused(text.to_owned()));
        }
        let _admission = self.kept.admit(&new.spec.mounts).await?;
        let _naming = self.kept.choosing.lock().await;
        if locked(&self.kept.containers).len() >= CONTAINERS_MAX {
            let text =
                format!("this node has {CONTAINERS_MAX} containers, and may not have more: docker container prune");
            return Err(DriverError::Refused(text));
        }
        self.check_name(&new.name)?;
        let id = new.id.clone();
        let (mut plan, mut standing) = self.plan_of(new)?;
        give_socket(surroundings.socket.as_deref(), &mut plan.spec.mounts);
        let choosing = self.storage.choosing.lock().await;
        let mut bundle = Bundle { container_id: id, ..self.resolve(&plan, standing.settings.is_privileged)? };
        let directory = BundleDir(self.storage.containers.join(plan.task.to_string()));
        standing.anonymous = name_volumes(&mut bundle.plan.spec.mounts);
        bundle.volumes = volumes::resolve(&bundle.plan.spec.mounts, &self.config.data_dir, &directory.0);
        arrange(&mut bundle, &standing);
        bundle.standing = Some(standing);
        let containers = self.storage.containers.clone();
        let stored = bundle.clone();
        let store = move || provide_volumes(&stored).and_then(|()| bundle::store(&containers, &stored));
        blocking("failed to create container", store).await.map_err(|error| error.or_full(&self.config.data_dir))?;
        drop(choosing);
        let own = Own::new(directory, bundle, &Life::Created);
        locked(&self.kept.containers).insert(plan.task, own.clone());
        self.kept.publish();
        self.kept.tell_of(&own, "create", &[]);
        Ok(())
    }

    fn plan_of(&self, new: NewContainer) -> Result<(ContainerPlan, Standing), DriverError> {
        let NewContainer { id, name, mut spec, network, stop_grace, log_driver, limits, settings, endpoints } = new;
        let task = id.get(..32).and_then(|digits| u128::from_str_radix(digits, 16).ok()).map(TaskId);
        let task = task.ok_or_else(|| DriverError::Invalid(format!("{id} is no identifier of a container")))?;
        if spec.hostname.is_empty() && network != NodeNetwork::Host {
            spec.hostname = id.chars().take(SHORT_ID).collect();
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
        };
        Ok((plan, Standing { settings, endpoints, created: wall_now(), ..Standing::default() }))
    }

    /// Fails in Docker's words, which Compose looks for, if a container has this name.
    fn check_name(&self, name: &str) -> Result<(), DriverError> {
        let Some(other) = self.kept.all().iter().map(|own| own.bundle()).find(|other| other.plan.name == name) else {
            return Ok(());
        };
        Err(DriverError::Refused(format!(
            "Conflict. The container name \"/{name}\" is already in use by container \"{}\". You have to remove (or \
             rename) that container to be able to reuse that name.",
            other.container_id
        )))
    }

    pub(super) async fn give_name(&self, own: &Own, name: &str) -> Result<(), DriverError> {
        let _turn = own.turn().await?;
        let _naming = self.kept.choosing.lock().await;
        self.check_name(name)?;
        let before = format!("/{}", own.bundle().plan.name);
        own.change(|bundle, _| name.clone_into(&mut bundle.plan.name)).await?;
        self.kept.publish();
        self.kept.tell_of(own, "rename", &[("oldName", before)]);
        Ok(())
    }

    /// Removes a container that does not run. The caller has its turn.
    pub(super) async fn destroy(&self, own: &Own, with_volumes: bool) -> Result<(), DriverError> {
        clear(&own.directory, &self.network, &self.remains).await?;
        locked(&self.kept.containers).remove(&own.bundle().plan.task);
        self.kept.publish();
        self.storage.remove_anonymous(&own.standing(), with_volumes).await;
        self.kept.tell_of(own, "destroy", &[]);
        own.fate.send_modify(|fate| fate.is_removed = true);
        own.woken.notify_one();
        Ok(())
    }
}

/// Gives names to the volumes that have none, and returns them. Such a volume outlives its container, because Compose
/// hands it to the successor.
fn name_volumes(mounts: &mut [Mount]) -> Vec<String> {
    let name = |mount: &mut Mount| {
        mount.source = hex::encode(rand::random::<[u8; 32]>());
        mount.volume_options.get_or_insert_default().labels.insert(LABEL_ANONYMOUS.to_owned(), String::new());
        mount.source.clone()
    };
    mounts.iter_mut().filter(|mount| mount.kind == MountKind::Volume && mount.source.is_empty()).map(name).collect()
}

fn provide_volumes(bundle: &Bundle) -> std::io::Result<()> {
    for mount in &bundle.plan.spec.mounts {
        // One that exists may be locked for long, while a container fills or mounts it.
        let is_missing = |volume: &&VolumeDir| matches!(volume.0.join(volumes::RECORD).try_exists(), Ok(false));
        let Some(volume) = bundle.volumes.get(&mount.target).filter(is_missing) else { continue };
        let options = mount.volume_options.clone().unwrap_or_default();
        volume.provide(&options.labels, &options.driver_config.map_or_else(BTreeMap::new, |driver| driver.options))?;
    }
    Ok(())
}
