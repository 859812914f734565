//! Plans a deployment: the steps from the state of the cluster to the stack that the Compose files describe.

use std::collections::BTreeSet;

use shoal_compose::{Stack, StackService};
use shoal_protocol::docker_api::Service;
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::spec::node_loss::{ON_NODE_LOSS, WAIT};
use shoal_protocol::spec::schedule::{self, Schedule};
use shoal_protocol::value::UpdateState;
use shoal_protocol::{TaskState, labels};

use super::diff::Change;
use super::{
    Action, Plan, RecordChange, Removal, ServiceStep, checks, diff, guard, handover,
    old_migrations, routes, versions, volumes,
};
use crate::commands::service::split_volume_warnings;
use crate::commands::stack::belongs;
use crate::commands::stack::binds::Translation;
use crate::commands::stack::cluster::Cluster;
use crate::commands::stack::renames::{self, Renames};
use crate::commands::stack::rollback_record::{Previous, Record, before_removal, last_good_spec};
use crate::commands::stack::selection::Selection;

/// The flags of a deployment that shape its plan.
#[derive(Debug, Clone, Default)]
pub(crate) struct Options {
    pub(crate) prunes: bool,
    pub(crate) migrates: bool,
    pub(crate) runs_old_migrations: bool,
    pub(crate) selection: Selection,
}

