//! Standalone containers: containers that users run with a node's own engine and attach to networks of the cluster.
//!
//! The engine is the only place that stores them, so the daemon reports what it finds there. An address is *reserved*
//! before the container exists, and is released when the engine no longer has a container with it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use shoal_protocol::network::address::{NAME_BYTES_MAX, NAMES_MAX, STANDALONE_MAX};
use shoal_protocol::object::network::NetworkRequest;
use shoal_protocol::{Kind, NodeId, ObjectId, TaskId, Time};

use super::addresses::{AssignedAddresses, node_owns};
use super::{Attachment, PlannedNetwork};
use crate::state::store::Store;

/// Time for which an address is reserved for a container that is about to be created. The daemon lists the engine's
/// containers more often than that.
pub const RESERVED_FOR: Duration = Duration::from_secs(60);

/// A standalone container in networks of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Standalone {
    /// Endpoints of the container in its networks.
    pub endpoints: BTreeMap<ObjectId, StandaloneEndpoint>,
    /// DNS servers for names that no network knows. `None` means those of the machine; with an empty list such names
    /// are not looked up.
    pub servers: Option<Vec<String>>,
}

/// The endpoint of a standalone container in one network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StandaloneEndpoint {
    /// IPv4 address of the container, which it keeps as long as it exists.
    pub address: Ipv4Addr,
    /// Names by which other containers find it, its own name first; empty while the container does not run.
    pub names: Vec<String>,
}

impl StandaloneEndpoint {
    /// Returns the names, limited in length and number to what other nodes accept.
    fn accepted_names(&self) -> Vec<String> {
        self.names
            .iter()
            .filter(|name| (1..=NAME_BYTES_MAX).contains(&name.len()))
            .take(NAMES_MAX)
            .cloned()
            .collect()
    }
}

/// The addresses that are reserved for a container.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Reservation {
    networks: BTreeSet<ObjectId>,
    until: Time,
    /// Reserved attachments, or the reason why the container has to wait for them.
    attachments: Result<Vec<Attachment>, String>,
}

/// The standalone containers of a node, including those about to be created. They have IDs like tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Standalones {
    containers: BTreeMap<TaskId, Standalone>,
    reserved: BTreeMap<TaskId, Reservation>,
}

impl Standalones {
    /// Replaces the list of the engine's containers. Addresses that were reserved for one of them now belong to it.
    pub fn set_containers(
        &mut self,
        containers: BTreeMap<TaskId, Standalone>,
        assigned: &mut AssignedAddresses,
    ) {
        assigned.retain(|id| !self.containers.contains_key(&id));
        for (id, container) in &containers {
            let addresses = container
                .endpoints
                .iter()
                .map(|(network, endpoint)| (*network, endpoint.address))
                .collect();
            assigned.adopt(*id, &addresses);
        }
        self.containers = containers;

        // A reservation ends once a container has one of its addresses: `adopt` has made that container the owner.
        self.reserved
            .retain(|id, reserved| match &reserved.attachments {
                Ok(attachments) => attachments.iter().all(|attachment| {
                    assigned.is_owner(*id, attachment.network, attachment.address)
                }),
                Err(_) => true,
            });
    }

    /// Reserves an address in each of `networks` for a container. An empty set cancels its reservation.
    pub fn reserve(&mut self, id: TaskId, networks: BTreeSet<ObjectId>, now: Time) {
        self.reserved.remove(&id);
        if networks.is_empty() {
            return;
        }

        let reservation = Reservation {
            networks,
            until: now + RESERVED_FOR,
            attachments: Err("waiting for an address".to_owned()),
        };
        self.reserved.insert(id, reservation);
    }

    /// Cancels reservations that have expired. Returns whether there were any.
    pub fn expire(&mut self, now: Time) -> bool {
        let count = self.reserved.len();
        self.reserved.retain(|_, reserved| now < reserved.until);
        self.reserved.len() < count
    }

    /// Calls `choose` to get an attachment in each reserved network, as long as the node stays within
    /// [`STANDALONE_MAX`].
    pub fn assign_reserved(
        &mut self,
        mut choose: impl FnMut(TaskId, ObjectId) -> Result<Attachment, String>,
    ) {
        let mut count: usize = self
            .containers
            .values()
            .map(|container| container.endpoints.len())
            .sum();

        for (id, reserved) in &mut self.reserved {
            // Reservations that already have their addresses count towards the limit too.
            count += reserved.networks.len();
            if reserved.attachments.is_ok() {
                continue;
            }

            reserved.attachments = if count > STANDALONE_MAX {
                Err(format!(
                    "this node already has {STANDALONE_MAX} standalone containers in networks, which is the limit; \
                     remove one of them"
                ))
            } else {
                // All networks are tried even after one failed, so that all missing addresses are requested at once.
                let attachments: Vec<_> = reserved
                    .networks
                    .iter()
                    .map(|network| choose(*id, *network))
                    .collect();
                attachments.into_iter().collect()
            };
        }
    }

