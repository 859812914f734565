//! The tasks that run on this node: tells the agent which ones to run, with which addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_protocol::record::SlotName;
use shoal_protocol::spec::TaskTemplate;
use shoal_protocol::value::NodeStatus;
use shoal_protocol::value::SlotTask;
use shoal_protocol::{Key, NodeId, Now, ObjectId, ServiceId, TaskId, TaskState, Time};

use super::attachments::{Attached, Attachments};
use crate::core::boot::Boot;
use crate::faults::{Fault, Faults};
use crate::membership::view::Health;
use crate::network::http::declared::routes_of;
use crate::network::http::table::routed_ports;
use crate::network::overlay::standalone::Standalone;
use crate::network::overlay::{self, Attachment, PlannedNetwork};
use crate::state::store::Store;
use crate::state::store::key_kinds::lease_of;
use crate::task::admission::Capacity;
use crate::task::{
    Agent, AgentAction, Assignment, DriverCall, DriverReport, FoundContainer, FoundState,
    NodeIdentity, PreStop, ServiceAnnotations, plan,
};

mod expected_ports;

/// The tasks of this node, and those of its standalone containers that need addresses.
#[derive(Debug)]
pub(crate) struct Tasks {
    me: NodeId,
    agent: Agent,
    attachments: Attachments,
    /// The templates of the tasks that slots assign to this node.
    templates: overlay::plan::Templates,
    /// The services of those tasks.
    services: BTreeSet<ServiceId>,
    /// True if the agent's list of desired tasks may be out of date.
    is_stale: bool,
    is_synced: bool,
    /// The tasks that wait for confirmation from the managers before they start: see [`Assignment::fenced`].
    fenced: BTreeSet<TaskId>,
    /// The provisional tasks that this daemon has created, which need no confirmation.
    released: BTreeSet<TaskId>,
    faults: Faults,
}

impl Tasks {
    /// Starts with the tasks that had terminated before the daemon was started.
    pub(crate) fn new(boot: &Boot, store: &Store) -> Self {
        let mut agent = Agent::new(NodeIdentity::new(boot.me, boot.cluster, &boot.status));
        let reports = store
            .reports_of(boot.me)
            .map(|(task, report)| (task, report.clone()));
        agent.restore_reports(reports.collect());

        Self {
            me: boot.me,
            agent,
            attachments: Attachments::new(boot.me),
            templates: BTreeMap::new(),
            services: BTreeSet::new(),
            is_stale: true,
            is_synced: false,
            fenced: BTreeSet::new(),
            released: BTreeSet::new(),
            faults: boot.faults,
        }
    }

    /// Schedules an update, because records that the desired tasks depend on have changed.
    pub(crate) fn mark_stale(&mut self) {
        self.is_stale = true;
    }

    /// Schedules an update if a service whose records have changed has or had tasks on this node.
    pub(crate) fn mark_service(&mut self, service: ServiceId, store: &Store) {
        self.is_stale |= self.has_service(service, store);
    }

    /// Returns whether slots assign tasks of a service to this node, or did so at the last update.
    pub(crate) fn has_service(&self, service: ServiceId, store: &Store) -> bool {
        let mut tasks = store.slots(service).flat_map(|(_, slot)| &slot.tasks);
        self.services.contains(&service) || tasks.any(|task| task.node == Some(self.me))
    }

    /// Adopts the containers that the driver found when the daemon started.
    pub(crate) fn handle_found(&mut self, found: Vec<FoundContainer>, now: Now) {
        // Exited containers are skipped, because their addresses may belong to others by now. Running containers come
        // last, so that their addresses take precedence over those of containers that never started.
        let created = found
            .iter()
            .filter(|found| matches!(found.state, FoundState::Created));
        let running = found
            .iter()
            .filter(|found| matches!(found.state, FoundState::Running(_)));
        for container in created.chain(running) {
            self.attachments.adopt(container.task, &container.networks);
        }

        self.agent.found(found, now);
        self.mark_stale();
    }

    /// Updates the engine's standalone containers. Returns the networks to prepare for those that are running, because
    /// they may have been started before this daemon.
    pub(crate) fn found_standalone(
        &mut self,
        found: BTreeMap<TaskId, Standalone>,
        store: &Store,
    ) -> Vec<Attachment> {
        self.mark_stale();
        self.attachments.found_standalone(found, store)
    }

    /// Reserves an address in each of `networks` for a standalone container.
    pub(crate) fn reserve(&mut self, id: TaskId, networks: BTreeSet<ObjectId>, now: Time) {
        self.attachments.reserve(id, networks, now);
        self.mark_stale();
    }

    /// Returns the addresses that are reserved for a standalone container, or the reason why it has to wait.
    pub(crate) fn reserved(&self, id: TaskId) -> Option<&Result<Vec<Attachment>, String>> {
        self.attachments.reserved(id)
    }

    pub(crate) fn set_resources(&mut self, status: &NodeStatus) {
        self.agent
            .set_resources(Capacity::from_status(status), status.devices.clone());
    }

    pub(crate) fn handle_report(&mut self, task: TaskId, report: DriverReport, now: Now) {
        self.agent.handle_report(task, report, now);
    }

