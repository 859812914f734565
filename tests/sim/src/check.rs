//! The properties that every run is checked for: safety after each event, and the final state once the faults have
//! ended.

use std::collections::{BTreeMap, BTreeSet};

use shoal_control::core::{Control, keys};
use shoal_control::orchestrator::is_complete;
use shoal_control::view::Health;
use shoal_protocol::lease::LeaseId;
use shoal_protocol::spec::UpdateOrder;
use shoal_protocol::token::Role;
use shoal_protocol::value::Slot;
use shoal_protocol::{Key, NodeId, Now, ServiceId, TaskId, TaskState, Time};

use super::Sim;
use super::host::Host;

/// Upper bound on the violations that are kept. One is enough to fail a run.
const VIOLATIONS_MAX: usize = 16;

/// A node's cached tables are recomputed after one in this many events, as that costs more than most events do. The
/// number is prime, so that periodic events do not always select the same node.
const AUDIT_EVERY: u64 = 31;

/// The leases and containers seen so far.
#[derive(Debug, Default)]
pub struct History {
    epochs: BTreeMap<(u64, LeaseId), (u64, NodeId)>,
    /// The hosts that used a lease after their last event.
    holders: BTreeSet<usize>,
    /// Nodes that are considered lost: the lost node and the node that considers it so.
    lost: BTreeSet<(NodeId, NodeId)>,
    /// Time at which a node was last considered lost by a node that no longer does so.
    lost_until: BTreeMap<NodeId, Time>,
    /// Creation time of each started task, and the epoch of its slot's record at the start.
    planned: BTreeMap<TaskId, (Time, u64)>,
    /// The tasks that were started as provisional ones.
    provisional: BTreeSet<TaskId>,
    /// The nodes on which a check has ever failed.
    pub(super) unfit: BTreeSet<NodeId>,
    /// Number of events that were observed.
    events: u64,
    violations: Vec<String>,
}

impl History {
    /// Checks the daemons after an event at one of them: at most one uses a lease, and epochs never decrease.
    pub(super) fn observe(&mut self, hosts: &[Host], at: usize, moment: Now, seed: u64) {
        let now = moment.time;
        if hosts[at]
            .control()
            .is_some_and(|control| control.unsettled_events() > 0)
        {
            self.violation(format!(
                "decisions do not settle at {now:?}; replay: SHOAL_SEED={seed}"
            ));
        }

        self.events += 1;
        if self.events.is_multiple_of(AUDIT_EVERY)
            && let Some(table) = hosts[at].control().and_then(Control::find_outdated_table)
        {
            self.violation(format!(
                "node {at} has outdated {table} at {now:?}; replay: SHOAL_SEED={seed}"
            ));
        }

        // A daemon begins to use a lease only with an event of its own.
        if LeaseId::all().all(|lease| hosts[at].uses(lease, moment).is_none()) {
            self.holders.remove(&at);
            return;
        }
        self.holders.insert(at);
        // Leases belong to a lineage, so two lineages may use the same lease at once.
        let mut users: BTreeMap<(u64, LeaseId), Vec<(u64, NodeId)>> = BTreeMap::new();
        for (control, host) in self
            .holders
            .iter()
            .filter_map(|at| Some((hosts[*at].control()?, &hosts[*at])))
        {
            for lease in LeaseId::all() {
                if let Some(epoch) = host.uses(lease, moment) {
                    users
                        .entry((control.store().lineage_id(), lease))
                        .or_default()
                        .push((epoch, host.id));
                }
            }
        }
        for ((lineage, lease), users) in users {
            if users.len() > 1 {
                self.violation(format!(
                    "two nodes use lease {lease} at {now:?}: {users:?}; replay: SHOAL_SEED={seed}"
                ));
            }
            for (epoch, node) in users {
                let (last, holder) = self
                    .epochs
                    .get(&(lineage, lease))
                    .copied()
                    .unwrap_or_default();
                if epoch < last || (epoch == last && holder != node && last > 0) {
                    self.violation(format!(
                        "lease {lease} is used under epoch {epoch} by {node} after {last} by {holder}; replay: \
                         SHOAL_SEED={seed}"
                    ));
                }
                self.epochs
                    .insert((lineage, lease), (epoch.max(last), node));
            }
        }
    }

