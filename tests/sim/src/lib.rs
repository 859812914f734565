//! A simulated cluster: the real [`Control`](shoal_control::core::Control) of every node, with a simulated clock,
//! network, disk and set of containers.
//!
//! A seed determines the whole run, event for event, including the faults. Safety is checked after every event. The
//! final state is checked after all faults have ended.

use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use shoal_control::core::{Action, Event, Notice, RequestId};
use shoal_control::faults::Faults;
use shoal_control::renewal::Source;
use shoal_control::task::DriverReport;
use shoal_control::topology::MESH_LIMIT_DEFAULT;
use shoal_protocol::lease::{LeaseId, VOTERS_MAX};
use shoal_protocol::message::PeerMessage;
use shoal_protocol::spec::Availability;
use shoal_protocol::token::Role;
use shoal_protocol::write::{Write, WriteError, Written};
use shoal_protocol::{Level, NodeId, Now, TaskId, Time, WallTime};

pub mod bootstrap;
mod bottleneck;
mod certificates;
pub mod check;
pub mod clocks;
mod containers;
mod counts;
pub mod cuts;
mod disks;
mod faults;
pub mod host;
mod links;
pub mod operator;
pub mod outage;
pub mod peers;
pub mod rivals;
mod roles;
mod specs;
pub mod storm;
pub mod trace;
pub mod upgrades;
mod uplinks;
pub mod volumes;
mod watchdog;

pub use bottleneck::Bottleneck;
pub use counts::Counts;
pub use host::{BROKEN_IMAGE, CRASHING_IMAGE, JOB_IMAGE, SLOW_IMAGE};
pub use specs::{create, spec};
pub use uplinks::Uplink;

use host::Host;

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
    /// Percentage of messages that are lost.
    pub loss_percent: u8,
    /// Upper bound on the one-way delay of a message.
    pub delay_max: Duration,
    /// The level of the new cluster and of all its nodes.
    pub level: Level,
    /// Number of nodes up to which all are linked.
    pub mesh_limit: usize,
}

