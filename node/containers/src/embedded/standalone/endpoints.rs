//! The network endpoints of standalone containers: assigns their addresses, interfaces and DNS names. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use shoal_control::network::overlay::standalone::{Standalone, StandaloneEndpoint};
use shoal_control::network::overlay::{Attachment, Plan, PlannedNetwork};
use shoal_protocol::network::subnet::Subnet;
use shoal_protocol::spec::NodeNetwork;

use crate::driver::DriverError;
use crate::driver::container_manager::{Endpoint, LocalNetwork, StandaloneRecord};
use crate::embedded::bundle::Bundle;

/// Length of the short ID, which is one of a container's DNS names. Source: Docker.
pub(super) const SHORT_ID_LENGTH: usize = 12;

/// Returns a container's network attachments, each with its endpoint settings.
pub(super) fn endpoints(bundle: &Bundle) -> impl Iterator<Item = (&Attachment, &Endpoint)> {
    let settings = bundle
        .standalone
        .iter()
        .flat_map(|record| &record.endpoints);
    bundle.plan.attachments.iter().zip(settings)
}

/// Removes the attachments for which `keep` returns false.
pub(super) fn retain(
    bundle: &mut Bundle,
    record: &mut StandaloneRecord,
    keep: impl Fn(&Attachment, &Endpoint) -> bool,
) {
    let both = bundle
        .plan
        .attachments
        .drain(..)
        .zip(record.endpoints.drain(..));
    (bundle.plan.attachments, record.endpoints) = both
        .filter(|(attachment, endpoint)| keep(attachment, endpoint))
        .unzip();
    update_routing(bundle, record);
}

/// Derives from a container's networks whether it is behind the router, and whether it is isolated.
pub(super) fn update_routing(bundle: &mut Bundle, record: &StandaloneRecord) {
    bundle.is_behind_router =
        bundle.plan.network == NodeNetwork::Bridge && !record.settings.has_bridge;
    bundle.plan.is_isolated = bundle.is_behind_router
        && bundle
            .plan
            .attachments
            .iter()
            .all(|attachment| attachment.is_internal);
}

/// Returns the lowest interface number that the container does not use.
pub(super) fn free_interface(bundle: &Bundle) -> usize {
    let used: BTreeSet<usize> = endpoints(bundle)
        .map(|(_, endpoint)| endpoint.interface)
        .collect();
    let first = usize::from(!bundle.is_behind_router);
    (first..=first + used.len())
        .find(|number| !used.contains(number))
        .unwrap_or(first)
}

/// Assigns an address in a local network: the static one if the user set it, else the container's previous one, else
/// the lowest free one. `others` are all other containers, each with whether it is running.
///
/// A network that was removed and recreated is found by its name.
pub(super) fn assign_address(
    (before, endpoint): (&Attachment, &Endpoint),
    networks: &[LocalNetwork],
    others: &[(Arc<Bundle>, bool)],
) -> Result<Attachment, DriverError> {
    let name = &before.name;
    let by_id = networks.iter().find(|network| network.id == before.network);
    let found = by_id.or_else(|| {
        networks
            .iter()
            .find(|network| network.request.name == *name)
    });
    let Some(network) = found else {
        return Err(DriverError::Invalid(format!(
            "network {name} not found: create it, or disconnect the container"
        )));
    };

    let mut used = BTreeSet::from([network.block.gateway]);
    let mut reserved = BTreeSet::new();
    for (other, is_running) in others {
        for (attachment, endpoint) in endpoints(other) {
            if attachment.network != network.id {
                continue;
            }
            if *is_running {
                used.insert(attachment.address);
            }
            reserved.extend(endpoint.chosen);
        }
    }

    let subnet = network.block.subnet;
    let address = match endpoint.chosen {
        Some(chosen) if is_free(chosen, subnet, &used) => Ok(chosen),
        Some(chosen) => Err(format!("address {chosen} is not free")),
        None => {
            let range = network.block.range.unwrap_or(subnet);
            let all = range.host(0).to_bits()..=range.host(u32::MAX).to_bits();
            std::iter::once(before.address)
                .chain(all.map(Ipv4Addr::from_bits))
                .find(|address| !reserved.contains(address) && is_free(*address, subnet, &used))
                .ok_or_else(|| "no address is free".to_owned())
        }
    };
    let address = address
        .map_err(|reason| DriverError::Refused(format!("{reason} in network {name} ({subnet})")))?;

    Ok(Attachment {
        address,
        ..network.attachment()
    })
}

