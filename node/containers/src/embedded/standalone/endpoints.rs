//! Decides which addresses, interfaces and names standalone containers have in their networks. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use shoal_control::overlay::standalone::{Standalone, StandalonePlace};
use shoal_control::overlay::{Attachment, Plan, PlannedNetwork};
use shoal_protocol::spec::NodeNetwork;

use crate::driver::DriverError;
use crate::driver::keeper::{Endpoint, LocalNetwork, Standing};
use crate::embedded::bundle::Bundle;

/// Length of the beginning of an identifier by which other containers find a container. Source: Docker.
pub(super) const SHORT_ID: usize = 12;

/// Returns a container's places with its memberships there.
pub(super) fn endpoints(bundle: &Bundle) -> impl Iterator<Item = (&Attachment, &Endpoint)> {
    bundle.plan.attachments.iter().zip(bundle.standing.iter().flat_map(|standing| &standing.endpoints))
}

/// Takes a container out of the networks in which it does not stay.
pub(super) fn retain(bundle: &mut Bundle, standing: &mut Standing, stays: impl Fn(&Attachment, &Endpoint) -> bool) {
    let both = bundle.plan.attachments.drain(..).zip(standing.endpoints.drain(..));
    (bundle.plan.attachments, standing.endpoints) = both.filter(|(place, endpoint)| stays(place, endpoint)).unzip();
    arrange(bundle, standing);
}

/// Derives from a container's networks how it reaches the machine.
pub(super) fn arrange(bundle: &mut Bundle, standing: &Standing) {
    bundle.is_behind_router = bundle.plan.network == NodeNetwork::Bridge && !standing.settings.has_bridge;
    bundle.plan.is_isolated = bundle.is_behind_router && bundle.plan.attachments.iter().all(|place| place.is_internal);
}

/// Returns the first number of an interface that a container does not have.
pub(super) fn free_interface(bundle: &Bundle) -> usize {
    let used: BTreeSet<usize> = endpoints(bundle).map(|(_, endpoint)| endpoint.interface).collect();
    let first = usize::from(!bundle.is_behind_router);
    (first..=first + used.len()).find(|number| !used.contains(number)).unwrap_or(first)
}

/// Gives a container that begins to run in a local network its place there: the chosen address, else its last one,
/// else the lowest that is free. `others` are all other containers, each with whether it runs.
///
/// A network that was removed and created again is found by its name.
pub(super) fn place(
    (before, endpoint): (&Attachment, &Endpoint),
    networks: &[LocalNetwork],
    others: &[(Arc<Bundle>, bool)],
) -> Result<Attachment, DriverError> {
    let by_id = networks.iter().find(|network| network.id == before.network);
    let network = by_id.or_else(|| networks.iter().find(|network| network.request.name == before.name));
    let name = &before.name;
    let gone = || DriverError::Invalid(format!("network {name} not found: create it, or disconnect the container"));
    let network = network.ok_or_else(gone)?;
    let mut used = BTreeSet::from([network.block.gateway]);
    let mut promised = BTreeSet::new();
    for (other, is_running) in others {
        for (place, endpoint) in endpoints(other).filter(|(place, _)| place.network == network.id) {
            used.extend(is_running.then_some(place.address));
            promised.extend(endpoint.chosen);
        }
    }
    let subnet = network.block.subnet;
    let is_free = |address: &Ipv4Addr| {
        subnet.holds(*address) && ![subnet.host(0), subnet.host(u32::MAX)].contains(address) && !used.contains(address)
    };
    let range = network.block.range.unwrap_or(subnet);
    let all = (range.host(0).to_bits()..=range.host(u32::MAX).to_bits()).map(Ipv4Addr::from_bits);
    let mut candidates = std::iter::once(before.address).chain(all).filter(|address| !promised.contains(address));
    let address = match endpoint.chosen {
        Some(chosen) => Some(chosen).filter(is_free).ok_or_else(|| format!("address {chosen} is not free")),
        None => candidates.find(is_free).ok_or_else(|| "no address is free".to_owned()),
    };
    let address = address.map_err(|why| DriverError::Refused(format!("{why} in network {name} ({subnet})")))?;
    Ok(Attachment { address, ..network.place() })
}

/// Returns the names by which others find a container in a network, its own first.
fn names(bundle: &Bundle, endpoint: &Endpoint) -> Vec<String> {
    let short = bundle.container_id.chars().take(SHORT_ID).collect();
    let mut names = vec![bundle.plan.name.clone(), short];
    for name in endpoint.aliases.iter().chain([&bundle.hostname]) {
        if !names.contains(name) {
            names.push(name.clone());
        }
    }
    names
}

/// Returns a container's DNS servers for names that no network knows; `None` means the machine's.
fn servers(bundle: &Bundle) -> Option<Vec<String>> {
    let own = &bundle.plan.spec.dns.nameservers;
    if bundle.plan.is_isolated { Some(Vec::new()) } else { Some(own.clone()).filter(|own| !own.is_empty()) }
}

