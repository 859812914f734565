//! Resolves the names of services and containers for a local container.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use shoal_protocol::TaskId;
use shoal_protocol::spec::ServiceSpec;

use super::{Plan, PlannedNetwork};

/// Names in lower case with the addresses that they resolve to.
pub type NameTable = BTreeMap<String, BTreeSet<Ipv4Addr>>;

/// The part of a network's names that belongs to one stack.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StackNames {
    /// Names of its services and tasks.
    pub names: NameTable,
    /// Host names of its containers.
    pub hosts: NameTable,
}

/// What decides the answers that a local task gets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Caller {
    /// The stack of the task; empty if it belongs to none.
    pub stack: String,
    /// Name of the network in which its host name resolves; empty if that is not known.
    pub first_network: String,
    /// True if it gets the addresses of a service's tasks in place of the virtual address.
    pub needs_task_addresses: bool,
    /// Names that its stack had while it ran, and that only others have now. They resolve to nothing.
    pub lost_names: NameTable,
}

/// The result of resolving a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Lookup {
    /// The name is known in a network of the container. The list is empty if there is no address for it at present.
    Addresses(Vec<Ipv4Addr>),
    /// The name is not known in any network of the container, so other DNS servers may be asked.
    Unknown,
}

/// The addresses of a name, and the network that they are in.
type Answer<'a> = (&'a PlannedNetwork, &'a BTreeSet<Ipv4Addr>);

impl Plan {
    /// Resolves a name for a container. A name that ends with the name of a network is resolved in that network.
    ///
    /// A name means the container's own stack first, so two copies of an application that share a network do not find
    /// each other's services. Otherwise it means what the first network by name knows, as with Docker.
    pub fn resolve(&self, client: TaskId, name: &str) -> Lookup {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        let standalone = Caller::default();
        let caller = self.callers.get(&client).unwrap_or(&standalone);
        let stack = Some(caller.stack.as_str()).filter(|stack| !stack.is_empty());

        let mut networks: Vec<&PlannedNetwork> = self.networks_of(client).collect();
        networks.sort_by_key(|network| (stack != Some(&network.stack), &network.name));

        let find = |networks: &[_]| {
            let own = stack.and_then(|_| find(networks, client, stack, &name));
            own.or_else(|| find(networks, client, None, &name))
        };
        let Some(mut answer) = find(&networks) else {
            return Lookup::Unknown;
        };
        if answer.0.find(&caller.lost_names, &name).is_some() {
            return Lookup::Addresses(Vec::new());
        }

        // Programs compare the addresses of their peers with that of their own host name.
        networks.retain(|network| network.name == caller.first_network);
        if let Some(at_home) = find(&networks).filter(|at_home| can_replace(*at_home, answer)) {
            answer = at_home;
        }

        let (network, addresses) = answer;
        Lookup::Addresses(if caller.needs_task_addresses {
            network.tasks_behind(addresses)
        } else {
            addresses.iter().copied().collect()
        })
    }

    /// Takes over from the `earlier` plan what its containers still need although the cluster has removed it. A task
    /// outlives its service while it stops, and must not then reach the database of another stack.
    pub fn inherit_callers(&mut self, earlier: &Self) {
        for (task, before) in &earlier.callers {
            if !self.is_attached(*task) {
                continue;
            }
            if !self.callers.contains_key(task)
                && let Some(servers) = earlier.servers.get(task)
            {
                self.servers.insert(*task, servers.clone());
            }

            let lost_names = self.lost_names(*task, before, earlier);
            let caller = self.callers.entry(*task).or_insert_with(|| before.clone());
            caller.lost_names = lost_names;
        }
    }

    /// Returns the names that meant a task's own stack in the `earlier` plan, and would now lead it to another.
    fn lost_names(&self, task: TaskId, before: &Caller, earlier: &Self) -> NameTable {
        let stack = Some(before.stack.as_str());
        let networks = Vec::from_iter(self.networks_of(task));
        let has_others = |network: &&PlannedNetwork| {
            network.stack != before.stack || !network.by_stack.is_empty()
        };
        if before.stack.is_empty() || !networks.iter().any(has_others) {
            return NameTable::new();
        }

        let tables = earlier
            .networks_of(task)
            .filter_map(|network| network.tables(stack));
        let own = tables.flat_map(|(names, hosts)| names.keys().chain(hosts.keys()));
        let is_known = |stack, name: &str| find(&networks, task, stack, name).is_some();
        own.chain(before.lost_names.keys())
            .filter(|name| !is_known(stack, name) && is_known(None, name))
            .map(|name| (name.clone(), BTreeSet::new()))
            .collect()
    }
}

