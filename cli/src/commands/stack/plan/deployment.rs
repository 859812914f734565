//! Plans a deployment: the steps from the state of the cluster to the stack that the Compose files describe.

use std::collections::BTreeSet;

use shoal_compose::{Stack, StackService};
use shoal_protocol::TaskState;
use shoal_protocol::docker_api::Service;
use shoal_protocol::labels::table::{IMPLIED_PARALLELISM, IMPLIED_RESTART, MIGRATION};
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::spec::node_loss::{ON_NODE_LOSS, WAIT};
use shoal_protocol::spec::schedule::{self, Schedule};
use shoal_protocol::value::UpdateState;

use super::diff::Change;
use super::error::PlanError;
use super::{
    Action, Plan, RecordChange, Removal, ServiceStep, checks, diff, exposed_secrets, guard,
    handover, implied_restart, migrations, missing_variables, networks, release, versions, volumes,
};
use crate::commands::stack::binds::Translation;
use crate::commands::stack::cluster::Cluster;
use crate::commands::stack::release::Release;
use crate::commands::stack::renames::{self, Renames};
use crate::commands::stack::rollback_record::{Previous, Record, before_removal, last_good_spec};
use crate::commands::stack::selection::Selection;

/// The flags of a deployment that shape its plan.
#[derive(Debug, Clone, Default)]
pub(crate) struct Options {
    pub(crate) prunes: bool,
    pub(crate) migrates: bool,
    pub(crate) skips_checks: bool,
    pub(crate) selection: Selection,
}

/// Returns the plan for a stack whose bind mounts are translated, or the reasons why it cannot be deployed.
pub(crate) fn plan(
    stack: Stack,
    binds: Translation,
    renames: &Renames,
    options: &Options,
    cluster: &Cluster,
) -> Result<Plan, PlanError> {
    let departed = renames::departed(&stack, cluster);
    let listed: Vec<ServiceSpec> = stack
        .services
        .iter()
        .map(|service| service.spec.clone())
        .collect();
    let mut plan = Plan {
        stack: stack.name.clone(),
        notes: binds.remarks.notes,
        storage: binds.created,
        implied_sharing: binds.implied_sharing,
        ..Plan::default()
    };

    for service in &stack.services {
        if let Some(old) = cluster.spec(&service.spec.name) {
            plan.warnings.extend(service.reinterpreted(old));
        }
    }
    plan.warnings.extend(binds.remarks.warnings);
    plan.warnings
        .extend(exposed_secrets::check(&stack, cluster)?);

    networks::plan(&stack, cluster, &mut plan)?;
    let chosen = versions::choose(&stack, cluster, &mut plan);

    let sites = guard::sites(&stack);
    let mut inherited = Vec::new();
    let mut changed = Vec::new();
    for mut service in stack.services {
        if !options.selection.contains(&service.spec.name) {
            continue;
        }

        versions::resolve(&mut service.spec, &chosen, cluster);
        let replaced = handover::still_replaced(&service.spec, &listed, cluster);
        service.spec.set_replaced(replaced);
        check_spec(&service.spec, cluster, &mut plan)?;

        migrations::label(&mut service);
        implied_restart::apply(&mut service, cluster)?;
        let has_opted_in = service.spec.is_guarded();
        if guard::apply(&mut service, &sites, cluster, &mut plan) {
            inherited.push(service.spec.name.clone());
        }
        let missing = std::mem::take(&mut service.missing_variables);
        let step = ServiceStep {
            on_failure: release::on_failure(&service, has_opted_in),
            ..service_step(service, cluster)
        };
        missing_variables::check(&step, &missing, &chosen, cluster)?;
        changed.extend(plan_service(step, renames, options, cluster, &mut plan));
    }
    migrations::rerun(&mut plan, cluster);
    guard::offer(&inherited, &mut plan);
    options.selection.drop_objects_of_others(&mut plan);

    changed.extend(plan_handovers(&departed, options, cluster, &mut plan)?);

    checks::check(&plan, cluster)?;
    volumes::check_external(&plan, cluster)?;
    volumes::warn(&mut plan, cluster);

    let members = Record::next(cluster, &plan.stack, changed.clone());
    plan.release = Release::new(&members, &sites, &plan, cluster);

    let record = plan_record(changed, cluster, &mut plan);
    let needed = needed_specs(&plan, cluster)
        .into_iter()
        .chain(record.specs());
    plan.unused_files = versions::unused(&stack.name, &chosen, needed, cluster);
    Ok(plan)
}

/// Adds the warnings about a spec to the plan. Fails if the spec has a new schedule that is invalid.
fn check_spec(spec: &ServiceSpec, cluster: &Cluster, plan: &mut Plan) -> Result<(), PlanError> {
    let old = cluster.spec(&spec.name);
    if schedule::is_changed(spec, old) {
        Schedule::of(spec).map_err(|error| PlanError::service(&spec.name, error))?;
    }

    let warnings = &mut plan.warnings;
    warnings.extend(old.and_then(|old| node_loss_warning(spec, old)));
    warnings.extend(constraint_warning(spec, cluster));
    Ok(())
}

