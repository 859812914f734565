//! Network attachments: assigns overlay addresses to local containers, and reports how many the node needs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use shoal_protocol::network::address::{Demand, NetworkDemand, Share};
use shoal_protocol::object::network::{Block, NetworkRequest, NetworkState};
use shoal_protocol::spec::{NetworkAttachment, NodeNetwork};
use shoal_protocol::{Key, Kind, NodeId, ObjectId, ServiceId, TaskId, TaskState, Time};

use crate::membership::view::Health;
use crate::network::allocator::shares::{count_free, is_nearly_full};
use crate::network::overlay::addresses::AssignedAddresses;
use crate::network::overlay::plan::{Templates, awaits_virtual_address, in_order};
use crate::network::overlay::quarantine::Quarantine;
use crate::network::overlay::standalone::{Standalone, Standalones};
use crate::network::overlay::{self, Attachment, MTU_DEFAULT, Plan};
use crate::state::store::Store;
use crate::task::{Agent, Assignment};

/// Timeout for the managers to allocate more addresses. After it, addresses in cooldown are reused.
const ALLOCATION_TIMEOUT: Duration = Duration::from_secs(2);

/// The addresses of this node's containers in the cluster's networks.
#[derive(Debug)]
pub(crate) struct Attachments {
    me: NodeId,
    assigned: AssignedAddresses,
    quarantine: Quarantine,
    /// The time since which a container has waited for an address while others are in cooldown.
    waits_since: Option<Time>,
    standalones: Standalones,
}

/// The changes that result from assigning addresses to tasks.
#[derive(Debug, Default)]
pub(crate) struct Attached {
    /// True if the addresses of any container have changed.
    pub(crate) is_changed: bool,
    /// The addresses that this node needs, if it has not reported them yet.
    pub(crate) demand: Option<Demand>,
}

impl Attachments {
    pub(crate) fn new(me: NodeId) -> Self {
        Self {
            me,
            assigned: AssignedAddresses::default(),
            quarantine: Quarantine::default(),
            waits_since: None,
            standalones: Standalones::default(),
        }
    }

    pub(crate) fn assigned(&self) -> &AssignedAddresses {
        &self.assigned
    }

    /// Records the addresses of a task's container that existed before the daemon was started.
    pub(crate) fn adopt(&mut self, task: TaskId, addresses: &BTreeMap<ObjectId, Ipv4Addr>) {
        self.assigned.adopt(task, addresses);
    }

    /// Updates the engine's standalone containers. Returns the attachments of those that are running.
    pub(crate) fn found_standalone(
        &mut self,
        found: BTreeMap<TaskId, Standalone>,
        store: &Store,
    ) -> Vec<Attachment> {
        self.standalones.set_containers(found, &mut self.assigned);
        let running = self.standalones.running();
        running
            .filter_map(|(network, address)| attachment(store, network, address).ok())
            .collect()
    }

    /// Reserves an address in each of `networks` for a standalone container.
    pub(crate) fn reserve(&mut self, id: TaskId, networks: BTreeSet<ObjectId>, now: Time) {
        self.standalones.reserve(id, networks, now);
    }

    /// Returns the addresses that are reserved for a standalone container, or the reason why it has to wait.
    pub(crate) fn reserved(&self, id: TaskId) -> Option<&Result<Vec<Attachment>, String>> {
        self.standalones.reserved(id)
    }

    /// Cancels reservations that have expired. Returns whether there were any, or whether addresses in cooldown have to
    /// be reused.
    pub(crate) fn expire(&mut self, now: Time) -> bool {
        self.standalones.expire(now) || self.is_allocation_overdue(now)
    }

    fn is_allocation_overdue(&self, now: Time) -> bool {
        self.waits_since
            .is_some_and(|since| now >= since + ALLOCATION_TIMEOUT)
    }

    /// Returns whether any task with an address has terminated, so that the address is free.
    pub(crate) fn have_ended(&self, agent: &Agent) -> bool {
        self.assigned
            .tasks()
            .any(|task| agent.may_run(task) == Some(false))
    }

    /// Returns the plan for this node's part of the overlay networks, in which its tasks run `templates`.
    pub(crate) fn plan(
        &self,
        store: &Store,
        templates: &Templates,
        health: impl Fn(NodeId) -> Health,
    ) -> Plan {
        overlay::plan::plan(
            store,
            self.me,
            &self.assigned,
            templates,
            &self.standalones,
            health,
        )
    }

