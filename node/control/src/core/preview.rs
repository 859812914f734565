//! Dry runs: predicts the result of a deployment without changing anything.
//!
//! It applies the rules of real writes to a copy of the replicated state, and asks the scheduler for nodes. So a dry
//! run and the deployment cannot disagree, unless the cluster changes between them.

use std::collections::BTreeMap;

use shoal_protocol::docker_api::{
    NodeChoice, NodeRequest, PlanRequest, PlanReview, PlannedService, Refusal,
};
use shoal_protocol::object::{DATA_BYTES_LIMIT, FileSpec, SEAL_BYTES};
use shoal_protocol::spec::volume_sharing::VOLUMES;
use shoal_protocol::spec::{Reservations, ServiceSpec};
use shoal_protocol::write::{CredentialsChange, Write, WriteError};
use shoal_protocol::{Key, Kind, NodeId, ObjectId, ServiceId};

use crate::core::catalog::write_rules::{WriteVersion, plan_write, rehearse};
use crate::scheduler::{self, Cluster, Node, Refusals, Request, TaskResources};
use crate::scheduling::forecast::Scene;
use crate::state::store::Store;
use crate::storage::data::{Service, changes, writers};
use crate::task::plan;

/// Returns the warnings about data for a single write of a service.
pub fn data_warnings(store: &Store, after: Service<'_>) -> Vec<String> {
    let (id, spec) = after;
    let has_chosen = spec.labels.contains_key(VOLUMES);
    let before = store.service_spec(id).map(|spec| (id, spec));

    let mut warnings = Vec::new();
    if let Some(before) = before {
        let changes = changes::compare(store, before, after);
        warnings.extend(changes.into_iter().map(|change| change.message));
    }
    warnings.extend(writers::overridden_order(store, after));
    warnings.extend(writers::added_writers(store, before, after, has_chosen));
    warnings
}

impl Scene {
    /// Applies the writes of a deployment to a copy of the state.
    pub fn review(&self, request: &PlanRequest) -> PlanReview {
        let mut rehearsal = Rehearsal {
            scene: self,
            store: self.store.clone(),
            last_id: 0,
            new_objects: BTreeMap::new(),
            review: PlanReview::default(),
        };

        for network in &request.new_networks {
            let spec = serde_json::to_string(network).expect("a network consists of JSON's types");
            rehearsal.create_object(Kind::Network, &network.name, spec, 0);
        }
        for (kind, names, sizes) in [
            (Kind::Secret, &request.new_secrets, &request.secret_sizes),
            (Kind::Config, &request.new_configs, &request.config_sizes),
        ] {
            for name in names {
                let spec = FileSpec {
                    name: name.clone(),
                    ..FileSpec::default()
                };
                // An object whose size is not stated counts as a small one.
                let bytes = sizes
                    .get(name)
                    .map_or(1, |bytes| DATA_BYTES_LIMIT.min(*bytes));
                rehearsal.create_object(kind, name, spec.to_json(), bytes);
            }
        }

        for write in &request.writes {
            rehearsal.write_service(write);
        }
        rehearsal.review
    }

    /// Chooses a node for each group of services. The resources of earlier groups are not available to later ones.
    pub fn choose_nodes(&self, requests: &[NodeRequest]) -> Vec<NodeChoice> {
        let mut cluster = self.cluster.clone();
        requests
            .iter()
            .map(|request| self.choose_node(request, &mut cluster))
            .collect()
    }