/// Adds the step for one service of the file. Returns its entry for the rollback record, if the file changes it.
fn plan_service(
    mut step: ServiceStep,
    renames: &Renames,
    options: &Options,
    cluster: &Cluster,
    plan: &mut Plan,
) -> Option<Previous> {
    let running = cluster.services.get(&step.spec.name);
    postpone_new_labels(&mut step);

    plan.notes.extend(note_rename(&mut step, renames));
    // This comes before reruns are planned, as a retry of an unchanged service is nothing to roll back.
    let previous = (step.action != Action::Keep).then(|| Previous {
        name: step.spec.name.clone(),
        spec: running.map(|running| last_good_spec(running).clone()),
        runs_once: step.is_one_shot
            || step.spec.mode.is_job() && running.and_then(Service::schedule).is_none(),
    });

    if let Some(running) = running {
        plan_rerun(&mut step, running, cluster);
        guard::try_new_ports(&mut step, running, cluster);

        if options.skips_checks
            && step.action == Action::Keep
            && running.update_state() == Some(UpdateState::Updating)
        {
            step.action = Action::Update;
            step.changes
                .push(Change::Other("its update is no longer checked".to_owned()));
        }
    }
    plan.services.push(step);
    previous
}

/// Keeps the labels that later versions of shoal add from being the only reason to update a service.
fn postpone_new_labels(step: &mut ServiceStep) {
    let mut labels = vec![IMPLIED_PARALLELISM.name, MIGRATION.name];
    // A worker whose own policy leaves it down after an exit with 0 needs this label at once.
    if !step.spec.stays_complete() {
        labels.push(IMPLIED_RESTART.name);
    }

    let is_new = |path: &str| labels.iter().any(|label| path.ends_with(label));
    step.changes.retain(|change| !matches!(change, Change::Field { path, old, .. } if is_new(path) && old.is_null()));
    if step.action == Action::Update && step.changes.is_empty() {
        step.action = Action::Keep;
    }
}

/// Prunes or keeps the `departed` services, and orders each service that gives up ports or data before the one that
/// takes them. Returns the entries for the rollback record of the departed services that are removed or stopped.
fn plan_handovers(
    departed: &[&Service],
    options: &Options,
    cluster: &Cluster,
    plan: &mut Plan,
) -> Result<Vec<Previous>, PlanError> {
    let mut changed = Vec::new();
    let mut staying: Vec<&ServiceSpec> = Vec::new();
    for service in departed {
        if options.prunes {
            plan.pruned.push(Removal {
                kind: "service",
                name: service.spec.name.clone(),
                id: service.id.clone(),
            });
            changed.push(before_removal(service, cluster));
        } else {
            plan.departed.push(service.spec.name.clone());
            staying.push(&service.spec);
        }
    }

    handover::order(plan, &staying, cluster)?;
    if options.migrates {
        stop_former_names(plan, &staying);
    }

    for spec in &staying {
        let mut steps = plan.services.iter();
        if steps.any(|step| step.handover.stops.contains(&spec.name)) {
            changed.push(Previous {
                name: spec.name.clone(),
                spec: Some((*spec).clone()),
                runs_once: false,
            });
        }
    }

    handover::name_departed(plan, &staying, cluster);
    handover::name_abandoned_data(plan, cluster);
    Ok(changed)
}

/// Returns the current spec of each service in the cluster, and the one to which it can roll back after the plan.
fn needed_specs<'a>(plan: &Plan, cluster: &'a Cluster) -> Vec<&'a ServiceSpec> {
    let updated: BTreeSet<&String> = plan
        .services
        .iter()
        .filter(|step| step.action == Action::Update)
        .map(|step| &step.spec.name)
        .collect();

    let mut specs = Vec::new();
    for (name, service) in &cluster.services {
        if updated.contains(name) {
            specs.push(last_good_spec(service));
        } else {
            specs.extend(&service.previous_spec);
        }
        specs.push(&service.spec);
    }
    specs
}

/// Links the step of a renamed service to its former name. Returns a note if it inherits volumes.
fn note_rename(step: &mut ServiceStep, renames: &Renames) -> Option<String> {
    let name = &step.spec.name;
    let former = renames.former.get(name)?;
    step.renamed_from.clone_from(former);
    step.could_inherit = renames.could_inherit.contains(name);

    let inherits = renames.inherit.contains(name);
    inherits.then(|| format!("{name} takes over the volumes of {former}"))
}

/// Stops the former service of each rename unless it is pruned, as its data may be copied.
fn stop_former_names(plan: &mut Plan, staying: &[&ServiceSpec]) {
    for former in staying {
        let mut steps = plan.services.iter();
        if let Some(index) = steps.position(|step| step.renamed_from == former.name) {
            handover::stop_first(plan, index, former);
        }
    }
}

