//! Network attachments: assigns overlay addresses to local containers, and reports how many the node needs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use shoal_protocol::address::{Demand, NetworkDemand, Share};
use shoal_protocol::object::network::{Block, NetworkRequest, NetworkState};
use shoal_protocol::spec::{NetworkAttachment, NodeNetwork};
use shoal_protocol::{Key, Kind, Level, NodeId, ObjectId, ServiceId, TaskId, TaskState, Time};

use crate::allocator::shares::{count_free, is_nearly_full};
use crate::overlay::addresses::AssignedAddresses;
use crate::overlay::plan::Templates;
use crate::overlay::quarantine::Quarantine;
use crate::overlay::standalone::{Standalone, Standalones};
use crate::overlay::{self, Attachment, MTU_DEFAULT, Plan};
use crate::store::Store;
use crate::task::{Agent, Assignment};
use crate::view::Health;

/// Timeout for the managers to allocate more addresses. After it, addresses in cooldown are reused.
const ALLOCATION_TIMEOUT: Duration = Duration::from_secs(2);

/// The addresses of this node's containers in the cluster's networks.
#[derive(Debug)]
pub(crate) struct Attachments {
    me: NodeId,
    assigned: AssignedAddresses,
    resting: Quarantine,
    /// The time since which a container has waited for an address while others are in cooldown.
    waits_since: Option<Time>,
    standalones: Standalones,
}

/// The changes that result from giving tasks their addresses.
#[derive(Debug, Default)]
pub(crate) struct Attached {
    /// True if a container has other addresses than before.
    pub(crate) is_changed: bool,
    /// The addresses that this node needs, if it has not reported them yet.
    pub(crate) demand: Option<Demand>,
}

impl Attachments {
    pub(crate) fn new(me: NodeId) -> Self {
        let assigned = AssignedAddresses::default();
        let resting = Quarantine::default();
        Self {
            me,
            assigned,
            resting,
            waits_since: None,
            standalones: Standalones::default(),
        }
    }

    #[cfg(test)]
    pub(crate) fn assigned(&self) -> &AssignedAddresses {
        &self.assigned
    }

    /// Notes the addresses of a task's container that existed before the daemon was started.
    pub(crate) fn adopt(&mut self, task: TaskId, addresses: &BTreeMap<ObjectId, Ipv4Addr>) {
        self.assigned.adopt(task, addresses);
    }

    /// Updates the standalone containers that the engine has. Returns the attachments of those that run.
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

    /// Returns whether any task with an address has ended, so that the address is free.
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

    /// Gives addresses to the tasks that should run on this node, as far as there are any.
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
        self.assigned.retain(|id| {
            self.standalones.contains(id) || agent.may_run(id).unwrap_or(wanted.contains_key(&id))
        });
        let is_allocation_overdue = self.is_allocation_overdue(now);
        self.resting.update(
            &self.assigned,
            |network| !is_allocation_overdue && may_cool_down(store, network),
            now,
        );
        let me = self.me;
        let resting = &self.resting;
        let mut assigner = Assigner {
            store,
            me,
            assigned: &mut self.assigned,
            resting,
            missing: BTreeMap::new(),
        };
        for (task, wanted) in wanted
            .iter_mut()
            .filter(|(_, wanted)| wanted.desired <= TaskState::Running)
        {
            if let Ok(template) = &wanted.template
                && !wanted.fenced
                // A task that already has a container keeps its addresses and gets no others.
                && !agent.is_prepared(*task)
            {
                wanted.attachments = assigner.attach(*task, wanted.service, &template.networks);
            }
        }
        self.standalones
            .assign_reserved(|id, network| assigner.assign(id, None, network));
        let missing = assigner.missing;
        self.resting.record(&self.assigned, |task| {
            wanted.get(&task).map(|wanted| wanted.service)
        });
        let is_blocked_by_cooldown = missing
            .keys()
            .any(|network| self.resting.count(*network) > 0);
        self.waits_since = is_blocked_by_cooldown.then(|| self.waits_since.unwrap_or(now));
        let demand = self.demand(&missing, store);
        let is_new = store
            .demand(self.me)
            .map_or(!demand.networks.is_empty(), |reported| *reported != demand);
        Attached {
            is_changed: self.assigned != before,
            demand: is_new.then_some(demand),
        }
    }

    fn demand(&self, missing: &BTreeMap<ObjectId, u32>, store: &Store) -> Demand {
        let reported = store
            .demand(self.me)
            .into_iter()
            .flat_map(|demand| demand.networks.keys());
        // A node may have spare addresses in a network in which it runs nothing.
        let all = store.objects(Kind::Network).map(|(network, ..)| network);
        let with_shares = all.filter(|network| {
            store
                .shares(*network)
                .is_some_and(|shares| !shares.of_node(self.me).is_empty())
        });
        let networks: BTreeSet<ObjectId> = self
            .assigned
            .networks()
            .chain(with_shares)
            .chain(missing.keys().chain(reported).copied())
            .collect();
        let demand = |network| {
            (
                network,
                self.demand_in(network, missing.get(&network).copied().unwrap_or(0), store),
            )
        };
        let demands = networks
            .into_iter()
            .map(demand)
            .filter(|(_, demand)| *demand != NetworkDemand::default());
        Demand {
            networks: demands.collect(),
        }
    }

    fn demand_in(&self, network: ObjectId, missing: u32, store: &Store) -> NetworkDemand {
        let used = self.assigned.in_network(network).map_or(0, BTreeMap::len)
            + self.resting.count(network);
        let addresses = used as u32 + missing;
        let standalone = self.standalones.in_network(network);
        let mut demand = NetworkDemand {
            addresses,
            standalone,
            ..NetworkDemand::default()
        };
        let record = store
            .shares(network)
            .zip(store.stamp(&Key::Shares(network)));
        let block = store.network(network).and_then(NetworkState::block_in_use);
        if let Some(((shares, stamp), block)) = record.zip(block) {
            let kept = usable(store, self.me, network);
            // A share that was given back is not used again, because another node may have it already.
            demand.returned = shares
                .of_node(self.me)
                .iter()
                .filter(|share| !kept.contains(share))
                .copied()
                .collect();
            if is_nearly_full(&block, shares) {
                demand.returned.extend(self.assigned.unused_shares(
                    network,
                    &kept,
                    addresses.into(),
                ));
            }
            if !demand.returned.is_empty() {
                demand.seen = stamp;
            }
        }
        demand
    }
}