    fn choose_node(&self, request: &NodeRequest, cluster: &mut Cluster) -> NodeChoice {
        let mut tasks: Vec<Request<'_>> = Vec::new();
        for (number, spec) in (1..).zip(&request.services) {
            // A service that does not exist yet gets a small number, which no random ID will collide with.
            let id = find_service(&self.store, &spec.name).unwrap_or(ServiceId(number));
            let ports = &spec.endpoint_spec.ports;
            tasks.push(Request::new(id, &spec.task_template, ports));
        }

        let mut choice = NodeChoice::default();
        for (id, node) in &cluster.nodes {
            if tasks.iter().all(|task| task.matches_node(*id, node)) {
                choice.eligible.push(id.to_string());
            }
        }
        if request.candidates.is_empty() {
            return choice;
        }

        for task in &tasks {
            self.vacate(task.service, cluster);
        }

        let mut refusals = Refusals::default();
        for candidates in &request.candidates {
            let nodes = candidates.iter().filter_map(|id| id.parse().ok());
            if let Some(node) = best_node(&tasks, nodes, cluster, &mut refusals) {
                for task in &tasks {
                    scheduler::assign(task, node, cluster);
                }
                choice.node = node.to_string();
                return choice;
            }
        }

        choice.refusal = refusals.to_string();
        choice
    }

    /// Frees the resources of a service's tasks, which its next tasks take over.
    fn vacate(&self, service: ServiceId, cluster: &mut Cluster) {
        let tasks = self
            .store
            .slots(service)
            .flat_map(|(_, slot)| slot.current());
        for task in tasks {
            let template = self.store.template(service, task).map(plan::read);
            let (Some(node), Some(Ok(template))) = (task.node, template) else {
                continue;
            };

            let resources = TaskResources {
                reservations: &Reservations::clone(&template.resources.reservations),
                ports: &task.ports,
                generic: &task.generic,
            };
            cluster.vacate(node, service, resources);
        }
    }
}

/// Returns the node that the scheduler prefers among those that can run all tasks, and counts why the others cannot.
fn best_node(
    tasks: &[Request<'_>],
    candidates: impl Iterator<Item = NodeId>,
    cluster: &Cluster,
    refusals: &mut Refusals,
) -> Option<NodeId> {
    let mut fitting: BTreeMap<NodeId, Node> = BTreeMap::new();
    for id in candidates {
        let Some(node) = cluster.nodes.get(&id) else {
            continue;
        };

        // The tasks have to fit together, so each is counted on a copy of the node before the next is checked.
        let mut trial = Cluster::new([(id, node.clone())].into());
        let refusal = tasks.iter().find_map(|task| {
            let refusal = task.refusal(id, &trial);
            scheduler::assign(task, id, &mut trial);
            refusal
        });
        match refusal {
            Some(filter) => refusals.count(filter),
            None => {
                fitting.insert(id, node.clone());
            }
        }
    }

    scheduler::place(tasks.first()?, &Cluster::new(fitting)).ok()
}

fn find_service(store: &Store, name: &str) -> Option<ServiceId> {
    let (id, _, _) = store.services().find(|(_, _, spec)| spec.name == name)?;
    Some(id)
}

/// A deployment that is applied to a copy of the state.
struct Rehearsal<'a> {
    scene: &'a Scene,
    store: Store,
    /// Real identifiers are random, so small numbers are free.
    last_id: u128,
    new_objects: BTreeMap<(Kind, String), ObjectId>,
    review: PlanReview,
}