/// Returns the plan for the local networks of the containers that run.
pub(super) fn local_plan(running: &[Arc<Bundle>]) -> Plan {
    let mut plan = Plan::default();
    let local = || running.iter().flat_map(|bundle| endpoints(bundle).map(move |endpoint| (bundle, endpoint)));
    let local = || local().filter(|(_, (_, endpoint))| endpoint.is_local);
    for (bundle, (place, endpoint)) in local() {
        let network = plan.networks.entry(place.network).or_insert_with(|| PlannedNetwork {
            is_internal: place.is_internal,
            ipv6: place.ipv6,
            mtu: place.mtu,
            ..PlannedNetwork::new(place.name.clone(), place.subnet, place.gateway)
        });
        network.here.insert(place.address, bundle.plan.task);
        network.tasks.insert(place.address, bundle.plan.name.clone());
        for name in names(bundle, endpoint) {
            network.names.entry(name.to_ascii_lowercase()).or_default().insert(place.address);
        }
        plan.servers.extend(servers(bundle).map(|servers| (bundle.plan.task, servers)));
    }
    // The name of a link holds in its whole network, where no container has that name.
    for (_, (place, endpoint)) in local() {
        let Some(network) = plan.networks.get_mut(&place.network) else { continue };
        for (alias, target) in &endpoint.links {
            let addresses = network.names.get(&target.to_ascii_lowercase()).cloned();
            network.hosts.extend(addresses.map(|addresses| (alias.to_ascii_lowercase(), addresses)));
        }
    }
    plan
}

/// Returns a container as the cluster has to know it; `None` if it is in none of the cluster's networks.
pub(super) fn in_cluster(bundle: &Bundle, is_running: bool) -> Option<Standalone> {
    let place = |(place, endpoint): (&Attachment, &Endpoint)| {
        let names = if is_running { names(bundle, endpoint) } else { Vec::new() };
        (place.network, StandalonePlace { address: place.address, names })
    };
    let places: BTreeMap<_, _> = endpoints(bundle).filter(|(_, endpoint)| !endpoint.is_local).map(place).collect();
    (!places.is_empty()).then(|| Standalone { places, servers: servers(bundle) })
}

#[cfg(test)]
mod tests {
    use shoal_control::overlay::Lookup;
    use shoal_protocol::object::network::{Block, NetworkRequest};
    use shoal_protocol::{ObjectId, TaskId, WallTime};

    use super::*;

    fn network(id: u128, subnet: &str) -> LocalNetwork {
        let request = NetworkRequest { name: "shop".to_owned(), ..NetworkRequest::default() };
        LocalNetwork { id: ObjectId(id), request, block: Block::new(subnet.parse().unwrap()), created: WallTime(0) }
    }

    fn at(host: u8) -> Ipv4Addr {
        Ipv4Addr::new(172, 18, 0, host)
    }

    fn member(task: u128, host: u8, endpoint: Endpoint) -> Arc<Bundle> {
        let mut bundle = Bundle::for_test(Default::default());
        (bundle.plan.task, bundle.plan.name) = (TaskId(task), format!("C{task}"));
        bundle.plan.attachments = vec![Attachment { address: at(host), ..network(1, "172.18.0.0/29").place() }];
        let endpoints = vec![Endpoint { is_local: true, ..endpoint }];
        Arc::new(Bundle { standing: Some(Standing { endpoints, ..Standing::default() }), ..bundle })
    }

    #[test]
    fn addresses_go_to_running_containers_and_stay_free_for_those_that_chose_them() {
        let chose = |host| Endpoint { chosen: Some(at(host)), ..Endpoint::default() };
        let others = [
            (member(1, 2, Endpoint::default()), true),
            (member(2, 3, chose(3)), false),
            (member(3, 4, Endpoint::default()), false),
        ];
        let networks = [network(1, "172.18.0.0/29")];
        let give = |last, endpoint: &Endpoint, networks: &[LocalNetwork]| {
            let before = Attachment { address: at(last), ..network(1, "172.18.0.0/29").place() };
            place((&before, endpoint), networks, &others).map(|place| place.address).map_err(|error| error.to_string())
        };
        assert_eq!(give(0, &Endpoint::default(), &networks), Ok(at(4)));
        assert_eq!(give(6, &Endpoint::default(), &networks), Ok(at(6)), "its last address");
        assert_eq!(give(2, &Endpoint::default(), &networks), Ok(at(4)), "another one has its last address");
        assert_eq!(give(0, &chose(3), &networks), Ok(at(3)), "its predecessor does not run");
        for host in [0, 1, 2, 7, 8] {
            assert!(give(0, &chose(host), &networks).unwrap_err().contains("is not free in network shop"), "{host}");
        }
        assert!(give(0, &Endpoint::default(), &[network(1, "172.18.0.0/30")]).unwrap_err().contains("no address"));
        assert_eq!(give(6, &Endpoint::default(), &[network(2, "10.9.0.0/24")]), Ok([10, 9, 0, 2].into()));
        assert!(give(6, &Endpoint::default(), &[]).unwrap_err().starts_with("network shop not found"));
    }

    #[test]
    fn containers_find_each_other_by_name_alias_and_link() {
        let alias = || Endpoint { aliases: vec!["db".to_owned()], ..Endpoint::default() };
        let links = [("old", "c1"), ("db", "c3"), ("none", "c9")].map(|(a, b)| (a.to_owned(), b.to_owned())).into();
        let plan = local_plan(&[
            member(1, 2, alias()),
            member(2, 3, alias()),
            member(3, 4, Endpoint { links, ..Endpoint::default() }),
        ]);
        for (name, want) in [("c2", &[3][..]), ("DB", &[2, 3]), ("db.shop", &[2, 3]), ("old", &[2])] {
            assert_eq!(
                plan.look_up(TaskId(3), name),
                Lookup::Addresses(want.iter().copied().map(at).collect()),
                "{name}"
            );
        }
        assert_eq!(plan.look_up(TaskId(3), "none"), Lookup::Unknown);
        assert_eq!(plan.look_up(TaskId(4), "db"), Lookup::Unknown, "it is not in the network");
    }
}
