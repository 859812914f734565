//! A simulated cluster: the real [`Control`](shoal_control::core::Control) of every node, with a simulated clock,
//! network, disk and set of containers.
//!
//! A seed determines the whole run, event for event, including the faults. Safety is checked after every event. The
//! final state is checked after all faults have ended.

use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use shoal_control::core::{Event, RequestId};
use shoal_control::faults::Faults;
use shoal_control::membership::topology::MESH_LIMIT_DEFAULT;
use shoal_protocol::credentials::token::Role;
use shoal_protocol::peer::lease::{LeaseId, VOTERS_MAX};
use shoal_protocol::peer::message::PeerMessage;
use shoal_protocol::spec::Availability;
use shoal_protocol::write::{Write, WriteError, Written};
use shoal_protocol::{Level, NodeId, Now, Time, WallTime};

pub mod bootstrap;
mod bottleneck;
mod certificates;
mod containers;
mod convergence;
mod coverage;
mod disks;
mod events;
mod faults;
pub mod host;
mod links;
mod program;
mod report;
mod roles;
mod safety;
mod scenario;
mod specs;
pub mod trace;
mod uplinks;
pub mod volumes;
mod watchdog;

// The scenarios.
mod clocks;
mod combined;
mod cuts;
mod operator;
mod outage;
mod peers;
mod rivals;
mod storm;
pub mod upgrades;

pub use bottleneck::Bottleneck;
pub use combined::Bug;
pub use convergence::Wanted;
pub use coverage::{Coverage, Situation};
pub use program::Program;
pub use report::{Invariant, Report, Violation};
pub use scenario::Scenario;
pub use specs::{create, create_from, create_network, spec, update};
pub use uplinks::Uplink;

use events::{HostEvent, Queued};
use host::Host;

/// Longest time to wait for the response to a write, or for nodes to form a cluster.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Parameters of a run.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// Seed of everything that is random in the run.
    pub seed: u64,
    /// Number of nodes.
    pub nodes: usize,
    /// Number of nodes, from the first on, that are managers. Three by default.
    pub managers: usize,
    /// Safety rules to switch off, for tests that check whether the simulator notices.
    pub faults: Faults,
    /// A bug to plant in the releases of the combined scenario, for the same purpose.
    pub bug: Option<Bug>,
    /// Percentage of messages that are lost.
    pub loss_percent: u8,
    /// Upper bound on the one-way delay of a message.
    pub delay_max: Duration,
    /// The level of the new cluster and of all its nodes.
    pub level: Level,
    /// Number of nodes up to which all are linked.
    pub mesh_limit: usize,
    /// Duration of the faults in the scenarios `rivals` and `storm`.
    pub fault_period: Duration,
}

impl Options {
    /// Returns the options of a run with all safety rules on and no lost messages.
    pub fn new(seed: u64, nodes: usize) -> Self {
        Self {
            seed,
            nodes,
            managers: 3,
            faults: Faults::default(),
            bug: None,
            loss_percent: 0,
            delay_max: Duration::from_millis(20),
            level: Level::CURRENT,
            mesh_limit: MESH_LIMIT_DEFAULT,
            fault_period: Duration::from_secs(40),
        }
    }

    /// Returns the number of nodes that join one by one. A large cluster lists its workers from the start.
    fn joining(&self) -> usize {
        if self.nodes > MESH_LIMIT_DEFAULT {
            self.managers.min(self.nodes)
        } else {
            self.nodes
        }
    }
}

/// A simulated cluster.
pub struct Sim {
    options: Options,
    now: Time,
    order: u64,
    queue: BinaryHeap<Queued>,
    random: StdRng,
    hosts: Vec<Host>,
    /// The index of each node among the hosts.
    indices: BTreeMap<NodeId, usize>,
    cut: BTreeSet<usize>,
    /// The uplinks of the hosts that are not on the common LAN.
    uplinks: BTreeMap<usize, Uplink>,
    /// The queues of the uplinks that have a limited rate.
    backlogs: BTreeMap<usize, uplinks::Backlog>,
    /// The end of each host's latest outage.
    outages: BTreeMap<usize, Time>,
    /// Directions of links in which no message arrives: sender, receiver.
    blocked: BTreeSet<(usize, usize)>,
    /// Number of the present connection between two hosts. Messages of an earlier connection are lost.
    links: BTreeMap<(usize, usize), u64>,
    /// Pairs of hosts that did not admit each other, with the time at which they try again.
    refused: BTreeMap<(usize, usize), Time>,
    /// Hosts whose disk is full: it refuses records, but still stores leases.
    pub full_disks: BTreeSet<usize>,
    /// Upper bound on the duration of a disk write in milliseconds, by host; 5 for hosts that are not in the map.
    pub slow_disks: BTreeMap<usize, u64>,
    disks: disks::Disks,
    /// Images that no host can get.
    pub missing_images: BTreeSet<&'static str>,
    /// Messages that a test holds back until it releases them, by sender.
    delayed: BTreeMap<usize, Vec<(NodeId, PeerMessage)>>,
    last_request: RequestId,
    responses: BTreeMap<RequestId, Result<Written, WriteError>>,
    history: safety::History,
    report: Report,
}

