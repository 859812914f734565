//! Rebalances the replicas of services, on request or because of their label.
//!
//! The holder of the catalog lease writes one move at a time into the service's record. The holder of the service's
//! shard then replaces that task as in a drain. Since one node chooses all moves, no node gets two tasks at once.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_protocol::spec::rebalance::is_automatic;
use shoal_protocol::value::{Rebalance, RebalanceState, SlotTask, TaskMove, TaskReport};
use shoal_protocol::write::Write;
use shoal_protocol::{NodeId, ServiceId, TaskState, Time};

use self::stability::Stability;
use crate::scheduler::Cluster;
use crate::scheduling::orchestrator::{effective, is_lost, occupies};
use crate::state::store::Store;
use crate::status::findings::one_line;

mod moves;
mod report;
mod stability;

pub(crate) use report::{check, status};

/// Interval at which services with the label are examined.
const SCAN_INTERVAL: Duration = Duration::from_secs(10);

/// Time after which a rebalancing fails if a new task does not run, or a node stays suspect. It allows for a slow pull.
const STEP_TIMEOUT: Duration = Duration::from_mins(15);

/// What the holder of the catalog lease has observed. A new holder starts without it, which only makes it wait longer.
#[derive(Debug, Default)]
pub(crate) struct Rebalancer {
    stability: Stability,
    next_scan: Time,
    /// What each active rebalancing waits for, and since when.
    waits: BTreeMap<ServiceId, (Wait, Time)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wait {
    SuspectNode,
    Start(TaskMove),
    Monitor(TaskMove),
}

impl Rebalancer {
    /// Returns the writes for the steps that are due. `cluster` is only called if there is anything to decide.
    pub(crate) fn poll(
        &mut self,
        store: &Store,
        cluster: impl FnOnce() -> Cluster,
        now: Time,
    ) -> Vec<Write> {
        let mut cluster = LazyCell::new(cluster);
        let is_scan_due = now >= self.next_scan;
        if is_scan_due {
            self.next_scan = now + SCAN_INTERVAL;
            if store.services().any(|(_, _, spec)| is_automatic(spec)) {
                self.stability.observe(&cluster, now);
            } else {
                self.stability = Stability::default();
            }
        }

        self.waits.retain(|id, _| is_rebalancing(store, *id));

        // The nodes to which a task is already moving.
        let mut busy: BTreeSet<NodeId> = store
            .services()
            .filter_map(|(_, object, _)| object.rebalance.as_ref()?.moving())
            .map(|moving| moving.to)
            .collect();

        let mut writes = Vec::new();
        for (id, object, spec) in store.services() {
            let after = match object.rebalance.as_ref().map(|last| (last, &last.state)) {
                Some((last, RebalanceState::Moving(moving))) => self
                    .follow(id, *moving, store, &cluster, now)
                    .map(|result| after_move(last, result)),
                Some((last, RebalanceState::Pending)) => {
                    self.choose(id, last, store, &mut cluster, now)
                }
                None | Some((_, RebalanceState::Completed))
                    if is_scan_due && is_automatic(spec) =>
                {
                    // A scan that finds nothing to move causes no write.
                    self.choose(id, &Rebalance::new(false), store, &mut cluster, now)
                        .filter(Rebalance::is_active)
                }
                // After a failure, even automatic rebalancing stays off until a user resumes it.
                None | Some((_, RebalanceState::Completed | RebalanceState::Failed(_))) => None,
            };
            let Some(after) = after else { continue };

            // A node gets one task at a time. This move is chosen again by a later call.
            if let Some(moving) = after.moving()
                && !busy.insert(moving.to)
            {
                continue;
            }
            writes.push(Write::Rebalance {
                id,
                version: object.index,
                before: object.rebalance.clone(),
                after: after.into(),
            });
        }
        writes
    }

    /// Records that a node has failed or left.
    pub(crate) fn note_outage(&mut self, node: NodeId) {
        self.stability.note_outage(node);
    }