/// Gives addresses to the tasks of a node, one task after the other.
struct Assigner<'a> {
    store: &'a Store,
    me: NodeId,
    assigned: &'a mut AssignedAddresses,
    resting: &'a Quarantine,
    /// The number of addresses that are missing in each network.
    missing: BTreeMap<ObjectId, u32>,
}

impl Assigner<'_> {
    /// Returns a task's addresses in networks of the cluster, or the reason why it has to wait.
    fn attach(
        &mut self,
        task: TaskId,
        service: ServiceId,
        networks: &[NetworkAttachment],
    ) -> Result<Vec<Attachment>, String> {
        let networks = networks
            .iter()
            .filter(|network| NodeNetwork::named(&network.target).is_none());
        // All networks are tried before the first error is returned, so that all missing addresses are requested at
        // once.
        let id = |target: &str| {
            target
                .parse()
                .map_err(|_| format!("network {target} not found"))
        };
        let places: Vec<_> = networks
            .map(|network| self.assign(task, Some(service), id(&network.target)?))
            .collect();
        places.into_iter().collect()
    }

    /// Assigns an address in a network to a container. Without a service, it is a standalone container.
    fn assign(
        &mut self,
        task: TaskId,
        service: Option<ServiceId>,
        id: ObjectId,
    ) -> Result<Attachment, String> {
        let block = self.store.network(id).and_then(NetworkState::block_in_use);
        let known = self.store.object(Kind::Network, id).zip(block);
        let (head, block) =
            known.ok_or_else(|| format!("the record of network {id} has not arrived yet"))?;
        let may_have = |address| self.resting.is_free(id, address, service);
        let Some(address) =
            self.assigned
                .assign(id, task, &usable(self.store, self.me, id), may_have)
        else {
            *self.missing.entry(id).or_default() += 1;
            let shares = self.store.shares(id).cloned().unwrap_or_default();
            let reason = if count_free(&block, &shares).0 == 0 {
                "no address is free"
            } else {
                "waiting for an address"
            };
            return Err(format!(
                "{reason} in network {} ({})",
                head.name, block.subnet
            ));
        };
        attachment(self.store, id, address)
    }
}

/// Returns whether released addresses may cool down: the network has spare ones, and managers allocate them.
fn may_cool_down(store: &Store, network: ObjectId) -> bool {
    let block = store.network(network).and_then(NetworkState::block_in_use);
    let shares = store.shares(network);
    store.level() >= Level::NETWORKS
        && block
            .zip(shares)
            .is_some_and(|(block, shares)| !is_nearly_full(&block, shares))
}

/// Returns the attachment to a network for an address in it.
fn attachment(store: &Store, id: ObjectId, address: Ipv4Addr) -> Result<Attachment, String> {
    let known = store.object(Kind::Network, id).zip(store.network(id));
    let (head, state) =
        known.ok_or_else(|| format!("the record of network {id} has not arrived yet"))?;
    let Block {
        subnet, gateway, ..
    } = state
        .blocks
        .into_iter()
        .find(|block| block.subnet.contains(address))
        .ok_or("")?;
    let spec = NetworkRequest::read(&head.spec).map_err(|error| error.to_string())?;
    let mtu = spec.mtu().unwrap_or(MTU_DEFAULT);
    let name = head.name.clone();
    let ipv6 = spec.ipv6(id);
    let is_internal = spec.internal;
    Ok(Attachment {
        network: id,
        name,
        address,
        subnet,
        gateway,
        ipv6,
        mtu,
        is_internal,
    })
}

/// Returns the address shares of a node that it has not given back.
fn usable(store: &Store, me: NodeId, network: ObjectId) -> Vec<Share> {
    let reported = store
        .demand(me)
        .and_then(|demand| demand.networks.get(&network));
    let reported =
        reported.filter(|demand| Some(demand.seen) == store.stamp(&Key::Shares(network)));
    let is_returned =
        |share: &Share| reported.is_some_and(|demand| demand.returned.contains(share));
    let shares = store
        .shares(network)
        .map_or(&[][..], |shares| shares.of_node(me));
    shares
        .iter()
        .filter(|share| !is_returned(share))
        .copied()
        .collect()
}

#[cfg(test)]
mod tests {
    use shoal_protocol::address::STANDALONE_MAX;
    use shoal_protocol::value::NodeStatus;
    use shoal_protocol::write::{Write, WriteError};

    use super::*;
    use crate::core::testing::{Disk, at, run, run_with_actions, single_manager};
    use crate::core::{Action, Control, Event};
    use crate::overlay::Lookup;
    use crate::overlay::quarantine::QUARANTINE_PERIOD;
    use crate::overlay::standalone::{RESERVED_FOR, StandaloneEndpoint};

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
        assert!(refused.contains("may not have more"), "{refused}");
    }
}
