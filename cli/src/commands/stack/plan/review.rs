//! Turns a plan into the writes that the daemon reviews, and adds the daemon's response to the plan.

use std::collections::BTreeSet;

use shoal_protocol::Kind;
use shoal_protocol::docker_api::{PlanRequest, PlanReview, PlannedService, StorageChange};
use shoal_protocol::spec::ServiceSpec;
use shoal_release::conflicts::stopped;

use super::error::PlanError;
use super::{Action, Plan, handover};
use crate::commands::stack::cluster::Cluster;

/// What the user has to decide about data that services would no longer see, or would write to concurrently.
#[derive(Debug, Default)]
pub(crate) struct Question {
    /// The changes of storage. They are among the warnings of the plan too.
    pub(crate) changes: Vec<String>,
    /// The changes of storage for which there is no copy.
    pub(crate) uncopied: Vec<String>,
    /// The services whose data `--migrate-data` would migrate.
    pub(crate) migratable: BTreeSet<String>,
    /// The storage that would get a further writer. Only a label in the file answers these.
    pub(crate) added_writers: Vec<String>,
}

impl Plan {
    /// Adds a change of storage for which there is no copy.
    pub(crate) fn ask_without_copy(&mut self, message: String) {
        self.question.uncopied.push(message.clone());
        self.question.changes.push(message.clone());
        self.warnings.push(message);
    }
}

/// Returns the writes of a plan, in the order in which they are executed.
pub(crate) fn request(plan: &Plan, cluster: &Cluster) -> PlanRequest {
    let mut request = PlanRequest {
        new_networks: plan.networks.clone(),
        ..PlanRequest::default()
    };
    for (kind, body) in &plan.new_files {
        let (names, sizes) = match kind {
            Kind::Secret => (&mut request.new_secrets, &mut request.secret_sizes),
            Kind::Config | Kind::Network => (&mut request.new_configs, &mut request.config_sizes),
        };
        let base64 = body.data.as_deref().unwrap_or_default();
        names.push(body.name.clone());
        sizes.insert(
            body.name.clone(),
            (base64.trim_end_matches('=').len() * 3 / 4).max(1),
        );
    }

    for (position, step) in plan.services.iter().enumerate() {
        for former in step
            .handover
            .stops
            .iter()
            .filter_map(|name| cluster.spec(name))
        {
            request.writes.push(interim(stopped(former)));
        }
        for removal in &step.handover.replaces {
            request.writes.push(PlannedService {
                name: removal.name.clone(),
                ..PlannedService::default()
            });
        }
        for former in step
            .handover
            .takes_routes_of
            .iter()
            .filter_map(|name| cluster.spec(name))
        {
            let takers = plan.services[..=position].iter().map(|step| &step.spec);
            request
                .writes
                .push(interim(handover::without_routes(former, takers)));
        }

        if step.action != Action::Keep {
            request.writes.push(PlannedService {
                name: step.spec.name.clone(),
                spec: Some(step.spec.clone()),
                renamed_from: step.renamed_from.clone(),
                is_interim: false,
                implies_sharing: plan.implied_sharing.contains(&step.spec.name),
            });
        }
    }
    request
}

fn interim(spec: ServiceSpec) -> PlannedService {
    PlannedService {
        name: spec.name.clone(),
        spec: Some(spec),
        is_interim: true,
        ..PlannedService::default()
    }
}

/// Adds the daemon's response to a plan. With `migrates`, data is copied where that preserves it. Fails with the
/// reasons why the daemon would reject writes, one per line.
pub(crate) fn apply(
    plan: &mut Plan,
    review: PlanReview,
    migrates: bool,
    cluster: &Cluster,
) -> Result<(), PlanError> {
    if !review.refusals.is_empty() {
        return Err(PlanError::Refused {
            refusals: review.refusals,
            departed: plan.departed.clone(),
        });
    }

    plan.warnings.extend(review.warnings);
    plan.warnings.extend(review.added_writers.clone());
    plan.question.added_writers = review.added_writers;
    for change in review.storage_changes {
        add_change(plan, change, migrates, cluster);
    }
    Ok(())
}

fn add_change(plan: &mut Plan, change: StorageChange, migrates: bool, cluster: &Cluster) {
    let mut steps = plan.services.iter();
    let Some(index) = steps.position(|step| step.spec.name == change.service) else {
        return;
    };

    // A volume that gets the client's files has its content from them.
    let copy = change.copy.filter(|copy| {
        let mut merged = plan.storage.iter().filter(|new| new.is_merged);
        merged.all(|new| new.volume.as_ref() != Some(&copy.volume))
    });
    let copy = match copy {
        Some(copy) if migrates => copy,
        None if !plan.services[index].could_inherit => {
            return plan.ask_without_copy(change.message);
        }
        Some(_) | None => {
            plan.question.migratable.insert(change.service);
            plan.question.changes.push(change.message.clone());
            plan.warnings.push(change.message);
            return;
        }
    };

    // Services that share a volume share its copy, and all of them stop before it.
    let mut steps = plan.services.iter();
    let first = steps.position(|step| step.handover.copies.contains(&copy));
    if first.is_none() {
        plan.services[index].handover.copies.push(copy);
    }

    let step = &plan.services[index];
    let writer = cluster
        .spec(&step.renamed_from)
        .or(cluster.spec(&step.spec.name));
    if let Some(writer) = writer {
        handover::stop_first(plan, first.unwrap_or(index), writer);
    }
}
