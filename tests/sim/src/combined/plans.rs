//! Turns a user's draft into the plan of a release. It stands in for the client's planner.

use std::collections::BTreeSet;

use shoal_control::state::store::Store;
use shoal_protocol::docker_api::{ServiceState, ServiceStates};
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::value::UpdateState;
use shoal_release::{Change, Member, OnFailure, Plan, Purpose, RouteRules, Step, is_same_version};

use super::client::find;
use super::stack::{ROUTE, Service, Stack, Versions};
use super::user::{Draft, Kind};

/// What a command has read before it plans.
pub(super) struct Snapshot<'a> {
    pub(super) states: &'a ServiceStates,
    pub(super) store: &'a Store,
    pub(super) is_site_working: bool,
}

/// Plans a release. `served` has the versions to which its undo returns.
pub(super) fn of_draft(
    draft: &Draft,
    served: &Versions,
    stack: &Stack,
    snapshot: &Snapshot<'_>,
) -> Plan {
    let mut plan = Plan {
        purpose: match draft.kind {
            Kind::Rollback => Purpose::Rollback,
            Kind::Deployment | Kind::Repair => Purpose::Deployment,
        },
        ..Plan::default()
    };
    for (&service, &version) in &draft.versions {
        let state = find(snapshot.states, service);
        // An older migration does not run again.
        let is_newer = version.number > served[&service].number;
        if service == Service::Migration && state.is_some() && !is_newer {
            continue;
        }

        let mut step = step(stack.spec(service, version), state);
        step.is_migration = service == Service::Migration;
        match draft.kind {
            Kind::Rollback if snapshot.is_site_working && step.spec.is_guarded() => {}
            Kind::Rollback => prefer_rollback(&mut step, snapshot.store),
            Kind::Deployment | Kind::Repair => step.dependencies = service.dependencies(),
        }

        let is_undone = draft.kind != Kind::Rollback || snapshot.is_site_working;
        if step.change.has_new_spec() && state.is_some() && is_undone {
            plan.members.push(Member {
                name: service.name(),
                previous: Some(stack.spec(service, served[&service])),
                on_failure: match draft.kind {
                    Kind::Rollback => OnFailure::Return,
                    Kind::Deployment | Kind::Repair => service.on_failure(),
                },
            });
        }
        plan.steps.push(step);
    }

    plan.routes = route_rules(&plan, draft.kind, snapshot.is_site_working);
    plan
}

fn step(mut spec: ServiceSpec, state: Option<&ServiceState>) -> Step {
    let Some(state) = state else {
        return Step {
            spec,
            change: Change::Create,
            ..Step::default()
        };
    };

    // Deploying again retries a paused update.
    let is_paused = matches!(
        state.update,
        Some(UpdateState::Paused | UpdateState::RollbackPaused)
    );
    let is_same = is_same_version(&spec, &state.spec);
    spec.task_template.force_update =
        state.spec.task_template.force_update + u64::from(is_same && is_paused);
    spec.mode = state.spec.mode.clone();

    Step {
        spec,
        before: Some((state.index, state.spec.clone())),
        change: if is_same && !is_paused {
            Change::Keep
        } else {
            Change::Update
        },
        ..Step::default()
    }
}

/// Lets the cluster roll a service back if the step restores exactly its previous spec.
fn prefer_rollback(step: &mut Step, store: &Store) {
    let object = store.service(Service::named(&step.spec.name).id());
    let previous = object.and_then(|object| object.previous_spec.as_deref());
    let previous = previous.and_then(|text| serde_json::from_str::<ServiceSpec>(text).ok());
    if step.change == Change::Update && previous.is_some_and(|spec| spec.as_shown() == step.spec) {
        step.change = Change::Rollback;
    }
}

fn route_rules(plan: &Plan, kind: Kind, is_site_working: bool) -> RouteRules {
    let changes_site = [Service::Backend, Service::Front].iter().any(|service| {
        let mut members = plan.members.iter();
        members.any(|member| member.name == service.name())
    });

    // For a rollback, the history says that the route worked before the last deployment.
    let has_worked = is_site_working || kind == Kind::Rollback;
    RouteRules {
        worked: BTreeSet::from_iter(has_worked.then(|| ROUTE.to_owned())),
        sites: BTreeSet::from_iter(
            (changes_site && kind != Kind::Rollback).then(|| Service::Front.name()),
        ),
        warms_up: true,
        ..RouteRules::default()
    }
}