    /// Assigns addresses, as far as they are available, to the tasks that should run on this node.
    pub(crate) fn attach(
        &mut self,
        wanted: &mut BTreeMap<TaskId, Assignment>,
        agent: &Agent,
        store: &Store,
        now: Time,
    ) -> Attached {
        if !agent.is_listed() {
            return Attached::default(); // the addresses of existing containers are not known yet
        }

        let before = self.assigned.clone();
        self.release_unused(wanted, agent, store, now);
        let missing = self.assign_addresses(wanted, agent, store);
        self.quarantine.record(&self.assigned, |task| {
            wanted.get(&task).map(|assignment| assignment.service)
        });

        let is_blocked_by_cooldown = missing
            .keys()
            .any(|network| self.quarantine.count(*network) > 0);
        if is_blocked_by_cooldown {
            self.waits_since.get_or_insert(now);
        } else {
            self.waits_since = None;
        }

        let demand = self.demand(&missing, store);
        let is_new = match store.demand(self.me) {
            Some(reported) => *reported != demand,
            None => !demand.networks.is_empty(),
        };
        Attached {
            is_changed: self.assigned != before,
            demand: is_new.then_some(demand),
        }
    }

    /// Releases the addresses of containers that no longer need them, and updates the addresses in cooldown.
    fn release_unused(
        &mut self,
        wanted: &BTreeMap<TaskId, Assignment>,
        agent: &Agent,
        store: &Store,
        now: Time,
    ) {
        // A task that the agent does not know yet keeps its addresses for as long as a slot assigns it to this node.
        self.assigned.retain(|id| {
            self.standalones.contains(id) || agent.may_run(id).unwrap_or(wanted.contains_key(&id))
        });

        let is_allocation_overdue = self.is_allocation_overdue(now);
        self.quarantine.update(
            &self.assigned,
            |network| !is_allocation_overdue && may_cool_down(store, network),
            now,
        );
    }

    /// Assigns addresses to tasks and to reservations. Returns the number of addresses missing in each network.
    fn assign_addresses(
        &mut self,
        wanted: &mut BTreeMap<TaskId, Assignment>,
        agent: &Agent,
        store: &Store,
    ) -> BTreeMap<ObjectId, u32> {
        let mut assigner = Assigner {
            store,
            me: self.me,
            assigned: &mut self.assigned,
            quarantine: &self.quarantine,
            missing: BTreeMap::new(),
        };

        for (task, assignment) in wanted {
            if assignment.desired <= TaskState::Running
                && let Ok(template) = &assignment.template
                && !assignment.fenced
                // A task that already has a container keeps its addresses and gets no others.
                && !agent.is_prepared(*task)
            {
                assignment.attachments =
                    assigner.attach(*task, assignment.service, &template.networks);
            }
        }
        self.standalones
            .assign_reserved(|id, network| assigner.assign(id, None, network));
        assigner.missing
    }

    /// Returns the addresses that this node needs in all networks.
    fn demand(&self, missing: &BTreeMap<ObjectId, u32>, store: &Store) -> Demand {
        let mut candidates: BTreeSet<ObjectId> = self.assigned.networks().collect();
        candidates.extend(missing.keys());
        if let Some(reported) = store.demand(self.me) {
            candidates.extend(reported.networks.keys());
        }
        // A node may have spare addresses in a network in which it runs nothing.
        for (network, ..) in store.objects(Kind::Network) {
            if let Some(shares) = store.shares(network)
                && !shares.of_node(self.me).is_empty()
            {
                candidates.insert(network);
            }
        }

        let mut networks = BTreeMap::new();
        for network in candidates {
            let missing = missing.get(&network).copied().unwrap_or(0);
            let demand = self.demand_in(network, missing, store);
            if demand != NetworkDemand::default() {
                networks.insert(network, demand);
            }
        }
        Demand { networks }
    }

    /// Returns the addresses that this node needs in a network, and the shares that it releases.
    fn demand_in(&self, network: ObjectId, missing: u32, store: &Store) -> NetworkDemand {
        // Addresses in cooldown count as used, because other services cannot have them yet.
        let used = self.assigned.in_network(network).map_or(0, BTreeMap::len)
            + self.quarantine.count(network);
        let addresses = used as u32 + missing;
        let standalone = self.standalones.in_network(network);
        let mut demand = NetworkDemand {
            addresses,
            standalone,
            ..NetworkDemand::default()
        };

        let shares = store.shares(network);
        let stamp = store.stamp(&Key::Shares(network));
        let block = store.network(network).and_then(NetworkState::block_in_use);
        let (Some(shares), Some(stamp), Some(block)) = (shares, stamp, block) else {
            return demand;
        };

        // A released share is not used again, because another node may have it already.
        let kept = usable_shares(store, self.me, network);
        demand.returned = shares
            .of_node(self.me)
            .iter()
            .filter(|share| !kept.contains(share))
            .copied()
            .collect();
        // Spare shares are given back only when other nodes may run short of addresses.
        if is_nearly_full(&block, shares) {
            let unused = self
                .assigned
                .unused_shares(network, &kept, addresses.into());
            demand.returned.extend(unused);
        }

        if !demand.returned.is_empty() {
            demand.seen = stamp;
        }
        demand
    }
}

