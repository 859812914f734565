//! Orders services that write to the same data one after the other, and reports those that are no longer in the file.
//!
//! Only the client knows which services a file lists together, and so may share their data. For all others it stops the
//! former writer first, and sets the label by which nodes keep the two apart from then on.

use std::collections::BTreeSet;

use shoal_protocol::record::SlotName;
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::spec::data::{DataMount, Storage, Takeover, replaced};
use shoal_protocol::spec::image_volumes::DATA_OF;
use shoal_release::conflicts::{self, Deployed, is_stopped, overlap};
use shoal_release::{Change, Step};

use crate::cluster::Cluster;
use crate::draft::{Action, Draft};
use crate::error::{PlanError, ServiceError};
use crate::translation::renames;
#[cfg(test)]
mod tests;

/// Returns the names that stay in a deployed service's label of replaced services: those that still exist, and that the
/// file does not allow to share its data.
pub(crate) fn still_replaced(
    spec: &ServiceSpec,
    listed: &[ServiceSpec],
    cluster: &Cluster,
) -> BTreeSet<String> {
    let mut names = match cluster.spec(&spec.name) {
        Some(running) => replaced(&running.labels),
        None => BTreeSet::new(),
    };
    names.retain(|name| {
        let shares = listed
            .iter()
            .any(|other| other.name == *name && overlap(spec, other));
        cluster.spec(name).is_some() && !shares
    });

    names.extend(replaced(&spec.labels));
    names
}

/// Plans the handovers of data, ports and routes. `departed` are the services that are no longer in the file and are not
/// pruned. Fails if a service would be an unrequested second writer.
pub(crate) fn order(
    draft: &mut Draft,
    departed: &[&ServiceSpec],
    cluster: &Cluster,
) -> Result<(), PlanError> {
    let services = cluster.services.iter();
    let deployed = Deployed {
        services: services
            .map(|(name, service)| (name.as_str(), (&*service.id, &service.spec)))
            .collect(),
    };
    let mut pruned = std::mem::take(&mut draft.pruned);

    let mut errors = Vec::new();
    edit_steps(draft, |steps| {
        deployed.find_handovers(steps, &mut pruned);
        for position in 0..steps.len() {
            for former in departed {
                errors.extend(follow_departed(steps, position, former, &deployed).err());
            }
        }
    });
    draft.pruned = pruned;
    inherit_hostnames(draft, cluster);
    PlanError::ensure_none(errors)
}

/// Plans to stop a deployed service before a step, unless it has no tasks by then.
pub(crate) fn stop_first(draft: &mut Draft, position: usize, former: &ServiceSpec) {
    edit_steps(draft, |steps| {
        conflicts::stop_first(steps, position, former)
    });
}

/// Lets the rules of a release change the specs, the kinds of write and the handovers of a plan's steps.
fn edit_steps(draft: &mut Draft, edit: impl FnOnce(&mut [Step])) {
    let mut steps = Vec::new();
    for step in &draft.services {
        steps.push(Step {
            spec: step.spec.clone(),
            change: step.action.into(),
            handover: step.handover.clone(),
            ..Step::default()
        });
    }

    edit(&mut steps);
    for (step, edited) in draft.services.iter_mut().zip(steps) {
        step.spec = edited.spec;
        step.handover = edited.handover;
        if edited.change == Change::Update {
            step.action = Action::Update;
        }
    }
}

/// Handles data that passes to a step from a service which is no longer in the file.
fn follow_departed(
    steps: &mut [Step],
    position: usize,
    former: &ServiceSpec,
    deployed: &Deployed<'_>,
) -> Result<(), PlanError> {
    let step = &mut steps[position];
    if !step.change.has_new_spec() {
        return Ok(());
    }

    let claim = deployed.claim(&step.spec);
    let mut mounts = claim.mounts.iter();
    match mounts.find_map(|mount| Some((step.spec.takeover(former, mount)?, mount))) {
        // Inheriting the volumes of a former name is always a handover, whatever the mounts say.
        _ if deployed.inherits(&claim, former) => {}
        None => return Ok(()),
        Some((Takeover::Unrequested, mount)) if !is_stopped(former) => {
            let error = ServiceError::SecondWriter {
                former: former.name.clone(),
                storage: mount.storage.clone(),
            };
            return Err(PlanError::service(&step.spec.name, error));
        }
        Some((Takeover::Renamed | Takeover::Unrequested, _)) => {}
    }

    deployed.exclude(step, former);
    conflicts::stop_first(steps, position, former);
    Ok(())
}

