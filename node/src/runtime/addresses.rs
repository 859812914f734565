//! Stores this node's listen and advertise addresses, and updates them when the machine's interfaces change.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use shoal_api::AddressOptions;
use shoal_network::netlink_monitor::NetlinkMonitor;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::command::MembershipError;
use super::{Daemon, machine};
use crate::addresses::{AddressError, Addresses, Machine};
use crate::config::Config;
use crate::disk::Batch;

/// The settings on disk with the addresses that the user gave when the node became a member.
const LISTEN: &str = "listen-addr";
const ADVERTISE: &str = "advertise-addr";
/// The setting with the addresses that were chosen last. They are used if a named interface has no address at startup.
const RESOLVED: &str = "addresses";
/// The setting with the daemon's address flags when it became a member. If they have changed since, they take
/// precedence.
const FLAGS: &str = "address-flags";
/// The setting with the IP address of the seed through which a peer entered its cluster, unless the default route
/// reaches it. The route to the seed replaces the default route. The peer's own address may change, so it is not
/// stored.
const SEED: &str = "seed-address";

/// Interval at which the machine's addresses and routes are read even if the kernel reports no change.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// Debounce delay after a change, since a DHCP client may remove an address and add it again.
const DEBOUNCE: Duration = Duration::from_secs(3);

/// Watches the machine's addresses and routes until the receiver is dropped.
pub(super) fn watch() -> watch::Receiver<Machine> {
    let mut changes = NetlinkMonitor::addresses();
    let (sender, receiver) = watch::channel(machine::addresses());

    tokio::spawn(async move {
        while !sender.is_closed() {
            if timeout(POLL_INTERVAL, changes.changed()).await.is_ok() {
                sleep(DEBOUNCE).await;
            }
            let current = machine::addresses();
            sender.send_if_modified(|known| std::mem::replace(known, current.clone()) != current);
        }
    });
    receiver
}

/// Chooses the node's addresses from the current interfaces. A member falls back to its previous ones if that fails.
pub(super) fn choose(
    config: &Config,
    settings: &BTreeMap<String, String>,
    is_member: bool,
) -> Result<Addresses, AddressError> {
    choose_on(routed_to_seed(settings), config, settings, is_member)
}

/// Returns the address that a peer had in the private network of its seeds, if that network is not up. Without it, the
/// peer would advertise the address of its default route.
pub(super) fn missing_private_address(
    config: &Config,
    settings: &BTreeMap<String, String>,
) -> Option<IpAddr> {
    let seed: IpAddr = settings.get(SEED)?.parse().ok()?;
    let previous = resolved(settings)?.advertised.ip();
    let machine = machine::addresses();
    // Nothing is missing if the flags fix the address, or if the machine still has the previous one.
    if config.advertised(None).is_some() || machine.has(previous) {
        return None;
    }

    // While the private network is down, the seed is either unreachable or covered only by the default route.
    let source = machine::source_address(seed);
    (source.is_none() || source == machine.route).then_some(previous)
}

/// Returns the machine's addresses, with the route to the stored seed in place of the default route.
fn routed_to_seed(settings: &BTreeMap<String, String>) -> Machine {
    let mut machine = machine::addresses();
    let seed = settings.get(SEED).and_then(|text| text.parse().ok());
    let Some(source) = seed.and_then(machine::source_address) else {
        return machine;
    };

    // A seed on loopback may be the end of a tunnel, and says nothing about how other machines reach this one.
    if !source.is_loopback() || machine.route.is_none() {
        machine.route = Some(source);
    }
    machine
}

fn choose_on(
    mut machine: Machine,
    config: &Config,
    settings: &BTreeMap<String, String>,
    is_member: bool,
) -> Result<Addresses, AddressError> {
    let previous = if is_member { resolved(settings) } else { None };

    // A member whose DHCP lease is late must not move to IPv6, which the others may lack.
    let was_ipv4 = previous.is_some_and(|previous| previous.advertised.is_ipv4());
    if was_ipv4 && machine.route.is_some_and(|ip| ip.is_ipv6()) {
        machine.route = None;
    }

    Addresses::choose(&given(settings, config), config, &machine)
        .or_else(|error| previous.ok_or(error))
}

