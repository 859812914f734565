//! The catalog's rules for routes: each has one service, each host name one issuer, and ports 80 and 443 one owner.

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::http::{
    HTTP_PORT, HTTPS_PORT, HttpRoute, INGRESS_NODE_LABEL, PUBLIC_ADDRESS_LABEL, TlsMode, access,
    labels,
};
use shoal_protocol::object::network::NetworkSpec;
use shoal_protocol::record::SlotName;
use shoal_protocol::spec::{
    NetworkAttachment, NodeNetwork, NodeSpec, PortConfig, PublishMode, ServiceSpec, Transport,
};
use shoal_protocol::write::WriteError;
use shoal_protocol::{Kind, NodeId, ServiceId, TaskId};

use super::addresses;
use super::declared::{self, Declared, ports_of, service_name};
use crate::state::store::Store;

/// Upper bound on the routes of a cluster. Further ones are refused.
pub const ROUTES_MAX: usize = 4096;

/// A service that is being written, with the routes of all other services.
struct Candidate<'a> {
    id: ServiceId,
    spec: &'a ServiceSpec,
    routes: Vec<HttpRoute>,
    others: Vec<(ServiceId, HttpRoute)>,
    store: &'a Store,
}

/// Checks the routes and the published ports of a service that is created or updated. Returns warnings.
pub fn check_service(
    id: ServiceId,
    spec: &ServiceSpec,
    store: &Store,
) -> Result<Vec<String>, WriteError> {
    // A service that has such a port already can still be scaled and updated.
    if let Some(bypass) = access::new_bypasses(spec, store.service_spec(id)).first() {
        return Err(WriteError::invalid(bypass));
    }

    // Earlier versions stored labels without validation, and such a service can still be scaled and updated.
    let with_same_labels = store
        .service_spec(id)
        .filter(|before| labels::of_routes(&before.labels).eq(labels::of_routes(&spec.labels)));
    let is_unchanged = with_same_labels.is_some_and(|before| {
        before.endpoint_spec.ports == spec.endpoint_spec.ports
            && before.networks() == spec.networks()
    });
    if is_unchanged {
        return Ok(Vec::new());
    }

    let routes = match labels::parse(&spec.labels) {
        Ok(routes) => routes,
        Err(_) if with_same_labels.is_some() => Vec::new(),
        Err(error) => return Err(WriteError::invalid(error)),
    };
    if routes.is_empty() && spec.endpoint_spec.ports.is_empty() {
        return Ok(Vec::new());
    }

    let mut others = Declared::new(store).routes;
    others.retain(|(service, _)| *service != id);
    let candidate = Candidate {
        id,
        spec,
        routes,
        others,
        store,
    };
    if let Some(conflict) = candidate.find_port_conflict(PublishMode::Ingress) {
        return Err(WriteError::Conflict(conflict));
    }

    // A port in host mode only displaces the proxy on the service's own nodes, which may include no ingress node.
    let mut warnings = Vec::from_iter(candidate.find_port_conflict(PublishMode::Host));
    if candidate.routes.is_empty() {
        return Ok(warnings);
    }

    candidate.check_unique()?;
    candidate.check_wildcards()?;
    check_networks(spec, store)?;
    check_files(spec, store)?;
    warnings.extend(candidate.find_unorderable());
    Ok(warnings)
}

/// Refuses malformed values of a node's ingress labels. Values that have not changed are not checked.
pub fn check_node(id: NodeId, spec: &NodeSpec, store: &Store) -> Result<(), WriteError> {
    let before = store.node_spec(id);
    if let Some(value) = changed_label(before, spec, INGRESS_NODE_LABEL)
        && value.parse::<bool>().is_err()
    {
        return Err(invalid_label(INGRESS_NODE_LABEL, "true or false", value));
    }

    if let Some(value) = changed_label(before, spec, PUBLIC_ADDRESS_LABEL)
        && addresses::parse(value).is_err()
    {
        let expected = "IP addresses and commas";
        return Err(invalid_label(PUBLIC_ADDRESS_LABEL, expected, value));
    }
    Ok(())
}

/// Returns the value of a label in `after` if it is new or differs from the one in `before`.
fn changed_label<'a>(
    before: Option<&NodeSpec>,
    after: &'a NodeSpec,
    label: &str,
) -> Option<&'a String> {
    let old = before.and_then(|before| before.labels.get(label));
    after.labels.get(label).filter(|new| Some(*new) != old)
}

