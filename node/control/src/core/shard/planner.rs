//! Schedules the services of the shards whose leases this node holds: decides when to plan a service, and writes the
//! result.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::spec::{Reservations, validate};
use shoal_protocol::value::{SlotTask, TemplateRef, Value};
use shoal_protocol::write::{CredentialsChange, Write};
use shoal_protocol::{Key, NodeId, Now, ServiceId, TaskId, Time};

use super::writer::ShardWriter;
use crate::core::leadership::Leadership;
use crate::core::membership::nodes::Nodes;
use crate::core::outbox::Outbox;
use crate::core::replication::replica::Replica;
use crate::core::telemetry::Notice;
use crate::core::throttle::Throttle;
use crate::membership::fitness;
use crate::membership::view::Health;
use crate::scheduler::{Cluster, Node, is_stateful};
use crate::scheduling::orchestrator::{self, Plan, Stopped, Stored};
use crate::scheduling::provisional::adoption;
use crate::scheduling::updater;
use crate::state::clock_skew::ClockSkew;
use crate::state::store::Store;

/// Interval at which a rollback is requested until it takes effect.
const ROLLBACK_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The services to plan, and the state that is kept for them between plans.
#[derive(Debug)]
pub(crate) struct Planner {
    marked: BTreeSet<ServiceId>,
    is_all_marked: bool,
    /// The times at which services have to be planned even if no record changes.
    deadlines: BTreeMap<ServiceId, Time>,
    memory: BTreeMap<ServiceId, orchestrator::Observations>,
    throttle: Throttle,
}

/// The result of [`Planner::reconcile`].
#[derive(Debug, Default)]
pub(crate) struct Reconciled {
    /// True if any record was written.
    pub(crate) has_written: bool,
    /// Rollbacks of failed updates. They have to be requested, as only the holder of the catalog lease writes services.
    pub(crate) rollbacks: Vec<Write>,
}

impl Planner {
    /// Starts with all services marked.
    pub(crate) fn new() -> Self {
        Self {
            marked: BTreeSet::new(),
            is_all_marked: true,
            deadlines: BTreeMap::new(),
            memory: BTreeMap::new(),
            throttle: Throttle::default(),
        }
    }

    /// Marks the plan of a service as stale.
    pub(crate) fn mark(&mut self, service: ServiceId) {
        self.marked.insert(service);
    }

    /// Marks the plans of all services as stale.
    pub(crate) fn mark_all(&mut self) {
        self.is_all_marked = true;
    }