impl Rehearsal<'_> {
    fn create_object(&mut self, kind: Kind, name: &str, spec: String, bytes: usize) {
        self.last_id += 1;
        let id = ObjectId(self.last_id);
        self.new_objects.insert((kind, name.to_owned()), id);

        // The data of secrets and configs is not sent, so each gets a placeholder of its size.
        let overhead = if kind == Kind::Secret { SEAL_BYTES } else { 0 };
        let write = Write::CreateObject {
            kind,
            id,
            spec,
            data: vec![0; bytes + overhead],
            key_generation: self
                .store
                .cluster()
                .map_or(0, |cluster| cluster.key_generation),
        };
        self.apply(&format!("{} {name}", kind.name()), &write);
    }

    fn write_service(&mut self, planned: &PlannedService) {
        let subject = format!("service {}", planned.name);
        let existing = find_service(&self.store, &planned.name);
        let Some(spec) = &planned.spec else {
            if let Some(id) = existing {
                self.apply(&subject, &Write::RemoveService { id });
            }
            return;
        };

        self.last_id += 1;
        let id = existing.unwrap_or(ServiceId(self.last_id));
        let spec = self.with_identifiers(spec.clone());
        // An interim write only prepares for a later one, whose spec is the one to review.
        if !planned.is_interim {
            self.review_data((id, &spec), planned);
            self.review.warnings.extend(self.find_misfit((id, &spec)));
        }

        let write = match self.store.service(id) {
            None => Write::CreateService {
                id,
                spec: spec.to_json(),
                credentials: None,
            },
            Some(service) => Write::UpdateService {
                id,
                version: service.index,
                spec: spec.to_json(),
                rollback: false,
                credentials: CredentialsChange::Keep,
            },
        };
        self.apply(&subject, &write);
    }

    /// Points a spec to the networks, secrets and configs that were just created.
    fn with_identifiers(&self, mut spec: ServiceSpec) -> ServiceSpec {
        for network in &mut spec.task_template.networks {
            let name = network.target.clone();
            self.resolve(Kind::Network, &name, &mut network.target);
        }

        let container = &mut spec.task_template.container_spec;
        for secret in &mut container.secrets {
            self.resolve(Kind::Secret, &secret.secret_name, &mut secret.secret_id);
        }
        for config in &mut container.configs {
            self.resolve(Kind::Config, &config.config_name, &mut config.config_id);
        }
        spec
    }

    fn resolve(&self, kind: Kind, name: &str, reference: &mut String) {
        if let Some(id) = self.new_objects.get(&(kind, name.to_owned())) {
            *reference = id.to_string();
        }
    }

    /// Compares a service's storage with the state before the deployment, and its writers with the state at this step.
    fn review_data(&mut self, after: Service<'_>, planned: &PlannedService) {
        let original = &self.scene.store;
        let (id, spec) = after;
        let former = find_service(original, &planned.renamed_from).unwrap_or(id);
        let before = original.service_spec(former).map(|spec| (former, spec));
        if let Some(before) = before {
            let changes = changes::compare(original, before, after);
            self.review.storage_changes.extend(changes);
        }
        let discarded = changes::discarded_image_volumes(original, after);
        self.review.storage_changes.extend(discarded);

        let has_chosen = spec.labels.contains_key(VOLUMES) && !planned.implies_sharing;
        let added = writers::added_writers(&self.store, before, after, has_chosen);
        self.review.added_writers.extend(added);

        let overridden = writers::overridden_order(&self.store, after);
        self.review.warnings.extend(overridden);
    }

    /// Returns a warning if nodes satisfy the constraints of a service, but none could run a task even if it were idle.
    fn find_misfit(&self, (id, spec): Service<'_>) -> Option<String> {
        let request = Request::new(id, &spec.task_template, &spec.endpoint_spec.ports);
        let mut idle: BTreeMap<NodeId, Node> = BTreeMap::new();
        for (node, _, settings) in self.store.nodes() {
            let described = Node::new(settings, self.store.node_status(node));
            if request.matches_node(node, &described) {
                idle.insert(node, described);
            }
        }
        if idle.is_empty() || spec.tasks_at_once() == Some(0) {
            return None;
        }

        let refusals = scheduler::place(&request, &Cluster::new(idle)).err()?;
        Some(format!("{} will not start: {refusals}", spec.name))
    }

    fn apply(&mut self, subject: &str, write: &Write) {
        match self.try_apply(write) {
            Ok(warnings) => self.review.warnings.extend(warnings),
            Err(error) => self.review.refusals.push(Refusal {
                subject: subject.to_owned(),
                message: error.to_string(),
            }),
        }
    }

    fn try_apply(&mut self, write: &Write) -> Result<Vec<String>, WriteError> {
        let at = WriteVersion {
            index: self.store.last_index() + 1,
            wall: self.scene.now.wall,
        };
        let planned = plan_write(write, &self.store, |_| false, at)?;

        for (key, value) in planned.changes {
            if let (Key::Object(_, id), None) = (key, &value) {
                self.review.dropped_files.push(id.to_string());
            }
            rehearse(&mut self.store, key, value.as_ref())?;
        }
        Ok(planned.written.warnings)
    }
}
