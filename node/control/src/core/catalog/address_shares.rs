//! Address allocation (IPAM) at the holder of the catalog lease: shares for nodes, virtual addresses for services.
//!
//! The result depends on the replicated state alone, so a new holder continues where the last one stopped.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::network::address::{QUARANTINED_MAX, Shares};
use shoal_protocol::object::network::NetworkState;
use shoal_protocol::spec::ModeKind;
use shoal_protocol::value::Value;
use shoal_protocol::{Key, Kind, NodeId, ObjectId, ServiceId};

use crate::network::allocator::shares::{Need, add_spares, allocate, is_nearly_full};
use crate::network::overlay::plan::virtual_networks;
use crate::network::overlay::standalone::address_limit;
use crate::state::store::Store;

/// The allocations that the replicated state requires.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// The records that have to change. The records of removed networks are deleted.
    pub(crate) records: Vec<(Key, Option<Value>)>,
    /// True if a node needs more addresses than its known tasks allow. Its next task may not be known here yet.
    pub(crate) are_tasks_awaited: bool,
}

/// Computes the changes to the address shares of all networks.
pub(crate) fn changes(store: &Store) -> Changes {
    let mut services: BTreeMap<ObjectId, BTreeSet<ServiceId>> = BTreeMap::new();
    for (service, object, spec) in store.services() {
        for network in virtual_networks(store, object, spec) {
            services.entry(network).or_default().insert(service);
        }
    }
    let replicas = replicas_to_cover(store);

    let mut changes = Changes::default();
    let networks = store.objects(Kind::Network).map(|(network, ..)| network);
    for network in networks.chain(store.ingress()) {
        let key = Key::Shares(network);
        let block = store.network(network).and_then(NetworkState::block_in_use);
        // An unreadable record would be treated as empty, and addresses that are in use would be assigned again.
        let (Some(block), None) = (block, store.unreadable(&key)) else {
            continue;
        };
        let current = store.shares(network).cloned().unwrap_or_default();

        let mut nodes = BTreeMap::new();
        for node in store.listed() {
            let (need, is_capped) = need(store, node, network, &current);
            changes.are_tasks_awaited |= is_capped;
            nodes.insert(node, need);
        }

        let mut users = services.remove(&network).unwrap_or_default();
        // A service that this version cannot read keeps its address.
        users.extend(
            store
                .unreadable_services()
                .filter(|service| current.services.contains_key(service)),
        );

        let mut with_cooldown = users.clone();
        with_cooldown.extend(cooling_down(store, &current, &users));
        let mut next = allocate(&block, &current, &nodes, &with_cooldown);
        if is_nearly_full(&block, &next) {
            // Addresses are scarce, so release those in cooldown.
            next = allocate(&block, &current, &nodes, &users);
        }
        if let Some(replicas) = replicas.get(&network) {
            add_spares(&block, &mut next, &nodes, *replicas);
        }

        if next != current {
            changes.records.push((key, Some(Value::Shares(next))));
        }
    }

    for key in store.keys() {
        if let Key::Shares(network) = *key
            && store.is_removed(&Key::Object(Kind::Network, network))
            && !store.is_removed(key)
        {
            changes.records.push((*key, None));
        }
    }
    changes
}

/// Returns the number of replicas in each network that nodes may have to run without a quorum.
fn replicas_to_cover(store: &Store) -> BTreeMap<ObjectId, u64> {
    let mut replicas: BTreeMap<ObjectId, u64> = BTreeMap::new();
    if !store.covers_lost_nodes() {
        return replicas;
    }

    for (_, _, spec) in store.services() {
        let ModeKind::Replicated { replicas: count } = spec.mode.kind() else {
            continue;
        };
        for attachment in spec.networks() {
            let Ok(network) = attachment.target.parse() else {
                continue;
            };
            let sum = replicas.entry(network).or_default();
            *sum = sum.saturating_add(count);
        }
    }
    replicas
}

/// Returns the services that most recently left a network or were removed. Their virtual addresses cool down before
/// reuse, because clients and proxies cache them, some indefinitely.
fn cooling_down(store: &Store, current: &Shares, users: &BTreeSet<ServiceId>) -> Vec<ServiceId> {
    let mut gone: Vec<ServiceId> = current
        .services
        .keys()
        .filter(|service| !users.contains(service))
        .copied()
        .collect();

    if gone.len() > QUARANTINED_MAX {
        // Without a service's record, the time of its removal is unknown.
        gone.retain(|service| store.stamp(&Key::Service(*service)).is_some());
        gone.sort_by_key(|service| Reverse(store.stamp(&Key::Service(*service))));
        gone.truncate(QUARANTINED_MAX);
    }
    gone
}