    /// Returns the time at which the next service is due.
    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        let is_marked = self.is_all_marked || !self.marked.is_empty();
        let due = if is_marked {
            Some(Time(0))
        } else {
            self.deadlines.values().min().copied()
        };
        due.map(|due| due.max(self.throttle.until()))
    }

    /// Plans the services of this node's shards that are marked or due, and writes the plans.
    pub(crate) fn reconcile(
        &mut self,
        leadership: &mut Leadership,
        replica: &mut Replica,
        (nodes, clocks): (&Nodes, &ClockSkew),
        random: &mut StdRng,
        outbox: &mut Outbox,
        now: Now,
    ) -> Reconciled {
        let mut reconciled = Reconciled::default();
        // Without a majority, this node may be partitioned and would treat unreachable nodes as dead. The services stay
        // marked.
        if !nodes.hears_majority() || now.time < self.throttle.until() {
            return reconciled;
        }

        let store = replica.store();
        let held = LeaseId::all()
            .filter_map(|lease| Some((lease, leadership.writable_epoch(lease, store, now.time)?)))
            .collect();
        let services = self.take_due(store, &held, now.time);
        if services.is_empty() {
            return reconciled;
        }
        self.throttle.delay_after_scan(store.len(), now.time);

        // All plans share one view of the nodes' resources, so each sees what the earlier ones have placed.
        let waits_for_data = store.waits_for_data();
        let mut cluster = cluster(store, nodes);
        for (id, node) in &mut cluster.nodes {
            node.clock = Some(clocks.time_of(*id, now.wall));
        }

        for (service, epoch) in services {
            let lease = LeaseId::of_service(service);
            let name = replica
                .store()
                .service_spec(service)
                .map(|spec| spec.name.as_str());
            let _span =
                tracing::info_span!("reconcile", service = %service.short(), name).entered();

            // Provisional tasks enter their slots first, or the plan would start others in their place.
            for (name, slot) in adoption::adopt(replica.store(), service, &cluster) {
                let mut writer = ShardWriter::new(lease, epoch, leadership, replica);
                writer.write(Key::Slot(service, name), Some(Value::Slot(slot)), outbox);
                reconciled.has_written = true;
            }

            let stored = Stored {
                store: replica.store(),
                service,
                is_gone: replica.is_service_gone(service),
                waits_for_data,
            };
            let memory = self.memory.entry(service).or_default();
            let plan = stored.plan(&mut cluster, memory, &mut || TaskId(random.random()), now);
            log_stops(&plan, replica.store());
            let wake = plan.wake;
            self.deadlines.extend(wake.map(|wake| (service, wake)));
            outbox.telemetry.counts.services_planned += 1;

            let mut writer = ShardWriter::new(lease, epoch, leadership, replica);
            let writes = writer.write_plan(service, plan, outbox);
            if writes > 0 {
                reconciled.has_written = true;
                outbox.telemetry.counts.plan_writes += writes as u64;
                outbox.notify(Notice::Planned {
                    service,
                    epoch,
                    writes,
                });
            }

            let store = replica.store();
            if store.slots(service).next().is_none() && store.service(service).is_none() {
                self.forget(service);
            }
            if let Some(rollback) = rollback_request(store, service) {
                reconciled.rollbacks.push(rollback);
                let retry = now.time + ROLLBACK_RETRY_INTERVAL;
                self.deadlines
                    .insert(service, wake.map_or(retry, |wake| wake.min(retry)));
            }
        }
        reconciled
    }

    /// Forgets a service that is gone with all of its tasks.
    fn forget(&mut self, service: ServiceId) {
        self.memory.remove(&service);
        self.deadlines.remove(&service);
    }

    /// Returns the services that are marked or due, with the epoch of the lease under which they are planned. Clears
    /// all marks. `held` are the leases that this node may write under; other nodes plan the services of other shards.
    fn take_due(
        &mut self,
        store: &Store,
        held: &BTreeMap<LeaseId, u64>,
        now: Time,
    ) -> Vec<(ServiceId, u64)> {
        let mut services = std::mem::take(&mut self.marked);
        let due = self.deadlines.extract_if(.., |_, at| *at <= now);
        services.extend(due.map(|(service, _)| service));
        if std::mem::take(&mut self.is_all_marked) && !held.is_empty() {
            services.extend(store.services().map(|(service, _, _)| service));
            // Removed services are planned until their last task is gone.
            services.extend(store.all_slots().map(|(service, _, _)| service));
        }

        // Another holder may change a shard while this node lacks its lease, so what was observed does not carry over.
        self.memory
            .retain(|service, _| held.contains_key(&LeaseId::of_service(*service)));
        self.deadlines
            .retain(|service, _| held.contains_key(&LeaseId::of_service(*service)));

        services
            .into_iter()
            .filter_map(|service| {
                let epoch = held.get(&LeaseId::of_service(service))?;
                Some((service, *epoch))
            })
            .collect()
    }
}

fn log_stops(plan: &Plan, store: &Store) {
    for Stopped { task, node, reason } in &plan.stopped {
        let node = node.map(|node| store.hostname_or_id(node));
        tracing::info!(task = %task.short(), node, reason = reason.to_string(), "stopping a task");
    }
}

/// Returns the nodes as the scheduler sees them, with the resources that tasks use.
pub(in crate::core) fn cluster(store: &Store, nodes: &Nodes) -> Cluster {
    let mut cluster = Cluster::new(scheduler_nodes(store, nodes));
    let stateful = store
        .services()
        .filter(|(_, _, spec)| is_stateful(&spec.task_template));
    cluster.stateful = stateful.map(|(id, ..)| id).collect();

    // Many tasks share a template, which is parsed only once.
    let mut templates: BTreeMap<(ServiceId, &TemplateRef), Reservations> = BTreeMap::new();
    for (service, _, slot) in store.all_slots() {
        orchestrator::occupy(
            &mut cluster,
            service,
            slot,
            |node, task| store.report(node, task),
            |task| {
                templates
                    .entry((service, &task.template))
                    .or_insert_with(|| read_reservations(store, service, task))
                    .clone()
            },
        );
    }
    cluster
}

/// Returns all listed nodes with their health, but without their tasks.
fn scheduler_nodes(store: &Store, nodes: &Nodes) -> BTreeMap<NodeId, Node> {
    let is_fault_widespread = fitness::is_widespread(store, |node| nodes.is_alive(node));

    let mut all = BTreeMap::new();
    for (id, object, spec) in store.nodes() {
        let status = store.node_status(id);
        let health = nodes.health(id);
        let mut node = Node {
            ready: status.is_some() && nodes.is_alive(id),
            suspect: matches!(health, Health::Suspect),
            failed: health.is_gone(),
            failed_since: failed_since(nodes, id),
            alive_since: nodes.alive_since(id),
            joined: object.created,
            ..Node::new(spec, status)
        };
        // If most nodes report a fault, the cause is a common one and moving tasks would only spread it. Such nodes
        // stay usable, but rank last. A node that shuts down remains unfit.
        if is_fault_widespread {
            node.is_last_resort = node.unfit.take_if(|kind| kind.is_fault()).is_some();
        }
        all.insert(id, node);
    }

    // Nothing is known about a node whose record cannot be read. It keeps its tasks and gets no new ones.
    for id in store.listed().filter(|id| store.node(*id).is_none()) {
        let node = Node {
            ready: false,
            failed: nodes.health(id).is_gone(),
            failed_since: failed_since(nodes, id),
            ..Node::default()
        };
        all.insert(id, node);
    }
    all
}

