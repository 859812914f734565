//! Derives what one node serves: its ports, the routes with their backends, and the certificates that it needs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_balancer::{Rollout, Scrutiny};
use shoal_protocol::credentials::tls::{Certificate, Issuer};
use shoal_protocol::credentials::token::Role;
use shoal_protocol::docker_api::TaskBlocker;
use shoal_protocol::http::{HttpRoute, HttpSettings};
use shoal_protocol::spec::{OnNodeLoss, PublishMode, ServiceSpec, validate};
use shoal_protocol::value::SlotTask;
use shoal_protocol::{Key, Kind, NodeId, ObjectId, ServiceId, TaskId, TaskState};

use super::conflicts::{port_owners, port_owners_on};
use super::declared::{Declared, file_ids, ingress_nodes, ports_of, routes_of, wildcard_of};
use super::isolation::{Isolation, is_lost, without_database};
use super::rollout;
use crate::membership::view::Health;
use crate::network::endpoints::{self, Endpoint, Readiness};
use crate::network::routes::{Backend, expects_backend};
use crate::state::store::Store;
use crate::status::findings::one_line;

/// What a node serves. A node that is not an ingress node has only routes, which it uses to admit tunnels to its tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HttpTable {
    /// The routes, ordered by host name and path.
    pub routes: Vec<(HttpRoute, Arc<Upstream>)>,
    /// The ports to listen on.
    pub ports: BTreeSet<u16>,
    /// The certificates that the node needs.
    pub keys: SiteKeys,
    /// The users and error pages that the node needs.
    pub files: RouteFileIds,
    /// For each host name with `tls=auto`, the account thumbprint for responses to its challenges.
    pub challenges: BTreeMap<String, String>,
    /// The cluster's settings.
    pub settings: HttpSettings,
    /// The nodes whose daemons are about to exit for a restart, or have not returned from it yet.
    pub restarting: BTreeSet<NodeId>,
    /// How much of the cluster this node reaches.
    pub isolation: Isolation,
    /// The services whose database this node cannot reach. Empty unless it is in a minority.
    pub without_database: BTreeSet<String>,
}

/// The certificates and private keys of an ingress node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SiteKeys {
    /// For each host name, the key of a site's record and the ID of its certificate.
    pub wanted: BTreeMap<String, (Key, u128)>,
    /// True if they are cached on the node's disk. A manager needs no cache, as it can unseal the stored keys. With
    /// autolock, a worker gets none either, as it has no unlock key to seal it with.
    pub are_cached: bool,
}

/// The IDs of the secrets and configs that routes name, by name. One that this node does not know yet is absent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RouteFileIds {
    /// The secrets with users.
    pub users: BTreeMap<String, ObjectId>,
    /// The configs with error pages.
    pub error_pages: BTreeMap<String, ObjectId>,
}

/// The tasks behind the routes to one port of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Upstream {
    /// Name of the service.
    pub service: String,
    /// The healthy tasks. If there are none, the tasks that are overdue to listen, as they may serve their other ports.
    pub backends: BTreeMap<TaskId, Backend>,
    /// True if tasks are starting or being replaced, so that requests wait for them.
    pub expects_backends: bool,
    /// Number of healthy tasks, including those on restarting nodes.
    pub healthy: usize,
    /// True if a task is on a node with which this node has lost contact.
    pub has_lost_tasks: bool,
    /// Names a task that is overdue to listen, and the cause.
    pub not_listening: Option<String>,
    /// The roles of the healthy tasks in an update. Empty if no update is in progress.
    pub rollouts: BTreeMap<TaskId, Rollout>,
    /// The tasks that still run, but were told to stop.
    pub stopping: BTreeSet<TaskId>,
}

impl Upstream {
    fn remove_canaries(&mut self) {
        self.backends.retain(|task, _| {
            self.rollouts
                .get(task)
                .is_none_or(|rollout| rollout.scrutiny == Scrutiny::None)
        });
    }
}