/// Returns true if `address` is an unused host address of `subnet`.
fn is_free(address: Ipv4Addr, subnet: Subnet, used: &BTreeSet<Ipv4Addr>) -> bool {
    subnet.contains(address)
        && ![subnet.host(0), subnet.host(u32::MAX)].contains(&address)
        && !used.contains(&address)
}

/// Returns the DNS names of a container in a network, beginning with the container's name.
fn dns_names(bundle: &Bundle, endpoint: &Endpoint) -> Vec<String> {
    let short = bundle.container_id.chars().take(SHORT_ID_LENGTH).collect();
    let mut names = vec![bundle.plan.name.clone(), short];
    for name in endpoint.aliases.iter().chain([&bundle.hostname]) {
        if !names.contains(name) {
            names.push(name.clone());
        }
    }
    names
}

/// Returns a container's upstream DNS servers; `None` means those of the host.
fn dns_servers(bundle: &Bundle) -> Option<Vec<String>> {
    let servers = &bundle.plan.spec.dns.nameservers;
    if bundle.plan.is_isolated {
        Some(Vec::new())
    } else if servers.is_empty() {
        None
    } else {
        Some(servers.clone())
    }
}

/// Returns the plan for the local networks of the running containers.
pub(super) fn local_plan(running: &[Arc<Bundle>]) -> Plan {
    let mut plan = Plan::default();
    for bundle in running {
        for (attachment, endpoint) in local_endpoints(bundle) {
            add_endpoint(&mut plan, bundle, attachment, endpoint);
        }
    }

    // A link's alias resolves in the whole network, unless a container has that name.
    for (attachment, endpoint) in running.iter().flat_map(|bundle| local_endpoints(bundle)) {
        let Some(network) = plan.networks.get_mut(&attachment.network) else {
            continue;
        };
        for (alias, target) in &endpoint.links {
            if let Some(addresses) = network.names.get(&target.to_ascii_lowercase()) {
                network
                    .hosts
                    .insert(alias.to_ascii_lowercase(), addresses.clone());
            }
        }
    }
    plan
}

fn local_endpoints(bundle: &Bundle) -> impl Iterator<Item = (&Attachment, &Endpoint)> {
    endpoints(bundle).filter(|(_, endpoint)| endpoint.is_local)
}

/// Adds a container's address, names and DNS servers in one local network to the plan.
fn add_endpoint(plan: &mut Plan, bundle: &Bundle, attachment: &Attachment, endpoint: &Endpoint) {
    let network = plan
        .networks
        .entry(attachment.network)
        .or_insert_with(|| PlannedNetwork {
            is_internal: attachment.is_internal,
            ipv6: attachment.ipv6,
            mtu: attachment.mtu,
            ..PlannedNetwork::new(
                attachment.name.clone(),
                attachment.subnet,
                attachment.gateway,
            )
        });

    let address = attachment.address;
    network.local_containers.insert(address, bundle.plan.task);
    network.tasks.insert(address, bundle.plan.name.clone());
    for name in dns_names(bundle, endpoint) {
        let addresses = network.names.entry(name.to_ascii_lowercase()).or_default();
        addresses.insert(address);
    }

    if let Some(servers) = dns_servers(bundle) {
        plan.servers.insert(bundle.plan.task, servers);
    }
}

/// Returns a container's addresses and names in overlay networks; `None` if it is in none.
pub(super) fn cluster_view(bundle: &Bundle, is_running: bool) -> Option<Standalone> {
    let mut by_network = BTreeMap::new();
    for (attachment, endpoint) in endpoints(bundle).filter(|(_, endpoint)| !endpoint.is_local) {
        let address = attachment.address;
        let names = if is_running {
            dns_names(bundle, endpoint)
        } else {
            Vec::new()
        };
        by_network.insert(attachment.network, StandaloneEndpoint { address, names });
    }

    if by_network.is_empty() {
        return None;
    }
    Some(Standalone {
        endpoints: by_network,
        servers: dns_servers(bundle),
    })
}

#[cfg(test)]
mod tests {
    use shoal_control::network::overlay::Lookup;
    use shoal_protocol::object::network::{Block, NetworkRequest};
    use shoal_protocol::{ObjectId, TaskId, WallTime};