fn invalid_label(label: &str, expected: &str, value: &str) -> WriteError {
    WriteError::Invalid(format!("label {label}: expected {expected}, not '{value}'"))
}

/// Returns the services that publish port 80 or 443 in this mode.
pub(super) fn port_owners(
    store: &Store,
    mode: PublishMode,
) -> impl Iterator<Item = (u16, ServiceId)> {
    store
        .services()
        .flat_map(move |(id, object, _)| web_ports(&object.ports, mode).map(move |port| (port, id)))
}

/// Returns the services whose tasks publish port 80 or 443 on one node. A slot keeps the port between two of its tasks,
/// so that the proxy does not take it during a restart.
pub(super) fn port_owners_on(
    store: &Store,
    node: NodeId,
) -> impl Iterator<Item = (u16, ServiceId)> {
    store.slots_on(node).flat_map(move |(service, slot, task)| {
        web_ports(&task.ports, PublishMode::Host)
            .filter(move |_| newest_task(store, service, slot) == Some(task.id))
            .map(move |port| (port, service))
    })
}

fn newest_task(store: &Store, service: ServiceId, slot: SlotName) -> Option<TaskId> {
    Some(store.slot(service, slot)?.tasks.first()?.id)
}

fn web_ports(ports: &[PortConfig], mode: PublishMode) -> impl Iterator<Item = u16> {
    ports
        .iter()
        .filter(move |port| port.publish_mode == mode && port.protocol == Transport::Tcp)
        .map(|port| port.published_port)
        .filter(|port| [HTTP_PORT, HTTPS_PORT].contains(port))
}

impl Candidate<'_> {
    /// Describes the first conflict between a route and a port that is published in this mode.
    fn find_port_conflict(&self, mode: PublishMode) -> Option<String> {
        // Another service may publish a port that the new routes need.
        for (port, owner) in port_owners(self.store, mode).filter(|(_, owner)| *owner != self.id) {
            let mut routes = self.routes.iter();
            if let Some(route) = routes.find(|route| ports_of(route).contains(&port)) {
                return Some(self.port_conflict(route, port, owner, mode));
            }
        }

        // This service may publish a port that any route needs.
        for port in web_ports(&self.spec.endpoint_spec.ports, mode) {
            let others = self.others.iter().map(|(_, route)| route);
            let mut all = self.routes.iter().chain(others);
            if let Some(route) = all.find(|route| ports_of(route).contains(&port)) {
                return Some(self.port_conflict(route, port, self.id, mode));
            }
        }
        None
    }

    fn port_conflict(
        &self,
        route: &HttpRoute,
        port: u16,
        owner: ServiceId,
        mode: PublishMode,
    ) -> String {
        let HttpRoute { host, path, .. } = route;
        let owner = self.name_of(owner);
        let remedy = match mode {
            PublishMode::Ingress => {
                "replace that port by a route (the label shoal.http.PORT), or publish another"
            }
            PublishMode::Host => "nodes that run its tasks serve no routes on that port",
        };
        format!("route {host}{path} needs port {port}, which service {owner} publishes; {remedy}")
    }

    /// Refuses a route that another service has, and a TLS mode that differs from other routes of the same name.
    fn check_unique(&self) -> Result<(), WriteError> {
        if self.routes.len() + self.others.len() > ROUTES_MAX {
            return Err(WriteError::Conflict(format!(
                "a cluster has at most {ROUTES_MAX} routes; remove some, or use a wildcard"
            )));
        }

        let owners: BTreeMap<_, _> = self
            .others
            .iter()
            .map(|(owner, route)| ((&route.host, &route.path), *owner))
            .collect();

        // Services that share a name can only change its issuer one at a time. So the others' mode constrains this
        // service only for names that are new to it.
        let former_hosts = self.former_hosts();
        let mut modes: BTreeMap<_, _> = self
            .others
            .iter()
            .filter(|(_, route)| !former_hosts.contains(&route.host))
            .map(|(owner, route)| (&route.host, (&route.options.tls, *owner)))
            .collect();

        for route in &self.routes {
            let host = &route.host;
            if let Some(owner) = owners.get(&(host, &route.path)) {
                return Err(self.route_in_use(route, *owner));
            }

            let (tls, owner) = *modes.entry(host).or_insert((&route.options.tls, self.id));
            if *tls != route.options.tls {
                let owner = self.name_of(owner);
                return Err(WriteError::Conflict(format!(
                    "{host} has tls={tls} in service {owner}; set the same for all routes of a name"
                )));
            }
        }
        Ok(())
    }

    /// Refuses a route that shares a wildcard whose own route has another source of certificates.
    fn check_wildcards(&self) -> Result<(), WriteError> {
        let others = self.others.iter().map(|(_, route)| route);
        let (by_dns, rest): (Vec<_>, Vec<_>) = others
            .chain(&self.routes)
            .partition(|route| route.options.tls.uses_dns());

        let mut shared = BTreeMap::new();
        for route in by_dns {
            let name = declared::certificate_name(route);
            shared.extend((name != route.host).then_some((name, &route.host)));
        }
        for route in rest {
            let HttpRoute { host, options, .. } = route;
            if let Some(sharer) = shared.get(host).filter(|_| options.tls != TlsMode::Off) {
                return Err(WriteError::Conflict(format!(
                    "{sharer} has tls=wildcard, but {host} has tls={}; set tls=dns for one of them",
                    options.tls
                )));
            }
        }
        Ok(())
    }

    fn route_in_use(&self, route: &HttpRoute, owner: ServiceId) -> WriteError {
        let stack = self.store.service_spec(owner).and_then(ServiceSpec::stack);
        let remedy = match (stack, self.spec.stack()) {
            (Some(theirs), Some(own)) if theirs != own => format!(
                "if you mean to update its stack, run 'shoal stack deploy {theirs}'; otherwise choose another route"
            ),
            _ => "remove it there, or add a path".to_owned(),
        };

        let HttpRoute { host, path, .. } = route;
        let owner = self.name_of(owner);
        WriteError::Conflict(format!(
            "route {host}{path} is in use by service {owner}; {remedy}"
        ))
    }

    /// Returns the host names that the service has before this write.
    fn former_hosts(&self) -> BTreeSet<String> {
        let Some(before) = self.store.service_spec(self.id) else {
            return BTreeSet::new();
        };
        let routes = declared::routes_of(before);
        routes.into_iter().map(|route| route.host).collect()
    }

    /// Describes the first name that the cluster's CA is known to refuse.
    fn find_unorderable(&self) -> Option<String> {
        let acme = declared::settings(self.store).acme;
        self.routes
            .iter()
            .filter(|route| route.options.tls == TlsMode::Auto || route.options.tls.uses_dns())
            .find_map(|route| declared::check_orderable(&route.host, acme.directory()).err())
    }

    fn name_of(&self, service: ServiceId) -> String {
        if service == self.id {
            self.spec.name.clone()
        } else {
            service_name(service, self.store)
        }
    }
}

