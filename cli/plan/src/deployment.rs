//! Plans a deployment: the steps from the state of the cluster to the stack that the Compose files describe.

use shoal_project::Sources;
use shoal_protocol::docker_api::{NodeChoice, NodeRequest};
use shoal_protocol::stack::Command;
use shoal_release::{Member, OnFailure, Removal};
use std::collections::BTreeSet;

use shoal_compose::{Stack, StackService};
use shoal_protocol::TaskState;
use shoal_protocol::docker_api::Service;
use shoal_protocol::labels::table::{IMPLIED_PARALLELISM, IMPLIED_RESTART, MIGRATION};
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::spec::node_loss::{ON_NODE_LOSS, WAIT};
use shoal_protocol::spec::schedule::{self, Schedule};
use shoal_protocol::value::UpdateState;

use crate::cluster::Cluster;
use crate::diff::Change;
use crate::draft::{Action, Draft, ServiceStep};
use crate::error::PlanError;
use crate::history::{self, before_removal, last_good_spec};
use crate::selection::Selection;
use crate::translation::binds::Translation;
use crate::translation::remarks::Remarks;
use crate::translation::renames;
use crate::translation::renames::Renames;
use crate::translation::{anonymous_volumes, binds, discovery};
use crate::{checks, diff, handover, versions, volumes};

mod exposed_secrets;
mod followers;
mod guard;
mod implied_restart;
mod members;
mod migrations;
mod missing_variables;
mod networks;

/// The flags of a deployment that shape its plan.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// `--prune`.
    pub prunes: bool,
    /// `--migrate-data`.
    pub migrates: bool,
    /// `--skip-checks`.
    pub skips_checks: bool,
    /// `--service`.
    pub selection: Selection,
}

/// A deployment while it is planned. Its methods are called in their order. Between them the client looks up what only the
/// nodes and the scheduler know, and adds it to the [`Cluster`].
#[derive(Debug)]
pub struct Deployment<'a> {
    stack: Stack,
    sources: &'a Sources,
    options: &'a Options,
    renames: Renames,
    volume_remarks: Remarks,
    binds: Translation,
}

impl<'a> Deployment<'a> {
    /// Begins with a stack whose images are pinned, and with the files that it mounts.
    pub fn new(
        mut stack: Stack,
        sources: &'a Sources,
        options: &'a Options,
        cluster: &Cluster,
    ) -> Result<Self, PlanError> {
        discovery::label(&mut stack, cluster);
        let renames = renames::label(&mut stack, cluster, options.prunes || options.migrates);
        let volume_remarks = anonymous_volumes::name(&mut stack, cluster)?;
        Ok(Self {
            stack,
            sources,
            options,
            renames,
            volume_remarks,
            binds: Translation::default(),
        })
    }

    /// Returns the paths to look up on the nodes; `None` if neither paths nor volumes matter.
    pub fn host_paths(&self, cluster: &Cluster) -> Option<Vec<String>> {
        let paths = binds::host_paths(&self.stack, self.sources, cluster);
        let mut specs = self.stack.services.iter().map(|service| &service.spec);
        (!paths.is_empty() || specs.any(|spec| volumes::external(spec).next().is_some()))
            .then_some(paths)
    }

    /// Translates the bind mounts. Returns the requests to the scheduler for the services that need a node in advance.
    pub fn translate(&mut self, cluster: &Cluster) -> Result<Vec<NodeRequest>, PlanError> {
        self.binds = binds::translate(&mut self.stack, self.sources, cluster)?;
        Ok(self.binds.node_requests(&self.stack))
    }

    /// Takes the scheduler's responses. Returns the stack, whose files and images the client has to look up.
    pub fn place(
        &mut self,
        choices: &[NodeChoice],
        cluster: &Cluster,
    ) -> Result<&Stack, PlanError> {
        self.binds.place(&mut self.stack, choices, cluster)?;
        Ok(&self.stack)
    }

    /// Returns the draft, or the reasons why the stack cannot be deployed.
    pub fn finish(mut self, cluster: &Cluster) -> Result<Draft, PlanError> {
        self.binds.remarks.extend(self.volume_remarks);
        let merges = std::mem::take(&mut self.binds.merges);
        let mut draft = draft(self.stack, self.binds, &self.renames, self.options, cluster)?;

        let specs = Vec::from_iter(draft.services.iter().map(|step| &step.spec));
        draft.merge_checks =
            binds::conflicts::checks(&merges, self.sources, &draft.stack, &specs, cluster);
        Ok(draft)
    }
}

