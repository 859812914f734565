//! Plans a rollback: the steps from the state of the cluster to the specs in a stack's rollback record.

use shoal_protocol::docker_api::Service;
use shoal_protocol::http::access::keep_access;
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::value::UpdateState;

use super::error::PlanError;
use super::{
    Action, Plan, RecordChange, Removal, ServiceStep, checks, diff, handover, versions, volumes,
};
use crate::commands::stack::belongs;
use crate::commands::stack::cluster::Cluster;
use crate::commands::stack::rollback_record::{Previous, Record};

/// Returns the plan that undoes the changes of a record, last one first, but those of stateful services before all
/// others.
pub(crate) fn plan(stack: &str, record: Record, cluster: &Cluster) -> Result<Plan, PlanError> {
    let mut plan = Plan {
        stack: stack.to_owned(),
        record: RecordChange::Consume,
        ..Plan::default()
    };
    for previous in record.services.into_iter().rev() {
        undo(previous, cluster, &mut plan);
    }

    order_by_data(&mut plan);
    handover::order(&mut plan, &[], cluster)?;

    checks::check(&plan, cluster)?;
    volumes::warn(&mut plan, cluster);
    handover::name_abandoned_data(&mut plan, cluster);
    Ok(plan)
}

/// Lets stateless services wait for the stateful ones, which may get an earlier password back. A record does not say
/// which services depend on which.
fn order_by_data(plan: &mut Plan) {
    plan.services
        .sort_by_key(|step| step.spec.suits_default_guard());

    let mut stateful = Vec::new();
    for step in plan
        .services
        .iter_mut()
        .filter(|step| step.action != Action::Keep)
    {
        if step.spec.suits_default_guard() {
            step.needs.clone_from(&stateful);
        } else {
            stateful.push(step.spec.name.clone());
        }
    }
}

/// Plans to return one service to its previous state.
fn undo(previous: Previous, cluster: &Cluster, plan: &mut Plan) {
    let name = previous.name;
    let running = cluster.services.get(&name);
    let Some(mut spec) = previous.spec else {
        if let Some(created) = running
            && belongs(&created.spec.labels, &plan.stack)
        {
            plan.pruned.push(Removal {
                kind: "service",
                name,
                id: created.id.clone(),
            });
        }
        return;
    };
    if previous.runs_once {
        plan.warnings.push(format!(
            "{name} is not run again, and what it did to your data is not undone"
        ));
        return;
    }

    if running.is_some_and(|running| keep_access(&mut spec, &running.spec)) {
        plan.warnings.push(format!(
            "the routes of {name} keep their present users and addresses; to change those, deploy"
        ));
    }

    let chosen = versions::successors(&spec, cluster);
    for ((kind, old), current) in &chosen {
        plan.warnings.push(format!(
            "{name} gets {} {current}, as {old} is no longer stored",
            kind.name()
        ));
    }
    versions::resolve(&mut spec, &chosen, cluster);
    plan.services.push(service_step(spec, running));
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