    /// Records the health that one node assigns to another.
    pub(super) fn record_health(&mut self, judge: NodeId, node: NodeId, health: Health, now: Time) {
        if health.is_gone() {
            self.lost.insert((node, judge));
        } else if self.lost.remove(&(node, judge)) {
            self.lost_until.insert(node, now);
        }
    }

    /// Returns the nodes that any node has considered lost.
    pub(super) fn ever_lost(&self) -> impl Iterator<Item = NodeId> {
        let lost: BTreeSet<NodeId> = self
            .lost
            .iter()
            .map(|(node, _)| node)
            .chain(self.lost_until.keys())
            .copied()
            .collect();
        lost.into_iter()
    }

    /// Discards the health that a crashed node had assigned to others.
    pub(super) fn forget_observer(&mut self, judge: NodeId, now: Time) {
        let judged: Vec<NodeId> = self
            .lost
            .iter()
            .filter(|(_, by)| *by == judge)
            .map(|(node, _)| *node)
            .collect();
        for node in judged {
            self.record_health(judge, node, Health::Unknown, now);
        }
    }

    /// Checks a container that was just started. No other task may have its address. No other task of its slot may run,
    /// unless the service starts new tasks first, a node was lost, or one is provisional and has no data.
    pub(super) fn started(
        &mut self,
        hosts: &[Host],
        at: usize,
        task: TaskId,
        now: Time,
        seed: u64,
    ) {
        let Some((_, slot)) = hosts[at]
            .running_slots()
            .find(|(running, _)| *running == task)
        else {
            return;
        };
        let Some(store) = hosts[at].control().map(Control::store) else {
            return;
        };
        for (_, place) in hosts[at]
            .addresses()
            .filter(|(running, _)| *running == task)
        {
            let others = hosts.iter().filter(|host| !store.is_banned(host.id));
            let others =
                others.flat_map(|host| host.addresses().map(move |found| (host.id, found)));
            let is_same =
                |(_, (other, theirs)): &(NodeId, (TaskId, _))| *other != task && *theirs == place;
            for (node, (other, _)) in others.filter(is_same) {
                let address = place.1;
                let here = hosts[at].id;
                self.violation(format!(
                    "{task} on {here} and {other} on {node} have {address} at {now:?}; replay: SHOAL_SEED={seed}"
                ));
            }
        }
        if store.is_provisional(slot.0, slot.1, task) {
            self.provisional.insert(task);
            if store
                .service_spec(slot.0)
                .is_some_and(|spec| spec.mode.is_job())
            {
                self.violation(format!(
                    "{task} of a job is provisional at {now:?}; replay: SHOAL_SEED={seed}"
                ));
            }
        }
        let has_volumes = store
            .service_spec(slot.0)
            .is_some_and(|spec| spec.written_volumes().next().is_some());
        if store
            .service_spec(slot.0)
            .is_some_and(|spec| spec.update_policy().order == UpdateOrder::StartFirst)
        {
            return;
        }
        let planned = store
            .slots_on(hosts[at].id)
            .find(|(_, _, planned)| planned.id == task);
        let planned = planned.map_or(now, |(_, _, task)| super::time_of(task.created));
        let epoch = store
            .stamp(&Key::Slot(slot.0, slot.1))
            .map_or(0, |stamp| stamp.epoch);
        self.planned.insert(task, (planned, epoch));
        for host in hosts {
            let Some((other, _)) = host
                .running_slots()
                .find(|(other, of)| *other != task && *of == slot)
            else {
                continue;
            };
            // A node without a quorum cannot know what runs elsewhere.
            let is_provisional =
                self.provisional.contains(&task) || self.provisional.contains(&other);
            if is_provisional && host.id != hosts[at].id && !has_volumes {
                continue;
            }
            let (before, under) = self.planned.get(&other).copied().unwrap_or_default();
            let (early, late) = if before <= planned {
                (host.id, planned)
            } else {
                (hosts[at].id, before)
            };
            // A living node that was removed by force counts as lost as well.
            let is_lost =
                self.lost.iter().any(|(node, _)| *node == early) || store.is_banned(early);
            let was_lost = self
                .lost_until
                .get(&early)
                .is_some_and(|until| *until >= late);
            // The write of the slot may have been lost together with the last holder.
            let names_other = store
                .slot(slot.0, slot.1)
                .is_some_and(|slot| slot.tasks.iter().any(|task| task.id == other));
            // The successor of a task on an unfit node starts first, and that node may be unable to stop it.
            let was_unfit = self.unfit.contains(&host.id);
            if !is_lost && !was_lost && !was_unfit && (names_other || under >= epoch) {
                self.violation(format!(
                    "{} {} runs twice at {now:?}: {other} on {} since {before:?} and {task} on {} since {planned:?}; replay: \
                     SHOAL_SEED={seed}",
                    slot.0, slot.1, host.id, hosts[at].id
                ));
            }
        }
    }

