//! Admits a task to the volumes and the standby copies that it mounts.

use std::collections::BTreeSet;

use shoal_containers::clock::wall_now;
use shoal_control::core::AccessError;
use shoal_control::storage::volumes::plan::{Inventory, Plan, Step};
use shoal_images::archive::{TarStream, pack, stream_from_writer};
use shoal_protocol::spec::mount::VolumeOptions;
use shoal_protocol::spec::standby::TIME_VARIABLE;
use shoal_protocol::spec::{ContainerSpec, Mount};
use shoal_protocol::{ServiceId, WallTime};
use tokio::time::{Instant, timeout_at};

use super::{Standby, journal};
use crate::error::VolumeError;
use crate::marker::copy_name;
use crate::moves::{ADMIT_TIMEOUT, Admission};

/// What a task or a backup wants to use.
#[derive(Default)]
struct Wanted {
    service: ServiceId,
    volumes: BTreeSet<String>,
    /// The subset of `volumes` that it writes to.
    written: BTreeSet<String>,
    /// The volumes whose copies it reads.
    copies: BTreeSet<String>,
}

impl Standby {
    /// Like [`crate::moves::Moves::admit`], but also waits until this node's `volumes` are the ones that their records
    /// name, and the copies that the container mounts are complete.
    ///
    /// Redirects those mounts to the hidden volumes, which do not change while the task uses them, and passes the time
    /// of the copies to the container.
    pub async fn admit_task(
        &self,
        service: ServiceId,
        volumes: BTreeSet<String>,
        container: &mut ContainerSpec,
    ) -> Result<Admission, AccessError> {
        let writable = container.mounts.iter().filter(|mount| !mount.read_only);
        let wanted = Wanted {
            service,
            volumes,
            written: writable.map(|mount| mount.source.clone()).collect(),
            copies: container.mounts.iter_mut().filter_map(redirect).collect(),
        };

        let (admission, taken) = self.admit(&wanted).await?;
        if let Some(taken) = taken {
            container
                .env
                .push(format!("{TIME_VARIABLE}={:.19}Z", taken.to_string()));
        }
        Ok(admission)
    }

    /// Returns the reason why a run of a scheduled job must fail, if it mounts a copy that is stale or damaged.
    pub async fn refuses_backup(
        &self,
        service: ServiceId,
        container: &ContainerSpec,
    ) -> Option<String> {
        let copies: Vec<&str> = container.mounts.iter().filter_map(Mount::copy_of).collect();
        if copies.is_empty() {
            return None;
        }

        let plan = self.moves.plan()?;
        // An unreadable disk is no reason to fail the job: its admission waits for the disk.
        let inventory = self.inventory().await.ok()?;
        copies
            .iter()
            .find_map(|name| plan.refuses_backup(service, name, &inventory, wall_now()))
    }

    /// Returns the copy of a volume as an archive that any tar can read. This needs no other node.
    pub async fn archive(&self, name: &str) -> Result<TarStream, VolumeError> {
        if self.moves.plan().is_none() {
            // Without a plan, no job applies a cycle that a restart has interrupted, and no job starts meanwhile.
            let _markers = self.markers.lock().await;
            self.apply_journal(name).await?;
        }

        let wanted = Wanted {
            copies: [name.to_owned()].into(),
            ..Wanted::default()
        };
        let admitted = self.admit(&wanted).await;
        let (admission, _) = admitted.map_err(|error| VolumeError::Refused(error.to_string()))?;
        if let Some(damage) = self.inventory().await?.damaged.get(name) {
            return Err(VolumeError::Refused(damaged(name, damage)));
        }

        let data = self.moves.path_of(&copy_name(name)).await?;
        let data = data.ok_or_else(|| VolumeError::Refused(missing(name)))?;
        Ok(stream_from_writer(move |out| {
            let _admission = admission;
            pack(&data, out)
        }))
    }