    /// See [`Agent::note_expired_lease`].
    pub(crate) fn note_expired_lease(&mut self, now: Time) {
        self.agent.note_expired_lease(now);
    }

    pub(crate) fn handle_timeout(&mut self, now: Now) {
        self.agent.handle_timeout(now);
        self.is_stale |= self.attachments.expire(now.time);
    }

    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        self.agent.poll_timeout()
    }

    /// Returns whether the driver has listed the existing containers.
    pub(crate) fn are_listed(&self) -> bool {
        self.agent.is_listed()
    }

    /// Returns whether containers were running when the daemon started.
    pub(crate) fn were_found_running(&self) -> bool {
        self.agent.has_found_running()
    }

    /// Returns the tasks that wait for confirmation from the managers before they start.
    pub(crate) fn fenced(&self) -> &BTreeSet<TaskId> {
        &self.fenced
    }

    /// Lets provisional tasks that this daemon has just created start. Those that it found on disk stay fenced, because
    /// they may be out of date like any other task.
    pub(crate) fn release(&mut self, tasks: impl Iterator<Item = TaskId>) {
        self.released.extend(tasks);
    }

    /// Returns the plan for this node's part of the overlay networks.
    pub(crate) fn plan_networks(
        &self,
        store: &Store,
        health: impl Fn(NodeId) -> Health,
    ) -> overlay::Plan {
        self.attachments.plan(store, &self.templates, health)
    }

    /// Returns the plans of those of `networks` in which this node has containers.
    pub(crate) fn plan_some_networks(
        &self,
        networks: &BTreeSet<ObjectId>,
        store: &Store,
        health: impl Fn(NodeId) -> Health,
    ) -> BTreeMap<ObjectId, PlannedNetwork> {
        let assigned = self.attachments.assigned();
        let networks = assigned.networks().filter(|id| networks.contains(id));
        overlay::plan::of_networks(networks, store, self.me, assigned, &self.templates, &health)
            .networks
    }

    /// Tells the agent which tasks to run, if that may have changed. `is_synced` is true once this node has synced with
    /// a majority of the voters since it started. Before that, no task is started or removed.
    pub(crate) fn update(&mut self, store: &Store, is_synced: bool, now: Now) -> Attached {
        if is_synced && !self.is_synced {
            tracing::debug!("synced with the voters; tasks may be started and removed");
            self.is_synced = true;
            self.is_stale = true;
            self.agent.sync_complete(now);
        }

        // The addresses of terminated tasks are free, even if the termination does not change a task's report.
        self.is_stale |= self.attachments.have_ended(&self.agent);
        if !std::mem::take(&mut self.is_stale) {
            return Attached::default();
        }

        let mut wanted = self.wanted(store);
        let attached = self
            .attachments
            .attach(&mut wanted, &self.agent, store, now.time);
        self.agent.set_wanted(wanted, now);
        attached
    }

    /// Returns the name of a table that differs from a fresh computation although it is not marked as stale.
    pub(crate) fn find_outdated(&self, store: &Store) -> Option<&'static str> {
        if self.is_stale {
            return None;
        }

        let mut fenced = BTreeSet::new();
        let mut with_template = BTreeSet::new();
        for (service, slot, task) in store.slots_on(self.me) {
            let has_template =
                self.templates.contains_key(&task.id) || store.template(service, task).is_some();
            if has_template {
                with_template.insert(task.id);
            }
            if !has_template || self.is_fenced(store, service, slot, task.id) {
                fenced.insert(task.id);
            }
        }

        if !self.templates.keys().eq(&with_template) {
            return Some("assigned tasks");
        }
        if self.fenced != fenced {
            return Some("fenced tasks");
        }
        None
    }

    /// Republishes all task reports, because the earlier ones were superseded by those of a start that a disk rollback erased.
    pub(crate) fn report_again(&mut self) {
        self.agent.report_again();
    }

    /// Returns the next action of the agent.
    pub(crate) fn poll_action(&mut self) -> Option<AgentAction> {
        let action = self.agent.poll_action()?;
        // The report of a task without a slot is not stored, but the addresses of the task may be free now.
        self.is_stale |= matches!(action, AgentAction::Forget(_));
        Some(action)
    }

    /// Returns every task that a slot assigns to this node.
    fn wanted(&mut self, store: &Store) -> BTreeMap<TaskId, Assignment> {
        let mut templates = BTreeMap::new();
        let mut wanted = BTreeMap::new();
        for (service, slot, task) in store.slots_on(self.me) {
            let template = self.take_template(store, service, task);
            if let Some(template) = &template {
                templates.insert(task.id, template.clone());
            }

            // A task without its template is fenced, so that it waits instead of being rejected.
            let fenced = self.is_fenced(store, service, slot, task.id) || template.is_none();
            let template = template
                .unwrap_or_else(|| Err("the task's template has not arrived yet".to_owned()));
            let assignment = Assignment {
                service,
                slot,
                desired: task.desired,
                template,
                annotations: annotations(store, service, slot, task),
                attachments: Ok(Vec::new()),
                ports: task.ports.clone(),
                generic: task.generic.clone(),
                fenced,
            };
            wanted.insert(task.id, assignment);
        }

        self.templates = templates;
        self.services = wanted.values().map(|wanted| wanted.service).collect();
        self.released.retain(|task| wanted.contains_key(task));
        let fenced = wanted.iter().filter(|(_, wanted)| wanted.fenced);
        self.fenced = fenced.map(|(task, _)| *task).collect();
        wanted
    }

    /// Takes a task's template out of the cache, or else parses it. Returns `None` if its record has not arrived.
    fn take_template(
        &mut self,
        store: &Store,
        service: ServiceId,
        task: &SlotTask,
    ) -> Option<Result<Arc<TaskTemplate>, String>> {
        if let Some(cached) = self.templates.remove(&task.id) {
            return Some(cached);
        }
        let json = store.template(service, task)?;
        let template = plan::read(json).map_err(|error| error.to_string());
        Some(template.map(Arc::new))
    }

    /// Returns whether a task must not be started yet. A container that is already running keeps running.
    fn is_fenced(&self, store: &Store, service: ServiceId, slot: SlotName, task: TaskId) -> bool {
        if store.is_provisional(service, slot, task) {
            return !self.released.contains(&task);
        }

        // A provisional task of the same slot on this node could share a volume or a port with this task, and no lease
        // holder orders the two.
        if store
            .provisional_in_slot(service, slot)
            .iter()
            .any(|other| other.node == self.me && other.task.desired != TaskState::Shutdown)
        {
            return true;
        }

        // A new holder restamps or rewrites the slots of its shard. A slot with an older stamp is not confirmed yet,
        // and the new holder may have replaced its task.
        let key = Key::Slot(service, slot);
        let claim = lease_of(&key).and_then(|lease| store.claim(lease));
        let is_of_earlier_holder = match (claim, store.stamp(&key)) {
            (Some((claim, _)), Some(stamp)) => {
                (stamp.lineage, stamp.epoch) < (claim.lineage, claim.epoch)
            }
            (None, _) | (_, None) => false,
        };
        // After a reboot, the disk may have old tasks that were replaced or are complete by now.
        (is_of_earlier_holder || !self.is_synced) && !self.faults.has(Fault::NoFencing)
    }
}