/// Looks a name up in the first of `networks` that knows it, among the names of one stack or of all. Services come
/// before host names.
fn find<'a>(
    networks: &[&'a PlannedNetwork],
    client: TaskId,
    stack: Option<&str>,
    name: &str,
) -> Option<Answer<'a>> {
    let service = networks.iter().find_map(|network| {
        let (names, _) = network.tables(stack)?;
        let own_names = network.own_names.get(&client);
        let own = own_names.and_then(|names| network.find(names, name));
        Some((*network, own.or_else(|| network.find(names, name))?))
    });

    service.or_else(|| {
        networks.iter().find_map(|network| {
            let (_, hosts) = network.tables(stack)?;
            Some((*network, network.find(hosts, name)?))
        })
    })
}

/// Returns whether `answer` leads to the same tasks as `other`, with no less encryption.
fn can_replace(answer: Answer<'_>, other: Answer<'_>) -> bool {
    let [tasks, others] = [answer, other].map(|(network, addresses)| {
        let addresses = network.tasks_behind(addresses);
        BTreeSet::from_iter(addresses.iter().map(|address| network.tasks.get(address)))
    });
    let are_known = !tasks.is_empty() && !tasks.contains(&None);
    are_known && tasks == others && (answer.0.is_encrypted || !other.0.is_encrypted)
}

impl PlannedNetwork {
    /// Returns the names and the host names of one stack, or of all; `None` if the stack has none here.
    pub(super) fn tables(&self, stack: Option<&str>) -> Option<(&NameTable, &NameTable)> {
        match stack {
            Some(stack) if !self.by_stack.is_empty() => {
                let own = self.by_stack.get(stack)?;
                Some((&own.names, &own.hosts))
            }
            Some(stack) if stack != self.stack => None,
            Some(_) | None => Some((&self.names, &self.hosts)),
        }
    }

    /// Returns the entry for a name in lower case, which may be qualified with the name of the network.
    fn find<'a>(&self, names: &'a NameTable, name: &str) -> Option<&'a BTreeSet<Ipv4Addr>> {
        if let Some(entry) = names.get(name) {
            return Some(entry);
        }

        let unqualified = name
            .strip_suffix(&self.name.to_ascii_lowercase())?
            .strip_suffix('.')?;
        names.get(unqualified)
    }

    /// Replaces each virtual address by those of its tasks.
    fn tasks_behind(&self, addresses: &BTreeSet<Ipv4Addr>) -> Vec<Ipv4Addr> {
        let replaced = addresses.iter().flat_map(|address| {
            let tasks = self.services.get(address);
            let itself = tasks.is_none().then_some(address);
            tasks.into_iter().flatten().chain(itself).copied()
        });
        replaced.collect()
    }
}