/// Returns the plan for a stack whose bind mounts are translated, or the reasons why it cannot be deployed.
pub(crate) fn plan(
    stack: Stack,
    binds: Translation,
    renames: &Renames,
    options: &Options,
    cluster: &Cluster,
) -> Result<Plan, String> {
    let departed = renames::departed(&stack, cluster);
    let listed: Vec<ServiceSpec> = stack.services.iter().map(|it| it.spec.clone()).collect();
    let mut plan = Plan {
        stack: stack.name.clone(),
        notes: binds.remarks.notes,
        storage: binds.created,
        ..Plan::default()
    };
    for service in &stack.services {
        plan.warnings.extend(
            cluster
                .spec(&service.spec.name)
                .into_iter()
                .flat_map(|old| service.reinterpreted(old)),
        );
    }
    plan.warnings.extend(binds.remarks.warnings);
    plan_networks(&stack, cluster, &mut plan);
    let chosen = versions::choose(&stack, cluster, &mut plan);

    let mut changed = Vec::new();
    for mut service in stack.services {
        if !options.selection.contains(&service.spec.name) {
            continue;
        }
        versions::resolve(&mut service.spec, &chosen, cluster);
        let replaced = handover::still_replaced(&service.spec, &listed, cluster);
        service.spec.set_replaced(replaced);
        let running = cluster.services.get(&service.spec.name);
        let old = running.map(|running| &running.spec);
        if schedule::is_changed(&service.spec, old) {
            Schedule::of(&service.spec)
                .map_err(|error| format!("service {}: {error}", service.spec.name))?;
        }
        plan.warnings.extend(labels::warnings(&service.spec, None));
        plan.warnings
            .extend(old.and_then(|old| node_loss_warning(&service.spec, old)));
        plan.warnings
            .extend(split_volume_warnings(&service.spec, old));
        plan.warnings
            .extend(constraint_warning(&service.spec, cluster));
        let inherits_swarm_updates = guard::apply(&mut service, old, cluster, &mut plan);
        let mut step = service_step(service, running, cluster);
        if inherits_swarm_updates {
            guard::offer(&mut step, &mut plan);
        }
        if let Some(running) = running
            && !options.runs_old_migrations
            && old_migrations::hold_back(&mut step, running, cluster, &mut plan)
        {
            plan.services.push(step);
            continue;
        }

        plan.notes.extend(note_rename(&mut step, renames));
        if step.action != Action::Keep {
            changed.push(Previous {
                name: step.spec.name.clone(),
                spec: running.map(|running| last_good_spec(running).clone()),
                runs_once: step.is_one_shot
                    || step.spec.mode.is_job() && running.and_then(Service::schedule).is_none(),
            });
        }
        if let Some(running) = running {
            plan_rerun(&mut step, running, cluster);
            guard::try_new_ports(&mut step, running, cluster);
        }
        plan.services.push(step);
    }

    options.selection.drop_objects_of_others(&mut plan);

    let mut staying: Vec<&ServiceSpec> = Vec::new();
    for service in &departed {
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

    checks::remove_replaced_first(&mut plan, cluster);
    handover::order(&mut plan, &staying, cluster)?;
    if options.migrates {
        stop_former_names(&mut plan, &staying);
    }
    for spec in &staying {
        if plan
            .services
            .iter()
            .any(|step| step.stops.contains(&spec.name))
        {
            changed.push(Previous {
                name: spec.name.clone(),
                spec: Some((*spec).clone()),
                runs_once: false,
            });
        }
    }
    handover::name_departed(&mut plan, &staying, cluster);
    handover::name_abandoned_data(&mut plan, cluster);

    routes::release_first(&mut plan, cluster);
    checks::check(&plan, cluster)?;
    volumes::check_external(&plan, cluster)?;
    volumes::warn(&mut plan, cluster);

    let record = plan_record(changed, cluster, &mut plan);
    let updated = plan
        .services
        .iter()
        .filter(|step| step.action == Action::Update);
    let updated: BTreeSet<&String> = updated.map(|step| &step.spec.name).collect();
    let needed = cluster.services.iter().flat_map(|(name, service)| {
        let previous = if updated.contains(name) {
            Some(last_good_spec(service))
        } else {
            service.previous_spec.as_ref()
        };
        previous.into_iter().chain([&service.spec])
    });
    plan.unused_files =
        versions::unused(&stack.name, &chosen, needed.chain(record.specs()), cluster);
    Ok(plan)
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

/// Stops each renamed service that stays, as its data may be copied.
fn stop_former_names(plan: &mut Plan, staying: &[&ServiceSpec]) {
    for former in staying {
        let mut steps = plan.services.iter();
        if let Some(index) = steps.position(|step| step.renamed_from == former.name) {
            handover::stop_first(plan, index, former);
        }
    }
}

/// Plans the networks that do not exist. A network cannot be changed, so the others stay as they are.
fn plan_networks(stack: &Stack, cluster: &Cluster, plan: &mut Plan) {
    for wanted in &stack.networks {
        let name = &wanted.name;
        let Some(network) = cluster.networks.get(name) else {
            plan.networks.push(wanted.clone());
            continue;
        };
        let has_subnet = |subnet: &str| {
            network
                .ipam
                .config
                .iter()
                .any(|block| block.subnet == subnet)
        };
        if !belongs(&network.labels, &stack.name) {
            plan.warnings.push(format!(
                "network {name} exists outside of the stack and is used; mark it as external"
            ));
        } else if (network.internal, network.attachable) != (wanted.internal, wanted.attachable)
            || !wanted
                .ipam
                .config
                .iter()
                .all(|block| has_subnet(&block.subnet))
        {
            plan.warnings.push(format!(
                "network {name} keeps its old settings; to change them, give it another name"
            ));
        }
    }
    // The cluster could otherwise choose a subnet for one network that a later one asks for.
    plan.networks
        .sort_by_key(|network| network.ipam.config.is_empty());
}

fn service_step(
    mut service: StackService,
    running: Option<&Service>,
    cluster: &Cluster,
) -> ServiceStep {
    if let Some(running) = running {
        service.keep_defaults_of(&running.spec);
    }
    let StackService {
        mut spec,
        after,
        is_one_shot,
        ..
    } = service;
    for attachment in &mut spec.task_template.networks {
        if let Some(network) = cluster.networks.get(&attachment.target) {
            attachment.target.clone_from(&network.id);
        }
    }
    let mut step = ServiceStep {
        spec,
        after,
        is_one_shot,
        action: Action::Create,
        ..ServiceStep::default()
    };
    if let Some(running) = running {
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

/// Runs a job again, and retries a service that the cluster has given up on: the cause may have been outside of it.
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
    let is_failure = |state: &TaskState| {
        *state == TaskState::Failed || step.is_one_shot && *state != TaskState::Complete
    };
    let reason = if cluster.final_states(running).iter().any(is_failure) {
        "it runs again, as it failed last time"
    } else if matches!(
        running.update_state(),
        Some(UpdateState::Paused | UpdateState::RollbackPaused)
    ) {
        "its paused update is tried again"
    } else {
        return;
    };
    if step
        .spec
        .as_shown()
        .has_same_tasks(&running.spec.as_shown())
        && !cluster.new_images.contains(&step.spec.name)
    {
        step.action = Action::Update;
        step.spec.task_template.force_update =
            running.spec.task_template.force_update.wrapping_add(1);
        step.changes.push(Change::Other(reason.to_owned()));
    }
}

/// Plans the rollback record, and returns the one that counts after the deployment.
fn plan_record(changed: Vec<Previous>, cluster: &Cluster, plan: &mut Plan) -> Record {
    if changed.is_empty() {
        return Record::last(cluster, &plan.stack).unwrap_or_default();
    }
    if cluster.services_of(&plan.stack).next().is_none() {
        plan.record = RecordChange::Replace(None);
        return Record::default();
    }
    let record = Record::next(cluster, &plan.stack, changed);
    let config = record.to_config(cluster, &plan.stack);
    if config.is_none() {
        let warning = "this deployment changes too much for 'shoal stack rollback'; use 'shoal service rollback'";
        plan.warnings.push(warning.to_owned());
    }
    plan.record = RecordChange::Replace(config);
    record
}

/// Returns a warning if no node satisfies a service's constraints. It is no error, as a node may get its label later.
fn constraint_warning(spec: &ServiceSpec, cluster: &Cluster) -> Option<String> {
    let constraints = spec.task_template.placement.constraints.join(", ");
    let wants_tasks = spec.tasks_at_once().is_some_and(|tasks| tasks > 0);
    (wants_tasks && !constraints.is_empty() && cluster.eligible_nodes(spec).is_empty()).then(|| {
        format!(
            "{} will not start, as no node satisfies {constraints}; label a node, or change that",
            spec.name
        )
    })
}

/// Returns a warning if a file undoes `--on-node-loss wait` by leaving it out.
fn node_loss_warning(spec: &ServiceSpec, old: &ServiceSpec) -> Option<String> {
    let waited = old
        .labels
        .get(ON_NODE_LOSS)
        .is_some_and(|policy| policy == WAIT);
    (waited && !spec.labels.contains_key(ON_NODE_LOSS)).then(|| {
        format!(
            "with this file, {} no longer waits for a lost node in any case, but follows the cluster's rule; to keep \
             that, add 'deploy: {{labels: {{{ON_NODE_LOSS}: {WAIT}}}}}' to it",
            spec.name
        )
    })
}