/// Returns the number of addresses that a node needs. Its reported demand is capped at the number of its tasks, plus
/// the limits for addresses in cooldown and for standalone containers. Also returns whether that cap leaves it short.
fn need(store: &Store, node: NodeId, network: ObjectId, current: &Shares) -> (Need, bool) {
    let Some(demand) = store
        .demand(node)
        .and_then(|demand| demand.networks.get(&network))
    else {
        return (Need::default(), false);
    };

    // The node promises not to use the returned shares only while the record has the stamp that it saw. After any other
    // write it may use them again.
    let returned = if Some(demand.seen) == store.stamp(&Key::Shares(network)) {
        demand.returned.clone()
    } else {
        Vec::new()
    };

    let wanted = u64::from(demand.addresses);
    let tasks = store.slots_on(node).count() as u64;
    let addresses = if wanted <= tasks {
        wanted
    } else {
        let cooling_down = if tasks == 0 { 0 } else { QUARANTINED_MAX };
        let limit = tasks + (cooling_down + address_limit(store, network)) as u64;
        wanted.min(limit)
    };

    let is_capped = addresses < wanted && count_allocated(current, node) < wanted;
    (
        Need {
            addresses,
            returned,
        },
        is_capped,
    )
}

/// Returns the number of addresses in the shares of a node.
fn count_allocated(shares: &Shares, node: NodeId) -> u64 {
    shares.of_node(node).iter().map(|share| share.count()).sum()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use shoal_protocol::network::address::{Demand, NetworkDemand};
    use shoal_protocol::record::SlotName;
    use shoal_protocol::spec::{NetworkAttachment, PortConfig, ServiceSpec};
    use shoal_protocol::value::{NodeObject, NodeStatus, Slot, SlotTask};
    use shoal_protocol::write::Write;
    use shoal_protocol::{Stamp, TaskId, WallTime};

    use super::*;
    use crate::core::testing::{Disk, ME, at, run, single_manager};
    use crate::core::{Control, Event};
    use crate::network::overlay::plan::virtual_addresses;

    const NETWORK: ObjectId = ObjectId(5);
    const OTHER: NodeId = NodeId(2);

    fn create(control: &mut Control, disk: &mut Disk, time: u64, write: Write) {
        control.handle_event(
            Event::Request {
                request: time,
                write,
            },
            at(time),
        );
        let answers = run(control, disk, time, 300);
        assert_matches!(answers[..], [(_, Ok(_))], "{answers:?}");
    }

    /// Returns the only node of a cluster that has a network, at 1.3 s.
    fn with_network(spec: &str) -> (Control, Disk) {
        let mut control = single_manager(NodeStatus::default());
        let mut disk = Disk::default();
        control.handle_event(Event::ContainersFound(Vec::new()), at(0));
        run(&mut control, &mut disk, 0, 100);
        let kind = Kind::Network;
        let spec = spec.to_owned();
        let data = Vec::new();
        let write = Write::CreateObject {
            kind,
            id: NETWORK,
            spec,
            data,
            key_generation: 0,
        };
        create(&mut control, &mut disk, 1_000, write);
        (control, disk)
    }

    /// Creates a service in the network that publishes a port. Its identifier is the time in seconds.
    fn create_service(control: &mut Control, disk: &mut Disk, time: u64) {
        let attachment = NetworkAttachment {
            target: NETWORK.to_string(),
            ..NetworkAttachment::default()
        };
        let mut spec = ServiceSpec {
            name: "web".to_owned(),
            networks: vec![attachment],
            ..ServiceSpec::default()
        };
        spec.task_template.container_spec.image = "a".to_owned();
        spec.endpoint_spec.ports = vec![PortConfig {
            target_port: 80,
            published_port: 8080,
            ..PortConfig::default()
        }];
        let spec = serde_json::to_string(&spec).unwrap();
        let id = ServiceId(u128::from(time / 1_000));
        create(
            control,
            disk,
            time,
            Write::CreateService {
                id,
                spec,
                credentials: None,
            },
        );
    }

    #[test]
    fn a_network_of_several_blocks_uses_the_first() {
        let blocks = r#"[{"Subnet":"10.50.0.0/24"},{"Subnet":"10.60.0.0/24"}]"#;
        let (mut control, mut disk) = with_network(&format!(
            r#"{{"Name":"ov","Driver":"overlay","IPAM":{{"Config":{blocks}}}}}"#
        ));
        create_service(&mut control, &mut disk, 2_000);
        let shares = control.store().shares(NETWORK).unwrap();
        assert_eq!(
            shares
                .services
                .values()
                .map(ToString::to_string)
                .collect::<Vec<_>>(),
            ["10.50.0.254"]
        );
        assert_eq!(shares.of_node(ME)[0].subnet().to_string(), "10.50.0.2/32");
    }

    #[test]
    fn a_node_gets_an_address_once_its_task_is_known() {
        let (mut control, mut disk) = with_network(r#"{"Name":"ov","Driver":"overlay"}"#);
        let mut arrive = |time, key, author, value| {
            let stamp = Stamp {
                lineage: 0,
                epoch: 1,
                seq: 99,
            };
            control
                .replica
                .store_mut()
                .put(key, stamp, author, Some(&value))
                .unwrap();
            run(&mut control, &mut disk, time, 300);
            control
                .store()
                .shares(NETWORK)
                .map_or(0, |shares| shares.of_node(OTHER).len())
        };
        let spec = r#"{"Role":"worker","Availability":"active"}"#.to_owned();
        let node = NodeObject {
            index: 1,
            created: WallTime(0),
            updated: WallTime(0),
            spec,
        };
        arrive(2_000, Key::Node(OTHER), ME, Value::Node(node));
        let demand = NetworkDemand {
            addresses: 1,
            ..NetworkDemand::default()
        };
        let demand = Value::Demand(Demand {
            networks: BTreeMap::from([(NETWORK, demand)]),
        });
        assert_eq!(
            arrive(3_000, Key::Demand(OTHER), OTHER, demand),
            0,
            "it says so, but has no task"
        );
        let task = SlotTask {
            id: TaskId(1),
            node: Some(OTHER),
            ..SlotTask::default()
        };
        let slot = Key::Slot(ServiceId(7), SlotName::Replica(1));
        assert_eq!(
            arrive(4_000, slot, ME, Value::Slot(Slot::new(vec![task]))),
            1
        );
    }

    #[test]
    fn services_and_nodes_get_addresses_and_lose_them() {
        let (mut control, mut disk) = with_network(r#"{"Name":"ov","Driver":"overlay"}"#);
        assert_eq!(control.store().shares(NETWORK), None, "nobody needs one");

        create_service(&mut control, &mut disk, 2_000);
        let shares = control.store().shares(NETWORK).cloned().unwrap();
        assert_eq!(
            shares
                .services
                .values()
                .map(ToString::to_string)
                .collect::<Vec<_>>(),
            ["10.0.1.254"]
        );
        let ingress = control.store().ingress().unwrap();
        let of_service = virtual_addresses(control.store(), ServiceId(2));
        let of_service: BTreeMap<_, _> = of_service
            .into_iter()
            .map(|(id, address)| (id, address.to_string()))
            .collect();
        assert_eq!(
            of_service,
            BTreeMap::from([
                (NETWORK, "10.0.1.254".into()),
                (ingress, "10.0.0.254".into())
            ])
        );
        assert_eq!(
            control.store().shares(ingress).unwrap().nodes.len(),
            0,
            "no container is in ingress"
        );
        let given = shares.of_node(ME);
        assert_eq!(
            given.iter().map(|share| share.count()).sum::<u64>(),
            1,
            "the node has said that it needs one"
        );
        let demand = NetworkDemand {
            addresses: 1,
            ..NetworkDemand::default()
        };
        assert_eq!(
            control.store().demand(ME),
            Some(&Demand {
                networks: BTreeMap::from([(NETWORK, demand)])
            })
        );

        create(
            &mut control,
            &mut disk,
            3_000,
            Write::RemoveService { id: ServiceId(2) },
        );
        let before = control.store().shares(NETWORK).cloned();
        assert_eq!(
            changes(control.store()).records.len(),
            0,
            "its address rests"
        );
        assert_eq!(before.unwrap().services.len(), 1);
        create(
            &mut control,
            &mut disk,
            4_000,
            Write::RemoveObject {
                kind: Kind::Network,
                id: NETWORK,
            },
        );
        assert_eq!(
            (
                control.store().shares(NETWORK),
                changes(control.store()).records.len()
            ),
            (None, 0)
        );
    }

    #[test]
    #[cfg_attr(not(feature = "long"), ignore = "slow without optimisation")]
    fn virtual_addresses_are_given_out_in_turn() {
        let (mut control, mut disk) = with_network(r#"{"Name":"ov","Driver":"overlay"}"#);
        let mut given = Vec::new();
        for time in (2..).take(QUARANTINED_MAX + 2) {
            create_service(&mut control, &mut disk, time * 1_000);
            given.push(
                control.store().shares(NETWORK).unwrap().services[&ServiceId(time.into())].octets()
                    [3],
            );
            create(
                &mut control,
                &mut disk,
                time * 1_000 + 500,
                Write::RemoveService {
                    id: ServiceId(time.into()),
                },
            );
        }
        let (again, first) = given.split_last().unwrap();
        assert_eq!(
            first,
            (254 - QUARANTINED_MAX as u8..=254)
                .rev()
                .collect::<Vec<_>>()
        );
        assert_eq!(*again, 254, "that of the first one that was removed");
    }
}