impl Options {
    /// Returns the options of a run with all safety rules on and no lost messages.
    pub fn new(seed: u64, nodes: usize) -> Self {
        Self {
            seed,
            nodes,
            managers: 3,
            faults: Faults::default(),
            loss_percent: 0,
            delay_max: Duration::from_millis(20),
            level: Level::CURRENT,
            mesh_limit: MESH_LIMIT_DEFAULT,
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

/// An event at a host. `life` is the daemon's life for which it was queued; a later life ignores it.
#[derive(Debug, Clone)]
enum HostEvent {
    /// The node's next timeout is due.
    Wake,
    /// An event reaches the node.
    Event { life: u64, event: Box<Event> },
    /// The node learns of a connection with one life of another host.
    Connected {
        life: u64,
        peer: (usize, u64),
        event: Box<Event>,
    },
    /// A message arrives over a connection. It is lost if that connection has ended since.
    Message {
        life: u64,
        link: u64,
        from: usize,
        event: Box<Event>,
    },
    /// The node's request for a new certificate is answered, by a manager or by the node itself.
    Renewed { life: u64, source: Source },
    /// A container ends, because its work is done or because it was stopped.
    ContainerExit {
        task: TaskId,
        number: usize,
        code: i32,
    },
    /// A batch of records is written to the node's disk.
    Disk {
        life: u64,
        token: u64,
        batch: Box<shoal_control::core::PersistBatch>,
    },
}

/// An entry of the queue, which is ordered by time and then by the order of insertion.
#[derive(Debug)]
struct Queued {
    at: Time,
    order: u64,
    node: usize,
    what: HostEvent,
}

impl PartialEq for Queued {
    fn eq(&self, other: &Self) -> bool {
        (self.at, self.order) == (other.at, other.order)
    }
}
impl Eq for Queued {}
impl PartialOrd for Queued {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Queued {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (other.at, other.order).cmp(&(self.at, self.order))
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
    /// The place of each node among the hosts.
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
    history: check::History,
    /// Number of faults in this run so far.
    pub counts: Counts,
}

/// Wall-clock time at the start of a run, in nanoseconds. It is only for display: no decision may depend on it.
const WALL_START: u64 = 1_700_000_000_000_000_000;

/// Returns the simulated time at which a record with this wall-clock time was written.
fn time_of(wall: WallTime) -> Time {
    Time(wall.0.saturating_sub(WALL_START) / 1_000_000)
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
        let is_ordering = |sim: &Self| {
            sim.hosts
                .iter()
                .any(|host| host.uses(LeaseId::CATALOG, sim.now()).is_some())
        };
        if options.joining() < options.nodes {
            sim.run_until(Duration::from_secs(30), is_ordering);
        }
        for index in options.joining()..options.nodes {
            sim.start(index);
        }
        assert!(
            sim.run_until(Duration::from_secs(30), Self::is_formed),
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
            history: check::History::default(),
            counts: Counts::default(),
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
        let request = self.request(0, write);
        assert!(
            self.run_until(Duration::from_secs(30), |sim| sim
                .responses
                .contains_key(&request)),
            "node {index} was not admitted; replay: SHOAL_SEED={}",
            self.options.seed
        );
        assert!(
            self.responses[&request].is_ok(),
            "{:?}",
            self.responses[&request]
        );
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
        records.retain(|record| record.level() <= self.options.level);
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

    /// Returns the number of nodes.
    pub fn len(&self) -> usize {
        self.hosts.len()
    }

    /// Returns true if there are no nodes.
    pub fn is_empty(&self) -> bool {
        self.hosts.is_empty()
    }

    fn queue(&mut self, after: Duration, node: usize, what: HostEvent) {
        self.order += 1;
        self.queue.push(Queued {
            at: self.now + after,
            order: self.order,
            node,
            what,
        });
    }

    /// Starts a host's daemon from the state on its disk, and connects it to the running hosts.
    pub fn start(&mut self, index: usize) {
        let seed = self.random.random();
        let now = self.now();
        trace::at(self.now.0, index);
        tracing::info!("started");
        self.hosts[index].start(seed, self.options, now);
        let found = self.hosts[index].containers();
        let life = self.hosts[index].life;
        self.queue(
            Duration::ZERO,
            index,
            HostEvent::Event {
                life,
                event: Box::new(Event::ContainersFound(found)),
            },
        );
        self.wake_now(index);
        self.perform(index);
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

    fn connect(&mut self, a: usize, b: usize) {
        self.report_link_path(a, b);
        for (at, peer) in [(a, b), (b, a)] {
            let up = Event::PeerUp {
                node: self.hosts[peer].id,
                granted: self.shown(at, peer),
            };
            let life = self.hosts[at].life;
            let peer = (peer, self.hosts[peer].life);
            self.queue(
                Duration::from_millis(5),
                at,
                HostEvent::Connected {
                    life,
                    peer,
                    event: Box::new(up),
                },
            );
        }
    }

    /// Returns the results of all writes that were answered so far.
    pub fn responses(&self) -> &BTreeMap<RequestId, Result<Written, WriteError>> {
        &self.responses
    }

    /// Sends a write to a node. [`Sim::response`] returns its result.
    pub fn request(&mut self, index: usize, write: Write) -> RequestId {
        self.last_request += 1;
        let request = self.last_request;
        let life = self.hosts[index].life;
        let event = Box::new(Event::Request { request, write });
        self.queue(Duration::ZERO, index, HostEvent::Event { life, event });
        request
    }

    /// Returns the result of a write, or `None` while there is none.
    pub fn response(&self, request: RequestId) -> Option<&Result<Written, WriteError>> {
        self.responses.get(&request)
    }

    /// Lets simulated time pass.
    pub fn run_for(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.queue.peek().is_some_and(|queued| queued.at <= end) {
            self.step();
        }
        self.now = end;
    }

    /// Lets simulated time pass until `condition` holds. Returns false if it does not hold within `deadline`.
    pub fn run_until(
        &mut self,
        deadline: Duration,
        mut condition: impl FnMut(&Self) -> bool,
    ) -> bool {
        let end = self.now + deadline;
        while self.now < end {
            if condition(self) {
                return true;
            }
            self.run_for(Duration::from_millis(50));
        }
        condition(self)
    }

    fn step(&mut self) {
        let Some(Queued { at, node, what, .. }) = self.queue.pop() else {
            return;
        };
        self.now = self.now.max(at);
        if let HostEvent::ContainerExit { task, number, code } = what {
            if self.hosts[node].end(task, number, code) {
                let life = self.hosts[node].life;
                let report = DriverReport::Exited {
                    code,
                    error: String::new(),
                };
                let event = Box::new(Event::Driver { task, report });
                self.queue(Duration::ZERO, node, HostEvent::Event { life, event });
            }
            return;
        }
        if matches!(what, HostEvent::Disk { .. })
            && let Some(backlog) = self.disks.backlog(node)
        {
            return backlog.writes.push(what);
        }
        if self.hosts[node].paused {
            if !matches!(what, HostEvent::Wake) {
                self.hosts[node].held_back.push(what);
            }
            return;
        }
        let now = self.now();
        trace::at(self.now.0, node);
        let host = &mut self.hosts[node];
        match what {
            HostEvent::Wake if host.is_awaited(now.time) => host.wake(now),
            HostEvent::Event { life, event } if life == host.life => host.handle(*event, now),
            HostEvent::Connected {
                life,
                peer: (peer, peer_life),
                event,
            } if life == host.life => {
                host.peer_lives.insert(peer, peer_life);
                host.handle(*event, now);
            }
            HostEvent::Disk { life, token, batch }
                if life == host.life
                    && batch.space.is_refused_when_full(!batch.records.is_empty())
                    && self.full_disks.contains(&node) =>
            {
                host.handle(
                    Event::PersistFailed {
                        token,
                        error: "full".to_owned(),
                    },
                    now,
                );
            }
            HostEvent::Disk { life, token, batch } if life == host.life => {
                host.write_disk(*batch);
                host.handle(Event::Persisted { token }, now);
            }
            HostEvent::Renewed { life, source } if life == host.life => self.renew(node, source),
            HostEvent::Message {
                life,
                link,
                from,
                event,
            } if life == host.life
                && self
                    .links
                    .get(&(from.min(node), from.max(node)))
                    .copied()
                    .unwrap_or_default()
                    == link =>
            {
                host.handle(*event, now);
            }
            HostEvent::Wake
            | HostEvent::Connected { .. }
            | HostEvent::Message { .. }
            | HostEvent::Event { .. }
            | HostEvent::Disk { .. }
            | HostEvent::Renewed { .. }
            | HostEvent::ContainerExit { .. } => {
                return;
            }
        }
        self.perform(node);
        self.history
            .observe(&self.hosts, node, now, self.options.seed);
    }

    /// Performs the actions that a node's decisions returned.
    fn perform(&mut self, index: usize) {
        for notice in self.hosts[index].take_notices() {
            if let Notice::Health { node, health } = notice {
                self.history
                    .record_health(self.hosts[index].id, node, health, self.now);
            }
        }
        while let Some(action) = self.hosts[index].poll_action() {
            let life = self.hosts[index].life;
            match action {
                Action::Send { to, message, .. } if self.is_connected_to(index, to) => {
                    self.send(index, to, message)
                }
                Action::Broadcast { to, message } => to
                    .into_iter()
                    .for_each(|to| self.send(index, to, message.clone())),
                Action::Peers { known, far, .. } => {
                    self.keep_links(index, known.into_keys().collect(), &far)
                }
                Action::Persist { token, batch } => {
                    let longest = self.slow_disks.get(&index).copied().unwrap_or(5);
                    let after = Duration::from_millis(self.random.random_range(0..longest));
                    // A disk completes its writes in order.
                    let at = (self.now + after).max(self.hosts[index].disk_free_at);
                    self.hosts[index].disk_free_at = at;
                    self.queue(
                        at.since(self.now),
                        index,
                        HostEvent::Disk { life, token, batch },
                    );
                }
                Action::Reply { request, result } => {
                    self.responses.insert(request, result);
                }
                Action::Driver { task, call } => self.drive(index, task, call),
                Action::Send { .. }
                | Action::Adopt { .. }
                | Action::Routes { .. }
                | Action::HttpRoutes(_)
                | Action::Overlay(_)
                | Action::OpenNetworks(_)
                | Action::Reseal { .. }
                | Action::ResealCredentials { .. } => {}
                Action::Trust(trust) => {
                    self.disconnect_older_versions(index, trust.level);
                    self.trust(index, trust);
                }
                Action::Probe {
                    node,
                    request,
                    timeout,
                    ..
                } => self.probe(index, node, request, timeout),
                Action::MeasurePath { node, .. } => self.measure_path(index, node),
                Action::Volumes(plan) => self.hosts[index].storage.plan = Some((life, plan)),
                Action::VolumeLeases(leases) => self.set_volume_leases(index, leases),
                Action::RotateKeys => self.rotate(index),
                Action::BeginLineage => self.supersede_strays(index),
                Action::Removed => self.hosts[index].crash(true),
            }
        }
        self.watch_certificate(index);
        let now = self.now();
        if let Some(at) = self.hosts[index].next_wake(now) {
            let after = at.since(self.now);
            self.queue(after, index, HostEvent::Wake);
        }
    }
}
