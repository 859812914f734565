//! What a plan takes over from the running release that it supersedes, and when it waits for that release instead.

use shoal_protocol::value::UpdateState;
use shoal_release::{Plan, Predecessor, Purpose, StackState, Step};

use crate::cluster::Cluster;
use crate::selection::Selection;

/// Returns the running release if a deployment of the selected services has to wait for it. That is so if the release has
/// work left on other services, which would be dropped, or if it concerns none of the named ones.
pub fn awaited_release<'a>(
    record: &'a StackState,
    selection: &Selection,
) -> Option<&'a Predecessor> {
    let running = record
        .running
        .as_ref()
        .filter(|_| !selection.named.is_empty())?;
    let has_other_work = running
        .remaining
        .iter()
        .any(|name| !selection.contains(name));
    let is_unrelated = running.services.is_disjoint(&selection.named);
    (has_other_work || is_unrelated).then_some(running)
}

/// Lets a plan judge each service that its predecessor has written and not proven, unless the plan replaces that version.
pub(crate) fn inherit(plan: &mut Plan, cluster: &Cluster) {
    let Some(predecessor) = &cluster.record.running else {
        return;
    };

    let mut added = Vec::new();
    for (name, written) in &predecessor.written {
        let Some(service) = cluster
            .services
            .get(name)
            .filter(|_| !is_replaced(plan, name))
        else {
            continue;
        };

        let is_rolled_back = matches!(
            service.update_state(),
            Some(UpdateState::RollbackStarted | UpdateState::RollbackCompleted)
        );
        match plan.step(name) {
            // The plan asks for the version to which the service has returned.
            Some(_) if is_rolled_back => continue,
            Some(_) => {}
            None if plan.purpose == Purpose::Deployment => added.push(Step {
                spec: service.spec.clone(),
                before: Some((service.version.index, service.spec.clone())),
                ..Step::default()
            }),
            None => continue,
        }
        plan.inherited.insert(name.clone(), written.clone());
    }
    plan.steps.splice(..0, added);
}

/// Returns true if a plan gives a service another version, stops it or removes it.
fn is_replaced(plan: &Plan, name: &str) -> bool {
    let mut stopped = plan.steps.iter().flat_map(|step| step.handover.stopped());
    plan.step(name)
        .is_some_and(|step| step.change.has_new_spec())
        || plan.pruned.iter().any(|removal| removal.name == name)
        || stopped.any(|other| other == name)
}
