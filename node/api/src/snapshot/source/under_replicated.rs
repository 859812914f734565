//! Finds under-replicated services, and the reason: a task has no node, waits for its data, cannot start, or has
//! failed.
//!
//! A task that was just replaced, as in every update, does not count yet. So a successful update triggers no alert.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_protocol::record::SlotName;
use shoal_protocol::spec::{ModeKind, ServiceSpec};
use shoal_protocol::status::UnderReplicatedService;
use shoal_protocol::value::{ServiceObject, Slot, SlotTask};
use shoal_protocol::{NodeId, ServiceId, TaskState, WallTime};

use super::Source;
use crate::snapshot::{ServiceHealth, TaskCounts};

/// How long a task may take to start, without an error, before it counts as missing.
const START_GRACE: Duration = Duration::from_secs(30);

/// Time that the managers have to create the tasks of a service after a change.
const CREATION_GRACE: Duration = Duration::from_secs(5);

impl Source<'_> {
    /// Returns the services that have fewer running tasks than they should, or may lack their data, by identifier.
    /// `now` is the time of day.
    pub(super) fn under_replicated(&self, now: WallTime) -> Vec<UnderReplicatedService> {
        let up = self.live_nodes();
        let copies = self.copies();
        let shortfall = |(id, object, spec): (ServiceId, &ServiceObject, &ServiceSpec)| {
            let reason = self
                .service_reason(id, object, spec, &up, now)
                .or_else(|| self.unused_copy(spec, &copies))?;
            let TaskCounts {
                running, desired, ..
            } = self.counts(id, object, spec, &up);
            Some(UnderReplicatedService {
                id: id.to_string(),
                name: spec.name.clone(),
                running,
                desired,
                reason,
            })
        };
        self.store.services().filter_map(shortfall).collect()
    }

    /// Returns what metrics tell of each service.
    pub(super) fn service_health(&self) -> Vec<ServiceHealth> {
        let up = self.live_nodes();
        let health = |(id, object, spec): (ServiceId, &ServiceObject, &ServiceSpec)| {
            let TaskCounts {
                running,
                desired,
                completed,
            } = self.counts(id, object, spec, &up);
            let done = if spec.stays_complete() { completed } else { 0 };
            let missing_tasks = desired.saturating_sub(running + done);
            ServiceHealth {
                name: spec.name.clone(),
                missing_tasks,
                runs: object.runs.clone(),
            }
        };
        self.store.services().map(health).collect()
    }

    fn service_reason(
        &self,
        id: ServiceId,
        object: &ServiceObject,
        spec: &ServiceSpec,
        up: &BTreeSet<NodeId>,
        now: WallTime,
    ) -> Option<String> {
        let slots = || {
            self.store.slots(id).filter(|(_, slot)| {
                slot.tasks
                    .iter()
                    .any(|task| task.desired != TaskState::Remove)
            })
        };
        let shortfall =
            slots().find_map(|(name, slot)| Some((name, self.slot_reason(slot, spec, up, now)?)));
        let reason = match shortfall {
            Some((SlotName::Replica(number), reason)) => {
                format!("{}.{number}: {reason}", spec.name)
            }
            Some((SlotName::Node(node), reason)) => format!("on {}: {reason}", self.hostname(node)),
            None if age(object.updated, now) < CREATION_GRACE => return None,
            None => match spec.mode.kind() {
                ModeKind::Replicated { replicas } if (slots().count() as u64) < replicas => {
                    self.missing_slots_reason(id, spec, up)
                }
                ModeKind::Global if slots().next().is_none() => {
                    "no node is eligible for its tasks".to_owned()
                }
                _ => return None,
            },
        };
        Some(reason)
    }

    /// Returns the reason why a service has fewer slots in use than replicas.
    fn missing_slots_reason(
        &self,
        id: ServiceId,
        spec: &ServiceSpec,
        up: &BTreeSet<NodeId>,
    ) -> String {
        let removed = self
            .store
            .slots(id)
            .flat_map(|(name, slot)| slot.tasks.iter().map(move |task| (name, task)));
        let removed = removed.filter(|(_, task)| task.desired == TaskState::Remove);
        match removed.filter_map(|(name, task)| Some((name, task.node?))).find(|(_, node)| !up.contains(node)) {
            Some((name, node)) => {
                format!(
                    "{}.{name}: waiting for node {}, on which its last task may still run",
                    spec.name,
                    self.hostname(node)
                )
            }
            None => "the managers have not created all of its tasks; see 'shoal status' for leases without a holder"
                .to_owned(),
        }
    }

    /// Returns the reason why no task of a slot runs; `None` if one does, has completed, or is still starting.
    fn slot_reason(
        &self,
        slot: &Slot,
        spec: &ServiceSpec,
        up: &BTreeSet<NodeId>,
        now: WallTime,
    ) -> Option<String> {
        let state = |task: &SlotTask| self.state_of(task, up);
        let is_healthy =
            |task: &SlotTask| matches!(state(task), TaskState::Running | TaskState::Complete);
        let newest = slot.tasks.first()?;
        let is_desired = newest.desired <= TaskState::Running;
        if slot.current().chain([newest]).any(is_healthy) || !is_desired && spec.mode.is_job() {
            return None;
        }
        let report = |task: &SlotTask| task.node.and_then(|node| self.store.report(node, task.id));
        let has_failed =
            |task: &&SlotTask| matches!(state(task), TaskState::Failed | TaskState::Rejected);
        let reason_of = |task: &SlotTask| {
            let error = report(task).map_or("", |report| &*report.error);
            [&*task.note, error]
                .into_iter()
                .find(|text| !text.is_empty())
                .map(str::to_owned)
        };
        // A task that restarts after a failure is likely to fail for the same reason.
        let before = slot
            .tasks
            .get(1)
            .filter(|task| is_desired && has_failed(task));
        let reason = Some(newest)
            .filter(|task| is_desired || has_failed(task))
            .and_then(reason_of);
        let on = newest
            .node
            .map_or_else(String::new, |node| format!(" on {}", self.hostname(node)));
        let elapsed = age(
            report(newest).map_or(newest.created, |report| report.since),
            now,
        );
        reason
            .or_else(|| before.and_then(reason_of))
            .or_else(|| match state(newest) {
                TaskState::Orphaned => Some(format!("it ran{on}, which is down")),
                TaskState::Failed | TaskState::Rejected => Some(format!("it has failed{on}")),
                state => (elapsed >= START_GRACE)
                    .then(|| format!("{}{on} for {} s", state.name(), elapsed.as_secs())),
            })
    }
}

