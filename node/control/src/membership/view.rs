//! The failure detector and its membership view. Silence or a broken connection makes a node suspect, and probes have
//! to confirm the suspicion before the node counts as failed, as in SWIM.
//!
//! A node whose address refuses connections fails immediately. So does a silent one on a steady LAN. On any other path,
//! the silence has to outlast a grace period. A crashed daemon that has a service manager first counts as restarting.
//!
//! A node that is itself slow does not trust its own observations. It measures how late its ticks are, does not count
//! the time in which it could not listen as silence of others, and declares no failures for a while (after Lifeguard:
//! Dadgar, Phillips, Currey, "Lifeguard: Local Health Awareness for More Accurate Failure Detection", arXiv
//! 1707.00788). If most members fall silent together, this node's own network is probably at fault, so it waits longer
//! before it declares them failed. A node that does not reach a majority of the voters declares no failures at all.
//!
//! The caller has to report every authenticated frame, and to make probes on fresh connections. The view only reports
//! health; acting on it is up to the caller.

mod event;
mod health;
mod path;
mod probes;
mod queries;
mod reported_health;
mod suspicion;
mod ticks;
mod timeouts;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use shoal_protocol::peer::message::Absence;
use shoal_protocol::{NodeId, Time};
use tracing::debug;

pub use event::{Action, Event, PathSample, ProbeOutcome};
pub use health::Health;
pub use suspicion::PROBE_TIMEOUT;
pub use ticks::TICK_EVERY;

use crate::limits::token_bucket::TokenBucket;
use crate::membership::topology::Topology;
use path::Path;
use suspicion::Suspicion;
use ticks::Ticks;

/// Ping interval on a connection where one end watches the other closely.
pub const PING_EVERY: Duration = Duration::from_millis(500);

/// Silence after which a closely watched peer becomes suspect. Its response is then 600 ms late, which allows for two
/// TCP retransmissions.
const SILENCE_MAX: Duration = Duration::from_millis(1100);

/// Factor for the ping interval and the timeout of peers that are not watched closely.
const UNWATCHED_SLOWDOWN: u32 = 10;

/// How long a node is watched closely after one of its watchers reported it as silent. It is pinged often meanwhile,
/// so a lying watcher causes at most one round of probes in this time.
const HINT_DURATION: Duration = Duration::from_secs(30);

/// Longest time between two pings to a peer that is not watched closely. Pings carry the digest for anti-entropy.
const PING_INTERVAL_MAX: Duration = Duration::from_secs(3);

/// Longest ping interval of the passive end of a connection. Both ends ping, so that both know the round-trip time.
const PASSIVE_PING_INTERVAL: Duration = Duration::from_secs(30);

/// Time within which a listed node has to make first contact before it becomes suspect.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a node that announced its restart may be away.
pub const RESTART_MAX: Duration = Duration::from_secs(30);

/// How long a supervised daemon may be away after a crash. Its containers keep running meanwhile.
const CRASH_RESTART_MAX: Duration = Duration::from_secs(5);
/// Time after a departure message in which frames that were already in flight may still arrive; they do not count as a
/// sign of life.
const DEPARTURE_GRACE: Duration = Duration::from_secs(1);

/// Minimum time from suspicion to failure, so that a daemon keeps its tasks if its supervisor restarts it immediately.
const SUSPICION_MIN: Duration = Duration::from_millis(250);

/// Minimum time from suspicion to failure if most members fell silent together.
const MASS_SUSPICION_MIN: Duration = Duration::from_millis(2500);

/// Members that fall silent within this window count as having fallen silent together.
const MASS_SUSPICION_WINDOW: Duration = Duration::from_secs(3);

/// Time without a new or refuted suspicion after which an overloaded node declares failures again. Its links are stable
/// then, so it is busy rather than starved, and it may stay busy forever.
const STEADY_MIN: Duration = Duration::from_secs(10);

/// Rate limit for rounds of probes: the burst, and the refill interval. Each round costs three connections, and an
/// overloaded node suspects many others at once. In large clusters the burst is a quarter of the nodes.
const ROUND_RATE_LIMIT: (u32, Duration) = (64, Duration::from_secs(1));

/// Rate limit for measurements of paths, each of which costs a connection: the burst, and the refill interval.
const MEASUREMENT_RATE_LIMIT: (u32, Duration) = (16, Duration::from_secs(1));

/// Delay after a round of probes in which other nodes reached the suspect.
const ROUND_PAUSE: Duration = Duration::from_secs(1);

/// Delay after a round of probes while this node may declare no failures. As soon as it may, the next round begins.
const IDLE_PAUSE: Duration = Duration::from_secs(30);

