//! Quarantines the addresses of exited containers, so that no other service gets them for a while. Proxies and
//! applications cache the address of a task, and would connect to the wrong service.
//!
//! The same service may reuse them at once, so replacing a task needs no extra address. The quarantine is not stored,
//! and is empty after a restart of the daemon.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use shoal_protocol::network::address::QUARANTINED_MAX;
use shoal_protocol::{ObjectId, ServiceId, TaskId, Time};

use super::addresses::AssignedAddresses;

/// Duration of the quarantine. Java caches names for 30 s, and Traefik polls for tasks every 15 s.
pub const QUARANTINE_PERIOD: Duration = Duration::from_secs(60);

/// The addresses in one network, each with the service of its last container; `None` for a standalone container.
type Owners = BTreeMap<Ipv4Addr, Option<ServiceId>>;

/// The recently released addresses of a node.
#[derive(Debug, Clone, Default)]
pub struct Quarantine {
    /// The addresses of containers when they were last assigned.
    last: BTreeMap<ObjectId, Owners>,
    /// The quarantined addresses, each with its last service and the end of its quarantine.
    quarantined: BTreeMap<ObjectId, BTreeMap<Ipv4Addr, (Option<ServiceId>, Time)>>,
}

impl Quarantine {
    /// Quarantines the addresses that were released since the last [`Quarantine::record`], and frees those whose
    /// quarantine has expired. Networks for which `has_capacity` returns false have no quarantine.
    pub fn update(
        &mut self,
        assigned: &AssignedAddresses,
        has_capacity: impl Fn(ObjectId) -> bool,
        now: Time,
    ) {
        // This adds all recorded addresses. The next loop takes out those that are still assigned.
        for (network, owners) in std::mem::take(&mut self.last) {
            let quarantined = self.quarantined.entry(network).or_default();
            for (address, service) in owners {
                quarantined.insert(address, (service, now + QUARANTINE_PERIOD));
            }
        }

        for (network, quarantined) in &mut self.quarantined {
            let assigned = assigned.in_network(*network);
            quarantined.retain(|address, (_, until)| {
                now < *until && assigned.is_none_or(|assigned| !assigned.contains_key(address))
            });

            // Over the limit, the addresses that expire first are freed early.
            while quarantined.len() > QUARANTINED_MAX
                && let Some(first) = quarantined
                    .iter()
                    .min_by_key(|(_, (_, until))| *until)
                    .map(|(address, _)| *address)
            {
                quarantined.remove(&first);
            }
        }

        self.quarantined
            .retain(|network, quarantined| !quarantined.is_empty() && has_capacity(*network));
    }

    /// Records the addresses of containers and their services, for the next call of [`Quarantine::update`].
    pub fn record(
        &mut self,
        assigned: &AssignedAddresses,
        service: impl Fn(TaskId) -> Option<ServiceId>,
    ) {
        self.last.clear();
        for network in assigned.networks() {
            let containers = assigned.in_network(network).into_iter().flatten();
            let owners = containers.map(|(address, task)| (*address, service(*task)));
            self.last.insert(network, owners.collect());
        }
    }

    /// Returns whether a container of a service may have an address.
    pub fn is_free(
        &self,
        network: ObjectId,
        address: Ipv4Addr,
        service: Option<ServiceId>,
    ) -> bool {
        let entry = self
            .quarantined
            .get(&network)
            .and_then(|quarantined| quarantined.get(&address));
        // Standalone containers all have `None` as their service, but are unrelated to each other.
        entry.is_none_or(|(last, _)| last.is_some() && *last == service)
    }

    /// Returns the number of quarantined addresses in a network.
    pub fn count(&self, network: ObjectId) -> usize {
        self.quarantined.get(&network).map_or(0, BTreeMap::len)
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
    fn run(quarantined: &mut Quarantine, tasks: &[u8], secs: u64) {
        let mut assigned = AssignedAddresses::default();
        for task in tasks {
            assigned.adopt(
                TaskId(u128::from(*task)),
                &BTreeMap::from([(NETWORK, address(*task))]),
            );
        }
        quarantined.update(&assigned, |_| true, Time(secs * 1000));
        quarantined.record(&assigned, |task| Some(ServiceId(task.0 % 10)));
    }

    #[test]
    fn a_released_address_is_quarantined_for_other_services() {
        let mut quarantined = Quarantine::default();
        run(&mut quarantined, &[12, 13], 0);
        assert_eq!(quarantined.count(NETWORK), 0);
        run(&mut quarantined, &[13], 1);
        let free =
            |quarantined: &Quarantine, service| quarantined.is_free(NETWORK, address(12), service);
        for (service, want) in [
            (Some(ServiceId(2)), true),
            (Some(ServiceId(3)), false),
            (None, false),
        ] {
            assert_eq!(free(&quarantined, service), want, "{service:?}");
        }
        run(&mut quarantined, &[13], 60);
        assert!(!free(&quarantined, None));
        run(&mut quarantined, &[13], 61);
        assert!(free(&quarantined, None));
        run(&mut quarantined, &[], 62);
        assert_eq!(quarantined.count(NETWORK), 1);
        quarantined.update(&AssignedAddresses::default(), |_| false, Time(0));
        assert_eq!(quarantined.count(NETWORK), 0, "the network is nearly full");
    }

    #[test]
    fn the_quarantine_is_bounded() {
        let mut quarantined = Quarantine::default();
        let tasks: Vec<u8> = (2..=QUARANTINED_MAX as u8 + 3).collect();
        run(&mut quarantined, &tasks, 0);
        run(&mut quarantined, &tasks[1..], 1);
        run(&mut quarantined, &[], 2);
        assert_eq!(quarantined.count(NETWORK), QUARANTINED_MAX);
        assert!(
            quarantined.is_free(NETWORK, address(2), None),
            "the first one that ended"
        );
    }
}