impl HttpTable {
    /// Returns true if this node cannot serve a route that other ingress nodes probably can.
    pub fn is_cut_off(&self, upstream: &Upstream) -> bool {
        let lacks_tasks =
            upstream.has_lost_tasks && upstream.backends.values().all(|backend| backend.suspect);
        self.isolation != Isolation::None
            && (lacks_tasks || self.without_database.contains(&upstream.service))
    }

    /// Returns true if a health check that names no site has to fail. The last surviving machines of a cluster pass it
    /// as long as they serve any route.
    pub fn is_node_cut_off(&self) -> bool {
        let mut upstreams = self.routes.iter().map(|(_, upstream)| upstream);
        match self.isolation {
            Isolation::None => false,
            Isolation::Half => upstreams.all(|upstream| self.is_cut_off(upstream)),
            Isolation::Minority => upstreams.any(|upstream| self.is_cut_off(upstream)),
        }
    }
}

/// Returns the table of the node `me`.
pub fn http_table(
    store: &Store,
    me: NodeId,
    isolation: Isolation,
    health: impl Fn(NodeId) -> Health,
) -> HttpTable {
    let former = rollout::former_routes(store);
    let declared = Declared::with_extra(store, former.clone());
    let mut routes = Vec::new();
    for (service, route, mut upstream) in with_upstreams(&declared, store, Some(me), &health) {
        if former
            .iter()
            .any(|(id, old)| *id == service && old == route)
        {
            Arc::make_mut(&mut upstream).remove_canaries();
        }
        routes.push((route.clone(), upstream));
    }
    if routes.is_empty() || !ingress_nodes(store).contains(&me) {
        return HttpTable {
            routes,
            ..HttpTable::default()
        };
    }

    // A service that publishes one of the ports keeps it.
    let mut ports: BTreeSet<u16> = routes
        .iter()
        .flat_map(|(route, _)| ports_of(route))
        .copied()
        .collect();
    for (port, _) in port_owners(store, PublishMode::Ingress).chain(port_owners_on(store, me)) {
        ports.remove(&port);
    }

    let files = route_files(&routes, store);
    HttpTable {
        routes,
        ports,
        keys: site_keys(&declared, store, me),
        files,
        challenges: challenges(&declared, store),
        settings: declared.settings,
        restarting: store
            .listed()
            .filter(|node| matches!(health(*node), Health::Restarting { .. }))
            .collect(),
        isolation,
        without_database: match isolation {
            Isolation::Minority => without_database(store, &health),
            Isolation::None | Isolation::Half => BTreeSet::new(),
        },
    }
}

fn site_keys(declared: &Declared, store: &Store, me: NodeId) -> SiteKeys {
    let mut wanted = BTreeMap::new();
    for (_, route) in &declared.routes {
        if !wanted.contains_key(&route.host)
            && let Some((key, certificate)) = declared.served_for(route, store)
        {
            wanted.insert(route.host.clone(), (key, certificate.id));
        }
    }

    let is_worker = store
        .node_spec(me)
        .is_some_and(|spec| spec.role == Role::Worker);
    let are_cached = is_worker
        && store
            .cluster()
            .is_some_and(|cluster| !cluster.settings.auto_lock);
    SiteKeys { wanted, are_cached }
}

fn route_files(routes: &[(HttpRoute, Arc<Upstream>)], store: &Store) -> RouteFileIds {
    let options = || routes.iter().map(|(route, _)| &route.options);
    let users = options().filter_map(|options| options.users.as_deref());
    let error_pages = options().filter_map(|options| options.error_page.as_deref());
    RouteFileIds {
        users: ids_of(Kind::Secret, &users.collect(), store),
        error_pages: ids_of(Kind::Config, &error_pages.collect(), store),
    }
}

fn ids_of(kind: Kind, names: &BTreeSet<&str>, store: &Store) -> BTreeMap<String, ObjectId> {
    if names.is_empty() {
        return BTreeMap::new();
    }

    let mut ids = file_ids(kind, store);
    ids.retain(|name, _| names.contains(name));
    ids.into_iter()
        .map(|(name, id)| (name.to_owned(), id))
        .collect()
}