/// Returns whether a service runs Redis Sentinel or one of its forks.
///
/// Sentinel finds a server by its name and by the address from which it calls. If the two differ, it counts two servers,
/// and in the end makes the master a replica of itself. Other programs keep the virtual address, since proxies such as
/// nginx resolve a name only once.
pub(super) fn is_sentinel(spec: &ServiceSpec) -> bool {
    let container = &spec.task_template.container_spec;
    let words = [&spec.name, &container.image]
        .into_iter()
        .chain(&container.command)
        .chain(&container.args);
    let mentions = |text| words.clone().any(|word| word.contains(text));

    let unnumbered = spec
        .name
        .trim_end_matches(|last: char| !last.is_ascii_alphabetic());
    unnumbered.ends_with("sentinel")
        || (mentions("sentinel") && ["redis", "valkey", "keydb"].into_iter().any(mentions))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use shoal_protocol::ObjectId;
    use shoal_protocol::network::subnet::Subnet;

    use super::*;

    const ASKER: TaskId = TaskId(7);

    fn table(third: u8, names: &[(&str, &[u8])]) -> NameTable {
        let addresses = |lasts: &[u8]| {
            lasts
                .iter()
                .map(|last| [10, 0, third, *last].into())
                .collect()
        };
        let entries = names
            .iter()
            .map(|(name, lasts)| ((*name).to_owned(), addresses(lasts)));
        entries.collect()
    }

    /// Returns a network of the asker in which `web` is the virtual address 254, with one task at 5.
    fn network(name: &str, third: u8, task: &str) -> PlannedNetwork {
        let address = |last| Ipv4Addr::new(10, 0, third, last);
        PlannedNetwork {
            local_containers: BTreeMap::from([(address(2), ASKER)]),
            names: table(third, &[("web", &[254]), ("tasks.web", &[5])]),
            services: BTreeMap::from([(address(254), [address(5)].into())]),
            tasks: BTreeMap::from([(address(5), task.to_owned())]),
            ..PlannedNetwork::new(name.to_owned(), Subnet::new(address(0), 24), address(1))
        }
    }

    fn resolve(networks: &[&PlannedNetwork], caller: Caller, name: &str) -> String {
        let plan = Plan {
            networks: (1..)
                .map(ObjectId)
                .zip(networks.iter().copied().cloned())
                .collect(),
            callers: BTreeMap::from([(ASKER, caller)]),
            ..Plan::default()
        };
        format!("{:?}", plan.resolve(ASKER, name))
    }

    #[test]
    fn in_a_shared_network_a_name_means_the_callers_own_stack_first() {
        let of_stack = |stack: &str, names, hosts| {
            let (names, hosts) = (table(1, names), table(1, hosts));
            (stack.to_owned(), StackNames { names, hosts })
        };
        let shared = PlannedNetwork {
            stack: "shop".to_owned(),
            names: table(
                1,
                &[
                    ("db", &[10, 20]),
                    ("cache", &[11]),
                    ("mail", &[12]),
                    ("queue", &[13]),
                ],
            ),
            by_stack: BTreeMap::from([
                of_stack(
                    "shop",
                    &[
                        ("db", &[10]),
                        ("cache", &[11]),
                        ("mail", &[12]),
                        ("queue", &[13]),
                    ],
                    &[],
                ),
                of_stack(
                    "preview",
                    &[("db", &[20]), ("cache", &[])],
                    &[("queue", &[23])],
                ),
            ]),
            ..network("shop_net", 1, "")
        };

        for (stack, name, want) in [
            ("shop", "db", "[10.0.1.10]"),
            ("preview", "db", "[10.0.1.20]"),
            ("preview", "db.shop_net", "[10.0.1.20]"),
            ("preview", "cache", "[]"),
            ("preview", "queue", "[10.0.1.23]"),
            ("preview", "mail", "[10.0.1.12]"),
            ("", "db", "[10.0.1.10, 10.0.1.20]"),
        ] {
            let caller = Caller {
                stack: stack.to_owned(),
                ..Caller::default()
            };
            let found = resolve(&[&shared], caller, name);
            assert_eq!(found, format!("Addresses({want})"), "{stack}: {name}");
        }
    }

    #[test]
    fn a_name_that_the_callers_stack_has_lost_does_not_lead_to_another_stack() {
        let own = PlannedNetwork {
            stack: "shop".to_owned(),
            ..network("shop_default", 1, "shop_web.1")
        };
        let caller = Caller {
            stack: "shop".to_owned(),
            ..Caller::default()
        };
        let complete = Plan {
            networks: BTreeMap::from([
                (ObjectId(1), own),
                (ObjectId(2), network("edge", 2, "other_web.1")),
            ]),
            callers: BTreeMap::from([(ASKER, caller)]),
            ..Plan::default()
        };
        let mut removed = Plan {
            callers: BTreeMap::new(),
            ..complete.clone()
        };
        removed
            .networks
            .get_mut(&ObjectId(1))
            .unwrap()
            .names
            .clear();

        let mut earlier = complete.clone();
        for (plan, want) in [
            (&removed, "[]"),
            (&removed, "[]"),
            (&complete, "[10.0.1.254]"),
        ] {
            let mut plan = plan.clone();
            plan.inherit_callers(&earlier);
            assert_eq!(
                format!("{:?}", plan.resolve(ASKER, "web")),
                format!("Addresses({want})")
            );
            earlier = plan;
        }
    }

    #[test]
    fn the_same_tasks_are_found_in_the_network_of_the_callers_host_name() {
        let plain = PlannedNetwork {
            is_encrypted: false,
            ..network("b", 2, "web.1")
        };
        for (first, name, want) in [
            (network("b", 2, "web.1"), "tasks.web", "10.0.2.5"),
            (network("b", 2, "web.1"), "web", "10.0.2.254"),
            (network("b", 2, "web.1"), "web.a", "10.0.1.254"),
            (network("b", 2, "other_web.1"), "web", "10.0.1.254"),
            (plain, "web", "10.0.1.254"),
        ] {
            let caller = Caller {
                first_network: "b".to_owned(),
                ..Caller::default()
            };
            let found = resolve(&[&network("a", 1, "web.1"), &first], caller, name);
            assert_eq!(found, format!("Addresses([{want}])"), "{name}");
        }
    }

    #[test]
    fn only_sentinel_gets_the_addresses_of_tasks() {
        for (name, image, command, want) in [
            ("watch", "redis", "redis-server conf --sentinel", 5),
            ("watch", "bitnami/valkey-sentinel", "", 5),
            ("shop_sentinel-1", "tools", "sh /start.sh", 5),
            ("sentinel-proxy", "nginx", "nginx -c sentinel.conf", 254),
            ("cache", "redis", "redis-server", 254),
        ] {
            let container = json!({"Image": image, "Args": [command]});
            let spec = json!({"Name": name, "TaskTemplate": {"ContainerSpec": container}});
            let caller = Caller {
                needs_task_addresses: is_sentinel(&serde_json::from_value(spec).unwrap()),
                ..Caller::default()
            };
            let found = resolve(&[&network("a", 1, "web.1")], caller, "web");
            assert_eq!(found, format!("Addresses([10.0.1.{want}])"), "{name}");
        }
    }
}
