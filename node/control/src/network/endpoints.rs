//! The endpoints of a service: the one list from which routes, published ports and service discovery take its tasks.

use std::net::IpAddr;

use shoal_balancer::Role;
use shoal_protocol::record::SlotName;
use shoal_protocol::value::{SlotTask, TaskReport, Verdict};
use shoal_protocol::{NodeId, ServiceId, TaskState};

use crate::membership::view::Health;
use crate::network::guard::{self, Verdicts};
use crate::state::store::Store;

/// A task that should run and whose container is up and not unhealthy, on a node that is not down.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Endpoint<'a> {
    pub(crate) slot: SlotName,
    pub(crate) task: &'a SlotTask,
    pub(crate) report: &'a TaskReport,
    pub(crate) node: NodeId,
    /// Address of the task, as reached from its own node.
    pub(crate) address: IpAddr,
    pub(crate) readiness: Readiness,
    /// Only [`Role::Serving`] gets new traffic.
    pub(crate) role: Role,
    /// True for a new task of a guarded update, whose responses are judged.
    pub(crate) is_judged: bool,
}

/// How ready an endpoint is to serve, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Readiness {
    Healthy,
    /// It was healthy, but its node's daemon is restarting.
    Restarting,
    /// It was healthy, but its node does not respond.
    Suspect,
    /// It has not passed its health check or opened its port yet.
    Starting,
}

impl Endpoint<'_> {
    /// Returns true if the task is healthy, and its node may forward traffic to it.
    pub(crate) fn is_reachable(&self) -> bool {
        matches!(self.readiness, Readiness::Healthy | Readiness::Suspect)
    }
}

/// Returns the endpoints of a service by slot, and within a slot the newest first.
pub(crate) fn of_service<'a>(
    service: ServiceId,
    store: &'a Store,
    health: &impl Fn(NodeId) -> Health,
) -> Vec<Endpoint<'a>> {
    let mut endpoints = Vec::new();
    for (name, slot) in store.slots(service) {
        endpoints.extend(
            slot.tasks
                .iter()
                .filter_map(|task| endpoint(name, task, store, health)),
        );
    }

    if guard::is_guarding(service, store)
        && let Some(object) = store.service(service)
    {
        let verdicts =
            guard::verdicts(service, store).unwrap_or_else(|| pass_by_running(&endpoints));
        assign_roles(&mut endpoints, object.update_index(), &verdicts);
    } else if let Some(template) = guard::restored_template(service, store) {
        hold_rejected(&mut endpoints, &template);
    }
    endpoints
}

fn endpoint<'a>(
    slot: SlotName,
    task: &'a SlotTask,
    store: &'a Store,
    health: &impl Fn(NodeId) -> Health,
) -> Option<Endpoint<'a>> {
    if task.desired != TaskState::Running {
        return None;
    }
    let node = task.node?;
    let report = store.report(node, task.id)?;
    // A task has an address from the start of its container until that is unhealthy or has exited.
    let address = report.address?;

    let readiness = match (report.state, health(node)) {
        (_, Health::Failed | Health::Left) => return None,
        (TaskState::Running, Health::Alive) => Readiness::Healthy,
        (TaskState::Running, Health::Restarting { .. }) => Readiness::Restarting,
        (TaskState::Running, _) => Readiness::Suspect,
        (TaskState::Starting, _) => Readiness::Starting,
        _ => return None,
    };
    Some(Endpoint {
        slot,
        task,
        report,
        node,
        address,
        readiness,
        role: Role::Serving,
        is_judged: false,
    })
}

