//! Decides which tasks may run provisionally. The other side of a partition may have a quorum and act on it, so the
//! question is always whether a second instance could do harm.

use std::time::Duration;

use shoal_protocol::record::SlotName;
use shoal_protocol::spec::data_class::{DataClass, Event};
use shoal_protocol::spec::templates::volume_names;
use shoal_protocol::spec::{
    OnNodeLoss, RestartPolicy, ServiceSpec, TaskTemplate, UpdateOrder, validate,
};
use shoal_protocol::value::{Slot, SlotTask};
use shoal_protocol::{NodeId, ServiceId, TaskId};

use crate::network::http::declared::routes_of;
use crate::scheduler::Node;
use crate::scheduling::orchestrator::restart_policy;
use crate::scheduling::orchestrator::task_context;
use crate::state::store::Store;
use crate::storage::data::class;

/// A task that a lease holder has written, and that a provisional task would replace.
#[derive(Debug, Clone)]
pub struct Original<'a> {
    store: &'a Store,
    /// ID of its service.
    pub service: ServiceId,
    /// Current spec of the service.
    pub spec: &'a ServiceSpec,
    /// Name of its slot.
    pub name: SlotName,
    /// Its slot as it was written.
    pub slot: &'a Slot,
    /// The task.
    pub task: &'a SlotTask,
    /// Its node.
    pub node: NodeId,
    /// The template that it runs.
    pub template: TaskTemplate,
}

/// The reason why no other node may run a task without a quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Excluded {
    /// It belongs to a job or a migration, whose work must not be done twice.
    Job,
    /// It belongs to a global service, and so is tied to its node.
    Global,
    /// It is stateful.
    Data,
    /// Its service waits for a lost node.
    Policy,
}

impl<'a> Original<'a> {
    /// Finds a task; `None` unless it has a node, and its service and its template are known.
    pub fn find(store: &'a Store, service: ServiceId, name: SlotName, id: TaskId) -> Option<Self> {
        let slot = store.written_slot(service, name)?;
        let task = slot.tasks.iter().find(|task| task.id == id)?;
        Some(Self {
            store,
            service,
            spec: store.service_spec(service)?,
            name,
            slot,
            task,
            node: task.node?,
            template: validate::read_template(store.template(service, task)?).ok()?,
        })
    }

    /// Returns whether the task should still run, as far as this node knows.
    pub fn is_current(&self) -> bool {
        self.slot.current().any(|task| task.id == self.task.id)
    }

    /// Returns the policy by which the task is restarted.
    pub fn restart_policy(&self) -> RestartPolicy {
        restart_policy::of_slot(&self.template.restart_policy, self.spec, self.slot)
    }

    fn runs_once(&self) -> bool {
        self.spec.mode.is_job() || self.spec.is_migration()
    }

    /// Returns the grace period of the service's own policy: how long the task's node has to be unreachable before
    /// another node covers for the task.
    pub fn grace_period(&self) -> Result<Duration, Excluded> {
        if self.runs_once() {
            return Err(Excluded::Job);
        }
        if matches!(self.name, SlotName::Node(_)) {
            return Err(Excluded::Global);
        }
        if !self.class().moves_on(Event::QuorumLoss) || self.reads_recorded_volume() {
            return Err(Excluded::Data);
        }

        // The task is stateless here, so the cluster's default for stateful tasks makes no difference.
        OnNodeLoss::effective(&self.spec.labels, true)
            .timeout(DataClass::Stateless)
            .ok_or(Excluded::Policy)
    }

    /// Returns whether nothing shows that the service may run twice: it has one replica, stops it before the next one
    /// starts, and has no route or published port. A minority starts no such task, as the majority probably runs it.
    pub fn is_singleton(&self) -> bool {
        let is_exposed = !self.task.ports.is_empty() || !routes_of(self.spec).is_empty();
        self.spec.tasks_at_once() == Some(1)
            && self.spec.update_policy().order != UpdateOrder::StartFirst
            && !is_exposed
    }

    /// Returns whether the task's own node may start it again. `is_after_boot` is true if the node has not reached a
    /// majority since its daemon started, so that anything may have happened while it was off.
    pub fn may_restart(&self, is_after_boot: bool) -> bool {
        if self.runs_once() {
            return false;
        }

        // The node may have been removed meanwhile, which lets a service that waits for it start elsewhere.
        let policy = OnNodeLoss::effective(&self.spec.labels, self.store.waits_for_data());
        let must_run_once = policy == OnNodeLoss::Wait && matches!(self.name, SlotName::Replica(_));
        if is_after_boot && (must_run_once || !self.store.starts_tasks_after_boot()) {
            return false;
        }

        if !self.writes_data() {
            return true;
        }
        if !self.has_its_volumes() {
            return false;
        }
        // The task of a global service is never moved, so no other node can have started a second writer.
        if matches!(self.name, SlotName::Node(_)) {
            return true;
        }

        // Unless the cluster would wait for this node, a majority elsewhere may have started a second writer.
        let class = self.class();
        let is_waited_for =
            !matches!(policy, OnNodeLoss::Promote(_)) && policy.timeout(class).is_none();
        // An operator may have promoted the copy, or given shared storage to another node.
        let may_be_taken_over = self.spec.standby().is_some() || class != DataClass::Local;
        is_waited_for && !(is_after_boot && may_be_taken_over)
    }

    /// Returns whether the task mounts data that a second instance could reach too, on its node or on a server.
    pub fn writes_data(&self) -> bool {
        DataClass::declared(&self.template.container_spec) != DataClass::Stateless
            || self.class() == DataClass::Local
            || self.reads_recorded_volume()
    }

    fn class(&self) -> DataClass {
        // After a boot, the task has no report that would show its data.
        if self.slot.home == Some(self.node) {
            return DataClass::Local;
        }
        class::of_task(self.store, self.service, self.name, self.task)
    }

    /// Returns whether the task mounts another service's volume, or a copy of one. Elsewhere it would find no data.
    fn reads_recorded_volume(&self) -> bool {
        self.template.container_spec.mounts.iter().any(|mount| {
            mount.copy_of().is_some()
                || (mount.is_local_volume() && self.store.volume(&mount.source).is_some())
        })
    }

    /// Returns whether the node has the primary of each of the task's volumes, and none of them is being copied.
    fn has_its_volumes(&self) -> bool {
        let Some(spec) = self.store.node_spec(self.node) else {
            return false;
        };
        let node = Node::new(spec, self.store.node_status(self.node));
        let context = task_context(self.service, self.spec, self.name, self.node, &node);

        volume_names(&self.template.container_spec.mounts, &context)
            .iter()
            .all(|name| self.has_volume(&node, name))
    }

    fn has_volume(&self, node: &Node, name: &str) -> bool {
        // A volume has a destination while it is being copied.
        let is_at_rest = match node.volumes.get(name) {
            Some(destination) => destination.is_none(),
            None => node.unwritten_volumes.contains(name),
        };
        let is_primary = self
            .store
            .volume(name)
            .is_none_or(|record| record.primary == self.node);
        is_at_rest && (is_primary || !self.spec.shares_volumes())
    }
}