/// Returns provisional addresses for a node that is not in a cluster yet. They need not be reachable.
pub(super) fn provisional(config: &Config, settings: &BTreeMap<String, String>) -> Addresses {
    let fallback = Addresses {
        listen: config.listen_addr,
        advertised: config.listen_addr,
    };
    // `true` allows the fallback to the stored addresses, if there are any.
    choose(config, settings, true).unwrap_or(fallback)
}

/// Returns the addresses that were chosen last.
fn resolved(settings: &BTreeMap<String, String>) -> Option<Addresses> {
    let (listen, advertised) = settings.get(RESOLVED)?.split_once(' ')?;
    Some(Addresses {
        listen: listen.parse().ok()?,
        advertised: advertised.parse().ok()?,
    })
}

/// Returns the addresses that the user gave, unless the daemon's flags have changed since.
fn given(settings: &BTreeMap<String, String>, config: &Config) -> AddressOptions {
    if settings.get(FLAGS) != Some(&flags(config)) {
        return AddressOptions::default();
    }
    AddressOptions {
        listen: settings.get(LISTEN).cloned().unwrap_or_default(),
        advertise: settings.get(ADVERTISE).cloned().unwrap_or_default(),
    }
}

fn flags(config: &Config) -> String {
    let advertise = config
        .advertise_addr
        .map(|address| (address.ip, address.port));
    format!("{} {advertise:?}", config.listen_addr)
}

impl Daemon {
    /// Chooses the addresses for a membership that is about to begin.
    pub(super) fn choose_addresses(
        &mut self,
        given: AddressOptions,
    ) -> Result<(), MembershipError> {
        let chosen = Addresses::choose(&given, &self.config, &routed_to_seed(&self.settings));
        self.addresses = chosen.map_err(|error| MembershipError::Invalid(error.to_string()))?;

        let AddressOptions { listen, advertise } = given;
        for (name, text) in [
            (LISTEN, listen),
            (ADVERTISE, advertise),
            (FLAGS, flags(&self.config)),
        ] {
            self.settings.insert(name.to_owned(), text);
        }
        Ok(())
    }

    /// Chooses the addresses of a new peer. By default it advertises the one from which it reaches `seed`.
    pub(super) fn choose_addresses_towards(&mut self, seed: IpAddr) -> Result<(), MembershipError> {
        let uses_default_route = machine::source_address(seed) == machine::default_route_address();
        let stored = if uses_default_route {
            String::new()
        } else {
            seed.to_string()
        };
        self.settings.insert(SEED.to_owned(), stored);

        self.choose_addresses(AddressOptions::default())?;
        tracing::info!(%seed, advertised = %self.addresses.advertised, "chose the address to advertise");
        Ok(())
    }

    /// Reports the machine's changed addresses and routes to the cluster.
    ///
    /// The advertised address is kept as long as the machine has it, because a VPN may take over the default route
    /// without reaching any other node. The exception is a peer whose private network comes up after it has stopped
    /// waiting for it. The transport and gossip keep the address from the daemon's start and reconnect by themselves.
    pub(super) async fn handle_network_change(&mut self) {
        let machine = self.machine.borrow_and_update().clone();
        if self.member.is_none() {
            return;
        }

        let before = self.addresses.advertised;
        let chosen = choose(&self.config, &self.settings, true).map(|chosen| chosen.advertised);
        if let Ok(now) = chosen
            && now != before
            && machine.has(now.ip())
            && (!machine.has(before.ip()) || self.is_own_route_to_seed(now.ip(), &machine))
        {
            tracing::warn!(%before, %now, "this machine's address has changed");
            self.addresses.advertised = now;
            self.store_addresses().await;
        }

        if let Some(member) = &mut self.member {
            member.update_status(|status| {
                status.address = Some(self.addresses.advertised);
                status.ranges = machine.ranges;
            });
        }
    }