    use super::*;

    fn network(id: u128, subnet: &str) -> LocalNetwork {
        let request = NetworkRequest {
            name: "shop".to_owned(),
            ..NetworkRequest::default()
        };
        LocalNetwork {
            id: ObjectId(id),
            request,
            block: Block::new(subnet.parse().unwrap()),
            created: WallTime(0),
        }
    }

    fn at(host: u8) -> Ipv4Addr {
        Ipv4Addr::new(172, 18, 0, host)
    }

    fn member(task: u128, host: u8, endpoint: Endpoint) -> Arc<Bundle> {
        let mut bundle = Bundle::for_test(Default::default());
        bundle.plan.task = TaskId(task);
        bundle.plan.name = format!("C{task}");
        bundle.plan.attachments = vec![Attachment {
            address: at(host),
            ..network(1, "172.18.0.0/29").attachment()
        }];
        let endpoints = vec![Endpoint {
            is_local: true,
            ..endpoint
        }];
        Arc::new(Bundle {
            standalone: Some(StandaloneRecord {
                endpoints,
                ..StandaloneRecord::default()
            }),
            ..bundle
        })
    }

    #[test]
    fn addresses_go_to_running_containers_and_stay_free_for_those_that_chose_them() {
        let chose = |host| Endpoint {
            chosen: Some(at(host)),
            ..Endpoint::default()
        };
        let others = [
            (member(1, 2, Endpoint::default()), true),
            (member(2, 3, chose(3)), false),
            (member(3, 4, Endpoint::default()), false),
        ];
        let networks = [network(1, "172.18.0.0/29")];
        let assign = |last, endpoint: &Endpoint, networks: &[LocalNetwork]| {
            let before = Attachment {
                address: at(last),
                ..network(1, "172.18.0.0/29").attachment()
            };
            assign_address((&before, endpoint), networks, &others)
                .map(|attachment| attachment.address)
                .map_err(|error| error.to_string())
        };
        assert_eq!(assign(0, &Endpoint::default(), &networks), Ok(at(4)));
        assert_eq!(
            assign(6, &Endpoint::default(), &networks),
            Ok(at(6)),
            "its last address"
        );
        assert_eq!(
            assign(2, &Endpoint::default(), &networks),
            Ok(at(4)),
            "another one has its last address"
        );
        assert_eq!(
            assign(0, &chose(3), &networks),
            Ok(at(3)),
            "its predecessor does not run"
        );
        for host in [0, 1, 2, 7, 8] {
            assert!(
                assign(0, &chose(host), &networks)
                    .unwrap_err()
                    .contains("is not free in network shop"),
                "{host}"
            );
        }
        assert!(
            assign(0, &Endpoint::default(), &[network(1, "172.18.0.0/30")])
                .unwrap_err()
                .contains("no address")
        );
        assert_eq!(
            assign(6, &Endpoint::default(), &[network(2, "10.9.0.0/24")]),
            Ok([10, 9, 0, 2].into())
        );
        assert!(
            assign(6, &Endpoint::default(), &[])
                .unwrap_err()
                .starts_with("network shop not found")
        );
    }

    #[test]
    fn containers_find_each_other_by_name_alias_and_link() {
        let alias = || Endpoint {
            aliases: vec!["db".to_owned()],
            ..Endpoint::default()
        };
        let links = [("old", "c1"), ("db", "c3"), ("none", "c9")]
            .map(|(a, b)| (a.to_owned(), b.to_owned()))
            .into();
        let plan = local_plan(&[
            member(1, 2, alias()),
            member(2, 3, alias()),
            member(
                3,
                4,
                Endpoint {
                    links,
                    ..Endpoint::default()
                },
            ),
        ]);
        for (name, want) in [
            ("c2", &[3][..]),
            ("DB", &[2, 3]),
            ("db.shop", &[2, 3]),
            ("old", &[2]),
        ] {
            assert_eq!(
                plan.resolve(TaskId(3), name),
                Lookup::Addresses(want.iter().copied().map(at).collect()),
                "{name}"
            );
        }
        assert_eq!(plan.resolve(TaskId(3), "none"), Lookup::Unknown);
        assert_eq!(
            plan.resolve(TaskId(4), "db"),
            Lookup::Unknown,
            "it is not in the network"
        );
    }
}