/// Refuses networks in which a node cannot reach the tasks.
fn check_networks(spec: &ServiceSpec, store: &Store) -> Result<(), WriteError> {
    let networks = spec.networks();
    let network = NodeNetwork::from_attachments(networks);
    if network != NodeNetwork::Bridge {
        return Err(WriteError::Invalid(format!(
            "routes cannot reach tasks in the network {}; remove that network",
            network.name()
        )));
    }

    // A published port makes a task reachable even if all of its networks are internal.
    let are_all_internal =
        !networks.is_empty() && networks.iter().all(|network| is_internal(network, store));
    if are_all_internal && spec.endpoint_spec.ports.is_empty() {
        return Err(WriteError::Invalid(
            "routes cannot reach tasks that have only internal networks; add one that is not internal".to_owned(),
        ));
    }
    Ok(())
}

fn is_internal(network: &NetworkAttachment, store: &Store) -> bool {
    let Ok(id) = network.target.parse() else {
        return false;
    };
    let Some(head) = store.object(Kind::Network, id) else {
        return false;
    };
    NetworkSpec::parse(&head.spec).is_ok_and(|spec| spec.internal)
}

/// Refuses a secret or config that a route names, and that does not exist.
fn check_files(spec: &ServiceSpec, store: &Store) -> Result<(), WriteError> {
    let mut files = labels::files(&spec.labels);
    let missing = files.find(|(kind, name)| !declared::file_ids(*kind, store).contains_key(name));
    match missing {
        Some((Kind::Secret, name)) => Err(WriteError::Invalid(format!(
            "secret not found: {name}; create it from the route's certificate and key, or from its users"
        ))),
        Some((_, name)) => Err(WriteError::Invalid(format!(
            "config not found: {name}; create it from the route's error page"
        ))),
        None => Ok(()),
    }
}