/// Returns the step that creates a service, updates it, or keeps it if it does not differ from the running one.
fn service_step(service: StackService, cluster: &Cluster) -> ServiceStep {
    let running = cluster.services.get(&service.spec.name);
    let StackService {
        mut spec,
        after,
        needs,
        is_one_shot,
        ..
    } = service;

    // A deployed spec has the IDs of its networks, so their names would count as a change.
    for attachment in &mut spec.task_template.networks {
        if let Some(network) = cluster.networks.get(&attachment.target) {
            attachment.target.clone_from(&network.id);
        }
    }

    let mut step = ServiceStep {
        spec,
        after,
        needs,
        is_one_shot,
        action: Action::Create,
        ..ServiceStep::default()
    };
    if let Some(running) = running {
        handover::keep_hostname(&mut step.spec, &running.spec);
        // The file does not have this counter, and resetting it would replace the tasks.
        step.spec.task_template.force_update = running.spec.task_template.force_update;
        step.changes = diff::changes(&running.spec, &step.spec);
        if cluster.new_images.contains(&step.spec.name) {
            step.changes.push(Change::Other(format!(
                "{} is a new image",
                step.spec.task_template.container_spec.image
            )));
        }
        step.action = if step.changes.is_empty() {
            Action::Keep
        } else {
            Action::Update
        };
    }
    step
}

/// Reruns a job, and retries a service that the cluster has given up on, as the cause may have been external.
fn plan_rerun(step: &mut ServiceStep, running: &Service, cluster: &Cluster) {
    if step.spec.mode.is_job() {
        if step.action == Action::Keep && running.schedule().is_none() {
            step.action = Action::Update;
            step.changes.push(Change::Other(
                "the job runs again, as with each deployment".to_owned(),
            ));
        }
        return;
    }

    // A migration has to complete, so any other end, such as being orphaned, counts as a failure.
    let has_failed = cluster.final_tasks(running).any(|task| {
        let state = task.status.state;
        state == TaskState::Failed || step.is_one_shot && state != TaskState::Complete
    });
    // A migration keeps its task on a lost node, so that only a deployment starts it again.
    let is_lost = step.is_one_shot
        && cluster.states.get(&step.spec.name).is_some_and(|state| {
            state
                .tasks
                .iter()
                .any(|task| task.is_wanted() && task.state == TaskState::Orphaned)
        });
    let is_paused = matches!(
        running.update_state(),
        Some(UpdateState::Paused | UpdateState::RollbackPaused)
    );
    let reason = if has_failed {
        "it runs again, as it failed last time"
    } else if is_lost {
        "it runs again, as its node was lost"
    } else if is_paused {
        "its paused update is tried again"
    } else {
        return;
    };

    let has_same_tasks = step
        .spec
        .as_shown()
        .has_same_tasks(&running.spec.as_shown());
    // The retry only has to be forced if no other change replaces the tasks.
    if has_same_tasks && !cluster.new_images.contains(&step.spec.name) {
        step.action = Action::Update;
        step.spec.task_template.force_update =
            running.spec.task_template.force_update.wrapping_add(1);
        step.changes.push(Change::Other(reason.to_owned()));
    }
}

/// Plans the rollback record, and returns the one that is in effect after the deployment.
fn plan_record(changed: Vec<Previous>, cluster: &Cluster, plan: &mut Plan) -> Record {
    if changed.is_empty() {
        return Record::last(cluster, &plan.stack).unwrap_or_default();
    }
    // The first deployment of a stack has no earlier state to return to.
    if cluster.services_of(&plan.stack).next().is_none() {
        plan.record = RecordChange::Replace(None);
        return Record::default();
    }

    let record = Record::next(cluster, &plan.stack, changed);
    let config = record.to_config(cluster, &plan.stack);
    if config.is_none() {
        let warning =
            "this deployment is too large for 'shoal stack rollback'; use 'shoal service rollback'";
        plan.warnings.push(warning.to_owned());
    }
    plan.record = RecordChange::Replace(config);
    record
}

/// Returns a warning if no node satisfies a service's constraints. It is not an error, as a node may be labelled later.
fn constraint_warning(spec: &ServiceSpec, cluster: &Cluster) -> Option<String> {
    let constraints = spec.task_template.placement.constraints.join(", ");
    let wants_tasks = spec.tasks_at_once().is_some_and(|tasks| tasks > 0);
    if !wants_tasks || constraints.is_empty() || !cluster.eligible_nodes(spec).is_empty() {
        return None;
    }

    Some(format!(
        "{} will not start, as no node satisfies {constraints}; label a node, or change the constraints",
        spec.name
    ))
}

/// Returns a warning if a file undoes `--on-node-loss wait` by omitting it.
fn node_loss_warning(spec: &ServiceSpec, old: &ServiceSpec) -> Option<String> {
    let waited = old
        .labels
        .get(ON_NODE_LOSS)
        .is_some_and(|policy| policy == WAIT);
    if !waited || spec.labels.contains_key(ON_NODE_LOSS) {
        return None;
    }

    Some(format!(
        "with this file, {} no longer always waits for a lost node, but follows the cluster's rule; to keep \
         waiting, add 'deploy: {{labels: {{{ON_NODE_LOSS}: {WAIT}}}}}' to it",
        spec.name
    ))
}