/// Warns about each service that is no longer in the file but is not pruned, saying what happens to it and its data.
pub(crate) fn name_departed(draft: &mut Draft, departed: &[&ServiceSpec], cluster: &Cluster) {
    for spec in departed {
        let mut steps = draft.services.iter();
        let state = match steps.find(|step| step.handover.stops.contains(&spec.name)) {
            Some(step) => format!("is stopped before {} starts", step.spec.name),
            None if is_stopped(spec) => "is stopped".to_owned(),
            None => "keeps running".to_owned(),
        };
        let data = match abandoned_data(draft, spec, cluster) {
            Some(places) => format!(", with its data in {places}"),
            None => String::new(),
        };
        draft.warnings.push(format!(
            "{} has left the file and {state}{data}; deploy with --prune to remove it",
            spec.name
        ));
    }
}

/// Warns about the data that removed services leave behind.
pub(crate) fn name_abandoned_data(draft: &mut Draft, cluster: &Cluster) {
    let replaced = draft
        .services
        .iter()
        .flat_map(|step| &step.handover.replaces);
    let pruned = draft.pruned.iter().map(|removal| &removal.name);
    let removed = pruned.chain(replaced.map(|removal| &removal.name));

    let mut warnings = Vec::new();
    for spec in removed.filter_map(|name| cluster.spec(name)) {
        if let Some(places) = abandoned_data(draft, spec, cluster) {
            warnings.push(format!(
                "{} is removed; its data stays in {places}",
                spec.name
            ));
        }
    }
    draft.warnings.extend(warnings);
}

/// Gives a new service the host name of the one whose data it takes over. Programs such as RabbitMQ find theirs by it.
fn inherit_hostnames(draft: &mut Draft, cluster: &Cluster) {
    for step in &mut draft.services {
        if step.action != Action::Create || !has_own_data(&step.spec) {
            continue;
        }

        let mut stopped = step
            .handover
            .stops
            .iter()
            .filter_map(|name| cluster.spec(name));
        let former =
            stopped.find(|former| overlap(&step.spec, former) || step.renamed_from == former.name);
        if let Some(former) = former {
            let hostname = match &former.task_template.container_spec.hostname {
                hostname if hostname.is_empty() => former.stable_hostname(SlotName::Replica(1)),
                hostname => hostname.clone(),
            };
            step.spec.task_template.container_spec.hostname = hostname;
        }
    }
}

/// Lets a service with data keep the host name that it is deployed with, unless its file has another.
pub(crate) fn keep_hostname(spec: &mut ServiceSpec, running: &ServiceSpec) {
    if has_own_data(spec) {
        let deployed = &running.task_template.container_spec.hostname;
        spec.task_template
            .container_spec
            .hostname
            .clone_from(deployed);
    }
}

/// Returns true for a single replica that keeps data, and whose file does not name its host.
fn has_own_data(spec: &ServiceSpec) -> bool {
    let has_data = spec.data_mounts().next().is_some() || spec.labels.contains_key(DATA_OF);
    has_data
        && spec.tasks_at_once().is_some_and(|tasks| tasks <= 1)
        && spec.task_template.container_spec.hostname.is_empty()
}

/// Lists the storage of a service that no service of the plan mounts. For a renamed service, the daemon does that.
fn abandoned_data(draft: &Draft, spec: &ServiceSpec, cluster: &Cluster) -> Option<String> {
    if draft
        .services
        .iter()
        .any(|step| step.renamed_from == spec.name)
    {
        return None;
    }

    let mut places = Vec::new();
    for volume in cluster.volumes_mounted_by(&spec.name) {
        let mount = DataMount::of_volume(&volume.name, "");
        let is_mounted = draft.services.iter().any(|step| {
            let is_still_mounted =
                step.action == Action::Keep && volume.mounted_by.contains(&step.spec.name);
            is_still_mounted
                || step.spec.writes_to(&mount)
                || inherits_image_volume(&step.spec, &mount, cluster)
        });
        if !is_mounted {
            places.push(format!("{} on node {}", mount.storage, volume.hostname));
        }
    }

    for mount in spec.data_mounts() {
        let is_mounted = draft
            .services
            .iter()
            .any(|step| step.spec.writes_to(&mount));
        if matches!(mount.storage, Storage::HostPath(_)) && !is_mounted {
            places.push(mount.storage.to_string());
        }
    }
    (!places.is_empty()).then(|| places.join(", "))
}

fn inherits_image_volume(spec: &ServiceSpec, mount: &DataMount, cluster: &Cluster) -> bool {
    let owner = renames::owner(spec, cluster);
    let name = mount.storage.name();
    let mut mounts = spec.task_template.container_spec.mounts.iter();
    owner.has(name) && mounts.all(|mount| owner.volume(&mount.target) != name)
}
