//! Makes service discovery in a stack behave as it does with Compose. Pure.

use shoal_compose::Stack;
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::spec::discovery::{COMPOSE, DISCOVERY};

use crate::cluster::Cluster;

/// Labels each new service, unless its file says otherwise. A deployed service keeps its current behaviour.
pub(crate) fn label(stack: &mut Stack, cluster: &Cluster) {
    for spec in stack.services.iter_mut().map(|service| &mut service.spec) {
        let running = cluster.spec(&spec.name);
        if running.is_none_or(ServiceSpec::has_compose_discovery) {
            let label = spec.labels.entry(DISCOVERY.to_owned());
            label.or_insert_with(|| COMPOSE.to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::fixture::Fixture;

    #[test]
    fn a_service_keeps_the_discovery_that_it_began_with() {
        for (first, then, want) in [
            ("user: a", "user: b", true),
            ("user: a", "labels: [shoal.discovery=swarm]", false),
            ("labels: [shoal.discovery=swarm]", "user: a", false),
        ] {
            let mut fixture = Fixture::new();
            for keys in [first, then] {
                fixture.deploy(&format!("services: {{a: {{image: i, {keys}}}}}"));
            }
            let spec = &fixture.cluster.services["s_a"].spec;
            assert_eq!(spec.has_compose_discovery(), want, "{first}, then {then}");
        }
    }
}