    /// Chooses the next move, or ends the rebalancing. Returns `None` while it has to wait.
    fn choose(
        &mut self,
        id: ServiceId,
        last: &Rebalance,
        store: &Store,
        cluster: &mut Cluster,
        now: Time,
    ) -> Option<Rebalance> {
        let next = if let Some(node) = cluster.nodes.values().find(|node| node.suspect) {
            if self.waited(id, Wait::SuspectNode, now) < STEP_TIMEOUT {
                return None;
            }
            Err(format!("node {} is suspect", node.hostname))
        } else {
            self.waits.remove(&id);
            moves::plan(
                id,
                store,
                cluster,
                |node| last.is_requested || self.stability.is_stable(node, now),
                1,
            )
            .map_err(|reason| reason.to_string())
        };

        let state = match next {
            Ok(moves) => match moves.first() {
                Some(moving) => RebalanceState::Moving(*moving),
                None => RebalanceState::Completed,
            },
            Err(reason) if last.is_requested => RebalanceState::Failed(reason),
            // No move has failed, so a later scan may continue.
            Err(_) => RebalanceState::Completed,
        };
        Some(Rebalance { state, ..*last })
    }

    /// Returns the result of a move once the new task has failed, or has run for as long as an update would monitor it.
    fn follow(
        &mut self,
        id: ServiceId,
        moving: TaskMove,
        store: &Store,
        cluster: &Cluster,
        now: Time,
    ) -> Option<Result<(), String>> {
        let spec = store.service_spec(id)?;
        let tasks = store
            .slot(id, moving.slot)
            .map_or(&[][..], |slot| &slot.tasks);
        // A slot lists its newest task first, so the direct successor comes just before the task that moves.
        let successor = tasks
            .iter()
            .take_while(|task| task.id != moving.task)
            .last();
        let view =
            successor.map(|task| effective(task, report_of(store, task), is_lost(task, cluster)));

        let cause = match view {
            Some(view) if view.state == TaskState::Running => {
                let policy = spec.update_policy();
                let period = Duration::from_nanos(policy.monitor.max(policy.delay));
                let is_monitored = self.waited(id, Wait::Monitor(moving), now) >= period;
                // The move is complete only once the old task has stopped, too.
                let live = tasks
                    .iter()
                    .filter(|task| {
                        occupies(task, report_of(store, task)) && !is_lost(task, cluster)
                    })
                    .count();
                return (is_monitored && live == 1).then_some(Ok(()));
            }
            Some(view) if view.state == TaskState::Pending || view.state > TaskState::Running => {
                if view.error.is_empty() {
                    view.message
                } else {
                    view.error
                }
            }
            Some(_) | None => {
                if self.waited(id, Wait::Start(moving), now) < STEP_TIMEOUT {
                    return None;
                }
                format!(
                    "it did not run within {} minutes",
                    STEP_TIMEOUT.as_secs() / 60
                )
            }
        };

        Some(Err(format!(
            "failed to move {}.{} to {}: {cause}",
            spec.name,
            moving.slot,
            store.hostname_or_id(moving.to)
        )))
    }

    /// Records what a service waits for, and returns how long it has been waiting for that.
    fn waited(&mut self, id: ServiceId, wait: Wait, now: Time) -> Duration {
        let since = match self.waits.get(&id) {
            Some((known, since)) if *known == wait => *since,
            Some(_) | None => now,
        };
        self.waits.insert(id, (wait, since));
        now.since(since)
    }
}

fn is_rebalancing(store: &Store, service: ServiceId) -> bool {
    let rebalance = store
        .service(service)
        .and_then(|object| object.rebalance.as_ref());
    rebalance.is_some_and(Rebalance::is_active)
}

/// Returns the state of a rebalancing after one of its moves has finished with `result`.
fn after_move(last: &Rebalance, result: Result<(), String>) -> Rebalance {
    match result {
        Ok(()) => Rebalance {
            moved: last.moved + 1,
            state: RebalanceState::Pending,
            ..*last
        },
        Err(reason) => Rebalance {
            state: RebalanceState::Failed(one_line(&reason)),
            ..*last
        },
    }
}

fn report_of<'a>(store: &'a Store, task: &SlotTask) -> Option<&'a TaskReport> {
    store.report(task.node?, task.id)
}