    /// Returns the reserved attachments of a container, or the reason why it has to wait; `None` if it has no
    /// reservation.
    pub fn reserved(&self, id: TaskId) -> Option<&Result<Vec<Attachment>, String>> {
        self.reserved.get(&id).map(|reserved| &reserved.attachments)
    }

    /// Returns whether an ID belongs to a standalone container.
    pub fn contains(&self, id: TaskId) -> bool {
        self.containers.contains_key(&id) || self.reserved.contains_key(&id)
    }

    /// Returns the DNS servers of the containers that do not use those of the machine.
    pub fn servers(&self) -> impl Iterator<Item = (TaskId, Vec<String>)> {
        self.containers
            .iter()
            .filter_map(|(id, container)| Some((*id, container.servers.clone()?)))
    }

    /// Returns one address of a running container for each network that has any.
    pub fn running(&self) -> impl Iterator<Item = (ObjectId, Ipv4Addr)> {
        let endpoints = self
            .containers
            .values()
            .flat_map(|container| &container.endpoints);
        let running = endpoints.filter(|(_, endpoint)| !endpoint.names.is_empty());
        running
            .map(|(network, endpoint)| (*network, endpoint.address))
            .collect::<BTreeMap<_, _>>()
            .into_iter()
    }

    /// Returns the running containers in a network with their names, limited to what other nodes accept.
    pub fn in_network(&self, network: ObjectId) -> BTreeMap<Ipv4Addr, Vec<String>> {
        self.containers
            .values()
            .filter_map(|container| container.endpoints.get(&network))
            .map(|endpoint| (endpoint.address, endpoint.accepted_names()))
            .filter(|(_, names)| !names.is_empty())
            .take(STANDALONE_MAX)
            .collect()
    }
}

/// Returns the number of addresses that managers grant a node for standalone containers in a network.
pub fn address_limit(store: &Store, network: ObjectId) -> usize {
    let spec = store
        .object(Kind::Network, network)
        .map(|head| NetworkRequest::read(&head.spec));
    if matches!(spec, Some(Ok(spec)) if spec.attachable) {
        STANDALONE_MAX
    } else {
        0
    }
}

/// Returns the running standalone containers of a node in a network, with their names. The node's report is trusted
/// only for addresses in the node's own shares.
pub fn running(
    store: &Store,
    node: NodeId,
    network: ObjectId,
) -> impl Iterator<Item = (Ipv4Addr, &[String])> {
    let reported = store
        .demand(node)
        .and_then(|demand| demand.networks.get(&network));
    let reported = reported
        .into_iter()
        .flat_map(|demand| &demand.standalone)
        .take(STANDALONE_MAX);
    let own = reported.filter(move |(address, _)| node_owns(store, node, network, **address));
    own.map(|(address, names)| (*address, &names[..names.len().min(NAMES_MAX)]))
}

/// Adds the names of the standalone containers on `nodes` to a network. If a service has the same name, the name
/// resolves to the service only.
pub(super) fn add_names(
    network: &mut PlannedNetwork,
    id: ObjectId,
    nodes: &[NodeId],
    store: &Store,
) {
    let mut found: BTreeMap<String, BTreeSet<Ipv4Addr>> = BTreeMap::new();
    for (address, names) in nodes.iter().flat_map(|node| running(store, *node, id)) {
        for name in names {
            found
                .entry(name.to_ascii_lowercase())
                .or_default()
                .insert(address);
        }
        if let Some(own_name) = names.first() {
            network.tasks.insert(address, own_name.clone());
        }
    }

    for (name, addresses) in found {
        network.names.entry(name).or_insert(addresses);
    }
}

#[cfg(test)]
mod tests {
    use shoal_protocol::network::address::{Demand, NetworkDemand, Share, Shares};
    use shoal_protocol::record::SlotName;
    use shoal_protocol::value::{ClusterObject, NodeObject, Slot, SlotTask, TaskReport, Value};
    use shoal_protocol::write::Write;
    use shoal_protocol::{ClusterId, Key, ServiceId, Stamp, TaskState, WallTime};

