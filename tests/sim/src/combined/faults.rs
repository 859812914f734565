//! Faults and maintenance of machines. Each ends by itself, and a machine has one at a time.

use std::collections::BTreeMap;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use shoal_control::membership::fitness;
use shoal_protocol::spec::Availability;

use crate::containers::Container;
use crate::host::Host;
use crate::{Sim, Situation, trace};

/// Seconds that a fault may last.
const DURATIONS: [u64; 6] = [1, 3, 10, 40, 70, 150];

/// Seconds that a machine needs to start again.
const REBOOT: u64 = 40;

/// Seconds after which both ends close a connection over a dead link.
const LINK_TIMEOUT: u64 = 4;

/// Longest time in seconds for which a daemon hands its tasks over before a reboot.
const HANDOVER_MAX: u64 = 30;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    DaemonCrash,
    Stall,
    PowerLoss,
    /// The first part of a reboot. It turns into [`Self::PowerLoss`].
    Shutdown,
    HungDisk,
    FullDisk,
    Drain,
    Partition,
}

const KINDS: [Kind; 8] = [
    Kind::DaemonCrash,
    Kind::Stall,
    Kind::PowerLoss,
    Kind::Shutdown,
    Kind::HungDisk,
    Kind::FullDisk,
    Kind::Drain,
    Kind::Partition,
];

#[derive(Debug, Clone, Copy)]
struct Fault {
    kind: Kind,
    seconds: u64,
    elapsed: u64,
}

/// The faults that have not ended.
#[derive(Debug, Default)]
pub(super) struct ActiveFaults {
    by_host: BTreeMap<usize, Fault>,
}

impl ActiveFaults {
    pub(super) fn is_empty(&self) -> bool {
        self.by_host.is_empty()
    }

    /// Begins a random fault on a random host, unless that has one.
    pub(super) fn begin(&mut self, sim: &mut Sim, random: &mut StdRng) {
        let host = random.random_range(0..sim.len());
        let kind = *KINDS.choose(random).expect("there are kinds");
        let seconds = *DURATIONS.choose(random).expect("there are durations");
        self.inject(sim, host, kind, seconds);
    }

    /// Switches a machine off for a while. The records of its containers have reached the disk, so it finds them dead.
    pub(super) fn cut_power(&mut self, sim: &mut Sim, host: usize) {
        let mut containers = sim.hosts[host].containers.clone();
        containers.values_mut().for_each(Container::kill);
        self.inject(sim, host, Kind::PowerLoss, REBOOT);
        sim.hosts[host].containers = containers;
    }

    /// Kills a daemon, which stays away until its leases have moved.
    pub(super) fn crash_daemon(&mut self, sim: &mut Sim, host: usize) {
        self.inject(sim, host, Kind::DaemonCrash, 10);
    }

    fn inject(&mut self, sim: &mut Sim, host: usize, kind: Kind, seconds: u64) {
        if self.by_host.contains_key(&host) {
            return;
        }

        trace::at(sim.now.0, host);
        tracing::info!(?kind, seconds, "a fault begins");
        self.by_host.insert(
            host,
            Fault {
                kind,
                seconds,
                elapsed: 0,
            },
        );
        match kind {
            Kind::DaemonCrash => sim.crash_daemon(host),
            Kind::Stall => sim.pause(host),
            Kind::PowerLoss => {
                sim.cut(host);
                sim.crash_machine(host);
            }
            Kind::Shutdown => sim.announce_shutdown(host),
            Kind::HungDisk => sim.hang_disk(host),
            Kind::FullDisk => sim.full_disks.extend([host]),
            Kind::Drain => sim.ensure_availability(host, host, Availability::Drain),
            Kind::Partition => sim.cut(host),
        }
    }

    /// Advances the faults by one second.
    pub(super) fn step(&mut self, sim: &mut Sim) {
        self.by_host.retain(|&host, fault| fault.step(sim, host));

        // A drain may take effect long after its request, so its end is requested for as long as necessary.
        for host in sim.hosts_where(Host::is_responsive) {
            if !self.by_host.contains_key(&host) {
                sim.ensure_availability(host, host, Availability::Active);
            }
        }
    }
}

impl Fault {
    /// Returns false once the fault has ended.
    fn step(&mut self, sim: &mut Sim, host: usize) -> bool {
        self.elapsed += 1;
        if self.kind == Kind::Shutdown {
            self.continue_shutdown(sim, host);
            return true;
        }

        if self.kind == Kind::Partition && self.elapsed.is_multiple_of(LINK_TIMEOUT) {
            (0..sim.len()).for_each(|peer| sim.close_if_dead(host, peer));
        }
        if self.elapsed <= self.seconds {
            return true;
        }

        self.end(sim, host);
        false
    }

    /// Switches the machine off once its daemon has handed its tasks over, or has given up.
    fn continue_shutdown(&mut self, sim: &mut Sim, host: usize) {
        let control = sim.hosts[host].control().expect("it has no other fault");
        let is_done = self.elapsed > 1 && control.tasks_to_hand_over() == 0;
        if is_done || self.elapsed > HANDOVER_MAX {
            sim.stop_daemon(host, true);
            sim.cut(host);
            sim.cover(Situation::MachineShutDown);
            self.kind = Kind::PowerLoss;
            self.elapsed = 0;
        }
    }

    fn end(self, sim: &mut Sim, host: usize) {
        trace::at(sim.now.0, host);
        tracing::info!(kind = ?self.kind, "a fault ends");
        if let Some(situation) = effect(&sim.hosts[host]) {
            sim.cover(situation);
        }

        match self.kind {
            Kind::DaemonCrash | Kind::PowerLoss | Kind::Shutdown => {
                sim.heal(host);
                sim.start(host);
            }
            Kind::Stall => sim.resume(host),
            Kind::HungDisk => sim.repair_disk(host),
            Kind::FullDisk => sim.full_disks.retain(|other| *other != host),
            Kind::Drain => {}
            Kind::Partition => {
                sim.heal(host);
                (0..sim.len()).for_each(|peer| sim.reset(host, peer));
            }
        }
    }
}

/// Returns the state into which a fault has put a node. A short disk fault, or a drain without a quorum, has no effect.
fn effect(host: &Host) -> Option<Situation> {
    let store = host.control()?.store();
    if fitness::fault(store, host.id).is_some() {
        return Some(Situation::NodeUnfit);
    }
    (store.node_spec(host.id)?.availability == Availability::Drain)
        .then_some(Situation::NodeDrained)
}