/// Wall-clock time at the start of a run, in nanoseconds. It is only for display: no decision may depend on it.
const WALL_START: u64 = 1_700_000_000_000_000_000;

/// Returns the simulated time at which a record with this wall-clock time was written.
fn time_of(wall: WallTime) -> Time {
    Time(wall.0.saturating_sub(WALL_START) / 1_000_000)
}

/// Returns a random item, or `None` if there is none.
fn pick<T: Copy>(items: &[T], random: &mut StdRng) -> Option<T> {
    items
        .get(random.random_range(0..items.len().max(1)))
        .copied()
}

impl Sim {
    /// Starts a cluster and waits until every node has joined it.
    ///
    /// # Panics
    /// Panics if the nodes cannot form a cluster, since there is nothing to test then.
    pub fn new(options: Options) -> Self {
        let mut sim = Self::with_first_node(options);
        for index in 1..options.joining() {
            sim.join(index);
        }

        // A real node is admitted by a write, so it never hears of the first one before it has the first records.
        if options.joining() < options.nodes {
            sim.run_until(TIMEOUT, |sim| sim.holder_of(LeaseId::CATALOG).is_some());
        }
        for index in options.joining()..options.nodes {
            sim.start(index);
        }

        assert!(
            sim.run_until(TIMEOUT, Self::is_formed),
            "the nodes do not know each other; replay: SHOAL_SEED={}",
            options.seed
        );
        sim
    }

    /// Starts only the first host, which creates the cluster. The others wait for [`Sim::join`].
    pub fn with_first_node(options: Options) -> Self {
        trace::enable_from_env();
        let mut sim = Self {
            options,
            now: Time(1_000),
            order: 0,
            queue: BinaryHeap::new(),
            random: StdRng::seed_from_u64(options.seed),
            hosts: Vec::new(),
            indices: BTreeMap::new(),
            cut: BTreeSet::new(),
            uplinks: BTreeMap::new(),
            backlogs: BTreeMap::new(),
            outages: BTreeMap::new(),
            blocked: BTreeSet::new(),
            links: BTreeMap::new(),
            refused: BTreeMap::new(),
            full_disks: BTreeSet::new(),
            slow_disks: BTreeMap::new(),
            disks: disks::Disks::default(),
            missing_images: BTreeSet::new(),
            delayed: BTreeMap::new(),
            last_request: 0,
            responses: BTreeMap::new(),
            history: safety::History::default(),
            report: Report::default(),
        };

        for index in 0..options.nodes {
            let role = if index < options.managers {
                Role::Manager
            } else {
                Role::Worker
            };
            let id = NodeId(sim.random.random());
            let mut host = Host::new(id, role, sim.now().wall);
            host.level = options.level;
            host.storage.is_unreported = options.bug == Some(Bug::VolumesAreUnknown);
            sim.hosts.push(host);
            sim.indices.insert(id, index);
        }

        trace::name(sim.hosts.iter().map(|host| host.id));
        sim.bootstrap(options.joining());
        sim
    }

    /// Has the first node, which is the seed of all others, admit a host. Then starts that host's daemon.
    ///
    /// # Panics
    /// Panics if the host is not admitted.
    pub fn join(&mut self, index: usize) {
        let write = Write::AdmitNode {
            id: self.hosts[index].id,
            role: self.hosts[index].granted.role,
            availability: Availability::Active,
        };
        if let Err(error) = self.submit(0, write) {
            panic!(
                "n{index} was not admitted: {error}; replay: SHOAL_SEED={}",
                self.options.seed
            );
        }
        self.start(index);
    }

    /// Returns true if every node knows all others, and as many managers as possible are voters.
    pub fn is_formed(&self) -> bool {
        let managers = self.options.managers.min(self.hosts.len());
        let voters = (managers - (1 - managers % 2)).min(VOTERS_MAX);
        self.hosts.iter().filter_map(Host::control).all(|control| {
            let store = control.store();
            let known = self
                .hosts
                .iter()
                .all(|host| store.node_status(host.id).is_some());
            known
                && control.leases().voters().members.len() == voters
                && control.has_quorum(self.now)
        })
    }