    use super::*;
    use crate::core::catalog::write_rules::{WriteVersion, plan_write};
    use crate::membership::view::Health;
    use crate::network::overlay::plan::plan;
    use crate::network::overlay::{Lookup, Plan};

    const ME: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);
    const LOST: NodeId = NodeId(3);
    const NETWORK: ObjectId = ObjectId(5);
    const WEB: ServiceId = ServiceId(6);

    fn address(last: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 0, 1, last)
    }

    fn put(store: &mut Store, key: Key, value: &Value) {
        let author = key.status_of().unwrap_or(ME);
        store
            .put(
                key,
                Stamp {
                    lineage: 0,
                    epoch: 1,
                    seq: 1,
                },
                author,
                Some(value),
            )
            .unwrap();
    }

    /// Returns a cluster with a network, a service in it, and the standalone containers that three nodes report.
    fn store(attachable: bool) -> Store {
        let mut store = Store::new();
        let cluster =
            ClusterObject::first(ClusterId(1), ME, String::new(), Vec::new(), WallTime(7));
        put(&mut store, Key::Cluster, &Value::Cluster(cluster));
        let network = format!(r#"{{"Name":"ov","Driver":"overlay","Attachable":{attachable}}}"#);
        let service = format!(
            r#"{{"Name":"web","TaskTemplate":{{"ContainerSpec":{{"Image":"x"}},"Networks":[{{"Target":"{NETWORK}"}}]}}}}"#
        );
        for write in [
            Write::CreateObject {
                kind: Kind::Network,
                id: NETWORK,
                spec: network,
                data: Vec::new(),
                key_generation: 0,
            },
            Write::CreateService {
                id: WEB,
                spec: service,
                credentials: None,
            },
        ] {
            let at = WriteVersion {
                index: store.last_index() + 1,
                wall: WallTime(7),
            };
            for (key, value) in plan_write(&write, &store, |_| false, at).unwrap().changes {
                put(&mut store, key, &value.unwrap());
            }
        }
        let reported = [
            (ME, 4, vec![]),
            (
                OTHER,
                8,
                vec![(8, vec!["shop", "web"]), (40, vec!["stolen"])],
            ),
            (LOST, 16, vec![(16, vec!["old"])]),
        ];
        let mut shares = Shares {
            services: BTreeMap::from([(WEB, address(254))]),
            ..Shares::default()
        };
        for (node, first, containers) in reported {
            let spec = r#"{"Role":"worker","Availability":"active"}"#.to_owned();
            let object = NodeObject {
                index: 1,
                created: WallTime(1),
                updated: WallTime(1),
                spec,
            };
            put(&mut store, Key::Node(node), &Value::Node(object));
            shares.nodes.insert(
                node,
                vec![Share {
                    first: address(first),
                    prefix: 30,
                }],
            );
            let named = containers
                .into_iter()
                .map(|(last, names): (u8, Vec<&str>)| {
                    (
                        address(last),
                        names.into_iter().map(str::to_owned).collect(),
                    )
                });
            let demand = NetworkDemand {
                standalone: named.collect(),
                ..NetworkDemand::default()
            };
            put(
                &mut store,
                Key::Demand(node),
                &Value::Demand(Demand {
                    networks: BTreeMap::from([(NETWORK, demand)]),
                }),
            );
        }
        put(&mut store, Key::Shares(NETWORK), &Value::Shares(shares));
        store
    }

    fn planned(store: &Store) -> Plan {
        let mut assigned = AssignedAddresses::default();
        assigned.adopt(TaskId(70), &BTreeMap::from([(NETWORK, address(4))]));
        let health = |node| {
            if node == LOST {
                Health::Failed
            } else {
                Health::Alive
            }
        };
        plan(
            store,
            ME,
            &assigned,
            &BTreeMap::new(),
            &Standalones::default(),
            health,
        )
    }

    #[test]
    fn reported_names_are_accepted_within_limits() {
        for (name, attachable, want) in [
            ("shop", true, Lookup::Addresses(vec![address(8)])),
            ("shop", false, Lookup::Unknown), // the network is not attachable
            ("web", true, Lookup::Addresses(vec![address(254)])), // the service has priority
            ("stolen", true, Lookup::Unknown), // the address is not in the node's shares
            ("old", true, Lookup::Unknown),   // its node is lost
        ] {
            assert_eq!(
                planned(&store(attachable)).resolve(TaskId(70), name),
                want,
                "{name} {attachable}"
            );
        }
    }

    /// Makes the node `OTHER` report tasks at these addresses.
    fn report(store: &mut Store, state: TaskState, addresses: &[u8]) {
        for last in addresses {
            let task = TaskId((*last).into());
            let slot = SlotName::Replica((*last).into());
            let report = TaskReport {
                service: WEB,
                slot,
                state,
                since: WallTime(1),
                message: String::new(),
                error: String::new(),
                container_id: format!("{last:02x}").repeat(32),
                pid: 0,
                exit_code: None,
                address: Some(Ipv4Addr::LOCALHOST.into()),
                networks: BTreeMap::from([(NETWORK, address(*last))]),
                keeps_data: false,
                unnamed_volumes: None,
                startup: None,
                is_interrupted: false,
            };
            put(
                store,
                Key::TaskStatus(OTHER, task),
                &Value::TaskReport(report),
            );
            let assigned = SlotTask {
                id: task,
                node: Some(OTHER),
                desired: TaskState::Running,
                ..SlotTask::default()
            };
            put(
                store,
                Key::Slot(WEB, slot),
                &Value::Slot(Slot::new(vec![assigned])),
            );
        }
    }

    #[test]
    fn connections_to_a_reused_address_are_not_reset() {
        let mut store = store(true);
        report(&mut store, TaskState::Shutdown, &[8, 9, 5]);
        let want = BTreeSet::from([address(9), address(16)]);
        assert_eq!(
            planned(&store).gone,
            want,
            "the last one was never an address of that node"
        );
    }

    #[test]
    fn connections_to_a_task_on_a_failed_node_are_reset_once_it_is_replaced() {
        let task = |id, desired| SlotTask {
            id: TaskId(id),
            node: Some(OTHER),
            desired,
            ..SlotTask::default()
        };
        let old = || task(9, TaskState::Running);
        let replica = SlotName::Replica(9);
        for (name, health, slot, tasks, want) in [
            ("waited for", Health::Failed, replica, vec![old()], false),
            (
                "replaced",
                Health::Failed,
                replica,
                vec![task(10, TaskState::Running), old()],
                true,
            ),
            (
                "shut down",
                Health::Failed,
                replica,
                vec![task(9, TaskState::Shutdown)],
                true,
            ),
            (
                "global",
                Health::Failed,
                SlotName::Node(OTHER),
                vec![old()],
                true,
            ),
            (
                "its node has left",
                Health::Left,
                replica,
                vec![old()],
                true,
            ),
        ] {
            let mut store = store(true);
            report(&mut store, TaskState::Running, &[9]);
            let report = TaskReport {
                slot,
                ..store.report(OTHER, TaskId(9)).unwrap().clone()
            };
            let later = Stamp {
                lineage: 0,
                epoch: 9,
                seq: 9,
            };
            store
                .put(
                    Key::TaskStatus(OTHER, TaskId(9)),
                    later,
                    OTHER,
                    Some(&Value::TaskReport(report)),
                )
                .unwrap();
            store
                .put(
                    Key::Slot(WEB, slot),
                    later,
                    ME,
                    Some(&Value::Slot(Slot::new(tasks))),
                )
                .unwrap();
            let mut assigned = AssignedAddresses::default();
            assigned.adopt(TaskId(70), &BTreeMap::from([(NETWORK, address(4))]));
            let plan = plan(
                &store,
                ME,
                &assigned,
                &BTreeMap::new(),
                &Standalones::default(),
                |_| health,
            );
            assert_eq!(plan.gone.contains(&address(9)), want, "{name}");
        }
    }

    #[test]
    fn reported_addresses_outside_a_nodes_shares_are_ignored() {
        let mut store = store(true);
        report(&mut store, TaskState::Running, &[9, 5, 40, 254]);
        let plan = planned(&store);
        assert_eq!(
            plan.networks[&NETWORK].services[&address(254)],
            BTreeSet::from([address(9)])
        );
        assert_eq!(
            plan.resolve(TaskId(70), "tasks.web"),
            Lookup::Addresses(vec![address(9)])
        );
        let by_short_id = plan.resolve(TaskId(70), &"09".repeat(6));
        assert_eq!(
            by_short_id,
            Lookup::Addresses(vec![address(9)]),
            "an engine's container has an ID of its own"
        );
    }
}
