//! Checks the HTTP routes of a plan, so that a deployment does not fail halfway.

use std::collections::BTreeMap;

use shoal_protocol::Kind;
use shoal_protocol::http::{HTTP_PORT, HTTPS_PORT, labels};
use shoal_protocol::spec::{PublishedPort, ServiceSpec};

use super::Plan;
use crate::commands::stack::cluster::Cluster;

/// Returns the routes of a service, each as `route NAME`.
pub(super) fn claims(spec: &ServiceSpec) -> impl Iterator<Item = String> {
    labels::parse(&spec.labels)
        .into_iter()
        .flatten()
        .map(|route| format!("route {}{}", route.host, route.path))
}

/// Returns the ports that no service may publish beside this one's routes.
pub(super) fn ports(spec: &ServiceSpec) -> impl Iterator<Item = PublishedPort> {
    claims(spec)
        .take(1)
        .flat_map(|_| [HTTP_PORT, HTTPS_PORT])
        .map(PublishedPort::tcp)
}

/// Follows the owners of routes through the steps, and returns the reasons for which the daemon would refuse one.
pub(super) fn check(plan: &Plan, cluster: &Cluster) -> Vec<String> {
    let running = cluster
        .services
        .iter()
        .flat_map(|(name, it)| claims(&it.spec).map(move |route| (route, name)));
    let mut owners: BTreeMap<String, &String> = running.collect();
    let mut errors = Vec::new();
    for step in &plan.services {
        let ServiceSpec { name, labels, .. } = &step.spec;
        owners.retain(|_, owner| step.replaces.iter().all(|removal| removal.name != **owner));
        if cluster
            .spec(name)
            .is_some_and(|before| labels::of_routes(&before.labels).eq(labels::of_routes(labels)))
        {
            continue;
        }
        errors.extend(
            check_labels(&step.spec, plan, cluster)
                .err()
                .map(|error| format!("service {name}: {error}")),
        );
        owners.retain(|_, owner| *owner != name);
        for route in claims(&step.spec) {
            if let Some(other) = owners.insert(route.clone(), name) {
                errors.push(format!(
                    "service {name}: {route} is in use by service {other}; first take it from that service (--prune \
                     removes one that has left the file)"
                ));
            }
        }
    }
    errors
}

fn check_labels(spec: &ServiceSpec, plan: &Plan, cluster: &Cluster) -> Result<(), String> {
    labels::parse(&spec.labels)?;
    let is_new = |name: &str| {
        plan.new_files
            .iter()
            .any(|(kind, body)| *kind == Kind::Secret && body.name == name)
    };
    match labels::secrets(&spec.labels)
        .find(|name| !is_new(name) && cluster.file(Kind::Secret, name).is_none())
    {
        Some(name) => Err(format!(
            "secret not found: {name}; define it under the top-level secrets, or create it"
        )),
        None => Ok(()),
    }
}