fn age(since: WallTime, now: WallTime) -> Duration {
    Duration::from_nanos(now.0.saturating_sub(since.0))
}

#[cfg(test)]
mod tests {
    use shoal_control::store::Store;
    use shoal_protocol::token::Role;
    use shoal_protocol::value::{NodeObject, NodeStatus, TaskReport, Value};
    use shoal_protocol::{Key, Stamp, TaskId};

    use super::*;
    use crate::snapshot::NodeState;

    const SERVICE: ServiceId = ServiceId(7);
    const NODE: NodeId = NodeId(1);
    const NOW: WallTime = WallTime(1_000_000_000_000);

    fn secs_ago(secs: u64) -> WallTime {
        WallTime(NOW.0 - secs * 1_000_000_000)
    }

    /// A task in a table row: whether it should run, its note, and its reported state with age in seconds and error.
    /// Slots list the newest task first.
    type TaskRow = (bool, &'static str, Option<(TaskState, u64, &'static str)>);

    fn under_replicated(
        mode: &str,
        updated: u64,
        slots: &[&[TaskRow]],
        is_down: bool,
    ) -> Vec<(u64, u64, String)> {
        let mut store = Store::new();
        let mut put = |key: Key, author, value| {
            store
                .put(
                    key,
                    Stamp {
                        lineage: 0,
                        epoch: 1,
                        seq: 1,
                    },
                    author,
                    Some(&value),
                )
                .unwrap();
        };
        let spec = r#"{"Role":"manager","Availability":"active"}"#.to_owned();
        put(
            Key::Node(NODE),
            NODE,
            Value::Node(NodeObject {
                index: 1,
                created: NOW,
                updated: NOW,
                spec,
            }),
        );
        let status = NodeStatus {
            hostname: "n1".to_owned(),
            ..NodeStatus::default()
        };
        put(Key::NodeStatus(NODE), NODE, Value::NodeStatus(status));
        let service = ServiceObject {
            index: 1,
            created: secs_ago(updated),
            updated: secs_ago(updated),
            spec: format!(
                r#"{{"Name":"web","TaskTemplate":{{"ContainerSpec":{{"Image":"x"}}}},"Mode":{{{mode}}}}}"#
            ),
            previous_spec: None,
            rolled_back: false,
            ports: Vec::new(),
            credentials: None,
            previous_credentials: None,
            update: None,
            runs: None,
            rebalance: None,
            front_doors: Vec::new(),
        };
        put(Key::Service(SERVICE), NODE, Value::Service(service));
        for (number, tasks_of_slot) in (1..).zip(slots) {
            let name = SlotName::Replica(number);
            let mut tasks = Vec::new();
            for (is_desired, note, reported) in *tasks_of_slot {
                let id = TaskId(u128::from(number) * 100 + tasks.len() as u128);
                tasks.push(SlotTask {
                    id,
                    node: reported.map(|_| NODE),
                    desired: if *is_desired {
                        TaskState::Running
                    } else {
                        TaskState::Shutdown
                    },
                    created: NOW,
                    index: 1,
                    note: (*note).to_owned(),
                    ..SlotTask::default()
                });
                let Some((state, secs, error)) = *reported else {
                    continue;
                };
                let report = TaskReport {
                    service: SERVICE,
                    slot: name,
                    state,
                    since: secs_ago(secs),
                    message: String::new(),
                    error: error.to_owned(),
                    container_id: String::new(),
                    pid: 0,
                    exit_code: None,
                    address: None,
                    networks: Default::default(),
                    keeps_data: false,
                    unnamed_volumes: None,
                };
                put(Key::TaskStatus(NODE, id), NODE, Value::TaskReport(report));
            }
            put(
                Key::Slot(SERVICE, name),
                NODE,
                Value::Slot(Slot::new(tasks)),
            );
        }
        let state = |_| {
            if is_down {
                NodeState::Down
            } else {
                NodeState::Ready
            }
        };
        let source = Source {
            store: &store,
            me: NODE,
            role: Role::Manager,
            leader: None,
            rotating: false,
            state: &state,
        };
        let found = source.under_replicated(NOW).into_iter();
        found
            .map(|service| (service.running, service.desired, service.reason))
            .collect()
    }

    #[test]
    fn services_that_lack_tasks_are_listed_with_the_reason() {
        use TaskState::{Complete, Failed, Preparing, Rejected, Running, Shutdown};
        let two = r#""Replicated":{"Replicas":2}"#;
        let one = r#""Replicated":{"Replicas":1}"#;
        let runs: &[TaskRow] = &[(true, "", Some((Running, 60, "")))];
        for (name, mode, slots, want) in [
            ("all run", two, &[runs, runs][..], None),
            (
                "none is wanted",
                r#""Replicated":{"Replicas":0}"#,
                &[],
                None,
            ),
            (
                "no node",
                two,
                &[runs, &[(true, "no suitable node", None)]],
                Some((1, 2, "web.2: no suitable node")),
            ),
            (
                "an image is missing",
                one,
                &[&[(true, "", Some((Rejected, 1, "No such image: x")))]],
                Some((0, 1, "web.1: No such image: x")),
            ),
            (
                "it is tried again",
                one,
                &[&[
                    (true, "", Some((Preparing, 1, ""))),
                    (false, "exit 1", Some((Failed, 5, "exit 1"))),
                ]],
                Some((0, 1, "web.1: exit 1")),
            ),
            (
                "an update replaces it",
                one,
                &[&[
                    (true, "", Some((Preparing, 9, ""))),
                    (false, "", Some((Shutdown, 9, ""))),
                ]],
                None,
            ),
            (
                "that takes long",
                one,
                &[&[
                    (true, "", Some((Preparing, 90, ""))),
                    (false, "", Some((Shutdown, 90, ""))),
                ]],
                Some((0, 1, "web.1: preparing on n1 for 90 s")),
            ),
            (
                "it is about to end",
                one,
                &[&[(false, "its node is drained", Some((Running, 60, "")))]],
                None,
            ),
            (
                "it has done its work",
                one,
                &[&[(false, "", Some((Complete, 60, "")))]],
                None,
            ),
            (
                "it is not tried again",
                one,
                &[&[(false, "exit 1", Some((Failed, 60, "exit 1")))]],
                Some((0, 1, "web.1: exit 1")),
            ),
            (
                "a job's turn has not come",
                r#""ReplicatedJob":{}"#,
                &[&[(false, "", Some((Shutdown, 60, "")))]],
                None,
            ),
            (
                "a node has not got one",
                two,
                &[runs],
                Some((1, 2, "the managers have not created all of its tasks")),
            ),
            (
                "no node is wanted",
                r#""Global":{}"#,
                &[],
                Some((0, 0, "no node is eligible for its tasks")),
            ),
        ] {
            let found = under_replicated(mode, 60, slots, false).pop();
            let found = found
                .as_ref()
                .map(|(running, desired, reason)| (*running, *desired, reason.as_str()));
            match (found, want) {
                (Some(found), Some(want)) => {
                    assert!(
                        (found.0, found.1) == (want.0, want.1) && found.2.starts_with(want.2),
                        "{name}: {found:?}"
                    );
                }
                (found, want) => assert_eq!(found, want, "{name}"),
            }
        }
        assert_eq!(
            under_replicated(two, 1, &[runs], false),
            [],
            "it was scaled just now"
        );
        let lost = under_replicated(one, 60, &[runs], true);
        assert_eq!(
            lost,
            [(0, 1, "web.1: it ran on n1, which is down".to_owned())]
        );
    }
}