/// Assigns addresses to the tasks of a node, one task at a time.
struct Assigner<'a> {
    store: &'a Store,
    me: NodeId,
    assigned: &'a mut AssignedAddresses,
    quarantine: &'a Quarantine,
    /// The number of addresses that are missing in each network.
    missing: BTreeMap<ObjectId, u32>,
}

impl Assigner<'_> {
    /// Returns a task's addresses in the cluster's networks, or the reason why it has to wait.
    fn attach(
        &mut self,
        task: TaskId,
        service: ServiceId,
        networks: &[NetworkAttachment],
    ) -> Result<Vec<Attachment>, String> {
        // All networks are tried before the first error is returned, so that all missing addresses are requested at
        // once.
        let mut results = Vec::new();
        let spec = self.store.service_spec(service);
        for NetworkAttachment { target, .. } in in_order(networks, spec, self.store) {
            // Predefined networks, such as `host`, have no addresses that the cluster allocates.
            if NodeNetwork::named(target).is_some() {
                continue;
            }
            results.push(match target.parse() {
                Ok(network) => self.assign(task, Some(service), network),
                Err(_) => Err(format!("network {target} not found")),
            });
        }
        results.into_iter().collect()
    }

    /// Assigns an address in a network to a container. `service` is `None` for a standalone container.
    fn assign(
        &mut self,
        task: TaskId,
        service: Option<ServiceId>,
        id: ObjectId,
    ) -> Result<Attachment, String> {
        let block = self.store.network(id).and_then(NetworkState::block_in_use);
        let (Some(head), Some(block)) = (self.store.object(Kind::Network, id), block) else {
            return Err(format!("the record of network {id} has not arrived yet"));
        };

        let usable = usable_shares(self.store, self.me, id);
        let assigned = self.assigned.assign(id, task, &usable, |address| {
            self.quarantine.is_free(id, address, service)
        });
        if let Some(address) = assigned {
            // One record has all virtual addresses, so a task then finds those of the services before its own too.
            if service.is_some_and(|service| awaits_virtual_address(self.store, service, id)) {
                return Err(format!(
                    "waiting for the service's address in network {}",
                    head.name
                ));
            }
            return attachment(self.store, id, address);
        }

        *self.missing.entry(id).or_default() += 1;
        let shares = self.store.shares(id).cloned().unwrap_or_default();
        let reason = if count_free(&block, &shares).0 == 0 {
            "no address is free"
        } else {
            "waiting for an address"
        };
        Err(format!(
            "{reason} in network {} ({})",
            head.name, block.subnet
        ))
    }
}

/// Returns whether released addresses may cool down: the network has spare ones.
fn may_cool_down(store: &Store, network: ObjectId) -> bool {
    let block = store.network(network).and_then(NetworkState::block_in_use);
    let (Some(block), Some(shares)) = (block, store.shares(network)) else {
        return false;
    };
    !is_nearly_full(&block, shares)
}

/// Returns the attachment to a network for an address in it.
fn attachment(store: &Store, id: ObjectId, address: Ipv4Addr) -> Result<Attachment, String> {
    let (Some(head), Some(state)) = (store.object(Kind::Network, id), store.network(id)) else {
        return Err(format!("the record of network {id} has not arrived yet"));
    };
    let Block {
        subnet, gateway, ..
    } = state
        .blocks
        .into_iter()
        .find(|block| block.subnet.contains(address))
        .ok_or("")?;
    let spec = NetworkRequest::read(&head.spec).map_err(|error| error.to_string())?;

    Ok(Attachment {
        network: id,
        name: head.name.clone(),
        address,
        subnet,
        gateway,
        ipv6: spec.ipv6(id),
        mtu: spec.mtu().unwrap_or(MTU_DEFAULT),
        is_internal: spec.internal,
    })
}