/// Returns the account's thumbprint for each name that is ordered by ACME; nothing until the account is registered.
fn challenges(declared: &Declared, store: &Store) -> BTreeMap<String, String> {
    let account = store.acme_account(declared.settings.acme.directory());
    let Some(registration) = account.and_then(|account| account.registration.as_ref()) else {
        return BTreeMap::new();
    };

    declared
        .issuers
        .iter()
        .filter(|(host, issuer)| {
            matches!(issuer, Issuer::Acme(_)) && !declared.dns_names.contains(*host)
        })
        .map(|(host, _)| (host.clone(), registration.thumbprint.clone()))
        .collect()
}

/// Returns the ports of a task that the routes of its service forward to.
pub(crate) fn routed_ports(
    id: ServiceId,
    spec: &ServiceSpec,
    task: &SlotTask,
    store: &Store,
) -> BTreeSet<u16> {
    if task.desired > TaskState::Running {
        return BTreeSet::new();
    }

    let mut routes = routes_of(spec);
    routes.dedup_by_key(|route| route.port);
    routes
        .iter()
        .map(|route| former_port(id, task, route, store).unwrap_or(route.port))
        .collect()
}

/// Why a node is denied a private key or a list of users. Each cause may disappear as records arrive.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyAccessError {
    /// The node with this name is not an ingress node.
    #[error("node {0} is not an ingress node")]
    NoIngressNode(String),
    /// No site with a route has this certificate.
    #[error("the certificate has not arrived yet, or was replaced")]
    NoCertificate,
    /// No route has this secret as its users.
    #[error("no route has these users")]
    NoRoute,
}

/// Succeeds if `node` may read a secret as the users of a route in `table`. The caller must take `node` from an
/// authenticated connection.
pub fn authorize_users(
    store: &Store,
    table: &HttpTable,
    node: NodeId,
    secret: ObjectId,
) -> Result<(), KeyAccessError> {
    if !ingress_nodes(store).contains(&node) {
        return Err(KeyAccessError::NoIngressNode(store.hostname_or_id(node)));
    }

    let files = route_files(&table.routes, store);
    if files.users.values().all(|id| *id != secret) {
        return Err(KeyAccessError::NoRoute);
    }
    Ok(())
}

/// Returns a certificate if `node` may have its private key. Only ingress nodes get keys, and only for sites with a
/// route in `table`. The caller must take `node` from an authenticated connection.
pub fn authorize_key<'a>(
    store: &'a Store,
    table: &HttpTable,
    node: NodeId,
    site: Key,
    id: u128,
) -> Result<&'a Certificate, KeyAccessError> {
    if !ingress_nodes(store).contains(&node) {
        return Err(KeyAccessError::NoIngressNode(store.hostname_or_id(node)));
    }

    let site = store.site(site).ok_or(KeyAccessError::NoCertificate)?;
    let mut hosts = table.routes.iter().map(|(route, _)| &route.host);
    let has_route = hosts.any(|host| {
        *host == site.host
            || site.host.starts_with('*') && wildcard_of(host).as_ref() == Some(&site.host)
    });
    match &site.certificate {
        Some(certificate) if has_route && certificate.id == id => Ok(certificate),
        Some(_) | None => Err(KeyAccessError::NoCertificate),
    }
}

/// Returns each route with its service and its tasks. Their roles in an update are filled in for the node `me`.
pub(super) fn with_upstreams<'a>(
    declared: &'a Declared,
    store: &Store,
    me: Option<NodeId>,
    health: &impl Fn(NodeId) -> Health,
) -> impl Iterator<Item = (ServiceId, &'a HttpRoute, Arc<Upstream>)> {
    let mut upstreams = BTreeMap::new();
    declared.routes.iter().map(move |(service, route)| {
        // All routes to one port of a service share its tasks.
        let shared = upstreams.entry((*service, route.port)).or_insert_with(|| {
            Arc::new(upstream(*service, route, store, me, health).unwrap_or_default())
        });
        (*service, route, shared.clone())
    })
}

