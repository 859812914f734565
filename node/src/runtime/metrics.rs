//! Prometheus metrics and log messages about `Control` and the links. The counters outlive a membership.

pub(super) mod links;
pub(super) mod node_health;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use shoal_containers::driver::metrics::DriverMetrics;
use shoal_control::core::{Control, Counts, Notice};
use shoal_network::overlay::OverlayMetrics;
use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::peer::message::PeerMessage;
use shoal_protocol::{NodeId, Time};

use crate::disk::Disk;
use crate::ingress::metrics::IngressMetrics;
use links::LinkMetrics;
use node_health::HealthMetrics;

/// The metrics of all shells since the daemon started.
pub(super) struct ShellMetrics {
    pub(super) ingress: Arc<IngressMetrics>,
    pub(super) health: HealthMetrics,
    pub(super) links: LinkMetrics,
    pub(super) driver: DriverMetrics,
    pub(super) overlay: OverlayMetrics,
    pub(super) member: MemberMetrics,
}

impl ShellMetrics {
    /// Creates the metrics and registers them.
    pub(super) fn register(registry: &mut Registry, disk: &Disk, incarnation: u64) -> Self {
        let ingress = Arc::new(IngressMetrics::default());
        registry.register_collector(Box::new(ingress.clone()));
        registry.register_collector(Box::new(ingress.http.clone()));
        disk.metrics().register(registry);

        Self {
            ingress,
            health: HealthMetrics::register(registry),
            links: LinkMetrics::register(registry),
            driver: DriverMetrics::register(registry),
            overlay: OverlayMetrics::register(registry),
            member: MemberMetrics::register(registry, incarnation),
        }
    }

