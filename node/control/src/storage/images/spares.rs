//! Spare images: decides which nodes keep the image of a service although they run none of its tasks, so that a
//! failover needs no registry, and which nodes may get an image from a peer.
//!
//! Every node computes this from the replicated state and its own view. If views differ, there is an extra copy, or
//! one is made a little later.

use std::collections::BTreeSet;

use shoal_protocol::spec::{ContainerSpec, ServiceSpec, validate};
use shoal_protocol::value::{ServiceObject, SlotTask};
use shoal_protocol::{NodeId, ServiceId, TaskId};

use super::{digest_of, pins};
use crate::membership::view::Health;
use crate::scheduler::{Node, Request};
use crate::state::store::Store;

/// Minimum number of nodes that have the image of each service.
const COPIES_MIN: usize = 2;
/// The same for an image that no registry has. In a cluster of up to this size, any node may be the last one left.
const COPIES_WITHOUT_REGISTRY: usize = 16;

/// An image that a node should have.
#[derive(Debug, Clone, PartialEq)]
pub struct Spare {
    /// A task on another node that has the image, or the service's [`stand_in`]. Registry credentials are requested on
    /// its behalf.
    pub task: TaskId,
    /// The container spec of the service.
    pub container: ContainerSpec,
}

/// Returns the ID that takes the place of a task's when credentials are requested for a service without tasks.
pub fn stand_in(service: ServiceId) -> TaskId {
    TaskId(service.0)
}

/// The members that are not known to be gone.
#[derive(Debug)]
pub struct Keepers<'a> {
    store: &'a Store,
    /// Sorted by ID. This order forms the ring.
    members: Vec<NodeId>,
}

impl<'a> Keepers<'a> {
    /// Finds the members.
    pub fn new(store: &'a Store, health: impl Fn(NodeId) -> Health) -> Self {
        let members = store
            .listed()
            .filter(|node| !health(*node).is_gone())
            .collect();
        Self { store, members }
    }

    /// Returns the nodes that keep a spare image of a service: those with the standby copies of its volumes. If these
    /// and the nodes of its tasks are too few, the next nodes on the ring that could run it are added.
    pub fn of(&self, service: ServiceId) -> BTreeSet<NodeId> {
        let Some(spec) = self.store.service_spec(service) else {
            return BTreeSet::new();
        };

        let tasks = self
            .store
            .slots(service)
            .flat_map(|(_, slot)| slot.current());
        let running: BTreeSet<NodeId> = tasks
            .filter_map(|task| task.node)
            .filter(|node| self.is_member(*node))
            .collect();
        let standbys = spec
            .common_mounts()
            .filter_map(|mount| self.store.volume(&mount.source)?.standby);
        let mut all: BTreeSet<NodeId> = standbys
            .filter(|node| self.is_member(*node))
            .chain(running.iter().copied())
            .collect();

        let copies = if spec.task_template.container_spec.lacks_registry() {
            COPIES_WITHOUT_REGISTRY
        } else {
            COPIES_MIN
        };
        if all.len() < copies {
            let others: Vec<NodeId> = self
                .ring(service, spec)
                .filter(|node| !all.contains(node))
                .take(copies - all.len())
                .collect();
            all.extend(others);
        }
        &all - &running
    }

    /// Returns the images that a node should keep. One from a registry counts once a task has it, so that the registry
    /// is asked for it only once, and never for one that does not exist.
    pub fn spares_of(&self, node: NodeId) -> Vec<Spare> {
        let mut spares = Vec::new();
        for (service, _, spec) in self.store.services() {
            let container = &spec.task_template.container_spec;
            if self.of(service).contains(&node) {
                let prepared = self.prepared_tasks(service, spec).next();
                let without_task = container.lacks_registry().then(|| stand_in(service));
                let task = prepared.map(|task| task.id).or(without_task);
                spares.extend(task.map(|task| Spare {
                    task,
                    container: container.clone(),
                }));
            }

            spares.extend(self.previous_kept_by(node, service).map(|container| Spare {
                task: stand_in(service),
                container,
            }));
        }
        spares
    }

    /// Returns the container of a service's previous spec if no registry has its image, and the node keeps that for a
    /// rollback.
    fn previous_kept_by(&self, node: NodeId, service: ServiceId) -> Option<ContainerSpec> {
        // The text search only avoids parsing: it finds the ID of an image, and the tag of a built one.
        let json = self.store.service(service)?.previous_spec.as_ref();
        let json = json.filter(|json| json.contains("\"sha256:") || json.contains(":shoal-"))?;
        let spec = ServiceSpec::read(json).ok()?;

        let mut keepers = self.ring(service, &spec).take(COPIES_WITHOUT_REGISTRY);
        let container = &spec.task_template.container_spec;
        (container.lacks_registry() && keepers.any(|keeper| keeper == node))
            .then(|| container.clone())
    }