    /// Returns true if a peer reaches its seed from `source`, and not by the default route.
    fn is_own_route_to_seed(&self, source: IpAddr, machine: &Machine) -> bool {
        let has_seed = self.settings.get(SEED).is_some_and(|seed| !seed.is_empty());
        has_seed && machine.route != Some(source)
    }

    /// Stores the chosen addresses, as a fallback for a later start at which they cannot be determined.
    pub(super) async fn store_addresses(&mut self) {
        let Addresses { listen, advertised } = self.addresses;
        if !machine::addresses().has(advertised.ip()) {
            tracing::warn!(
                %advertised,
                "no interface has the advertised address; make sure that it is forwarded to this node"
            );
        }

        let resolved = format!("{listen} {advertised}");
        if self.settings.get(RESOLVED) == Some(&resolved) {
            return;
        }

        self.settings.insert(RESOLVED.to_owned(), resolved);
        let batch = Batch {
            settings: self.settings.clone(),
            ..Batch::default()
        };
        if let Err(error) = self.disk.write(batch).await {
            tracing::warn!(%error, "failed to store this node's addresses");
        }
    }

    /// Removes the stored addresses, at the end of a membership.
    pub(super) fn forget_addresses(&mut self) {
        // The disk only overwrites settings and never removes them, so an empty value stands for none.
        for name in [LISTEN, ADVERTISE, FLAGS, RESOLVED, SEED] {
            self.settings.insert(name.to_owned(), String::new());
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[test]
    fn an_ipv6_route_is_advertised_unless_the_member_has_used_ipv4() {
        for (previous, want) in [
            ("", "[fd00::6]:2377"),
            ("0.0.0.0:2377 [fd00::5]:2377", "[fd00::6]:2377"),
            ("0.0.0.0:2377 10.0.0.9:2377", "10.0.0.9:2377"),
        ] {
            let machine = Machine {
                route: "fd00::6".parse().ok(),
                ..Machine::default()
            };
            let settings = BTreeMap::from([(RESOLVED.to_owned(), previous.to_owned())]);
            let chosen =
                choose_on(machine, &Config::parse_from(["shoald"]), &settings, true).unwrap();
            assert_eq!(chosen.advertised.to_string(), want);
        }
    }

    #[test]
    fn stored_addresses_apply_until_the_flags_change() {
        let config = Config::parse_from(["shoald"]);
        let setting = |name: &str, text: &str| (name.to_owned(), text.to_owned());
        let settings = BTreeMap::from([
            setting(LISTEN, "0.0.0.0:7000"),
            setting(ADVERTISE, "127.0.0.1"),
            setting(FLAGS, &flags(&config)),
            setting(RESOLVED, "0.0.0.0:7000 10.0.0.9:7000"),
        ]);
        let at_start = |settings: &BTreeMap<String, String>, flags: &[&str]| {
            let addresses = choose(
                &Config::parse_from([&["shoald"], flags].concat()),
                settings,
                true,
            )
            .unwrap();
            format!("{} {}", addresses.listen, addresses.advertised)
        };
        assert_eq!(at_start(&settings, &[]), "0.0.0.0:7000 127.0.0.1:7000");
        assert_eq!(
            at_start(&settings, &["--listen-addr=127.0.0.2:8000"]),
            "127.0.0.2:8000 127.0.0.2:8000"
        );
        let gone = settings
            .into_iter()
            .chain([setting(ADVERTISE, "an-interface-that-is-gone")])
            .collect();
        assert_eq!(
            at_start(&gone, &[]),
            "0.0.0.0:7000 10.0.0.9:7000",
            "where it was before"
        );
    }
}
