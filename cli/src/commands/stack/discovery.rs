//! Makes service discovery in a stack behave as it does with Compose. Pure.

use shoal_compose::Stack;
use shoal_protocol::spec::discovery::{COMPOSE, DISCOVERY};
use shoal_protocol::spec::{EndpointMode, ServiceSpec};

use super::cluster::Cluster;

/// Labels each new service, unless its file says otherwise. A deployed service keeps its current behaviour.
pub(super) fn label(stack: &mut Stack, cluster: &Cluster) {
    for spec in stack.services.iter_mut().map(|service| &mut service.spec) {
        let running = cluster.spec(&spec.name);
        if running.is_none_or(ServiceSpec::has_compose_discovery) {
            let label = spec.labels.entry(DISCOVERY.to_owned());
            label.or_insert_with(|| COMPOSE.to_owned());
        }
    }
}

/// Warns of Redis Sentinel, which takes a server's virtual address and that of its task for two servers. After the second
/// failover it makes the master a replica of itself.
pub(super) fn sentinel_warning(stack: &Stack) -> Option<String> {
    let mut specs = stack.services.iter().map(|service| &service.spec);
    let sentinel = specs.clone().find(|spec| is_sentinel(spec))?;
    if specs
        .any(|spec| spec.endpoint_spec.mode == EndpointMode::Dnsrr && spec.name != sentinel.name)
    {
        return None;
    }

    Some(format!(
        "{} runs Redis Sentinel, which needs each server at one address, or it loses the master after a failover; give the servers of this stack deploy.endpoint_mode: dnsrr",
        sentinel.name
    ))
}

fn is_sentinel(spec: &ServiceSpec) -> bool {
    let container = &spec.task_template.container_spec;
    let words = [&container.image]
        .into_iter()
        .chain(&container.command)
        .chain(&container.args);
    let text = String::from_iter(words.map(|word| word.to_lowercase()));
    text.contains("sentinel")
        && ["redis", "valkey", "keydb"]
            .iter()
            .any(|name| text.contains(name))
}

#[cfg(test)]
mod tests {
    use crate::commands::stack::testing::Fixture;

    #[test]
    fn a_stack_with_sentinel_is_told_to_use_dnsrr() {
        for (server, watcher, want) in [
            (
                "",
                "image: redis, command: redis-server conf --sentinel",
                true,
            ),
            ("", "image: bitnami/valkey-sentinel", true),
            (
                ", deploy: {endpoint_mode: dnsrr}",
                "image: redis, command: redis-sentinel conf",
                false,
            ),
            ("", "image: shop, environment: [REDIS_SENTINEL=a]", false),
        ] {
            let file = format!("services: {{a: {{image: redis{server}}}, b: {{{watcher}}}}}");
            let warnings = Fixture::new().plan(&file).unwrap().warnings;
            assert_eq!(
                warnings.iter().any(|line| line.contains("dnsrr")),
                want,
                "{file}"
            );
        }
    }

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