/// Returns the address shares of a node that it has not released.
fn usable_shares(store: &Store, me: NodeId, network: ObjectId) -> Vec<Share> {
    let Some(shares) = store.shares(network) else {
        return Vec::new();
    };

    let mut usable = shares.of_node(me).to_vec();
    // A release is valid only for the version of the record that the node saw. Any later version has either reclaimed
    // the shares, or left them to this node.
    if let Some(demand) = store.demand(me)
        && let Some(reported) = demand.networks.get(&network)
        && Some(reported.seen) == store.stamp(&Key::Shares(network))
    {
        usable.retain(|share| !reported.returned.contains(share));
    }
    usable
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use shoal_protocol::network::address::STANDALONE_MAX;
    use shoal_protocol::value::{NodeStatus, Value};
    use shoal_protocol::write::{Write, WriteError};

    use super::*;
    use crate::core::catalog::write_rules::rehearse;
    use crate::core::testing::{Disk, at, run, run_with_actions, single_manager};
    use crate::core::{Action, Control, Event};
    use crate::network::overlay::Lookup;
    use crate::network::overlay::quarantine::QUARANTINE_PERIOD;
    use crate::network::overlay::standalone::{RESERVED_FOR, StandaloneEndpoint};

    const NETWORK: ObjectId = ObjectId(5);
    const CLOSED: ObjectId = ObjectId(6);

    /// A node with a network that standalone containers may join, and another network.
    struct Node {
        control: Control,
        disk: Disk,
        time: u64,
        plan: Plan,
    }

    impl Node {
        fn new() -> Self {
            let mut node = Self {
                control: single_manager(NodeStatus::default()),
                disk: Disk::default(),
                time: 0,
                plan: Plan::default(),
            };
            node.control
                .handle_event(Event::Standalone(BTreeMap::new()), at(0));
            node.control
                .handle_event(Event::ContainersFound(Vec::new()), at(0));
            node.advance(100);
            for (id, spec) in [
                (
                    NETWORK,
                    r#"{"Name":"ov","Driver":"overlay","Attachable":true}"#,
                ),
                (CLOSED, r#"{"Name":"no","Driver":"overlay"}"#),
            ] {
                let spec = spec.to_owned();
                let write = Write::CreateObject {
                    kind: Kind::Network,
                    id,
                    spec,
                    data: Vec::new(),
                    key_generation: 0,
                };
                assert_eq!(node.write(write), Ok(()));
            }
            node
        }

        fn advance(&mut self, ms: u64) {
            for action in run_with_actions(&mut self.control, &mut self.disk, self.time, ms).1 {
                if let Action::Overlay(plan) = action {
                    self.plan = *plan;
                }
            }
            self.time += ms;
        }

        fn write(&mut self, write: Write) -> Result<(), WriteError> {
            self.control.handle_event(
                Event::Request {
                    request: self.time,
                    write,
                },
                at(self.time),
            );
            let mut answers = run(&mut self.control, &mut self.disk, self.time, 300);
            self.time += 300;
            answers.remove(0).1.map(drop)
        }

        fn reserve(
            &mut self,
            id: u128,
            networks: &[ObjectId],
        ) -> Option<Result<Vec<Ipv4Addr>, String>> {
            let event = Event::Reserve {
                id: TaskId(id),
                networks: networks.iter().copied().collect(),
            };
            self.control.handle_event(event, at(self.time));
            self.advance(300);
            let places = self.control.reserved(TaskId(id)).cloned()?;
            Some(places.map(|places| places.iter().map(|place| place.address).collect()))
        }

        /// Reports these containers as those of the engine, with their addresses and names.
        fn find(&mut self, containers: &[(u128, Ipv4Addr, &[&str])]) {
            let container = |(id, address, names): &(u128, Ipv4Addr, &[&str])| {
                let names = names.iter().map(|name| (*name).to_owned()).collect();
                let places = BTreeMap::from([(
                    NETWORK,
                    StandaloneEndpoint {
                        address: *address,
                        names,
                    },
                )]);
                (
                    TaskId(*id),
                    Standalone {
                        endpoints: places,
                        servers: None,
                    },
                )
            };
            let found = containers.iter().map(container).collect();
            self.control
                .handle_event(Event::Standalone(found), at(self.time));
            self.advance(100);
        }

        fn look_up(&self, name: &str) -> Lookup {
            self.plan.resolve(TaskId(70), name)
        }
    }

    fn address(last: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 0, 1, last)
    }

    #[test]
    #[cfg_attr(not(feature = "long"), ignore = "slow without optimisation")]
    fn a_standalone_container_has_its_address_as_long_as_it_exists() {
        let mut node = Node::new();
        assert_eq!(node.reserve(1, &[NETWORK]), Some(Ok(vec![address(2)])));
        assert_eq!(node.reserve(2, &[NETWORK]), Some(Ok(vec![address(3)])));
        node.find(&[(70, address(2), &["shop", "0a0b", "Buy"])]);
        assert_eq!(
            node.control.reserved(TaskId(1)),
            None,
            "a container has it now"
        );
        for (name, want) in [("shop", 2), ("0a0b", 2), ("buy", 2), ("shop.ov", 2)] {
            assert_eq!(
                node.look_up(name),
                Lookup::Addresses(vec![address(want)]),
                "{name}"
            );
        }
        assert_eq!(
            node.plan.reverse_lookup(TaskId(70), address(2)),
            Some(Some("shop.ov".to_owned()))
        );
        let refused = node.write(Write::RemoveObject {
            kind: Kind::Network,
            id: NETWORK,
        });
        let text = format!("network {NETWORK} is in use by container shop on node ");
        assert_eq!(refused, Err(WriteError::Precondition(text)));

        node.find(&[(70, address(2), &[])]);
        assert_eq!(node.look_up("shop"), Lookup::Unknown, "it does not run");
        assert_eq!(
            node.reserve(3, &[NETWORK]),
            Some(Ok(vec![address(4)])),
            "it still has its address"
        );
        assert_eq!(node.reserve(3, &[]), None);
        node.find(&[]);
        assert_eq!(
            node.reserve(4, &[NETWORK]),
            Some(Ok(vec![address(5)])),
            "others may remember the address"
        );
        node.advance(QUARANTINE_PERIOD.as_millis() as u64);
        assert_eq!(
            node.reserve(5, &[NETWORK]),
            Some(Ok(vec![address(2)])),
            "nobody does any more"
        );
        node.advance(RESERVED_FOR.as_millis() as u64);
        assert_eq!(node.control.reserved(TaskId(2)), None, "no container came");
        assert_eq!(node.plan.networks.len(), 0);
    }

    #[test]
    fn a_service_has_its_virtual_address_before_a_task_starts_or_its_name_resolves() {
        let mut node = Node::new();
        node.reserve(1, &[NETWORK]).unwrap().unwrap();
        let service = ServiceId(7);
        let spec = json!({
            "Name": "api",
            "TaskTemplate": {"ContainerSpec": {"Image": "a"}, "Networks": [{"Target": NETWORK.to_string()}]},
        });
        let write = Write::CreateService {
            id: service,
            spec: spec.to_string(),
            credentials: None,
        };
        node.write(write).unwrap();

        let mut store = node.control.store().clone();
        for is_allocated in [true, false] {
            if !is_allocated {
                let mut shares = store.shares(NETWORK).unwrap().clone();
                shares.services.clear();
                rehearse(
                    &mut store,
                    Key::Shares(NETWORK),
                    Some(&Value::Shares(shares)),
                )
                .unwrap();
            }

            let mut assigner = Assigner {
                store: &store,
                me: node.control.me(),
                assigned: &mut AssignedAddresses::default(),
                quarantine: &Quarantine::default(),
                missing: BTreeMap::new(),
            };
            let attachment = assigner.assign(TaskId(8), Some(service), NETWORK);
            assert_eq!(attachment.is_ok(), is_allocated, "{attachment:?}");
            assert_eq!(
                awaits_virtual_address(&store, service, NETWORK),
                !is_allocated
            );
        }
    }

    #[test]
    fn managers_give_addresses_for_standalone_containers_where_users_may_connect_them() {
        let mut node = Node::new();
        let waits = |name: &str, subnet: &str| {
            Some(Err(format!(
                "waiting for an address in network {name} ({subnet})"
            )))
        };
        assert_eq!(node.reserve(1, &[CLOSED]), waits("no", "10.0.2.0/24"));
        let names: &[&str] = &["x"];
        let all: Vec<_> = (0..STANDALONE_MAX as u8)
            .map(|n| (100 + u128::from(n), address(2 + n), names))
            .collect();
        for (id, ..) in &all {
            node.control.handle_event(
                Event::Reserve {
                    id: TaskId(*id),
                    networks: BTreeSet::from([NETWORK]),
                },
                at(node.time),
            );
        }
        node.advance(500);
        node.find(&all);
        let refused = node.reserve(2, &[NETWORK]).unwrap().unwrap_err();
        assert!(refused.contains("which is the limit"), "{refused}");
    }
}