    /// Returns the containers of a service whose images a node keeps as spares.
    pub fn kept_by(&self, node: NodeId, service: ServiceId) -> Vec<ContainerSpec> {
        let spec = self.store.service_spec(service);
        let current = spec
            .filter(|_| self.of(service).contains(&node))
            .map(|spec| spec.task_template.container_spec.clone());
        current
            .into_iter()
            .chain(self.previous_kept_by(node, service))
            .collect()
    }

    /// Returns the nodes that probably have the image with this digest, in the order in which `me` asks them.
    pub fn holders(&self, digest: &str, me: NodeId) -> Vec<NodeId> {
        let mut with_tasks = BTreeSet::new();
        let mut with_spares = BTreeSet::new();
        for (service, object, spec) in self.store.services() {
            if !mentions(object, digest) {
                continue;
            }

            let tasks = self.store.slots(service).flat_map(|(_, slot)| &slot.tasks);
            let tasks = tasks
                .filter(|task| self.is_prepared(task) && self.runs_image(service, task, digest));
            with_tasks.extend(tasks.filter_map(|task| task.node));

            // The choice changes when a node is lost, but the earlier keeper still has the image.
            with_spares.extend(self.ring(service, spec).take(COPIES_MIN));
            with_spares.extend(self.of(service));
        }

        let mut holders: Vec<NodeId> = with_tasks.union(&with_spares).copied().collect();
        holders.retain(|node| *node != me && self.is_member(*node));
        // Nodes with a task come first, as a keeper may not have fetched its spare yet. Within each group, every node
        // sorts differently, which spreads the load.
        holders.sort_by_key(|node| (!with_tasks.contains(node), node.0 ^ me.0));
        holders
    }

    /// Returns whether a node may have the image with this digest: it has a task that runs it, or keeps it as a spare.
    pub fn may_fetch(&self, node: NodeId, digest: &str) -> bool {
        let mut tasks = self.store.slots_on(node);
        let mut services = self.store.services();
        tasks.any(|(service, _, task)| self.runs_image(service, task, digest))
            || services.any(|(service, object, _)| {
                mentions(object, digest)
                    && self
                        .kept_by(node, service)
                        .iter()
                        .any(|kept| has_pin(kept, digest))
            })
    }

    /// Returns the tasks that have created a container from the service's current image.
    fn prepared_tasks(
        &self,
        service: ServiceId,
        spec: &ServiceSpec,
    ) -> impl Iterator<Item = &'a SlotTask> {
        let quoted = format!("\"{}\"", spec.task_template.container_spec.image_to_pull());
        let tasks = self.store.slots(service).flat_map(|(_, slot)| &slot.tasks);
        tasks.filter(move |task| {
            self.is_prepared(task)
                && self
                    .store
                    .template(service, task)
                    .is_some_and(|template| template.contains(&quoted))
        })
    }

    /// Returns whether a task's node has created its container, which shows that the node has the image.
    fn is_prepared(&self, task: &SlotTask) -> bool {
        let report = task.node.and_then(|node| self.store.report(node, task.id));
        report.is_some_and(|report| !report.container_id.is_empty())
    }

    fn runs_image(&self, service: ServiceId, task: &SlotTask, digest: &str) -> bool {
        // The text search only avoids parsing. It is not enough, as the digest may also occur in another field.
        let json = self
            .store
            .template(service, task)
            .filter(|json| json.contains(digest));
        let template = json.and_then(|json| validate::read_template(json).ok());
        template.is_some_and(|template| has_pin(&template.container_spec, digest))
    }

    fn is_member(&self, node: NodeId) -> bool {
        self.members.binary_search(&node).is_ok()
    }

    /// Returns the members that could run a service, beginning at its place on the ring.
    fn ring<'s>(
        &'s self,
        service: ServiceId,
        spec: &'s ServiceSpec,
    ) -> impl Iterator<Item = NodeId> + 's {
        let request = Request::new(service, &spec.task_template, &[]);
        let (before, after) = self
            .members
            .split_at(self.members.partition_point(|node| node.0 < service.0));
        after
            .iter()
            .chain(before)
            .copied()
            .filter(move |node| self.could_run(*node, &request))
    }

    /// Reports whether a node is ready, is not drained, and matches the request.
    fn could_run(&self, id: NodeId, request: &Request) -> bool {
        let Some(spec) = self.store.node_spec(id) else {
            return false;
        };
        let node = Node::new(spec, self.store.node_status(id));
        node.ready && !node.is_drained() && request.matches_node(id, &node)
    }
}

/// Returns whether a digest occurs in a service's spec or in its previous one.
fn mentions(service: &ServiceObject, digest: &str) -> bool {
    let previous = service.previous_spec.as_ref();
    service.spec.contains(digest) || previous.is_some_and(|spec| spec.contains(digest))
}

fn has_pin(container: &ContainerSpec, digest: &str) -> bool {
    pins(container)
        .into_iter()
        .any(|pin| digest_of(pin) == digest)
}