    fn violation(&mut self, text: String) {
        tracing::error!("{text}"); // in its place among the decisions that led to it
        if self.violations.len() < VIOLATIONS_MAX {
            self.violations.push(text);
        }
    }

    /// Returns a description of each violation.
    pub fn violations(&self) -> &[String] {
        &self.violations
    }
}

impl Sim {
    /// Returns a description of each violation so far.
    pub fn violations(&self) -> &[String] {
        self.history.violations()
    }

    /// Returns the number of completed slots of a job, according to the first running node.
    pub fn completions(&self, job: ServiceId) -> u64 {
        let Some(control) = self.hosts().iter().find_map(Host::control) else {
            return 0;
        };
        let Some(index) = control.store().service(job).map(|object| object.index) else {
            return 0;
        };
        let is_done = |slot: &Slot| slot.tasks.iter().any(|task| is_complete(task, None, index));
        control
            .store()
            .slots(job)
            .filter(|(_, slot)| is_done(slot))
            .count() as u64
    }

    /// Returns why the cluster is not in its desired state, or `None` if it is. In the desired state every running node
    /// has the same replicated state, every wanted service has exactly its tasks, running and healthy, and no other
    /// container runs.
    pub fn why_unsettled(&self, wanted: &BTreeMap<ServiceId, u64>) -> Option<String> {
        let running: Vec<&Host> = self
            .hosts()
            .iter()
            .filter(|host| host.is_running())
            .collect();
        let digests: BTreeSet<u128> = running
            .iter()
            .filter_map(|host| host.control())
            .map(|control| control.store().digest())
            .collect();
        if digests.len() != 1 {
            let differ = differing(&running);
            return Some(format!(
                "{} different states on {} nodes: {differ}",
                digests.len(),
                running.len()
            ));
        }
        let control = running.first()?.control()?;
        if let Some(unsettled) = stale_keys(control, &running, self.hosts()) {
            return Some(unsettled);
        }
        let mut provisional = control.store().reported_stand_ins();
        if let Some(task) = provisional.find(|task| running.iter().any(|host| host.id == task.node))
        {
            return Some(format!("a provisional task is left: {task:?}"));
        }
        let mut expected: BTreeMap<TaskId, NodeId> = BTreeMap::new();
        let services: BTreeSet<ServiceId> =
            control.store().services().map(|(id, _, _)| id).collect();
        if services != wanted.keys().copied().collect() {
            return Some(format!(
                "services are {services:?}, wanted are {:?}",
                wanted.keys()
            ));
        }
        for (&service, &replicas) in wanted {
            let is_job = control
                .store()
                .service_spec(service)
                .is_some_and(|spec| spec.mode.is_job());
            if is_job {
                let done = self.completions(service);
                if done != replicas {
                    return Some(format!(
                        "job {service} has {done} completions, wanted are {replicas}"
                    ));
                }
            }
            let mut count = 0;
            for (name, slot) in control.store().slots(service) {
                let current: Vec<_> = slot
                    .current()
                    .filter(|task| task.desired == TaskState::Running)
                    .collect();
                match current[..] {
                    [] => {}
                    [task] => {
                        count += 1;
                        let Some(node) = task.node else {
                            return Some(format!("{service} {name} has no node"));
                        };
                        let report = control.store().report(node, task.id);
                        if !report.is_some_and(|report| {
                            report.state == TaskState::Running && report.address.is_some()
                        }) {
                            return Some(format!("{service} {name} is reported as {report:?}"));
                        }
                        expected.insert(task.id, node);
                    }
                    _ => return Some(format!("{service} {name} has {} tasks", current.len())),
                }
            }
            if count != if is_job { 0 } else { replicas } {
                return Some(format!(
                    "{service} has {count} slots filled, wanted are {replicas}"
                ));
            }
        }
        let actual: BTreeMap<TaskId, NodeId> = self
            .hosts()
            .iter()
            .flat_map(|host| host.running().map(|task| (task, host.id)))
            .collect();
        let extra: Vec<_> = actual
            .iter()
            .filter(|(task, node)| expected.get(task) != Some(node))
            .collect();
        let missing: Vec<_> = expected
            .iter()
            .filter(|(task, node)| actual.get(task) != Some(node))
            .collect();
        (actual != expected).then(|| {
            format!("not wanted but running: {extra:?}; wanted but not running: {missing:?}")
        })
    }
}

