//! Finds under-replicated services, and the reason: a task has no node, waits for its data, cannot start, or has
//! failed.
//!
//! A task that was just replaced, as in every update, does not count yet. So a successful update triggers no alert.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_control::status::findings::keys_of_node;
use shoal_protocol::record::SlotName;
use shoal_protocol::spec::{ModeKind, ServiceSpec};
use shoal_protocol::stack::{Entry, ReleaseState};
use shoal_protocol::status::UnderReplicatedService;
use shoal_protocol::value::{ServiceObject, Slot, SlotTask};
use shoal_protocol::{NodeId, ServiceId, TaskState, WallTime};

use super::Source;
use crate::snapshot::ServiceHealth;

/// Number of exits with 0 in a row from which a service with an implied restart is reported. One may be a `kill`.
const REPEATED_EXITS_MIN: usize = 2;

/// How long a task may take to start, without an error, before it counts as missing.
const START_GRACE: Duration = Duration::from_secs(30);

/// Time that the managers have to create the tasks of a service after a change.
const CREATION_GRACE: Duration = Duration::from_secs(5);

impl Source<'_> {
    /// Returns the services that have fewer running tasks than they should, or may lack their data, by identifier.
    /// `now` is the wall-clock time.
    pub(super) fn under_replicated(&self, now: WallTime) -> Vec<UnderReplicatedService> {
        let up = self.live_nodes();
        let copies = self.copies();

        let mut services = Vec::new();
        for (id, object, spec) in self.store.services() {
            let reason = self
                .service_reason(id, object, spec, &up, now)
                .or_else(|| self.unused_copy(spec, &copies))
                .or_else(|| repetition(spec, self.store.slots(id).map(|(_, slot)| slot)));
            let Some(reason) = reason else {
                continue;
            };

            let counts = self.counts(id, object, spec, &up);
            services.push(UnderReplicatedService {
                id: id.to_string(),
                name: spec.name.clone(),
                running: counts.running,
                desired: counts.desired,
                reason,
                causes: self.possible_causes(id, spec, &up),
            });
        }
        services
    }

    /// Returns the keys of the problems that would explain the missing tasks of a service: those of the nodes that have or
    /// had these tasks, or that have its volumes.
    fn possible_causes(
        &self,
        id: ServiceId,
        spec: &ServiceSpec,
        up: &BTreeSet<NodeId>,
    ) -> Vec<String> {
        let lacking = self.store.slots(id).filter(|(_, slot)| {
            let mut current = slot.current();
            current.all(|task| self.state_of(task, up) != TaskState::Running)
        });
        // A task that has a node has not lost it, whatever has happened to its predecessors.
        let nodes = lacking.filter_map(|(_, slot)| slot.tasks.iter().find_map(|task| task.node));
        let mut keys = Vec::from_iter(
            BTreeSet::from_iter(nodes)
                .into_iter()
                .flat_map(keys_of_node),
        );

        let records = spec
            .common_mounts()
            .filter_map(|mount| self.store.volume(&mount.source));
        keys.extend(records.flat_map(|record| keys_of_node(record.primary)));
        keys
    }

    /// Returns the health of each service, for metrics.
    pub(super) fn service_health(&self) -> Vec<ServiceHealth> {
        let up = self.live_nodes();

        let mut services = Vec::new();
        for (id, object, spec) in self.store.services() {
            let counts = self.counts(id, object, spec, &up);
            let done = if spec.may_complete() {
                counts.completed
            } else {
                0
            };
            services.push(ServiceHealth {
                name: spec.name.clone(),
                missing_tasks: counts.desired.saturating_sub(counts.running + done),
                runs: object.runs.clone(),
            });
        }
        services
    }

    /// Returns the reason why a service has too few running tasks; `None` if it has enough, or they are still starting.
    fn service_reason(
        &self,
        id: ServiceId,
        object: &ServiceObject,
        spec: &ServiceSpec,
        up: &BTreeSet<NodeId>,
        now: WallTime,
    ) -> Option<String> {
        if self.is_past_migration(spec) {
            return None;
        }

        let mut slots_in_use = 0;
        for (name, slot) in self.store.slots(id) {
            if slot
                .tasks
                .iter()
                .all(|task| task.desired == TaskState::Remove)
            {
                continue;
            }
            slots_in_use += 1;

            if let Some(reason) = self.slot_reason(slot, spec, up, now) {
                return Some(match name {
                    SlotName::Replica(number) => format!("{}.{number}: {reason}", spec.name),
                    SlotName::Node(node) => format!("on {}: {reason}", self.hostname(node)),
                });
            }
        }

        if age(object.updated, now) < CREATION_GRACE {
            return None;
        }
        match spec.mode.kind() {
            ModeKind::Replicated { replicas } if slots_in_use < replicas => {
                Some(self.missing_slots_reason(id, spec, up))
            }
            ModeKind::Global if slots_in_use == 0 => {
                Some("no node is eligible for its tasks".to_owned())
            }
            ModeKind::Replicated { .. }
            | ModeKind::Global
            | ModeKind::ReplicatedJob { .. }
            | ModeKind::GlobalJob => None,
        }
    }

    /// Returns true for a migration whose stack works without it, because its release was undone or rolled back.
    fn is_past_migration(&self, spec: &ServiceSpec) -> bool {
        let release = spec
            .stack()
            .and_then(|name| self.store.stack(name)?.last_release());
        let has_ended_well = |entry: &Entry| {
            matches!(
                entry.progress.state,
                ReleaseState::Undone | ReleaseState::Succeeded
            )
        };
        spec.is_migration() && release.is_some_and(has_ended_well)
    }

    /// Returns the reason why a service has fewer slots in use than replicas.
    fn missing_slots_reason(
        &self,
        id: ServiceId,
        spec: &ServiceSpec,
        up: &BTreeSet<NodeId>,
    ) -> String {
        for (name, slot) in self.store.slots(id) {
            for task in &slot.tasks {
                if task.desired == TaskState::Remove
                    && let Some(node) = task.node
                    && !up.contains(&node)
                {
                    return format!(
                        "{}.{name}: waiting for node {}, on which its last task may still run",
                        spec.name,
                        self.hostname(node)
                    );
                }
            }
        }

        "the managers have not created all of its tasks; see 'shoal status' for leases without a holder".to_owned()
    }

    /// Returns the reason why no task of a slot runs; `None` if one does, has completed, or is still starting.
    fn slot_reason(
        &self,
        slot: &Slot,
        spec: &ServiceSpec,
        up: &BTreeSet<NodeId>,
        now: WallTime,
    ) -> Option<String> {
        let newest = slot.tasks.first()?;
        let is_desired = newest.desired <= TaskState::Running;
        let has_healthy_task = slot.current().chain([newest]).any(|task| {
            matches!(
                self.state_of(task, up),
                TaskState::Running | TaskState::Complete
            )
        });
        // A worker may take minutes to finish its job, while its successor is ready to start.
        let is_finishing = self.state_of(newest, up) == TaskState::Ready
            && slot
                .tasks
                .get(1)
                .is_some_and(|previous| self.state_of(previous, up) == TaskState::Running);
        if has_healthy_task || is_finishing || (!is_desired && spec.mode.is_job()) {
            return None;
        }

        let state = self.state_of(newest, up);
        if (is_desired || is_failure(state))
            && let Some(reason) = self.note_or_error(newest)
        {
            return Some(reason);
        }

        // A task that restarts after a failure is likely to fail for the same reason.
        if is_desired
            && let Some(previous) = slot.tasks.get(1)
            && is_failure(self.state_of(previous, up))
            && let Some(reason) = self.note_or_error(previous)
        {
            return Some(reason);
        }

        self.state_reason(newest, state, now)
    }

    /// Returns the scheduler's note on a task or, if there is none, the error that its node reported.
    fn note_or_error(&self, task: &SlotTask) -> Option<String> {
        if !task.note.is_empty() {
            return Some(task.note.clone());
        }
        let error = &self.report_of(task)?.error;
        (!error.is_empty()).then(|| error.clone())
    }

    /// Describes a task that is not running by its state alone; `None` while it is within [`START_GRACE`].
    fn state_reason(&self, task: &SlotTask, state: TaskState, now: WallTime) -> Option<String> {
        let on = match task.node {
            Some(node) => format!(" on {}", self.hostname(node)),
            None => String::new(),
        };
        let since = self
            .report_of(task)
            .map_or(task.created, |report| report.since);
        let elapsed = age(since, now);

        if state == TaskState::Orphaned {
            Some(format!("it ran{on}, which is down"))
        } else if is_failure(state) {
            Some(format!("it has failed{on}"))
        } else if elapsed >= START_GRACE {
            Some(format!("{}{on} for {} s", state.name(), elapsed.as_secs()))
        } else {
            None
        }
    }
}