/// Returns the name and labels that a task inherits from its service. The service's record must not be older than the
/// task, as the labels may have been different.
fn annotations(
    store: &Store,
    service: ServiceId,
    slot: SlotName,
    task: &SlotTask,
) -> Result<ServiceAnnotations, String> {
    if let Some(object) = store.service(service)
        && let Some(spec) = store.service_spec(service)
        && object.covers(task.index)
    {
        return Ok(ServiceAnnotations {
            name: spec.name.clone(),
            labels: spec.labels.clone(),
            routed_ports: routed_ports(service, spec, task, store),
            expected_ports: expected_ports::of_task(store, service, slot, task),
            sharing: spec.sharing(),
            stable_hostname: spec.stable_hostname(slot),
        });
    }

    Err(match store.unreadable(&Key::Service(service)) {
        Some(error) => {
            format!("this node cannot read the record of the task's service: {error}")
        }
        None => "the record of the task's service has not arrived yet".to_owned(),
    })
}

/// Removes the delays before a task of the node `me` stops, if no other task of its service can accept connections.
/// Waiting would only lengthen the outage. Requests on HTTP routes always get time to finish.
///
/// A replacement may be running before its report arrives here, so another task counts unless it is known to have
/// exited.
pub(crate) fn skip_drain_if_last(
    call: DriverCall,
    me: NodeId,
    store: &Store,
    health: impl Fn(NodeId) -> Health,
) -> DriverCall {
    let DriverCall::Stop {
        task,
        grace,
        pre_stop,
    } = call
    else {
        return call;
    };

    let service = store.report(me, task).map(|report| report.service);
    let has_others = service.is_some_and(|service| has_other_task(service, task, store, health));
    let mut pre_stop = if has_others {
        pre_stop
    } else {
        PreStop::default()
    };

    // An ingress node closes its idle connections, so the remaining ones carry requests, which get time to finish.
    // Without another task that time is capped, as new requests wait for the next task meanwhile.
    if let Some(service) = service
        && let Some(spec) = store.service_spec(service)
        && !routes_of(spec).is_empty()
    {
        pre_stop.drain = if has_others {
            grace
        } else {
            grace.min(plan::DRAIN_MAX)
        };
    }

    DriverCall::Stop {
        task,
        grace,
        pre_stop,
    }
}

/// Returns whether any task of a service other than `stopping` may receive connections.
fn has_other_task(
    service: ServiceId,
    stopping: TaskId,
    store: &Store,
    health: impl Fn(NodeId) -> Health,
) -> bool {
    for task in store.slots(service).flat_map(|(_, slot)| &slot.tasks) {
        let Some(node) = task.node else {
            continue;
        };
        if task.id == stopping || task.desired != TaskState::Running || health(node).is_gone() {
            continue;
        }

        let report = store.report(node, task.id);
        if report.is_none_or(|report| report.state <= TaskState::Running) {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests;