/// Returns the verdicts for a service whose responses nobody judges.
fn pass_by_running(endpoints: &[Endpoint<'_>]) -> Verdicts {
    let running = endpoints
        .iter()
        .filter(|endpoint| endpoint.readiness != Readiness::Starting);
    running
        .map(|endpoint| (endpoint.task.id, Verdict::Passed))
        .collect()
}

/// Holds back the tasks of the guarded `update` until they have passed, and then puts their predecessors in reserve.
fn assign_roles(endpoints: &mut [Endpoint<'_>], update: u64, verdicts: &Verdicts) {
    let has_old_tasks = endpoints
        .iter()
        .any(|endpoint| endpoint.task.index < update && endpoint.is_reachable());

    let mut taken_over = None;
    for endpoint in endpoints.iter_mut() {
        if endpoint.task.index < update {
            if taken_over == Some(endpoint.slot) {
                endpoint.role = Role::Reserve;
            }
            continue;
        }

        endpoint.is_judged = true;
        match verdicts.get(&endpoint.task.id) {
            Some(Verdict::Passed) if endpoint.readiness == Readiness::Healthy => {
                taken_over = Some(endpoint.slot)
            }
            Some(Verdict::Passed) => {}
            // No old task could serve in its place, and its verdict may have been lost with an ingress node.
            None if !has_old_tasks => {}
            Some(_) | None => endpoint.role = Role::Gated,
        }
    }
    ensure_served(endpoints);
}

/// Holds the tasks that a rollback to `template` has yet to replace.
fn hold_rejected(endpoints: &mut [Endpoint<'_>], template: &str) {
    for endpoint in endpoints.iter_mut() {
        if !endpoint.task.template.matches(template) {
            endpoint.role = Role::Gated;
        }
    }
    ensure_served(endpoints);
}

/// Lets all tasks serve if no reachable one does. A doubtful response is better than none.
fn ensure_served(endpoints: &mut [Endpoint<'_>]) {
    let is_served = endpoints
        .iter()
        .any(|endpoint| endpoint.role == Role::Serving && endpoint.is_reachable());
    if !is_served {
        for endpoint in endpoints {
            endpoint.role = Role::Serving;
        }
    }
}

#[cfg(test)]
mod tests {
    use Readiness::{Healthy, Suspect};
    use Role::{Gated, Reserve, Serving};
    use shoal_protocol::{TaskId, WallTime};

    use super::*;

    const OLD: u64 = 1;
    const NEW: u64 = 2;

    /// Returns the roles of tasks, each given by its slot, version and readiness. The new task has the verdict.
    fn roles(given: &[(u32, u64, Readiness)], verdict: Option<Verdict>) -> Vec<Role> {
        let verdicts = Verdicts::from_iter(verdict.map(|verdict| (TaskId(NEW.into()), verdict)));
        roles_by(given, |endpoints| assign_roles(endpoints, NEW, &verdicts))
    }

    fn roles_by(given: &[(u32, u64, Readiness)], rule: impl Fn(&mut [Endpoint<'_>])) -> Vec<Role> {
        let report = TaskReport {
            service: ServiceId(1),
            slot: SlotName::Replica(1),
            state: TaskState::Running,
            since: WallTime(0),
            message: String::new(),
            error: String::new(),
            container_id: String::new(),
            pid: 0,
            exit_code: None,
            address: None,
            networks: Default::default(),
            keeps_data: false,
            unnamed_volumes: None,
            startup: None,
            is_interrupted: false,
        };
        let [old, new] = [OLD, NEW].map(|index| SlotTask {
            id: TaskId(index.into()),
            index,
            template: format!("v{index}").into(),
            ..SlotTask::default()
        });

        let mut endpoints = Vec::new();
        for &(slot, version, readiness) in given {
            endpoints.push(Endpoint {
                slot: SlotName::Replica(slot),
                task: if version == OLD { &old } else { &new },
                report: &report,
                node: NodeId(1),
                address: [10, 0, 0, 1].into(),
                readiness,
                role: Serving,
                is_judged: false,
            });
        }

        rule(&mut endpoints);
        endpoints.iter().map(|endpoint| endpoint.role).collect()
    }

    #[test]
    fn a_new_task_takes_the_traffic_of_its_predecessor_only_while_it_has_passed() {
        let tasks = [(1, NEW, Healthy), (1, OLD, Healthy), (2, OLD, Healthy)];
        for (verdict, want) in [
            (None, [Gated, Serving, Serving]),
            (
                Some(Verdict::Waiting("500".into())),
                [Gated, Serving, Serving],
            ),
            (Some(Verdict::Passed), [Serving, Reserve, Serving]),
            (
                Some(Verdict::Failed("500".into())),
                [Gated, Serving, Serving],
            ),
        ] {
            assert_eq!(roles(&tasks, verdict), want);
        }
    }

    #[test]
    fn a_task_returns_from_reserve_if_the_node_of_its_successor_is_suspect() {
        let tasks = [(1, NEW, Suspect), (1, OLD, Healthy)];
        assert_eq!(roles(&tasks, Some(Verdict::Passed)), [Serving, Serving]);
    }

    #[test]
    fn a_new_replica_is_gated_too() {
        assert_eq!(
            roles(&[(1, NEW, Healthy), (2, OLD, Healthy)], None),
            [Gated, Serving]
        );
    }

    #[test]
    fn a_rejected_task_is_gated_during_the_rollback_unless_it_is_the_only_one() {
        let tasks = [(1, NEW, Healthy), (2, OLD, Healthy)];
        assert_eq!(
            roles_by(&tasks, |all| hold_rejected(all, "v1")),
            [Gated, Serving]
        );
        assert_eq!(
            roles_by(&tasks[..1], |all| hold_rejected(all, "v1")),
            [Serving]
        );
    }

    #[test]
    fn the_only_task_is_never_gated() {
        assert_eq!(
            roles(&[(1, NEW, Healthy)], Some(Verdict::Waiting("503".into()))),
            [Serving]
        );
    }
}