fn is_failure(state: TaskState) -> bool {
    matches!(state, TaskState::Failed | TaskState::Rejected)
}

fn age(since: WallTime, now: WallTime) -> Duration {
    Duration::from_nanos(now.0.saturating_sub(since.0))
}

/// Returns a finding if a service keeps exiting with 0, and its file does not say whether it should start again. A slow
/// one-off step and a worker that recycles itself look alike.
fn repetition<'a>(spec: &ServiceSpec, mut slots: impl Iterator<Item = &'a Slot>) -> Option<String> {
    let is_repeated = |slot: &Slot| {
        let past = slot
            .tasks
            .iter()
            .filter(|task| task.desired > TaskState::Running);
        let exits = past.take_while(|task| task.last_seen == Some(TaskState::Complete));
        slot.keeps_running && exits.count() >= REPEATED_EXITS_MIN
    };

    (spec.has_implied_restart() && slots.any(is_repeated)).then(|| {
        "it keeps exiting with status 0 and is started again; set 'restart: always' if it should be, or \
         'restart: \"no\"' if it should run once"
            .to_owned()
    })
}

#[cfg(test)]
mod tests {
    use shoal_control::state::store::Store;
    use shoal_protocol::credentials::token::Role;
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
            ingress_nodes: Vec::new(),
            dns_challenge: None,
            skips_checks: false,
            hold: None,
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
                    startup: None,
                    is_interrupted: false,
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
    fn a_service_that_is_repeated_without_asking_for_it_is_reported() {
        let mut spec = ServiceSpec::default();
        let exited = SlotTask {
            desired: TaskState::Shutdown,
            last_seen: Some(TaskState::Complete),
            ..SlotTask::default()
        };
        let is_reported = |spec: &ServiceSpec, exits, keeps_running| {
            let slot = Slot {
                keeps_running,
                ..Slot::new(vec![exited.clone(); exits])
            };
            repetition(spec, [&slot].into_iter()).is_some()
        };
        assert!(!is_reported(&spec, 2, true), "its policy asks for it");

        let label = shoal_protocol::labels::table::IMPLIED_RESTART.name;
        spec.labels.insert(label.to_owned(), "true".to_owned());
        assert!(is_reported(&spec, 2, true));
        assert!(!is_reported(&spec, 1, true), "it was stopped once");
        assert!(!is_reported(&spec, 2, false), "two versions of a step");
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
                "its predecessor finishes a job",
                one,
                &[&[
                    (true, "", Some((TaskState::Ready, 90, ""))),
                    (false, "", Some((Running, 900, ""))),
                ]],
                None,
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