    /// Returns the admission, and the time of the oldest copy.
    async fn admit(&self, wanted: &Wanted) -> Result<(Admission, Option<WallTime>), AccessError> {
        let deadline = Instant::now() + ADMIT_TIMEOUT;
        let mut changes = self.moves.changed.subscribe();

        // Wait before taking the admission, which would block the very promotion or journal that this waits for.
        while let Err(error) = self.check(wanted).await {
            if matches!(error, AccessError::Refused(_)) || Instant::now() >= deadline {
                return Err(error);
            }
            let _ = timeout_at(deadline, changes.changed()).await;
        }

        let hidden = wanted.copies.iter().map(|name| copy_name(name));
        let admission = self
            .moves
            .admit(hidden.chain(wanted.volumes.clone()).collect())
            .await?;
        Ok((admission, self.check(wanted).await?))
    }

    async fn check(&self, wanted: &Wanted) -> Result<Option<WallTime>, AccessError> {
        self.moves.check_moves(&wanted.volumes)?;
        self.check_leases(&wanted.written).map_err(not_yet)?;

        let plan = self.moves.plan();
        let is_bound = plan
            .as_ref()
            .is_some_and(|plan| plan.bound.contains_key(&wanted.service));
        if !is_bound && wanted.copies.is_empty() {
            return Ok(None);
        }

        let inventory = self.inventory().await.map_err(not_yet)?;
        let mut names = wanted.volumes.union(&wanted.copies);
        if let Some(reason) = names.find_map(|name| inventory.unreadable.get(name)) {
            return Err(AccessError::NotYet(reason.clone()));
        }
        if let Some(plan) = &plan {
            check_against_plan(wanted, plan, &inventory)?;
        }

        let mut times = Vec::new();
        for name in &wanted.copies {
            times.push(self.check_copy(name, &inventory).await?);
        }
        Ok(times.into_iter().min())
    }

    /// Returns the time of a copy whose files reflect its last replication cycle.
    async fn check_copy(&self, name: &str, inventory: &Inventory) -> Result<WallTime, AccessError> {
        let data = self
            .moves
            .path_of(&copy_name(name))
            .await
            .map_err(not_yet)?;
        let (Some(data), Some(Some(copy))) = (data, inventory.copies.get(name)) else {
            return Err(AccessError::Refused(missing(name)));
        };
        if journal::is_applied(&data).map_err(not_yet)? {
            return Ok(copy.taken);
        }

        let reason = match inventory.damaged.get(name) {
            Some(damage) => damaged(name, damage),
            None => format!(
                "the copy of volume {name} is being updated, or is waiting for another reader to exit"
            ),
        };
        Err(AccessError::NotYet(reason))
    }
}

fn check_against_plan(
    wanted: &Wanted,
    plan: &Plan,
    inventory: &Inventory,
) -> Result<(), AccessError> {
    for name in &wanted.volumes {
        let identity = inventory.volumes.get(name).copied().flatten();
        if !plan.admits(wanted.service, name, identity) {
            return Err(AccessError::NotYet(format!(
                "this node does not have the current data of volume {name}"
            )));
        }
    }

    // Any step other than replication may remove the copy.
    let mut steps = plan.steps(inventory, wall_now());
    steps.retain(|step| !matches!(step, Step::Replicate(_)));
    for name in &wanted.copies {
        if steps.iter().any(|step| step.volumes().contains(&name)) {
            return Err(AccessError::Refused(missing(name)));
        }
    }
    Ok(())
}

fn not_yet(error: impl std::error::Error) -> AccessError {
    AccessError::NotYet(error.to_string())
}

fn missing(name: &str) -> String {
    format!("this node has no standby copy of volume {name}")
}

fn damaged(name: &str, damage: &str) -> String {
    format!("the copy of volume {name} is damaged: {damage}")
}

/// Redirects the mount of a copy to its hidden volume. Returns the name of the original.
fn redirect(mount: &mut Mount) -> Option<String> {
    let name = mount.copy_of()?.to_owned();
    let subpath = mount.volume_options.take().unwrap_or_default().subpath;
    mount.source = copy_name(&name);
    mount.volume_options = Some(VolumeOptions {
        no_copy: true,
        subpath,
        ..VolumeOptions::default()
    });
    Some(name)
}
