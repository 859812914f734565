//! Checks whether a cluster has reached its desired state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_control::core::keys;
use shoal_control::scheduling::orchestrator::is_complete;
use shoal_control::state::store::Store;
use shoal_protocol::credentials::token::Role;
use shoal_protocol::{Key, NodeId, ServiceId, Stamp, TaskId, TaskState};

use crate::host::Host;
use crate::{Invariant, Sim};

/// Upper bound on the differing records that are described.
const DIFFERENCES_MAX: usize = 3;

/// The services that should exist, each with its number of tasks or, for a job, of completions.
pub type Wanted = BTreeMap<ServiceId, u64>;

impl Sim {
    /// Returns the replicated state of the first node that runs.
    pub fn store(&self) -> Option<&Store> {
        Some(self.hosts.iter().find_map(Host::control)?.store())
    }

    /// Returns the number of completed slots of a job, according to the first running node.
    pub fn completions(&self, job: ServiceId) -> u64 {
        let Some(store) = self.store() else {
            return 0;
        };
        let Some(object) = store.service(job) else {
            return 0;
        };

        let completed = store.slots(job).filter(|(_, slot)| {
            slot.tasks
                .iter()
                .any(|task| is_complete(task, None, object.index))
        });
        completed.count() as u64
    }

    /// Runs until `obstacle` finds none. Records a violation and returns false if one is left after `timeout`.
    pub(crate) fn converge(
        &mut self,
        timeout: Duration,
        obstacle: impl Fn(&Self) -> Option<String>,
    ) -> bool {
        self.run_until(timeout, |sim| obstacle(sim).is_none());

        let Some(detail) = obstacle(self) else {
            return true;
        };
        self.violate(Invariant::Converges, detail);
        false
    }

    /// Returns why the cluster is not in its desired state, or `None` if it is. In the desired state every running node
    /// has the same replicated state, every wanted service has exactly its tasks, running and healthy, and no other
    /// container runs.
    pub fn why_unsettled(&self, wanted: &Wanted) -> Option<String> {
        self.check_settled(wanted).err()
    }

    fn check_settled(&self, wanted: &Wanted) -> Result<(), String> {
        let store = self.store().ok_or("no node runs")?;
        let running = Vec::from_iter(self.hosts.iter().filter(|host| host.is_running()));
        let mut controls = running.iter().filter_map(|host| host.control());
        if controls.any(|control| control.store().digest() != store.digest()) {
            return Err(format!("the states differ: {}", differences(&running)));
        }
        check_keys(store, &self.hosts)?;

        for task in store.reported_provisional_tasks() {
            if running.iter().any(|host| host.id == task.node) {
                return Err(format!("a provisional task is left: {task:?}"));
            }
        }

        let services = BTreeSet::from_iter(store.services().map(|(id, ..)| id));
        if !services.iter().eq(wanted.keys()) {
            return Err(format!("the services are {services:?}, not {wanted:?}"));
        }

        let mut expected = BTreeSet::new();
        for (&service, &count) in wanted {
            let tasks = running_tasks(store, service)?;
            let is_job = store
                .service_spec(service)
                .is_some_and(|spec| spec.mode.is_job());
            if is_job && (self.completions(service) != count || !tasks.is_empty()) {
                return Err(format!(
                    "job {service} has not ended with {count} completions"
                ));
            }
            if !is_job && tasks.len() as u64 != count {
                return Err(format!("{service} has {} tasks, not {count}", tasks.len()));
            }
            expected.extend(tasks);
        }
        self.check_containers(&expected)
    }

    fn check_containers(&self, expected: &BTreeSet<(TaskId, NodeId)>) -> Result<(), String> {
        let mut actual = BTreeSet::new();
        for host in &self.hosts {
            actual.extend(host.running().map(|task| (task, host.id)));
        }

        if actual != *expected {
            return Err(format!(
                "unwanted containers: {:?}; missing containers: {:?}",
                &actual - expected,
                expected - &actual
            ));
        }
        Ok(())
    }
}

/// Returns the desired tasks of a service with their nodes. Fails unless each is reported as running, alone in its slot.
fn running_tasks(store: &Store, service: ServiceId) -> Result<Vec<(TaskId, NodeId)>, String> {
    let mut tasks = Vec::new();
    for (name, slot) in store.slots(service) {
        let current = Vec::from_iter(
            slot.current()
                .filter(|task| task.desired == TaskState::Running),
        );
        let task = match current[..] {
            [] => continue,
            [task] => task,
            _ => return Err(format!("{service} {name} has {} tasks", current.len())),
        };
        let Some(node) = task.node else {
            return Err(format!("{service} {name} has no node: {}", task.note));
        };

        let report = store.report(node, task.id);
        if !report
            .is_some_and(|report| report.state == TaskState::Running && report.address.is_some())
        {
            return Err(format!("{service} {name} is reported as {report:?}"));
        }
        tasks.push((task.id, node));
    }
    Ok(tasks)
}

/// Describes the first records that differ between nodes, with the stamp that each node has.
fn differences(running: &[&Host]) -> String {
    let stores = Vec::from_iter(
        running
            .iter()
            .filter_map(|host| Some(host.control()?.store())),
    );
    let keys: BTreeSet<&Key> = stores.iter().flat_map(|store| store.keys()).collect();

    let mut found = Vec::new();
    for key in keys {
        let stamps: Vec<Option<Stamp>> = stores.iter().map(|store| store.stamp(key)).collect();
        if key.is_durable() && stamps.iter().any(|stamp| *stamp != stamps[0]) {
            found.push(format!("{key:?} {stamps:?}"));
        }
        if found.len() == DIFFERENCES_MAX {
            break;
        }
    }
    found.join(", ")
}

/// Checks that only managers have the current managers' key, and that every running node has a current certificate.
fn check_keys(store: &Store, hosts: &[Host]) -> Result<(), String> {
    let current = store
        .cluster()
        .ok_or("the cluster has no record")?
        .key_generation;
    if keys::is_rotation_due(store) {
        return Err(format!("key generation {current} has to be replaced"));
    }

    for (index, host) in hosts.iter().enumerate() {
        let own = host.granted.key_generation;
        if host.is_running() && own != current {
            return Err(format!(
                "n{index} has a certificate of generation {own}, not {current}"
            ));
        }

        let role = store.node_spec(host.id).map(|spec| spec.role);
        if role != Some(Role::Manager) && host.keys.contains(&current) {
            return Err(format!("n{index} is no manager, but has the current key"));
        }
    }
    Ok(())
}
