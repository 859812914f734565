//! Orders services that write to the same data one after the other, and reports those that are no longer in the file.
//!
//! Only the client knows which services a file lists together, and so may share their data. For all others it stops the
//! former writer first, and sets the label by which nodes keep the two apart from then on.

use std::collections::BTreeSet;

use shoal_protocol::Level;
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::spec::data::{DataMount, Storage, Takeover, replaced};

use super::error::{PlanError, ServiceError};
use super::{Action, Plan};
use crate::commands::stack::cluster::Cluster;
use crate::commands::stack::renames;

/// A constraint that no node satisfies. It stops a service that has no number of replicas.
const NOWHERE: &str = "node.id==none";

/// Returns a spec without tasks.
pub(crate) fn stopped(spec: &ServiceSpec) -> ServiceSpec {
    let mut spec = spec.clone();
    match &mut spec.mode.replicated {
        Some(mode) => mode.replicas = Some(0),
        None => spec.task_template.placement.constraints = vec![NOWHERE.to_owned()],
    }
    spec
}

fn is_stopped(spec: &ServiceSpec) -> bool {
    spec.tasks_at_once() == Some(0) || spec.task_template.placement.constraints == [NOWHERE]
}

/// Returns the names that stay in a deployed service's label of replaced services: those that still exist, and that the
/// file does not allow to share its data.
pub(super) fn still_replaced(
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

fn overlap(one: &ServiceSpec, other: &ServiceSpec) -> bool {
    one.data_mounts().any(|mount| other.writes_to(&mount))
}

/// Plans to stop the former writers of each step's data before that step. `departed` are the services that are no
/// longer in the file and are not pruned. Fails if a service would be an unrequested second writer.
pub(super) fn order(
    plan: &mut Plan,
    departed: &[&ServiceSpec],
    cluster: &Cluster,
) -> Result<(), PlanError> {
    let mut errors = Vec::new();
    for index in 0..plan.services.len() {
        if plan.services[index].action == Action::Keep {
            continue;
        }

        let claim = Claim::new(&plan.services[index].spec, cluster);
        remove_pruned_first(plan, index, &claim, cluster);
        follow_listed(plan, index, &claim, cluster);
        for former in departed {
            if let Err(error) = follow_departed(plan, index, &claim, former, cluster) {
                errors.push(error);
            }
        }
    }

    PlanError::ensure_none(errors)
}

/// The data that a step starts writing to.
struct Claim {
    spec: ServiceSpec,
    mounts: Vec<DataMount>,
    /// True if the service has had no task so far.
    is_starting: bool,
}

impl Claim {
    fn new(spec: &ServiceSpec, cluster: &Cluster) -> Self {
        let running = cluster
            .spec(&spec.name)
            .filter(|running| !is_stopped(running));
        Self {
            spec: spec.clone(),
            mounts: if is_stopped(spec) {
                Vec::new()
            } else {
                spec.new_data(running)
            },
            is_starting: running.is_none() && !is_stopped(spec),
        }
    }

    /// Returns true if the step starts writing to data of `other`, through a mount or by inheriting its volumes.
    fn takes_from(&self, other: &ServiceSpec, cluster: &Cluster) -> bool {
        self.mounts.iter().any(|mount| other.writes_to(mount)) || self.inherits(other, cluster)
    }

    /// Returns true if the service starts with the anonymous and image volumes of `other`, as after a rename.
    fn inherits(&self, other: &ServiceSpec, cluster: &Cluster) -> bool {
        self.is_starting && renames::owner(&self.spec, cluster) == renames::owner(other, cluster)
    }
}

/// Moves the removal of each pruned service whose data a step takes over from the end of the plan to before that step.
fn remove_pruned_first(plan: &mut Plan, index: usize, claim: &Claim, cluster: &Cluster) {
    let replaced = plan.pruned.extract_if(.., |removal| {
        let former = cluster.spec(&removal.name);
        former.is_some_and(|former| claim.takes_from(former, cluster))
    });
    plan.services[index].replaces.extend(replaced);
}

/// Handles data that passes from one service of the file to another.
fn follow_listed(plan: &mut Plan, index: usize, claim: &Claim, cluster: &Cluster) {
    for position in (0..plan.services.len()).filter(|position| *position != index) {
        let next = &plan.services[position].spec;
        let Some(former) = cluster.spec(&next.name) else {
            continue;
        };
        let is_shared = !is_stopped(next) && overlap(&claim.spec, next);
        if is_shared || !claim.takes_from(former, cluster) || claim.spec.may_share_with(former) {
            continue;
        }

        // The old task of an earlier step may still run, but will exit. That of a later step has to be stopped.
        exclude(plan, index, former, cluster);
        if position > index {
            stop_first(plan, index, former);
        }
    }
}

/// Handles data that passes from a service which is no longer in the file.
fn follow_departed(
    plan: &mut Plan,
    index: usize,
    claim: &Claim,
    former: &ServiceSpec,
    cluster: &Cluster,
) -> Result<(), PlanError> {
    let mut mounts = claim.mounts.iter();
    let takeover = mounts.find_map(|mount| Some((claim.spec.takeover(former, mount)?, mount)));
    match takeover {
        // Inheriting the volumes of a former name is always a handover, whatever the mounts say.
        _ if claim.inherits(former, cluster) => {}
        None => return Ok(()),
        Some((Takeover::Unrequested, mount)) if !is_stopped(former) => {
            let error = ServiceError::SecondWriter {
                former: former.name.clone(),
                storage: mount.storage.clone(),
            };
            return Err(PlanError::service(&claim.spec.name, error));
        }
        Some((Takeover::Renamed | Takeover::Unrequested, _)) => {}
    }

    exclude(plan, index, former, cluster);
    stop_first(plan, index, former);
    Ok(())
}

/// Labels the service of a step, so that it never writes while `former` does.
fn exclude(plan: &mut Plan, index: usize, former: &ServiceSpec, cluster: &Cluster) {
    if !cluster.has_level(Level::MOUNTED_DATA) {
        return;
    }

    let step = &mut plan.services[index];
    let mut names = replaced(&step.spec.labels);
    if names.insert(former.name.clone()) {
        step.spec.set_replaced(names);
        // The daemon's previous spec lacks the new label.
        step.give_up_previous_spec();
    }
}

/// Plans to stop a deployed service before a step, unless it has no tasks by then.
pub(super) fn stop_first(plan: &mut Plan, index: usize, former: &ServiceSpec) {
    let name = &former.name;
    let is_gone = plan.services[..=index].iter().any(|step| {
        step.stops.contains(name) || step.replaces.iter().any(|removal| removal.name == *name)
    });
    if is_gone || is_stopped(former) {
        return;
    }

    plan.services[index].stops.push(name.clone());
    if let Some(own) = plan
        .services
        .iter_mut()
        .find(|step| step.spec.name == *name)
    {
        // Stopping the service is an update, which overwrites the previous spec that a rollback would restore.
        own.give_up_previous_spec();
    }
}

/// Warns about each service that is no longer in the file but is not pruned, saying what happens to it and its data.
pub(super) fn name_departed(plan: &mut Plan, departed: &[&ServiceSpec], cluster: &Cluster) {
    for spec in departed {
        let mut steps = plan.services.iter();
        let state = match steps.find(|step| step.stops.contains(&spec.name)) {
            Some(step) => format!("is stopped before {} starts", step.spec.name),
            None if is_stopped(spec) => "is stopped".to_owned(),
            None => "keeps running".to_owned(),
        };
        let data = match abandoned_data(plan, spec, cluster) {
            Some(places) => format!(", with its data in {places}"),
            None => String::new(),
        };
        plan.warnings.push(format!(
            "{} has left the file and {state}{data}; deploy with --prune to remove it",
            spec.name
        ));
    }
}

/// Warns about the data that removed services leave behind.
pub(super) fn name_abandoned_data(plan: &mut Plan, cluster: &Cluster) {
    let replaced = plan.services.iter().flat_map(|step| &step.replaces);
    let removed = plan.pruned.iter().chain(replaced);

    let mut warnings = Vec::new();
    for spec in removed.filter_map(|removal| cluster.spec(&removal.name)) {
        if let Some(places) = abandoned_data(plan, spec, cluster) {
            warnings.push(format!(
                "{} is removed; its data stays in {places}",
                spec.name
            ));
        }
    }
    plan.warnings.extend(warnings);
}

/// Lists the storage of a service that no service of the plan mounts. For a renamed service, the daemon does that.
fn abandoned_data(plan: &Plan, spec: &ServiceSpec, cluster: &Cluster) -> Option<String> {
    if plan
        .services
        .iter()
        .any(|step| step.renamed_from == spec.name)
    {
        return None;
    }

    let mut places = Vec::new();
    for volume in cluster.volumes_mounted_by(&spec.name) {
        let mount = DataMount::of_volume(&volume.name, "");
        let is_mounted = plan.services.iter().any(|step| {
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
        let is_mounted = plan.services.iter().any(|step| step.spec.writes_to(&mount));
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