    /// Starts the first host. Its cluster lists the hosts from `listed_from` on.
    fn bootstrap(&mut self, listed_from: usize) {
        let workers = self.hosts[listed_from..].iter().map(|host| host.id);
        let (mut records, leases) =
            bootstrap::records(self.hosts[0].id, workers, WallTime(WALL_START));
        for record in records
            .iter_mut()
            .filter(|record| record.key == shoal_protocol::Key::LEVEL)
        {
            record.body = shoal_protocol::codec::encode(&self.options.level).ok();
        }
        self.hosts[0].disk_init(records, leases);
        self.start(0);
    }

    /// Returns the current simulated time.
    pub fn now(&self) -> Now {
        Now {
            time: self.now,
            wall: WallTime(WALL_START + self.now.0 * 1_000_000),
        }
    }

    /// Returns all hosts, including those whose daemon is down.
    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// Returns the indices of the hosts that meet a condition.
    pub fn hosts_where(&self, condition: impl Fn(&Host) -> bool) -> Vec<usize> {
        (0..self.len())
            .filter(|index| condition(&self.hosts[*index]))
            .collect()
    }

    /// Returns the host that may write under a lease at this moment.
    pub fn holder_of(&self, lease: LeaseId) -> Option<usize> {
        self.hosts
            .iter()
            .position(|host| host.uses(lease, self.now()).is_some())
    }

    /// Returns the number of nodes.
    pub fn len(&self) -> usize {
        self.hosts.len()
    }

    /// Returns true if there are no nodes.
    pub fn is_empty(&self) -> bool {
        self.hosts.is_empty()
    }

    /// Starts a host's daemon from the state on its disk, and connects it to the running hosts.
    pub fn start(&mut self, index: usize) {
        let seed = self.random.random();
        let now = self.now();
        trace::at(self.now.0, index);
        tracing::info!("started");
        self.hosts[index].start(seed, self.options, now);
        if self.hosts[index].hours != 0 {
            self.cover(Situation::StartedWithWrongClock);
        }

        let found = self.hosts[index].found_containers();
        self.send_event(index, Event::ContainersFound(found));
        self.wake_now(index);
        self.perform_actions(index);

        for other in 0..self.hosts.len() {
            if other != index && self.hosts[other].is_running() {
                self.open_link(index, other);
            }
        }
    }

    fn wake_now(&mut self, index: usize) {
        self.hosts[index].wake_now(self.now);
        self.queue(Duration::ZERO, index, HostEvent::Wake);
    }

    /// Sends a write to a node. [`Sim::response`] returns its result.
    pub fn request(&mut self, index: usize, write: Write) -> RequestId {
        self.last_request += 1;
        let request = self.last_request;
        self.send_event(index, Event::Request { request, write });
        request
    }

    /// Sends a write to a node, and lets time pass until the response.
    ///
    /// # Panics
    /// Panics if the node does not respond, not even with a timeout.
    pub fn submit(&mut self, index: usize, write: Write) -> Result<Written, WriteError> {
        let request = self.request(index, write);
        assert!(
            self.run_until(TIMEOUT, |sim| sim.response(request).is_some()),
            "n{index} does not respond to a write; replay: SHOAL_SEED={}",
            self.options.seed
        );
        self.responses[&request].clone()
    }

    /// Requests the settings that `shoal init` gives a new cluster, such as waiting for nodes with data.
    pub fn request_default_settings(&mut self) {
        let cluster = self.hosts[0]
            .store()
            .cluster()
            .expect("the first node has created it");
        let cluster = Box::new(cluster.clone().with_defaults());
        self.request(0, Write::UpdateCluster { cluster });
    }

    /// Returns the result of a write, or `None` while there is none.
    pub fn response(&self, request: RequestId) -> Option<&Result<Written, WriteError>> {
        self.responses.get(&request)
    }

    /// Returns the violations so far.
    pub fn violations(&self) -> &[Violation] {
        &self.report.violations
    }

    /// Returns how often each situation has occurred so far.
    pub fn coverage(&self) -> &Coverage {
        &self.report.coverage
    }

    fn violate(&mut self, invariant: Invariant, detail: String) {
        self.report.add(invariant, self.now, detail);
    }

    fn cover(&mut self, situation: Situation) {
        self.report.coverage.record(situation);
    }
}
