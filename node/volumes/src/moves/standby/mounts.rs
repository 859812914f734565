//! Admits a task to the volumes and the standby copies that it mounts.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_control::core::AccessError;
use shoal_control::volumes::plan::Step;
use shoal_protocol::ServiceId;
use shoal_protocol::spec::Mount;
use shoal_protocol::spec::mount::VolumeOptions;
use tokio::time::{Instant, timeout_at};

use super::{copy_name, journal};
use crate::moves::admission::{ADMIT_TIMEOUT, Admission};
use crate::moves::{MoveError, Moves};
use shoal_containers::clock::wall_now;

impl Moves {
    /// Like [`Moves::admit`], and waits until this node's `volumes` are those that their records name, and the copies
    /// in `mounts` are whole. Points those mounts to the hidden volumes, which do not change while the task uses them.
    pub async fn admit_task(
        self: &Arc<Self>,
        service: ServiceId,
        volumes: BTreeSet<String>,
        mounts: &mut [Mount],
    ) -> Result<Admission, AccessError> {
        let copies: BTreeSet<String> = mounts.iter_mut().filter_map(redirect).collect();
        let all: BTreeSet<String> = copies
            .iter()
            .map(|name| copy_name(name))
            .chain(volumes.iter().cloned())
            .collect();
        let deadline = Instant::now() + ADMIT_TIMEOUT;
        let mut changes = self.changed.subscribe();
        // The wait comes before the admission, which would hold up the promotion or the journal that it waits for.
        loop {
            let moving = self.lock().check_moves(&volumes, self.me);
            let checked = if moving.is_ok() {
                self.check_mounts(service, &volumes, &copies).await
            } else {
                moving
            };
            match checked {
                Ok(()) => break,
                Err(AccessError::NotYet(_)) if Instant::now() < deadline => {
                    let _ = timeout_at(deadline, changes.changed()).await;
                }
                Err(error) => return Err(error),
            }
        }
        let admission = self.admit(all).await?;
        self.check_mounts(service, &volumes, &copies)
            .await
            .map(|()| admission)
    }

    async fn check_mounts(
        &self,
        service: ServiceId,
        volumes: &BTreeSet<String>,
        copies: &BTreeSet<String>,
    ) -> Result<(), AccessError> {
        let not_yet = |error: MoveError| AccessError::NotYet(error.to_string());
        // A node has its first plan before its first task.
        let Some(plan) = self
            .standby_plan()
            .filter(|plan| plan.bound.contains_key(&service) || !copies.is_empty())
        else {
            return Ok(());
        };
        let inventory = self.inventory().await.map_err(not_yet)?;
        if let Some(reason) = volumes
            .union(copies)
            .find_map(|name| inventory.unreadable.get(name))
        {
            return Err(AccessError::NotYet(reason.clone()));
        }
        let identity = |name: &String| inventory.volumes.get(name).copied().flatten();
        if let Some(name) = volumes
            .iter()
            .find(|name| !plan.admits(service, name, identity(name)))
        {
            return Err(AccessError::NotYet(format!(
                "this node does not have the current data of volume {name}"
            )));
        }
        let steps = plan.steps(&inventory, wall_now());
        for name in copies {
            let is_leaving =
                |step: &Step| !matches!(step, Step::Replicate(_)) && step.volumes().contains(&name);
            let is_whole = matches!(inventory.copies.get(name), Some(Some(_)))
                && !steps.iter().any(is_leaving);
            let Some(data) = self
                .path_of(&copy_name(name))
                .await
                .map_err(not_yet)?
                .filter(|_| is_whole)
            else {
                return Err(AccessError::Refused(format!(
                    "this node has no standby copy of volume {name}"
                )));
            };
            if !journal::is_applied(&data).map_err(|error| not_yet(error.into()))? {
                let reason = format!(
                    "the copy of volume {name} is being updated, or waits for another reader to end"
                );
                return Err(AccessError::NotYet(reason));
            }
        }
        Ok(())
    }
}

/// Points the mount of a copy to its hidden volume. Returns the name of the original.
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
