//! The catalog's rules for routes: each has one service, each host name one issuer, and ports 80 and 443 one owner.

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::http::{
    FRONT_DOOR_LABEL, HTTP_PORT, HTTPS_PORT, HttpRoute, PUBLIC_ADDRESS_LABEL, TlsMode, labels,
};
use shoal_protocol::object::network::NetworkSpec;
use shoal_protocol::spec::{
    NetworkAttachment, NodeNetwork, NodeSpec, PortConfig, PublishMode, ServiceSpec, Transport,
};
use shoal_protocol::write::WriteError;
use shoal_protocol::{Kind, Level, NodeId, ServiceId};

use super::addresses;
use super::declared::{self, Declared, ports_of, service_name};
use crate::store::Store;

/// Upper bound on the routes of a cluster. Further ones are refused.
pub const ROUTES_MAX: usize = 4096;

/// A service that is written, beside the routes of all others.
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
    // An earlier version stored any label, and such a service can still be scaled and updated.
    let with_same_labels = store
        .service_spec(id)
        .filter(|before| labels::of_routes(&before.labels).eq(labels::of_routes(&spec.labels)));
    let is_unchanged = with_same_labels.is_some_and(|before| {
        before.endpoint_spec.ports == spec.endpoint_spec.ports
            && before.networks() == spec.networks()
    });
    if is_unchanged || store.level() < Level::HTTP_ROUTES {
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
    candidate
        .check_ports(PublishMode::Ingress)
        .map_err(WriteError::Conflict)?;

    // A port in host mode only displaces the front doors of its own nodes, which may be none.
    let mut warnings = Vec::from_iter(candidate.check_ports(PublishMode::Host).err());
    if candidate.routes.is_empty() {
        return Ok(warnings);
    }

    candidate.check_unique().map_err(WriteError::Conflict)?;
    check_networks(spec, store).map_err(WriteError::Invalid)?;
    check_secrets(spec, store).map_err(WriteError::Invalid)?;
    warnings.extend(candidate.check_orderable().err());
    Ok(warnings)
}