/// The state of one other node.
#[derive(Debug, Clone)]
struct Peer {
    health: Health,
    /// Time of the node's last sign of life; initially the time at which it was listed.
    last_seen: Time,
    /// Time of the last ping on the current connection.
    last_ping: Option<Time>,
    /// Time of the first ping since the last pong.
    unanswered_ping: Option<Time>,
    /// Time at which the node announced its departure; cleared when its connection ends.
    departed_at: Option<Time>,
    suspicion: Option<Suspicion>,
    /// Time until which the node is watched closely because of an [`Event::Silent`].
    hinted_until: Time,
    /// True from [`Event::Incompatible`] until the next connection. Meanwhile, a sign of life does not mean that the
    /// node can work with this one.
    is_incompatible: bool,
}

impl Peer {
    fn new(now: Time) -> Self {
        Self {
            health: Health::Unknown,
            last_seen: now,
            last_ping: None,
            unanswered_ping: None,
            departed_at: None,
            suspicion: None,
            hinted_until: Time(0),
            is_incompatible: false,
        }
    }
}

/// The health of all listed nodes, as seen by this node.
#[derive(Debug)]
pub struct View {
    me: NodeId,
    /// The members to which this node keeps links, and those of them that are suspect.
    peers: BTreeMap<NodeId, Peer>,
    suspects: BTreeSet<NodeId>,
    /// Nodes with an open connection, including those not listed yet.
    connected: BTreeSet<NodeId>,
    /// The paths to members and to connected nodes.
    paths: BTreeMap<NodeId, Path>,
    measurements: TokenBucket,
    /// The heartbeat period that a user has configured; zero if there is none.
    heartbeat: Duration,
    /// The nodes whose daemons are restarted after a crash.
    supervised: BTreeSet<NodeId>,
    voters: BTreeSet<NodeId>,
    topology: Topology,
    is_spoke: bool,
    /// The members that are not alive according to a manager. Only spokes use this.
    reported: BTreeMap<NodeId, Absence>,
    ticks: Ticks,
    /// Time at which a suspicion was last raised or refuted.
    last_flap: Time,
    rounds: TokenBucket,
    /// Times at which members recently became suspect.
    recent_suspects: BTreeMap<NodeId, Time>,
    requests: u64,
    /// Number of suspects that turned out to be alive, since the last [`View::take_refuted`].
    refuted: u64,
    actions: VecDeque<Action>,
}

impl View {
    /// Returns a view that knows no other node yet.
    pub fn new(me: NodeId, now: Time) -> Self {
        Self {
            me,
            peers: BTreeMap::new(),
            suspects: BTreeSet::new(),
            connected: BTreeSet::new(),
            paths: BTreeMap::new(),
            measurements: TokenBucket::new(MEASUREMENT_RATE_LIMIT.0, MEASUREMENT_RATE_LIMIT.1),
            heartbeat: Duration::ZERO,
            supervised: BTreeSet::new(),
            voters: BTreeSet::new(),
            topology: Topology::default(),
            is_spoke: false,
            reported: BTreeMap::new(),
            ticks: Ticks::new(now),
            last_flap: now,
            rounds: TokenBucket::new(ROUND_RATE_LIMIT.0, ROUND_RATE_LIMIT.1),
            recent_suspects: BTreeMap::new(),
            requests: 0,
            refuted: 0,
            actions: VecDeque::new(),
        }
    }

    /// Processes an event.
    pub fn handle_event(&mut self, event: Event, now: Time) {
        match event {
            Event::FrameReceived { node } => self.mark_alive(node, now),
            Event::DataReceived { node } => self.on_data(node, now),
            Event::Pong { node } => self.on_pong(node, now),
            Event::PathMeasured { node, sample } => {
                self.paths.entry(node).or_default().record_sample(sample)
            }
            Event::Heartbeat(period) => self.heartbeat = period,
            Event::Supervision {
                node,
                is_supervised,
            } => {
                if is_supervised {
                    self.supervised.insert(node);
                } else {
                    self.supervised.remove(&node);
                }
            }
            Event::Connected { node } => self.on_connected(node, now),
            Event::Disconnected { node } => self.on_disconnected(node, now),
            Event::Incompatible { node } => self.on_incompatible(node, now),
            Event::Silent { by, node } => self.on_silent(by, node, now),
            Event::ProbeResult {
                node,
                request,
                outcome,
            } => self.on_probe_result(node, request, outcome, now),
            Event::IndirectProbeResult {
                by,
                node,
                request,
                alive,
            } => self.on_indirect_probe_result(by, node, request, alive, now),
            Event::Departure { node, restarting } => self.on_departure(node, restarting, now),
            Event::Members(topology) => self.on_members(topology, now),
            Event::Reported(absent) => self.on_reported(absent, now),
            Event::Voters(voters) => self.voters = voters,
            Event::Activity => self.ticks.record_activity(now),
            Event::Tick => self.on_tick(now),
        }

        // Ticks stay frequent while any node is suspect, so that its verdict is not delayed.
        if !self.suspects.is_empty() {
            self.ticks.record_activity(now);
        }
    }

