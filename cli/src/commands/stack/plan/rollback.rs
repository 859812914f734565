//! Plans a rollback: the steps from the state of the cluster to the specs in a stack's rollback record.

use shoal_protocol::spec::ServiceSpec;

use super::{
    Action, Plan, RecordChange, Removal, ServiceStep, checks, diff, handover, routes, versions,
    volumes,
};
use crate::commands::stack::belongs;
use crate::commands::stack::cluster::Cluster;
use crate::commands::stack::rollback_record::{Previous, Record};

/// Returns the plan that undoes the changes of a record, last one first.
pub(crate) fn plan(stack: &str, record: Record, cluster: &Cluster) -> Result<Plan, String> {
    let mut plan = Plan {
        stack: stack.to_owned(),
        record: RecordChange::Consume,
        ..Plan::default()
    };
    for Previous {
        name,
        spec,
        runs_once,
    } in record.services.into_iter().rev()
    {
        let running = cluster.services.get(&name);
        let Some(mut spec) = spec else {
            let created = running.filter(|running| belongs(&running.spec.labels, stack));
            plan.pruned.extend(created.map(|service| Removal {
                kind: "service",
                name,
                id: service.id.clone(),
            }));
            continue;
        };
        if runs_once {
            plan.warnings.push(format!(
                "{name} is not run again, and what it did to your data is not undone"
            ));
            continue;
        }
        let chosen = versions::successors(&spec, cluster);
        for ((kind, old), current) in &chosen {
            plan.warnings.push(format!(
                "{name} gets {} {current}, as {old} is no longer stored",
                kind.name()
            ));
        }
        versions::resolve(&mut spec, &chosen, cluster);

        let changes = running
            .map(|running| differences(&running.spec, &spec))
            .unwrap_or_default();
        let action = match running.map(|running| &running.previous_spec) {
            None => Action::Create,
            Some(_) if changes.is_empty() => Action::Keep,
            Some(Some(previous)) if differences(previous, &spec).is_empty() => Action::Rollback,
            Some(_) => Action::Update,
        };
        plan.services.push(ServiceStep {
            spec,
            action,
            changes,
            ..ServiceStep::default()
        });
    }
    checks::remove_replaced_first(&mut plan, cluster);
    handover::order(&mut plan, &[], cluster)?;
    routes::release_first(&mut plan, cluster);
    checks::check(&plan, cluster)?;
    volumes::warn(&mut plan, cluster);
    handover::name_abandoned_data(&mut plan, cluster);
    Ok(plan)
}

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
