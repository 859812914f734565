//! What a client reads through a peer. It stands in for the API, and decides nothing.

use serde_json::json;
use shoal_control::state::stacks;
use shoal_plan::Cluster;
use shoal_protocol::docker_api::{File, Service, ServiceState, ServiceStates, Task, UpdateStatus};
use shoal_protocol::json::read_value;
use shoal_protocol::{Kind, Level};
use shoal_release::StackState;

use super::stack::{self, STACK};
use crate::Sim;

/// Returns the state of the services as a peer shows it; `None` if that does not respond.
pub(super) fn observe(sim: &Sim, peer: usize) -> Option<ServiceStates> {
    let host = Some(&sim.hosts[peer]).filter(|host| host.is_responsive())?;
    let now = host.clock(sim.now()).time;
    Some(host.control()?.service_states(|_, _| true, now))
}

pub(super) fn find(states: &ServiceStates, service: stack::Service) -> Option<&ServiceState> {
    let mut services = states.services.iter();
    services.find(|state| state.spec.name == service.name())
}

/// Returns the snapshot from which a command is planned. `states` are those of the same peer.
pub(super) fn read(sim: &Sim, peer: usize, states: &ServiceStates) -> Cluster {
    let store = sim.hosts[peer].store();
    let mut cluster = Cluster {
        record: StackState::of(&stacks::read(store, STACK)).expect("the record is readable"),
        level: Level::CURRENT,
        ..Cluster::default()
    };

    for state in &states.services {
        cluster
            .services
            .insert(state.spec.name.clone(), service(state));
        cluster.tasks.insert(state.id.clone(), tasks(state));
        cluster
            .states
            .insert(state.spec.name.clone(), state.clone());
    }
    for (id, head, _) in store.objects(Kind::Secret) {
        let mut file = File {
            id: id.to_string(),
            ..File::default()
        };
        file.spec.name.clone_from(&head.name);
        cluster
            .files
            .insert((Kind::Secret, head.name.clone()), file);
    }
    cluster
}

fn service(state: &ServiceState) -> Service {
    let mut service = Service {
        id: state.id.clone(),
        spec: state.full_spec(),
        previous_spec: state.previous_spec.clone(),
        update_status: state.update.map(|state| UpdateStatus {
            state,
            ..UpdateStatus::default()
        }),
        job_status: state
            .is_scheduled
            .then(|| read_value(json!({"Schedule": {}})).expect("the status is valid")),
        ..Service::default()
    };
    service.version.index = state.index;
    service
}

fn tasks(state: &ServiceState) -> Vec<Task> {
    let oldest_first = state.tasks.iter().rev().enumerate();
    let tasks = oldest_first.map(|(age, summary)| {
        let mut task = Task {
            slot: summary.slot,
            desired_state: summary.desired,
            created_at: format!("{age:09}"),
            ..Task::default()
        };
        task.status.state = summary.state;
        task
    });
    tasks.collect()
}