    /// Returns the next action, if there is one.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Returns when the next [`Event::Tick`] is due.
    pub fn poll_timeout(&self) -> Option<Time> {
        let suspicions = self
            .suspects
            .iter()
            .filter_map(|node| self.peers.get(node)?.suspicion.as_ref());
        suspicions
            .map(|suspicion| suspicion.next_step(SUSPICION_MIN))
            // The last tick has already handled earlier steps. Returning their time would cause a busy loop.
            .filter(|&at| at > self.ticks.last())
            .chain([self.ticks.due()])
            .min()
    }

    /// Records a sign of life, which ends any suspicion of the node. It is ignored right after a departure message, as
    /// it may come from a frame that was already in flight.
    fn mark_alive(&mut self, node: NodeId, now: Time) {
        let Some(peer) = self.peers.get_mut(&node) else {
            return;
        };
        if let Some(departed_at) = peer.departed_at
            && now.since(departed_at) < DEPARTURE_GRACE
        {
            return;
        }

        if peer.health == Health::Suspect {
            self.last_flap = now;

            // Silence on an open link counts against the path, unless this node was too busy to listen.
            let silence = now.since(peer.last_seen);
            let has_stalled = self.connected.contains(&node) && silence > SILENCE_MAX;
            if has_stalled && self.ticks.are_on_time(now) {
                debug!(%node, ?silence, "link recovered from a stall");
                self.paths.entry(node).or_default().record_stall(now);
            }
        }

        peer.last_seen = now;
        peer.departed_at = None;
        peer.suspicion = None;

        let health = if peer.is_incompatible {
            Health::Incompatible
        } else {
            Health::Alive
        };
        self.recent_suspects.remove(&node);
        self.set_health(node, health);
    }

    fn on_data(&mut self, node: NodeId, now: Time) {
        // A daemon that has announced its departure still finishes its clients' transfers.
        if self
            .peers
            .get(&node)
            .is_some_and(|peer| peer.departed_at.is_none())
        {
            self.mark_alive(node, now);
        }
    }