/// Refuses a new value of a front door's label that is malformed.
pub fn check_node(id: NodeId, spec: &NodeSpec, store: &Store) -> Result<(), WriteError> {
    let check = |label: &str, expected: &str, is_valid: fn(&str) -> bool| {
        let before = store
            .node_spec(id)
            .and_then(|before| before.labels.get(label));
        match spec.labels.get(label) {
            Some(value) if Some(value) != before && !is_valid(value) => Err(WriteError::Invalid(
                format!("label {label}: expected {expected}, not '{value}'"),
            )),
            _ => Ok(()),
        }
    };

    check(FRONT_DOOR_LABEL, "true or false", |value| {
        value.parse::<bool>().is_ok()
    })?;
    check(PUBLIC_ADDRESS_LABEL, "IP addresses and commas", |value| {
        addresses::parse(value).is_ok()
    })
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
/// so that the front door does not take it during a restart.
pub(super) fn port_owners_on(
    store: &Store,
    node: NodeId,
) -> impl Iterator<Item = (u16, ServiceId)> {
    store.slots_on(node).flat_map(move |(service, slot, task)| {
        let newest = move || Some(store.slot(service, slot)?.tasks.first()?.id);
        web_ports(&task.ports, PublishMode::Host)
            .filter(move |_| newest() == Some(task.id))
            .map(move |port| (port, service))
    })
}

fn web_ports(ports: &[PortConfig], mode: PublishMode) -> impl Iterator<Item = u16> {
    let ports = ports
        .iter()
        .filter(move |port| port.publish_mode == mode && port.protocol == Transport::Tcp);
    ports
        .map(|port| port.published_port)
        .filter(|port| [HTTP_PORT, HTTPS_PORT].contains(port))
}

impl Candidate<'_> {
    fn check_ports(&self, mode: PublishMode) -> Result<(), String> {
        // Another service may publish a port that the new routes need.
        for (port, owner) in port_owners(self.store, mode).filter(|(_, owner)| *owner != self.id) {
            if let Some(route) = self.routes.iter().find(|it| ports_of(it).contains(&port)) {
                return Err(self.port_conflict(route, port, owner, mode));
            }
        }

        // This service may publish a port that any route needs.
        for port in web_ports(&self.spec.endpoint_spec.ports, mode) {
            let others = self.others.iter().map(|(_, route)| route);
            let mut all = self.routes.iter().chain(others);
            if let Some(route) = all.find(|route| ports_of(route).contains(&port)) {
                return Err(self.port_conflict(route, port, self.id, mode));
            }
        }
        Ok(())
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

    fn check_unique(&self) -> Result<(), String> {
        if self.routes.len() + self.others.len() > ROUTES_MAX {
            return Err(format!(
                "a cluster has at most {ROUTES_MAX} routes; remove some, or use a wildcard"
            ));
        }

        let owners: BTreeMap<_, _> = self
            .others
            .iter()
            .map(|(owner, it)| ((&it.host, &it.path), *owner))
            .collect();

        // Services that share a name can only change its issuer one after the other. So the others' mode binds this
        // service only for names that are new to it.
        let former_hosts = self.former_hosts();
        let binding = self
            .others
            .iter()
            .filter(|(_, route)| !former_hosts.contains(&route.host));
        let mut modes: BTreeMap<_, _> = binding
            .map(|(owner, it)| (&it.host, (&it.options.tls, *owner)))
            .collect();

        for HttpRoute {
            host,
            path,
            options,
            ..
        } in &self.routes
        {
            if let Some(owner) = owners.get(&(host, path)) {
                let stack = self.store.service_spec(*owner).and_then(ServiceSpec::stack);
                let remedy = match (stack, self.spec.stack()) {
                    (Some(theirs), Some(own)) if theirs != own => format!(
                        "if you mean to update its stack, run 'shoal stack deploy {theirs}'; otherwise choose another route"
                    ),
                    _ => "remove it there, or add a path".to_owned(),
                };
                let owner = self.name_of(*owner);
                return Err(format!(
                    "route {host}{path} is in use by service {owner}; {remedy}"
                ));
            }
            let (tls, owner) = *modes.entry(host).or_insert((&options.tls, self.id));
            if *tls != options.tls {
                let owner = self.name_of(owner);
                return Err(format!(
                    "{host} has tls={tls} in service {owner}; set the same for all routes of a name"
                ));
            }
        }
        Ok(())
    }

    /// Returns the host names that the service has before this write.
    fn former_hosts(&self) -> BTreeSet<String> {
        let Some(before) = self.store.service_spec(self.id) else {
            return BTreeSet::new();
        };
        let routes = declared::routes_of(before, self.store);
        routes.into_iter().map(|route| route.host).collect()
    }

    /// Fails for the first name that the cluster's CA is known to refuse.
    fn check_orderable(&self) -> Result<(), String> {
        let acme = declared::settings(self.store).acme;
        for route in &self.routes {
            if route.options.tls == TlsMode::Auto {
                declared::check_orderable(&route.host, acme.directory())?;
            }
        }
        Ok(())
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
fn check_networks(spec: &ServiceSpec, store: &Store) -> Result<(), String> {
    let networks = spec.networks();
    let network = NodeNetwork::from_attachments(networks);
    if network != NodeNetwork::Bridge {
        return Err(format!(
            "routes cannot reach tasks in the network {}; remove that network",
            network.name()
        ));
    }

    let are_all_internal = !networks.is_empty() && networks.iter().all(|it| is_internal(it, store));
    if are_all_internal && spec.endpoint_spec.ports.is_empty() {
        return Err("routes cannot reach tasks that have only internal networks; add one that is not internal".to_owned());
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

fn check_secrets(spec: &ServiceSpec, store: &Store) -> Result<(), String> {
    let secrets = declared::secret_ids(store);
    let missing = labels::secrets(&spec.labels).find(|name| !secrets.contains_key(name));
    match missing {
        Some(name) => Err(format!(
            "secret not found: {name}; create it from the certificate and its key"
        )),
        None => Ok(()),
    }
}
