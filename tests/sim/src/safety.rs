//! The invariants that every run is checked for, after each event and at the start of each container.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use shoal_control::membership::view::Health;
use shoal_control::state::store::Store;
use shoal_control::task::ContainerPlan;
use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::record::SlotName;
use shoal_protocol::spec::UpdateOrder;
use shoal_protocol::{Key, NodeId, ObjectId, ServiceId, TaskId, Time};

use crate::{Invariant, Sim, Situation, time_of};

/// A node's cached tables are recomputed after one in this many events, as that costs more than most events do. The
/// number is prime, so that periodic events do not always select the same node.
const AUDIT_EVERY: u64 = 31;

/// The leases and containers seen so far.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// The latest epoch and holder of each lease, by lineage.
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
    /// The slots and the overlay addresses that containers have had.
    slots: BTreeSet<(ServiceId, SlotName)>,
    addresses: BTreeSet<(ObjectId, Ipv4Addr)>,
}

/// A running container.
#[derive(Debug, Clone, Copy)]
struct Instance {
    task: TaskId,
    node: NodeId,
    service: ServiceId,
    slot: SlotName,
}

impl History {
    /// Records the health that one node assigns to another.
    pub(super) fn record_health(
        &mut self,
        observer: NodeId,
        node: NodeId,
        health: Health,
        now: Time,
    ) {
        if health.is_gone() {
            self.lost.insert((node, observer));
        } else if self.lost.remove(&(node, observer)) {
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
    pub(super) fn forget_observer(&mut self, observer: NodeId, now: Time) {
        let lost: Vec<NodeId> = self
            .lost
            .iter()
            .filter(|(_, by)| *by == observer)
            .map(|(node, _)| *node)
            .collect();
        for node in lost {
            self.record_health(observer, node, Health::Unknown, now);
        }
    }

    /// Returns true if a task may start beside another one of its slot, although its service stops tasks first.
    fn allows_overlap(&self, store: &Store, new: Instance, other: Instance) -> bool {
        // A node without a quorum cannot know what runs elsewhere.
        let is_provisional =
            self.provisional.contains(&new.task) || self.provisional.contains(&other.task);
        let has_volumes = store
            .service_spec(new.service)
            .is_some_and(|spec| spec.written_volumes().next().is_some());
        if is_provisional && new.node != other.node && !has_volumes {
            return true;
        }

        // The successor of a task on an unfit node starts first, and that node may be unable to stop it.
        if self.unfit.contains(&other.node) {
            return true;
        }

        // The write of the slot may have been lost together with the last holder.
        let (created, epoch) = self.planned[&new.task];
        let (other_created, other_epoch) =
            self.planned.get(&other.task).copied().unwrap_or_default();
        let is_known = store
            .slot(new.service, new.slot)
            .is_some_and(|slot| slot.tasks.iter().any(|task| task.id == other.task));
        if !is_known && other_epoch < epoch {
            return true;
        }

        // Otherwise the node of the earlier task must have been lost, or removed by force.
        let (node, replaced_at) = if other_created <= created {
            (other.node, created)
        } else {
            (new.node, other_created)
        };
        store.is_banned(node)
            || self.lost.iter().any(|(lost, _)| *lost == node)
            || self.lost_until.get(&node) >= Some(&replaced_at)
    }
}

impl Sim {
    /// Checks the daemons after an event at one of them.
    pub(crate) fn check_event(&mut self, index: usize) {
        self.history.events += 1;
        if let Some(control) = self.hosts[index].control() {
            if control.unsettled_events() > 0 {
                self.report.add(
                    Invariant::DecisionsComplete,
                    self.now,
                    format!("on n{index}"),
                );
            }
            if self.history.events.is_multiple_of(AUDIT_EVERY)
                && let Some(table) = control.find_outdated_table()
            {
                self.violate(
                    Invariant::CachesCurrent,
                    format!("n{index} has outdated {table}"),
                );
            }
        }

        // A daemon begins to use a lease only with an event of its own.
        if LeaseId::all().any(|lease| self.hosts[index].uses(lease, self.now()).is_some()) {
            self.history.holders.insert(index);
            self.check_leases();
        } else {
            self.history.holders.remove(&index);
        }
    }

    /// Checks that no lease is used twice, or under an epoch that is outdated or belongs to another node.
    fn check_leases(&mut self) {
        let now = self.now();
        let mut used = BTreeSet::new();
        for &index in &self.history.holders {
            let host = &self.hosts[index];
            let Some(control) = host.control() else {
                continue;
            };

            for lease in LeaseId::all() {
                let Some(epoch) = host.uses(lease, now) else {
                    continue;
                };
                // Leases belong to a lineage, so two lineages may use the same lease at once.
                let key = (control.store().lineage_id(), lease);
                let (last, holder) = self.history.epochs.entry(key).or_insert((epoch, host.id));

                let is_new_holder = *holder != host.id;
                if !used.insert(key) || epoch < *last || (epoch == *last && is_new_holder) {
                    let detail = format!(
                        "n{index} uses lease {lease} under epoch {epoch}, and {holder} under {last}"
                    );
                    self.report.add(Invariant::OneLeaseHolder, now.time, detail);
                } else if is_new_holder {
                    self.report.coverage.record(Situation::LeaseChangedHolder);
                }
                *last = epoch.max(*last);
                *holder = host.id;
            }
        }
    }

    /// Checks a container that was just started.
    pub(crate) fn check_start(&mut self, index: usize, task: TaskId) {
        let host = &self.hosts[index];
        let Some((_, (service, slot))) = host.running_slots().find(|(other, _)| *other == task)
        else {
            return;
        };
        let new = Instance {
            task,
            node: host.id,
            service,
            slot,
        };

        if !self.history.slots.insert((service, slot)) {
            self.cover(Situation::TaskReplaced);
        }
        self.check_addresses(index, task);
        self.check_provisional(index, new);
        self.check_slot(index, new);
    }

    /// Checks that no other task has an address of a new one.
    fn check_addresses(&mut self, index: usize, task: TaskId) {
        let store = self.hosts[index].store();
        for (_, address) in self.hosts[index]
            .addresses()
            .filter(|(owner, _)| *owner == task)
        {
            if !self.history.addresses.insert(address) {
                self.report.coverage.record(Situation::AddressReused);
            }

            let members = self.hosts.iter().filter(|host| !store.is_banned(host.id));
            for (other, other_address) in members.flat_map(|host| host.addresses()) {
                if other != task && other_address == address {
                    let detail = format!("{task} on n{index} and {other} have {address:?}");
                    self.report
                        .add(Invariant::OneTaskPerAddress, self.now, detail);
                }
            }
        }
    }

    /// Remembers a provisional task from the first call for it, as a holder may adopt it before it starts.
    pub(crate) fn note_provisional(&mut self, index: usize, plan: &ContainerPlan) {
        let control = self.hosts[index].control();
        if control.is_some_and(|control| {
            control
                .store()
                .is_provisional(plan.service, plan.slot, plan.task)
        }) {
            self.history.provisional.insert(plan.task);
        }
    }

    fn check_provisional(&mut self, index: usize, new: Instance) {
        let store = self.hosts[index].store();
        if !store.is_provisional(new.service, new.slot, new.task) {
            return;
        }

        if store
            .service_spec(new.service)
            .is_some_and(|spec| spec.mode.is_job())
        {
            self.violate(Invariant::NoProvisionalJob, format!("{new:?}"));
        }
        self.history.provisional.insert(new.task);
        self.cover(Situation::ProvisionalTaskStarted);
    }

    /// Checks that no other task of a stop-first slot runs.
    fn check_slot(&mut self, index: usize, new: Instance) {
        let store = self.hosts[index].store();
        let spec = store.service_spec(new.service);
        if spec.is_some_and(|spec| spec.update_policy().order == UpdateOrder::StartFirst) {
            return;
        }

        let record = store
            .slots_on(new.node)
            .find(|(.., task)| task.id == new.task);
        let created = record.map_or(self.now, |(.., task)| time_of(task.created));
        let stamp = store.stamp(&Key::Slot(new.service, new.slot));
        let epoch = stamp.map_or(0, |stamp| stamp.epoch);
        self.history.planned.insert(new.task, (created, epoch));

        for host in &self.hosts {
            for (task, (service, slot)) in host.running_slots() {
                let other = Instance {
                    task,
                    node: host.id,
                    service,
                    slot,
                };
                let is_duplicate = task != new.task && (service, slot) == (new.service, new.slot);
                if is_duplicate && !self.history.allows_overlap(store, new, other) {
                    let detail = format!("{new:?} starts beside {other:?}");
                    self.report.add(Invariant::OneTaskPerSlot, self.now, detail);
                }
            }
        }
    }
}