    /// Returns the recorder for the events of a membership.
    pub(super) fn telemetry(&self) -> Telemetry {
        Telemetry::new(self.member.clone(), self.health.clone())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OutcomeLabels {
    outcome: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReasonLabels {
    reason: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct DirectionLabels {
    direction: &'static str,
}

const ANSWERED: OutcomeLabels = OutcomeLabels {
    outcome: "answered",
};
const SILENT: OutcomeLabels = OutcomeLabels { outcome: "silent" };
const EQUAL: OutcomeLabels = OutcomeLabels { outcome: "equal" };
const DIFFERENT: OutcomeLabels = OutcomeLabels {
    outcome: "different",
};
const EXPIRED: ReasonLabels = ReasonLabels { reason: "expired" };
const GIVEN_BACK: ReasonLabels = ReasonLabels {
    reason: "given_back",
};
const SENT: DirectionLabels = DirectionLabels { direction: "sent" };
const RECEIVED: DirectionLabels = DirectionLabels {
    direction: "received",
};

/// The counters of a member. Clones share them.
#[derive(Debug, Clone)]
pub(super) struct MemberMetrics {
    incarnation: Gauge<u64, AtomicU64>,
    links: Gauge<u64, AtomicU64>,
    refuted: Counter,
    unknown: Counter,
    pings: Counter,
    pings_unanswered: Counter,
    round_trip: Histogram,
    probes: Family<OutcomeLabels, Counter>,
    records: Gauge<u64, AtomicU64>,
    digests: Family<OutcomeLabels, Counter>,
    disagreement: Gauge<f64, AtomicU64>,
    repairs: Counter,
    repair_records: Family<DirectionLabels, Counter>,
    repair_records_new: Counter,
    leases_acquired: Counter,
    leases_lost: Family<ReasonLabels, Counter>,
    renewals: Counter,
    renewals_missed: Counter,
    decisions: Histogram,
    reconciles: Histogram,
    services_planned: Counter,
    plan_writes: Counter,
}

impl Default for MemberMetrics {
    fn default() -> Self {
        Self {
            incarnation: Gauge::default(),
            links: Gauge::default(),
            refuted: Counter::default(),
            unknown: Counter::default(),
            pings: Counter::default(),
            pings_unanswered: Counter::default(),
            // From 0.25 ms to 1 s.
            round_trip: Histogram::new(exponential_buckets(0.000_25, 2.0, 13)),
            probes: Family::default(),
            records: Gauge::default(),
            digests: Family::default(),
            disagreement: Gauge::default(),
            repairs: Counter::default(),
            repair_records: Family::default(),
            repair_records_new: Counter::default(),
            leases_acquired: Counter::default(),
            leases_lost: Family::default(),
            renewals: Counter::default(),
            renewals_missed: Counter::default(),
            // From 10 us to 2.6 s.
            decisions: Histogram::new(exponential_buckets(0.000_01, 4.0, 10)),
            reconciles: Histogram::new(exponential_buckets(0.000_01, 4.0, 10)),
            services_planned: Counter::default(),
            plan_writes: Counter::default(),
        }
    }
}

impl MemberMetrics {
    /// Creates the counters and registers them. Series with few labels are created upfront, so that a monitor also sees
    /// their first increase.
    pub(super) fn register(registry: &mut Registry, incarnation: u64) -> Self {
        let metrics = Self::default();
        metrics.incarnation.set(incarnation);

        for outcome in [ANSWERED, SILENT] {
            metrics.probes.get_or_create(&outcome).inc_by(0);
        }
        for outcome in [EQUAL, DIFFERENT] {
            metrics.digests.get_or_create(&outcome).inc_by(0);
        }
        for reason in [EXPIRED, GIVEN_BACK] {
            metrics.leases_lost.get_or_create(&reason).inc_by(0);
        }
        for direction in [SENT, RECEIVED] {
            metrics.repair_records.get_or_create(&direction).inc_by(0);
        }

        metrics.register_membership(registry);
        metrics.register_state(registry);
        metrics.register_work(registry);
        metrics
    }

    fn register_membership(&self, registry: &mut Registry) {
        let help = "Number of the last daemon start on the data directory of this node, which is higher for each start";
        registry.register("shoal_incarnation", help, self.incarnation.clone());
        registry.register(
            "shoal_links",
            "Nodes to which this node is connected",
            self.links.clone(),
        );

        let help = "Suspicions of other nodes that proved wrong";
        registry.register("shoal_suspicions_refuted", help, self.refuted.clone());
        let help = "Messages of kinds that only a later version knows";
        registry.register("shoal_unknown_messages", help, self.unknown.clone());

        registry.register(
            "shoal_pings",
            "Pings sent on open connections",
            self.pings.clone(),
        );
        let help = "Pings without a response before the next ping or the end of the connection";
        registry.register(
            "shoal_pings_unanswered",
            help,
            self.pings_unanswered.clone(),
        );
        registry.register(
            "shoal_ping_seconds",
            "Round-trip time of pings",
            self.round_trip.clone(),
        );

        let help = "Probes of suspected nodes over new connections, by outcome";
        registry.register("shoal_probes", help, self.probes.clone());
    }

    fn register_state(&self, registry: &mut Registry) {
        let help = "Records in the replicated state of this node";
        registry.register("shoal_state_records", help, self.records.clone());

        let help = "Comparisons of replicated state digests with other nodes, by outcome";
        registry.register("shoal_digests_compared", help, self.digests.clone());
        let help = "Longest time for which the replicated state of a connected node has differed from that of this \
                    node";
        registry.register(
            "shoal_state_disagreement_seconds",
            help,
            self.disagreement.clone(),
        );

        registry.register(
            "shoal_repairs",
            "Anti-entropy repairs started by this node",
            self.repairs.clone(),
        );
        let help = "Records sent and received in anti-entropy repairs, by direction";
        registry.register("shoal_repair_records", help, self.repair_records.clone());
        let help = "Records received in anti-entropy repairs that were new to this node";
        registry.register(
            "shoal_repair_records_new",
            help,
            self.repair_records_new.clone(),
        );
    }

    fn register_work(&self, registry: &mut Registry) {
        registry.register(
            "shoal_leases_acquired",
            "Leases acquired by this node",
            self.leases_acquired.clone(),
        );
        let help = "Leases lost by this node, by reason";
        registry.register("shoal_leases_lost", help, self.leases_lost.clone());

        registry.register(
            "shoal_lease_renewals",
            "Lease renewals requested by this node",
            self.renewals.clone(),
        );
        let help = "Lease renewals not granted by a majority of the voters before the next was due";
        registry.register(
            "shoal_lease_renewals_missed",
            help,
            self.renewals_missed.clone(),
        );

        registry.register(
            "shoal_decision_seconds",
            "Time to process one event",
            self.decisions.clone(),
        );
        let help = "Time to process one event that led to reconciling services";
        registry.register("shoal_reconcile_seconds", help, self.reconciles.clone());
        registry.register(
            "shoal_reconcile_services",
            "Services reconciled",
            self.services_planned.clone(),
        );
        let help = "Slots and update states written while reconciling services";
        registry.register("shoal_reconcile_writes", help, self.plan_writes.clone());
    }

    fn add(&self, counts: &Counts) {
        self.refuted.inc_by(counts.suspicions_refuted);
        self.digests
            .get_or_create(&EQUAL)
            .inc_by(counts.digests_equal);
        self.digests
            .get_or_create(&DIFFERENT)
            .inc_by(counts.digests_different);

        self.repairs.inc_by(counts.repairs_begun);
        self.repair_records
            .get_or_create(&SENT)
            .inc_by(counts.repair_records_sent);
        self.repair_records
            .get_or_create(&RECEIVED)
            .inc_by(counts.repair_records_received);
        self.repair_records_new.inc_by(counts.repair_records_new);

        self.renewals.inc_by(counts.renewals.asked);
        self.renewals_missed.inc_by(counts.renewals.missed);
        self.services_planned.inc_by(counts.services_planned);
        self.plan_writes.inc_by(counts.plan_writes);
    }
}

/// Records the events of a membership as metrics and log messages.
#[derive(Debug)]
pub(super) struct Telemetry {
    health: HealthMetrics,
    metrics: MemberMetrics,
    /// Time of the last unanswered ping, for each connected node.
    pings: BTreeMap<NodeId, Instant>,
}

impl Telemetry {
    pub(super) fn new(metrics: MemberMetrics, health: HealthMetrics) -> Self {
        Self {
            health,
            metrics,
            pings: BTreeMap::new(),
        }
    }

    /// Records the counts and the processing time of one event.
    pub(super) fn record_event(&self, counts: Counts, took: Duration) {
        self.metrics.decisions.observe(took.as_secs_f64());
        if counts.services_planned > 0 {
            self.metrics.reconciles.observe(took.as_secs_f64());
        }
        if counts != Counts::default() {
            self.metrics.add(&counts);
        }
    }

    /// Records the current numbers of connections and records.
    pub(super) fn update_gauges(&self, control: &Control, now: Time) {
        self.metrics
            .links
            .set(control.nodes().connected().len() as u64);
        self.metrics.records.set(control.store().len() as u64);
        self.metrics
            .disagreement
            .set(control.diverged_for(now).as_secs_f64());
    }

    /// Records a message that is about to be sent.
    pub(super) fn record_sent(&mut self, to: NodeId, message: &PeerMessage) {
        if matches!(message, PeerMessage::Ping { .. }) {
            self.metrics.pings.inc();
            if self.pings.insert(to, Instant::now()).is_some() {
                self.metrics.pings_unanswered.inc();
            }
        }
    }

    /// Records a received message. If it is the response to a ping, returns the round-trip time.
    pub(super) fn record_received(
        &mut self,
        from: NodeId,
        message: &PeerMessage,
    ) -> Option<Duration> {
        if !matches!(message, PeerMessage::Pong { .. }) {
            return None;
        }
        let round_trip = self.pings.remove(&from)?.elapsed();
        self.metrics.round_trip.observe(round_trip.as_secs_f64());
        Some(round_trip)
    }

    /// Records a message of a kind that this version does not know.
    pub(super) fn record_unknown(&self, from: NodeId, number: u32) {
        self.metrics.unknown.inc();
        tracing::debug!(node = %from, number, "skipped a message of a kind that this version does not know");
    }

    /// Records that a connection ended.
    pub(super) fn record_disconnect(&mut self, node: NodeId) {
        if self.pings.remove(&node).is_some() {
            self.metrics.pings_unanswered.inc();
        }
    }

    /// Returns a function that records the result of a probe.
    pub(super) fn probe_recorder(&self) -> impl Fn(NodeId, bool) + Send + 'static {
        let probes = self.metrics.probes.clone();
        move |node, is_alive| {
            probes
                .get_or_create(if is_alive { &ANSWERED } else { &SILENT })
                .inc();
            tracing::debug!(%node, is_alive, "node probed");
        }
    }

    /// Logs and counts a notice.
    pub(super) fn record_notice(&self, notice: Notice) {
        match notice {
            Notice::Health { node, health } => self.health.record(node, health),
            Notice::LeaseAcquired { lease, epoch } => self.lease_acquired(lease, epoch),
            Notice::LeaseLost {
                lease,
                epoch,
                expired,
            } => self.lease_lost(lease, epoch, expired),
            Notice::Planned {
                service,
                epoch,
                writes,
            } => {
                tracing::debug!(%service, epoch, writes, "service plan written");
            }
            Notice::Warning(trouble) => {
                tracing::error!(trouble, "this node has a problem; run 'shoal status'")
            }
        }
    }

    fn lease_acquired(&self, lease: LeaseId, epoch: u64) {
        self.metrics.leases_acquired.inc();
        tracing::debug!(%lease, epoch, "lease acquired");
    }

    fn lease_lost(&self, lease: LeaseId, epoch: u64, expired: bool) {
        self.metrics
            .leases_lost
            .get_or_create(if expired { &EXPIRED } else { &GIVEN_BACK })
            .inc();

        if expired {
            tracing::warn!(%lease, epoch, "lease lost: no majority of the voters renewed it in time");
        } else {
            tracing::debug!(%lease, epoch, "lease released");
        }
    }
}

impl Drop for Telemetry {
    /// Resets the gauges, as there are no connections or records outside a cluster.
    fn drop(&mut self) {
        self.metrics.links.set(0);
        self.metrics.records.set(0);
        self.metrics.disagreement.set(0.0);
    }
}

#[cfg(test)]
mod tests;
