//! Plans the steps by which the services of an undo return to their previous specs.

use shoal_protocol::docker_api::ServiceState;
use shoal_protocol::http::access::keep_access;
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::value::UpdateState;

use crate::conflicts::Deployed;
use crate::need::Need;
use crate::plan::{Change, Dependency, Removal, Step};

/// Returns the steps and the removals that give each service its spec: the last one first, but stateful services before
/// all others.
pub(crate) fn plan(
    returning: &[(String, Option<ServiceSpec>)],
    services: &[ServiceState],
) -> (Vec<Step>, Vec<Removal>) {
    let mut steps = Vec::new();
    let mut pruned = Vec::new();
    for (name, spec) in returning.iter().rev() {
        let service = services.iter().find(|service| service.spec.name == *name);
        match (spec, service) {
            (Some(spec), _) => steps.push(step(spec.clone(), service)),
            (None, Some(created)) => pruned.push(Removal {
                name: name.clone(),
                id: created.id.clone(),
            }),
            (None, None) => {}
        }
    }
    order_by_data(&mut steps, services);

    let services = services.iter();
    let deployed = Deployed {
        services: services
            .map(|service| (&*service.spec.name, (&*service.id, &service.spec)))
            .collect(),
    };
    deployed.find_handovers(&mut steps, &mut pruned);
    (steps, pruned)
}

fn step(mut spec: ServiceSpec, service: Option<&ServiceState>) -> Step {
    let Some(service) = service else {
        return Step {
            spec,
            change: Change::Create,
            ..Step::default()
        };
    };

    // The same tasks would leave an earlier rollback paused.
    if service.update == Some(UpdateState::RollbackPaused) {
        spec.task_template.force_update = service.spec.task_template.force_update.wrapping_add(1);
    }

    // The cluster's own rollback follows the service's rollback policy, but can only restore its previous spec.
    let mut previous = service.previous_spec.clone();
    for restored in previous.iter_mut().chain([&mut spec]) {
        keep_access(restored, &service.spec);
    }
    let change = match &previous {
        _ if is_same_spec(&service.full_spec(), &spec) => Change::Keep,
        Some(previous) if is_same_spec(previous, &spec) => Change::Rollback,
        Some(_) | None => Change::Update,
    };
    Step {
        spec,
        before: Some((service.index, service.spec.clone())),
        change,
        ..Step::default()
    }
}

/// Compares two specs, including the image behind their tag.
fn is_same_spec(one: &ServiceSpec, other: &ServiceSpec) -> bool {
    let [images, other_images] =
        [one, other].map(|spec| &spec.task_template.container_spec.resolved_images);
    images == other_images && one.as_shown().to_json() == other.as_shown().to_json()
}

/// Lets stateless services wait for the stateful ones, which may get an earlier password back. Nothing records which
/// services depended on which.
fn order_by_data(steps: &mut [Step], services: &[ServiceState]) {
    let specs = services.iter().map(|service| &service.spec);
    let is_stateless = |step: &Step| !step.spec.has_own_data(specs.clone());
    steps.sort_by_cached_key(is_stateless);

    let mut stateful = Vec::new();
    for step in steps.iter_mut().filter(|step| step.change.has_new_spec()) {
        if is_stateless(step) {
            step.dependencies.clone_from(&stateful);
        } else if step.spec.checks_readiness() {
            stateful.push(Dependency {
                service: step.spec.name.clone(),
                need: Need::NewVersion,
                is_required: false,
            });
        }
    }
}