/// Returns the draft for a stack whose bind mounts are translated.
fn draft(
    stack: Stack,
    binds: Translation,
    renames: &Renames,
    options: &Options,
    cluster: &Cluster,
) -> Result<Draft, PlanError> {
    let departed = renames::departed(&stack, cluster);
    let listed: Vec<ServiceSpec> = stack
        .services
        .iter()
        .map(|service| service.spec.clone())
        .collect();
    let mut draft = Draft {
        stack: stack.name.clone(),
        notes: binds.remarks.notes,
        storage: binds.created,
        implied_sharing: binds.implied_sharing,
        ..Draft::default()
    };

    for service in &stack.services {
        if let Some(old) = cluster.spec(&service.spec.name) {
            draft.warnings.extend(service.reinterpreted(old));
        }
    }
    draft.warnings.extend(binds.remarks.warnings);
    draft
        .warnings
        .extend(exposed_secrets::check(&stack, cluster)?);

    networks::plan(&stack, cluster, &mut draft)?;
    let chosen = versions::choose(&stack, cluster, &mut draft);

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
        check_spec(&service.spec, cluster, &mut draft)?;

        migrations::label(&mut service);
        implied_restart::apply(&mut service, cluster)?;
        let has_opted_in = service.spec.is_guarded();
        if guard::apply(&mut service, &sites, cluster, &mut draft) {
            inherited.push(service.spec.name.clone());
        }
        let missing = std::mem::take(&mut service.missing_variables);
        let step = ServiceStep {
            on_failure: members::on_failure(&service, has_opted_in, &listed),
            ..service_step(service, cluster)
        };
        missing_variables::check(&step, &missing, &chosen, cluster)?;
        changed.extend(plan_service(step, renames, options, cluster, &mut draft));
    }
    migrations::rerun(&mut draft, cluster);
    guard::offer(&inherited, &mut draft);
    if !options.skips_checks {
        followers::order(&sites, &mut draft);
    }
    options.selection.drop_objects_of_others(&mut draft);

    changed.extend(plan_handovers(&departed, options, cluster, &mut draft)?);

    checks::check(&draft, cluster)?;
    volumes::check_external(&draft, cluster)?;
    volumes::warn(&mut draft, cluster);

    let record = &cluster.record;
    // The record does not have the version that last served while a rollback runs.
    let has_changes = !changed.is_empty()
        || record
            .running
            .as_ref()
            .is_some_and(|running| running.entry.request.command == Command::Rollback);
    let unproven = history::merge(&record.unproven, changed, cluster);
    members::add(&unproven, &sites, &mut draft, cluster);
    if has_changes {
        // The first deployment of a stack has no earlier state to return to.
        let is_first = cluster.services_of(&draft.stack).next().is_none();
        draft.rollback = Some(if is_first { Vec::new() } else { unproven });
    }

    let restored = draft
        .rollback
        .as_ref()
        .unwrap_or(&record.rollback)
        .iter()
        .filter_map(|member| member.previous.as_ref());
    let needed = needed_specs(&draft, cluster).into_iter().chain(restored);
    draft.obsolete = versions::unused(&stack.name, &chosen, needed, cluster);
    Ok(draft)
}

/// Adds the warnings about a spec to the plan. Fails if the spec has a new schedule that is invalid.
fn check_spec(spec: &ServiceSpec, cluster: &Cluster, draft: &mut Draft) -> Result<(), PlanError> {
    let old = cluster.spec(&spec.name);
    if schedule::is_changed(spec, old) {
        Schedule::of(spec).map_err(|error| PlanError::service(&spec.name, error))?;
    }

    let warnings = &mut draft.warnings;
    warnings.extend(old.and_then(|old| node_loss_warning(spec, old)));
    warnings.extend(constraint_warning(spec, cluster));
    Ok(())
}

/// Adds the step for one service of the file. Returns the service as it was, if the file changes it.
fn plan_service(
    mut step: ServiceStep,
    renames: &Renames,
    options: &Options,
    cluster: &Cluster,
    draft: &mut Draft,
) -> Option<Member> {
    let running = cluster.services.get(&step.spec.name);
    postpone_new_labels(&mut step);

    draft.notes.extend(note_rename(&mut step, renames));
    // This comes before reruns are planned, as a retry of an unchanged service is nothing to roll back.
    let is_scheduled = match running {
        Some(running) => running.schedule().is_some(),
        None => matches!(Schedule::of(&step.spec), Ok(Some(_))),
    };
    let runs_once = (step.is_one_shot || step.spec.mode.is_job()) && !is_scheduled;
    let previous = (step.action != Action::Keep).then(|| Member {
        name: step.spec.name.clone(),
        previous: running.map(|running| last_good_spec(running).clone()),
        on_failure: if runs_once {
            OnFailure::RanOnce
        } else {
            step.on_failure
        },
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
    draft.services.push(step);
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
/// takes them. Returns the departed services that are removed or stopped, as they were.
fn plan_handovers(
    departed: &[&Service],
    options: &Options,
    cluster: &Cluster,
    draft: &mut Draft,
) -> Result<Vec<Member>, PlanError> {
    let mut changed = Vec::new();
    let mut staying: Vec<&ServiceSpec> = Vec::new();
    for service in departed {
        if options.prunes {
            draft.pruned.push(Removal {
                name: service.spec.name.clone(),
                id: service.id.clone(),
            });
            changed.push(before_removal(service, cluster));
        } else {
            draft.departed.push(service.spec.name.clone());
            staying.push(&service.spec);
        }
    }

    handover::order(draft, &staying, cluster)?;
    if options.migrates {
        stop_former_names(draft, &staying);
    }

    for spec in &staying {
        let mut steps = draft.services.iter();
        if steps.any(|step| step.handover.stops.contains(&spec.name)) {
            changed.push(Member {
                name: spec.name.clone(),
                previous: Some((*spec).clone()),
                on_failure: OnFailure::by_default(spec),
            });
        }
    }

    handover::name_departed(draft, &staying, cluster);
    handover::name_abandoned_data(draft, cluster);
    Ok(changed)
}

/// Returns the current spec of each service in the cluster, and the one to which it can roll back after the plan.
fn needed_specs<'a>(draft: &Draft, cluster: &'a Cluster) -> Vec<&'a ServiceSpec> {
    let updated: BTreeSet<&String> = draft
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
fn stop_former_names(draft: &mut Draft, staying: &[&ServiceSpec]) {
    for former in staying {
        let mut steps = draft.services.iter();
        if let Some(index) = steps.position(|step| step.renamed_from == former.name) {
            handover::stop_first(draft, index, former);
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
