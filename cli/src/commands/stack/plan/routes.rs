//! Moves and checks the HTTP routes of a plan, so that a deployment does not fail halfway.

use std::collections::BTreeMap;

use shoal_compose::NAMESPACE_LABEL;
use shoal_protocol::Kind;
use shoal_protocol::http::{HTTP_PORT, HTTPS_PORT, labels};
use shoal_protocol::spec::{PublishedPort, ServiceSpec};

use super::{Action, Plan};
use crate::commands::stack::cluster::Cluster;
use crate::flags::http;

/// Returns the routes of a service, each as `route NAME`.
pub(super) fn claims(spec: &ServiceSpec) -> impl Iterator<Item = String> {
    names(spec).into_iter().map(|name| format!("route {name}"))
}

fn names(spec: &ServiceSpec) -> Vec<String> {
    let routes = labels::parse(&spec.labels).unwrap_or_default();
    routes
        .into_iter()
        .map(|route| route.host + &route.path)
        .collect()
}

/// Has a service release a route right before an earlier step takes it. The steps themselves keep their order, which
/// their dependencies have decided, and in which two services could not swap their names.
pub(super) fn release_first(plan: &mut Plan, cluster: &Cluster) {
    let mut steps = plan.services.as_mut_slice();
    while let [earlier @ .., step] = steps {
        steps = earlier;
        let Some(mut former) = cluster.spec(&step.spec.name).cloned() else {
            continue;
        };
        let kept = names(&step.spec);
        let mut released = names(&former);
        released.retain(|name| !kept.contains(name));

        for taker in steps.iter_mut() {
            let taken: Vec<String> = released
                .extract_if(.., |name| names(&taker.spec).contains(name))
                .collect();
            if taken.is_empty() {
                continue;
            }

            http::change(&mut former.labels, &taken, &[])
                .expect("these names are among its routes");
            taker.takes_routes_of.push(former.clone());
            // That write replaces the spec to which the daemon would go back.
            if step.action == Action::Rollback {
                step.action = Action::Update;
            }
        }
    }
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
        for former in &step.takes_routes_of {
            owners.retain(|route, owner| {
                **owner != former.name || claims(former).any(|kept| kept == *route)
            });
        }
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
                let stack = cluster
                    .spec(other)
                    .and_then(|spec| spec.labels.get(NAMESPACE_LABEL));
                let remedy = match stack.filter(|stack| **stack != plan.stack) {
                    Some(stack) => format!("if you mean to update its stack, run 'shoal stack deploy {stack}'; otherwise choose another route"),
                    None => "first take it from that service (--prune removes one that has left the file)".to_owned(),
                };
                errors.push(format!(
                    "service {name}: {route} is in use by service {other}; {remedy}"
                ));
            }
        }
    }
    errors
}

fn check_labels(spec: &ServiceSpec, plan: &Plan, cluster: &Cluster) -> Result<(), String> {
    labels::parse(&spec.labels).map_err(|error| error.to_string())?;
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
