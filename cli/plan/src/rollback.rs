//! Plans a rollback: the steps from the state of the cluster to earlier specs in the record of a stack.

use shoal_protocol::docker_api::Service;
use shoal_protocol::http::access::keep_access;
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::value::UpdateState;
use shoal_release::{Member, OnFailure, Purpose, Removal};

use crate::cluster::Cluster;
use crate::cluster::belongs;
use crate::draft::{Action, Draft, ServiceStep};
use crate::error::PlanError;
use crate::history;
use crate::{checks, diff, handover, versions, volumes};

/// Returns what a rollback restores, with its commit if that is known. `to` names a revision or a commit. Without it, the last
/// deployment is undone.
pub fn target(
    stack: &str,
    to: Option<&str>,
    cluster: &Cluster,
) -> Result<(Vec<Member>, Option<String>), PlanError> {
    match to {
        Some(name) => history::revision(cluster, stack, name),
        None => Ok((history::last_deployment(cluster, stack)?, None)),
    }
}

/// Returns the draft that restores the [`target`]: the last change first, but stateful services before all others.
pub fn draft(stack: &str, to: Option<&str>, cluster: &Cluster) -> Result<Draft, PlanError> {
    let (members, commit) = target(stack, to, cluster)?;
    let mut draft = Draft {
        stack: stack.to_owned(),
        commit,
        purpose: Purpose::Rollback,
        ..Draft::default()
    };
    for member in members.into_iter().rev() {
        undo(member, cluster, &mut draft);
    }
    find_members(&mut draft, cluster);
    order_by_data(&mut draft, cluster);
    handover::order(&mut draft, &[], cluster)?;

    // A rollback that hands data, ports or routes back is not undone.
    if draft.services.iter().any(|step| !step.handover.is_empty()) {
        draft.members.clear();
    }
    checks::check(&draft, cluster)?;
    volumes::warn(&mut draft, cluster);
    handover::name_abandoned_data(&mut draft, cluster);
    Ok(draft)
}

/// Finds what returns if the rollback fails, and what the next one has to restore if this one does not succeed.
fn find_members(draft: &mut Draft, cluster: &Cluster) {
    let mut changed = Vec::new();
    for step in draft
        .services
        .iter()
        .filter(|step| step.action != Action::Keep)
    {
        changed.push(Member {
            name: step.spec.name.clone(),
            previous: cluster.spec(&step.spec.name).cloned(),
            // A stateful service returns too: the version that it returns to has last served on its data.
            on_failure: match OnFailure::by_default(&step.spec) {
                OnFailure::ReturnIfStateless | OnFailure::Stateful => OnFailure::Return,
                other => other,
            },
        });
    }
    // What a running release has written is no version to return to.
    if cluster.record.running.is_none() {
        draft.members.clone_from(&changed);
    }

    for member in &mut changed {
        member.on_failure = member
            .previous
            .as_ref()
            .map_or(OnFailure::ReturnIfStateless, OnFailure::by_default);
    }
    let pruned = draft
        .pruned
        .iter()
        .filter_map(|removal| cluster.services.get(&removal.name));
    changed.extend(pruned.map(|service| history::before_removal(service, cluster)));
    if !changed.is_empty() {
        draft.rollback = Some(history::merge(&cluster.record.rollback, changed, cluster));
    }
}

/// Lets stateless services wait for the stateful ones, which may get an earlier password back. A record does not say
/// which services depend on which.
fn order_by_data(draft: &mut Draft, cluster: &Cluster) {
    let specs = cluster.services.values().map(|service| &service.spec);
    let is_stateless = |step: &ServiceStep| !step.spec.has_own_data(specs.clone());
    draft.services.sort_by_cached_key(is_stateless);

    let mut stateful = Vec::new();
    for step in draft
        .services
        .iter_mut()
        .filter(|step| step.action != Action::Keep)
    {
        if is_stateless(step) {
            step.needs.clone_from(&stateful);
        } else {
            stateful.push(step.spec.name.clone());
        }
    }
}

/// Plans to return one service to its previous state.
fn undo(member: Member, cluster: &Cluster, draft: &mut Draft) {
    let name = member.name;
    let running = cluster.services.get(&name);
    let Some(mut spec) = member.previous else {
        if let Some(created) = running
            && belongs(&created.spec.labels, &draft.stack)
        {
            draft.pruned.push(Removal {
                name,
                id: created.id.clone(),
            });
        }
        return;
    };
    if member.on_failure == OnFailure::RanOnce {
        draft.warnings.push(format!(
            "{name} is not run again, and what it did to your data is not undone"
        ));
        return;
    }

    if running.is_some_and(|running| keep_access(&mut spec, &running.spec)) {
        draft.warnings.push(format!(
            "the routes of {name} keep their present users and addresses; to change those, deploy"
        ));
    }

    let chosen = versions::successors(&spec, cluster);
    for ((kind, old), current) in &chosen {
        draft.warnings.push(format!(
            "{name} gets {} {current}, as {old} is no longer stored",
            kind.name()
        ));
    }
    versions::resolve(&mut spec, &chosen, cluster);
    draft.services.push(service_step(spec, running));
}

fn service_step(mut spec: ServiceSpec, running: Option<&Service>) -> ServiceStep {
    // The same tasks would leave an earlier rollback paused.
    if let Some(running) = running
        && running.update_state() == Some(UpdateState::RollbackPaused)
    {
        spec.task_template.force_update = running.spec.task_template.force_update.wrapping_add(1);
    }

    let changes = running
        .map(|running| differences(&running.spec, &spec))
        .unwrap_or_default();
    let previous = running.map(|running| {
        let mut previous = running.previous_spec.clone()?;
        keep_access(&mut previous, &running.spec);
        Some(previous)
    });
    let action = match &previous {
        None => Action::Create,
        Some(_) if changes.is_empty() => Action::Keep,
        // The daemon's own rollback follows the service's rollback policy, but can only restore its previous spec.
        Some(Some(previous)) if differences(previous, &spec).is_empty() => Action::Rollback,
        Some(_) => Action::Update,
    };

    ServiceStep {
        spec,
        action,
        changes,
        ..ServiceStep::default()
    }
}

/// Returns the changes between two specs, including that of the image behind an unchanged tag.
fn differences(from: &ServiceSpec, to: &ServiceSpec) -> Vec<diff::Change> {
    let mut changes = diff::changes(from, to);
    let [from, to] = [from, to].map(|spec| &spec.task_template.container_spec);
    if from.image == to.image && from.resolved_images != to.resolved_images {
        changes.push(diff::Change::Other(format!(
            "{} is the earlier image again",
            to.image
        )));
    }
    changes
}
