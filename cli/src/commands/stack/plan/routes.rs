//! Moves HTTP routes between the services of a plan, so that a deployment does not fail halfway.

use shoal_protocol::http::{HTTP_PORT, HTTPS_PORT, labels};
use shoal_protocol::spec::{PublishedPort, ServiceSpec};

use super::Plan;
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

/// Makes a service release a route right before an earlier step takes it. The steps are not reordered: their order
/// comes from their dependencies, and no order would let two services swap their routes.
pub(super) fn release_first(plan: &mut Plan, cluster: &Cluster) {
    let mut steps = plan.services.as_mut_slice();
    // Visits the steps from last to first. `steps` shrinks to those before `step`, which may take its routes.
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
            step.give_up_previous_spec();
        }
    }
}

/// Returns the ports that no service may publish while this one has routes.
pub(super) fn ports(spec: &ServiceSpec) -> impl Iterator<Item = PublishedPort> {
    let ports: &[u16] = if names(spec).is_empty() {
        &[]
    } else {
        &[HTTP_PORT, HTTPS_PORT]
    };
    ports.iter().copied().map(PublishedPort::tcp)
}
