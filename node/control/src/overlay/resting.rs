//! Quarantines the addresses of ended containers, so that no other service gets them for a while. Proxies and programs
//! cache the address of a task, and would talk to the wrong service.
//!
//! The same service may reuse them at once, so replacing a task needs no extra address. The quarantine is not stored,
//! and is empty after a restart of the daemon.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use shoal_protocol::address::RESTING_MAX;
use shoal_protocol::{ObjectId, ServiceId, TaskId, Time};

use super::assigned::AssignedAddresses;

/// Duration of the quarantine. Java caches names for 30 s, and Traefik polls for tasks every 15 s.
pub const REST: Duration = Duration::from_secs(60);

/// The addresses in one network, each with the service of its last container; `None` for a standalone container.
type Owners = BTreeMap<Ipv4Addr, Option<ServiceId>>;

/// The recently released addresses of a node.
#[derive(Debug, Clone, Default)]
pub struct Resting {
    /// The addresses of containers when they were last assigned.
    last: BTreeMap<ObjectId, Owners>,
    /// The quarantined addresses, each with its last service and the end of its quarantine.
    resting: BTreeMap<ObjectId, BTreeMap<Ipv4Addr, (Option<ServiceId>, Time)>>,
}

impl Resting {
    /// Quarantines the addresses that were released since the last [`Resting::record`], and frees those whose time is
    /// over. Networks for which `has_room` returns false have no quarantine.
    pub fn follow(&mut self, given: &AssignedAddresses, has_room: impl Fn(ObjectId) -> bool, now: Time) {
        for (network, owners) in std::mem::take(&mut self.last) {
            let resting = self.resting.entry(network).or_default();
            resting.extend(owners.into_iter().map(|(address, service)| (address, (service, now + REST))));
        }
        for (network, resting) in &mut self.resting {
            let given = given.within(*network);
            let is_given = |address: &Ipv4Addr| given.is_some_and(|given| given.contains_key(address));
            resting.retain(|address, (_, until)| now < *until && !is_given(address));
            while resting.len() > RESTING_MAX
                && let Some(first) = resting.iter().min_by_key(|(_, (_, until))| *until).map(|(address, _)| *address)
            {
                resting.remove(&first);
            }
        }
        self.resting.retain(|network, resting| !resting.is_empty() && has_room(*network));
    }

    /// Notes the addresses of containers until the next call of [`Resting::follow`], and their services.
    pub fn record(&mut self, given: &AssignedAddresses, service: impl Fn(TaskId) -> Option<ServiceId>) {
        let owners = |network| -> Owners {
            let given = given.within(network).into_iter().flatten();
            given.map(|(address, task)| (*address, service(*task))).collect()
        };
        self.last = given.networks().map(|network| (network, owners(network))).collect();
    }

    /// Returns whether a container of a service may have an address.
    pub fn is_free(&self, network: ObjectId, address: Ipv4Addr, service: Option<ServiceId>) -> bool {
        let rests = self.resting.get(&network).and_then(|resting| resting.get(&address));
        rests.is_none_or(|(last, _)| last.is_some() && *last == service)
    }

    /// Returns the number of quarantined addresses in a network.
    pub fn count(&self, network: ObjectId) -> usize {
        self.resting.get(&network).map_or(0, BTreeMap::len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NETWORK: ObjectId = ObjectId(1);

    fn address(last: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 0, 1, last)
    }

    /// Tasks with these numbers run, each at the address of its number and of the service with the number's last digit.
    fn run(resting: &mut Resting, tasks: &[u8], secs: u64) {
        let mut given = AssignedAddresses::default();
        for task in tasks {
            given.adopt(TaskId(u128::from(*task)), &BTreeMap::from([(NETWORK, address(*task))]));
        }
        resting.follow(&given, |_| true, Time(secs * 1000));
        resting.record(&given, |task| Some(ServiceId(task.0 % 10)));
    }

    #[test]
    fn an_address_is_nobody_elses_for_a_while() {
        let mut resting = Resting::default();
        run(&mut resting, &[12, 13], 0);
        assert_eq!(resting.count(NETWORK), 0);
        run(&mut resting, &[13], 1);
        let free = |resting: &Resting, service| resting.is_free(NETWORK, address(12), service);
        for (service, want) in [(Some(ServiceId(2)), true), (Some(ServiceId(3)), false), (None, false)] {
            assert_eq!(free(&resting, service), want, "{service:?}");
        }
        run(&mut resting, &[13], 60);
        assert!(!free(&resting, None));
        run(&mut resting, &[13], 61);
        assert!(free(&resting, None));
        run(&mut resting, &[], 62);
        assert_eq!(resting.count(NETWORK), 1);
        resting.follow(&AssignedAddresses::default(), |_| false, Time(0));
        assert_eq!(resting.count(NETWORK), 0, "the network is nearly full");
    }

    #[test]
    fn only_so_many_addresses_rest() {
        let mut resting = Resting::default();
        let tasks: Vec<u8> = (2..=RESTING_MAX as u8 + 3).collect();
        run(&mut resting, &tasks, 0);
        run(&mut resting, &tasks[1..], 1);
        run(&mut resting, &[], 2);
        assert_eq!(resting.count(NETWORK), RESTING_MAX);
        assert!(resting.is_free(NETWORK, address(2), None), "the first one that ended");
    }
}