    fn on_incompatible(&mut self, node: NodeId, now: Time) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.is_incompatible = true;
            self.mark_alive(node, now);
        }
    }

    fn on_connected(&mut self, node: NodeId, now: Time) {
        self.connected.insert(node);
        let Some(peer) = self.peers.get_mut(&node) else {
            return;
        };

        peer.departed_at = None;
        peer.last_ping = None;
        peer.unanswered_ping = None;
        peer.last_seen = now; // the time without a link does not count as a stall
        peer.is_incompatible = false;
        self.mark_alive(node, now);
    }

    fn on_disconnected(&mut self, node: NodeId, now: Time) {
        self.connected.remove(&node);
        let Some(peer) = self.peers.get_mut(&node) else {
            return;
        };
        peer.departed_at = None;

        let waits_out_grace = peer
            .suspicion
            .as_ref()
            .is_some_and(|suspicion| suspicion.waits_out_grace);
        match peer.health {
            Health::Alive => {
                self.suspect(node, "its link was closed", now);
                if let Some(suspicion) = self.suspicion_mut(node) {
                    suspicion.has_hung_up = true;
                }
            }
            // Its address may refuse connections by now, which would end the grace period early.
            Health::Suspect if waits_out_grace => self.start_probe_round(node, now),
            Health::Unknown
            | Health::Suspect
            | Health::Failed
            | Health::Restarting { .. }
            | Health::Left
            | Health::Incompatible => {}
        }
    }

    fn on_departure(&mut self, node: NodeId, restarting: bool, now: Time) {
        let Some(peer) = self.peers.get_mut(&node) else {
            return;
        };

        peer.departed_at = Some(now);
        peer.suspicion = None;
        self.recent_suspects.remove(&node);

        let health = if restarting {
            Health::Restarting {
                until: now + RESTART_MAX,
            }
        } else {
            Health::Left
        };
        self.set_health(node, health);
    }

    fn on_probe_result(&mut self, node: NodeId, request: u64, outcome: ProbeOutcome, now: Time) {
        // A response counts even if it is late. A failure counts only in its own round.
        if outcome == ProbeOutcome::Answered {
            self.mark_alive(node, now);
            return;
        }

        if let Some(suspicion) = self.suspicion_mut(node)
            && suspicion.request == request
        {
            suspicion.record_direct_failure();
            suspicion.is_refused = outcome == ProbeOutcome::Refused;
            self.evaluate_suspect(node, now);
        }
    }

    fn on_indirect_probe_result(
        &mut self,
        by: NodeId,
        node: NodeId,
        request: u64,
        alive: bool,
        now: Time,
    ) {
        if let Some(suspicion) = self.suspicion_mut(node)
            && suspicion.request == request
        {
            suspicion.record_indirect(by, alive, now);
            self.evaluate_suspect(node, now);
        }
    }

    fn on_tick(&mut self, now: Time) {
        let delay = self.ticks.tick(now);
        if !delay.is_zero() {
            self.discount_own_delay(delay, now);
        }

        let nodes: Vec<NodeId> = self.peers.keys().copied().collect();
        for node in nodes {
            let slowdown = if self.is_watched(node, now) {
                1
            } else {
                UNWATCHED_SLOWDOWN
            };
            self.tick_peer(node, slowdown, now);
            self.ping_if_due(node, slowdown, now);
            self.measure_if_due(node, now);
        }
    }

    /// Extends all timeouts by the time in which this node was not listening. The silence of others meant nothing then,
    /// and probes in flight could not complete.
    fn discount_own_delay(&mut self, delay: Duration, now: Time) {
        for peer in self.peers.values_mut() {
            peer.last_seen = (peer.last_seen + delay).min(now);
            if let Some(suspicion) = &mut peer.suspicion {
                suspicion.deadline = suspicion.deadline + delay;
            }
        }
    }

    /// Suspects a peer that has been silent for too long, or continues an existing suspicion.
    fn tick_peer(&mut self, node: NodeId, slowdown: u32, now: Time) {
        let Some(peer) = self.peers.get(&node) else {
            return;
        };
        let silence = now.since(peer.last_seen);
        let is_watched = slowdown == 1;

        match peer.health {
            Health::Alive if silence > SILENCE_MAX * slowdown => {
                self.suspect(node, "it is silent", now)
            }
            // A pong is late. Tick quickly from now on, so that the timeout is noticed promptly.
            Health::Alive if is_watched && silence > PING_EVERY + TICK_EVERY => {
                self.ticks.record_activity(now)
            }
            Health::Unknown if silence > FIRST_CONTACT_TIMEOUT => {
                self.suspect(node, "it never made contact", now)
            }
            Health::Restarting { until } if until <= now => {
                self.suspect(node, "its restart takes too long", now)
            }
            // Such a node cannot announce the restart for its upgrade, so it gets as much time as one that did.
            Health::Incompatible if silence > RESTART_MAX => {
                self.suspect(node, "it is incompatible and silent", now)
            }
            Health::Suspect => self.evaluate_suspect(node, now),
            Health::Alive
            | Health::Unknown
            | Health::Restarting { .. }
            | Health::Failed
            | Health::Left
            | Health::Incompatible => {}
        }
    }

    /// Pings a peer if it is due. A ping and its pong refresh both ends, so only one end is active: the one that
    /// watches the other more closely, else the one with the lower ID. The passive end takes over if those pings stop.
    fn ping_if_due(&mut self, node: NodeId, slowdown: u32, now: Time) {
        if !self.connected.contains(&node) {
            return;
        }
        let Some(peer) = self.peers.get_mut(&node) else {
            return;
        };

        let watches_more_closely = slowdown == 1 && !self.topology.watches(node, self.me);
        let is_active = self.me < node || watches_more_closely;
        let have_pings_stopped = now.since(peer.last_seen) >= PING_EVERY * slowdown * 3 / 2;
        let interval = if is_active || have_pings_stopped {
            (PING_EVERY * slowdown).min(PING_INTERVAL_MAX)
        } else {
            PASSIVE_PING_INTERVAL
        };

        // A ping is due if the next tick would be too late for it.
        let is_due = match peer.last_ping {
            Some(at) => now.since(at) + self.ticks.period(now) > interval + TICK_EVERY / 2,
            None => true,
        };
        if is_due {
            peer.last_ping = Some(now);
            peer.unanswered_ping.get_or_insert(now);
            self.actions.push_back(Action::Ping { node });
        }
    }

    fn suspicion_mut(&mut self, node: NodeId) -> Option<&mut Suspicion> {
        self.peers.get_mut(&node)?.suspicion.as_mut()
    }

    fn set_health(&mut self, node: NodeId, health: Health) {
        let Some(peer) = self.peers.get_mut(&node) else {
            return;
        };
        if peer.health == health {
            return;
        }

        if peer.health == Health::Suspect && health == Health::Alive {
            self.refuted += 1;
        }

        peer.health = health;
        if health == Health::Suspect {
            self.suspects.insert(node);
        } else {
            self.suspects.remove(&node);
            peer.suspicion = None;
        }
        self.actions.push_back(Action::Health { node, health });
    }
}
