//! Turns a plan into the writes that the daemon reviews, and adds the daemon's response to the plan.

use shoal_protocol::http::labels;

use shoal_protocol::Kind;
use shoal_protocol::docker_api::{PlanRequest, PlanReview, PlannedService, StorageChange};
use shoal_protocol::spec::ServiceSpec;
use shoal_release::conflicts::stopped;

use crate::cluster::Cluster;
use crate::draft::{Action, Draft};
use crate::error::PlanError;
use crate::handover;

/// Returns the writes of a plan, in the order in which they are executed.
pub fn request(draft: &Draft, cluster: &Cluster) -> PlanRequest {
    let mut request = PlanRequest {
        new_networks: draft.networks.clone(),
        ..PlanRequest::default()
    };
    for (kind, body) in &draft.new_files {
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

    for step in &draft.services {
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
            request.writes.push(interim(without_routes(former)));
        }

        if step.action != Action::Keep {
            request.writes.push(PlannedService {
                name: step.spec.name.clone(),
                spec: Some(step.spec.clone()),
                renamed_from: step.renamed_from.clone(),
                is_interim: false,
                implies_sharing: draft.implied_sharing.contains(&step.spec.name),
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
pub fn apply(
    draft: &mut Draft,
    review: PlanReview,
    migrates: bool,
    cluster: &Cluster,
) -> Result<(), PlanError> {
    if !review.refusals.is_empty() {
        return Err(PlanError::Refused {
            refusals: review.refusals,
            departed: draft.departed.clone(),
        });
    }

    draft.warnings.extend(review.warnings);
    draft.warnings.extend(review.added_writers.clone());
    draft.question.added_writers = review.added_writers;
    for change in review.storage_changes {
        add_change(draft, change, migrates, cluster);
    }
    Ok(())
}

fn add_change(draft: &mut Draft, change: StorageChange, migrates: bool, cluster: &Cluster) {
    let mut steps = draft.services.iter();
    let Some(index) = steps.position(|step| step.spec.name == change.service) else {
        return;
    };

    // A volume that gets the client's files has its content from them.
    let copy = change.copy.filter(|copy| {
        let mut merged = draft.storage.iter().filter(|new| new.is_merged);
        merged.all(|new| new.volume.as_ref() != Some(&copy.volume))
    });
    let copy = match copy {
        Some(copy) if migrates => copy,
        None if !draft.services[index].could_inherit => {
            return draft.ask_without_copy(change.message);
        }
        Some(_) | None => {
            draft.question.migratable.insert(change.service);
            draft.question.changes.push(change.message.clone());
            draft.warnings.push(change.message);
            return;
        }
    };

    // Services that share a volume share its copy, and all of them stop before it.
    let mut steps = draft.services.iter();
    let first = steps.position(|step| step.handover.copies.contains(&copy));
    if first.is_none() {
        draft.services[index].handover.copies.push(copy);
    }

    let step = &draft.services[index];
    let writer = cluster
        .spec(&step.renamed_from)
        .or(cluster.spec(&step.spec.name));
    if let Some(writer) = writer {
        handover::stop_first(draft, first.unwrap_or(index), writer);
    }
}

/// Returns a spec without its routes. The service's own step follows, and gives it those that it keeps.
fn without_routes(spec: &ServiceSpec) -> ServiceSpec {
    let mut stripped = spec.clone();
    for (label, _) in labels::of_routes(&spec.labels) {
        stripped.labels.remove(label);
    }
    stripped
}