/// Returns the resources that a task reserves; none if its template is missing or unreadable.
fn read_reservations(store: &Store, service: ServiceId, task: &SlotTask) -> Reservations {
    if let Some(json) = store.template(service, task)
        && let Ok(template) = validate::read_template(json)
    {
        Reservations::clone(&template.resources.reservations)
    } else {
        Reservations::default()
    }
}

/// Returns the time since which a node has been failed. `None` if it has not failed, or has left.
fn failed_since(nodes: &Nodes, node: NodeId) -> Option<Time> {
    if nodes.health(node) != Health::Failed {
        return None;
    }
    nodes.gone_since(node)
}

/// Returns the write that rolls a service back if its update has failed.
fn rollback_request(store: &Store, service: ServiceId) -> Option<Write> {
    let object = store.service(service)?;
    let is_wanted = updater::wants_rollback(
        store.progress(service)?,
        object.update_index(),
        object.rolled_back,
    );
    if !is_wanted {
        return None;
    }

    Some(Write::UpdateService {
        id: service,
        version: object.index,
        // A rollback takes its spec and its credentials from the stored service.
        spec: String::new(),
        rollback: true,
        credentials: CredentialsChange::Keep,
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use shoal_protocol::TaskState;
    use shoal_protocol::value::{NodeStatus, SCHEMA};
    use shoal_protocol::write::WriteError;

    use super::*;
    use crate::core::testing::{Answers, Disk, at, run, single_manager};
    use crate::core::{Control, Event};

    const ID: ServiceId = ServiceId(7);

    fn write(control: &mut Control, disk: &mut Disk, write: Write, ms: u64) -> Answers {
        control.handle_event(Event::Request { request: ms, write }, at(ms));
        run(control, disk, ms, 1_000)
    }

    fn desired(control: &Control) -> Vec<TaskState> {
        control
            .store()
            .slots(ID)
            .flat_map(|(_, slot)| &slot.tasks)
            .map(|task| task.desired)
            .collect()
    }

    #[test]
    #[cfg_attr(not(feature = "long"), ignore = "slow without optimisation")]
    fn a_service_that_cannot_be_read_keeps_its_tasks_until_it_is_removed() {
        let mut control = single_manager(NodeStatus::default());
        let mut disk = Disk::default();
        run(&mut control, &mut disk, 0, 4_000);
        let spec = r#"{"Name":"web","TaskTemplate":{"ContainerSpec":{"Image":"x"}}}"#.to_owned();
        let create = Write::CreateService {
            id: ID,
            spec: spec.clone(),
            credentials: None,
        };
        assert_matches!(
            write(&mut control, &mut disk, create, 4_000)[..],
            [(_, Ok(_))]
        );
        assert_eq!(desired(&control), [TaskState::Running]);

        let mut record = control.store().record(&Key::Service(ID)).unwrap();
        record.schema = SCHEMA + 1;
        record.stamp.seq += 1;
        control.replica.store_mut().merge(&record);
        run(&mut control, &mut disk, 5_000, 2_000);
        assert_eq!(
            desired(&control),
            [TaskState::Running],
            "a newer version's service is nobody's to stop"
        );
        assert!(control.warnings()[0].contains(&format!("cannot read the record of service {ID}")));
        let credentials = CredentialsChange::Keep;
        let update = Write::UpdateService {
            id: ID,
            version: 1,
            spec,
            rollback: false,
            credentials,
        };
        let answers = write(&mut control, &mut disk, update, 7_000);
        assert_matches!(
            &answers[..],
            [(_, Err(WriteError::Precondition(_)))],
            "{answers:?}"
        );

        let answers = write(
            &mut control,
            &mut disk,
            Write::RemoveService { id: ID },
            8_000,
        );
        assert_matches!(answers[..], [(_, Ok(_))], "{answers:?}");
        assert!(
            desired(&control)
                .iter()
                .all(|desired| *desired == TaskState::Remove),
            "{:?}",
            desired(&control)
        );
    }
}
