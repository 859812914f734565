//! Plans the networks of a stack. A network cannot be changed, so a file that differs from one is refused.

use shoal_compose::Stack;
use shoal_protocol::docker_api::Network;
use shoal_protocol::object::network::{IpamConfig, NetworkRequest};

use crate::cluster::Cluster;
use crate::cluster::belongs;
use crate::draft::Draft;
use crate::error::PlanError;

/// Adds the networks that do not exist to the plan. Fails if an existing one lacks a setting of the file.
pub(crate) fn plan(stack: &Stack, cluster: &Cluster, draft: &mut Draft) -> Result<(), PlanError> {
    for wanted in &stack.networks {
        let name = &wanted.name;
        let Some(network) = cluster.networks.get(name) else {
            draft.networks.push(wanted.clone());
            continue;
        };

        let setting = if belongs(&network.labels, &stack.name) {
            changed_setting(network, wanted)
        } else {
            draft.warnings.push(format!(
                "network {name} exists outside of the stack and is used; mark it as external"
            ));
            missing_protection(network, wanted)
        };
        if let Some(setting) = setting {
            let name = name.clone();
            return Err(PlanError::ChangedNetwork { name, setting });
        }
    }

    // The cluster could otherwise assign a subnet to one network that a later one requests.
    draft
        .networks
        .sort_by_key(|network| network.ipam.config.is_empty());
    Ok(())
}

/// Returns the first setting in which a network differs from its entry in the file.
fn changed_setting(network: &Network, wanted: &NetworkRequest) -> Option<&'static str> {
    let options = options_of(network);
    let has_blocks = wanted.ipam.config.iter().all(|wanted| {
        let mut blocks = network.ipam.config.iter();
        blocks.any(|block| satisfies(block, wanted))
    });

    let settings = [
        ("internal", network.internal == wanted.internal),
        ("encryption", options.is_plain() == wanted.is_plain()),
        ("attachable", network.attachable == wanted.attachable),
        ("enable_ipv6", network.enable_ipv6 == wanted.enable_ipv6),
        ("the MTU", options.mtu() == wanted.mtu()),
        ("ipam", has_blocks),
    ];
    let (setting, _) = settings.into_iter().find(|(_, is_same)| !is_same)?;
    Some(setting)
}

/// Returns the protection that the file asks for, and that a network of someone else does not give.
fn missing_protection(network: &Network, wanted: &NetworkRequest) -> Option<&'static str> {
    if wanted.internal && !network.internal {
        Some("internal")
    } else if options_of(network).is_plain() && !wanted.is_plain() {
        Some("encryption")
    } else {
        None
    }
}

/// Returns a request with the options of a network, by which they can be read.
fn options_of(network: &Network) -> NetworkRequest {
    NetworkRequest {
        options: network.options.clone(),
        ..NetworkRequest::default()
    }
}

/// Returns whether a block of addresses has all that the file names. The cluster fills in the rest.
fn satisfies(block: &IpamConfig, wanted: &IpamConfig) -> bool {
    let pairs = [
        (&block.subnet, &wanted.subnet),
        (&block.ip_range, &wanted.ip_range),
        (&block.gateway, &wanted.gateway),
    ];
    pairs
        .iter()
        .all(|(value, wanted)| wanted.is_empty() || value.eq_ignore_ascii_case(wanted))
}

#[cfg(test)]
mod tests {
    use crate::tests::fixture::Fixture;

    const PLAIN: &str = "driver_opts: {shoal.encryption: 'off'}";

    /// Returns why a network with the keys `after` is refused if it exists with the keys `before`.
    fn refusal(before: &str, after: &str, is_own: bool) -> String {
        let file =
            |keys| format!("services: {{a: {{image: i}}}}\nnetworks: {{default: {{{keys}}}}}");
        let mut fixture = Fixture::new();
        fixture.deploy(&file(before));
        if !is_own {
            let network = fixture.cluster.networks.get_mut("s_default").unwrap();
            network.labels.clear();
        }
        fixture.plan(&file(after)).err().unwrap_or_default()
    }

    #[test]
    fn a_changed_network_is_refused_until_it_has_a_new_name() {
        for (keys, setting) in [
            ("internal: true", "internal"),
            (PLAIN, "encryption"),
            ("attachable: true", "attachable"),
            ("enable_ipv6: true", "enable_ipv6"),
            (
                "driver_opts: {com.docker.network.driver.mtu: 1300}",
                "the MTU",
            ),
        ] {
            for (before, after) in [("", keys), (keys, "")] {
                let found = refusal(before, after, true);
                assert!(
                    found.contains(&format!("another setting for {setting},")),
                    "{keys}: {found}"
                );
            }
            assert_eq!(refusal(keys, keys, true), "");
            assert_eq!(refusal("", &format!("{keys}, name: new"), true), "");
        }

        let subnet = "ipam: {config: [{subnet: 10.9.0.0/24}]}";
        assert!(refusal("", subnet, true).contains("for ipam,"));
        assert_eq!(refusal(subnet, "", true), "");
    }

    #[test]
    fn a_network_of_someone_else_must_give_the_protection_that_the_file_asks_for() {
        assert!(refusal("", "internal: true", false).contains("for internal,"));
        assert!(refusal(PLAIN, "", false).contains("for encryption,"));
        assert_eq!(
            refusal("attachable: true, internal: true", PLAIN, false),
            ""
        );
    }
}