fn upstream(
    id: ServiceId,
    route: &HttpRoute,
    store: &Store,
    me: Option<NodeId>,
    health: &impl Fn(NodeId) -> Health,
) -> Option<Upstream> {
    let spec = store.service_spec(id)?;
    let on_loss = OnNodeLoss::effective(&spec.labels, false);
    let mut upstream = Upstream {
        service: spec.name.clone(),
        ..Upstream::default()
    };
    let mut ports_by_index = BTreeMap::new();
    let mut last_resort = BTreeMap::new();
    let mut overdue = BTreeSet::new();

    let endpoints = endpoints::of_service(id, store, health);
    for endpoint in &endpoints {
        let Endpoint { task, report, .. } = endpoint;
        // `former_port` parses specs, so its result is shared by all tasks with the same index.
        let former = ports_by_index
            .entry(task.index)
            .or_insert_with(|| former_port(id, task, route, store));
        let backend = Backend::new(&spec.name, endpoint, former.unwrap_or(route.port));

        if TaskBlocker::parse(&report.error) == Some(TaskBlocker::NotListening) {
            upstream.not_listening =
                Some(format!("task {} {}", backend.name, one_line(&report.error)));
            last_resort.insert(task.id, backend.clone());
            overdue.insert(endpoint.slot);
        }

        match endpoint.readiness {
            Readiness::Starting => continue,
            // Its daemon is draining its tunnels, so new requests go elsewhere or wait.
            Readiness::Restarting => upstream.expects_backends = true,
            Readiness::Healthy | Readiness::Suspect => {
                upstream.backends.insert(task.id, backend);
            }
        }
        upstream.healthy += 1;
    }

    for (name, slot) in store.slots(id) {
        // A task that is overdue may never listen, so requests do not wait for its slot.
        upstream.expects_backends |=
            !overdue.contains(&name) && expects_backend((id, name), slot, on_loss, store, health);
        let started = slot
            .current()
            .filter(|task| task.desired == TaskState::Running);
        upstream.has_lost_tasks |= started
            .filter_map(|task| task.node)
            .any(|node| is_lost(health(node)));

        let stopping = slot.tasks.iter().filter(|task| is_stopping(task, store));
        upstream.stopping.extend(stopping.map(|task| task.id));
    }

    if upstream.healthy == 0 {
        upstream.backends = last_resort;
    } else if let Some(me) = me {
        upstream.rollouts = rollout::of_service(id, &endpoints, store, me, health);
    }
    Some(upstream)
}

/// Returns true for a task that was told to stop while it was healthy, and has not ended yet.
fn is_stopping(task: &SlotTask, store: &Store) -> bool {
    task.desired > TaskState::Running
        && task
            .node
            .and_then(|node| store.report(node, task.id))
            .is_some_and(|report| report.state == TaskState::Running && report.address.is_some())
}

/// Returns the route's port in the previous spec, if the task does not run the current spec yet. This lets an update
/// change the image and its port together.
fn former_port(id: ServiceId, task: &SlotTask, route: &HttpRoute, store: &Store) -> Option<u16> {
    let object = store.service(id)?;
    if task.index >= object.update_index() {
        return None;
    }

    let previous = ServiceSpec::read(object.previous_spec.as_ref()?).ok()?;
    let spec = store.service_spec(id)?;

    // The routes to one port share their tasks, so a route that the update adds follows the others.
    let mut siblings = routes_of(spec);
    siblings.retain(|sibling| sibling.port == route.port);
    let former = routes_of(&previous).into_iter().find(|old| {
        siblings
            .iter()
            .any(|new| new.host == old.host && new.path == old.path)
    })?;

    // If the update neither changes the container nor forces a new one, the new port applies to this task too.
    let template = validate::read_template(store.template(id, task)?).ok()?;
    if template.container_spec == spec.task_template.container_spec
        && template.force_update == spec.task_template.force_update
    {
        return None;
    }
    Some(former.port)
}