/// Returns up to three keys for which nodes have different records, with the nodes that have each version.
fn differing(running: &[&Host]) -> String {
    let mut held: BTreeMap<Key, BTreeMap<String, Vec<usize>>> = BTreeMap::new();
    for (at, store) in running
        .iter()
        .enumerate()
        .filter_map(|(at, host)| Some((at, host.control()?.store())))
    {
        for &key in store.keys() {
            let stamp = store
                .stamp(&key)
                .map(|stamp| stamp.to_string())
                .unwrap_or_default();
            held.entry(key)
                .or_default()
                .entry(stamp)
                .or_default()
                .push(at);
        }
    }
    let differ = |by: &BTreeMap<String, Vec<usize>>| {
        by.len() > 1 || by.values().any(|at| at.len() < running.len())
    };
    let differing = held
        .into_iter()
        .filter(|(key, by)| key.is_durable() && differ(by))
        .take(3);
    differing
        .map(|(key, by)| format!("{key:?} {by:?}"))
        .collect::<Vec<_>>()
        .join(", ")
}

/// Returns why the cluster's keys are not as they should be, or `None` if they are: only managers have the current
/// managers' key, and every running node has a certificate of the current root.
fn stale_keys(control: &Control, running: &[&Host], all: &[Host]) -> Option<String> {
    let cluster = control.store().cluster()?;
    if keys::is_rotation_due(control.store()) {
        return Some(format!(
            "key generation {} has to be replaced",
            cluster.key_generation
        ));
    }
    if let Some(host) = running
        .iter()
        .find(|host| host.granted.key_generation != cluster.key_generation)
    {
        let key_generation = host.granted.key_generation;
        return Some(format!(
            "{} has a certificate of generation {key_generation}, not {}",
            host.id, cluster.key_generation
        ));
    }
    let is_manager = |id| {
        control
            .store()
            .node_spec(id)
            .is_some_and(|spec| spec.role == Role::Manager)
    };
    let stranger = all
        .iter()
        .find(|host| host.keys.contains(&cluster.key_generation) && !is_manager(host.id))?;
    Some(format!(
        "{} is not a manager and has the key of generation {}",
        stranger.id, cluster.key_generation
    ))
}
