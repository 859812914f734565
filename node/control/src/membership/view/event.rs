//! The inputs and outputs of the failure detector.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_protocol::NodeId;
use shoal_protocol::peer::message::Absence;

use super::health::Health;
use crate::membership::topology::Topology;

/// How a probe ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeOutcome {
    /// The node completed a handshake.
    Answered,
    /// Nothing listens at the node's address, or another node does.
    Refused,
    /// There was no valid response in time.
    Silent,
}

/// A measurement of the network path to a node, taken on a new connection for a link or a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PathSample {
    /// The minimum round-trip time that the kernel measured. Unlike that of a ping, it does not depend on how busy the
    /// daemons are.
    pub round_trip: Duration,
    /// True if this node dialled.
    pub is_outbound: bool,
    /// True if the link to the node goes through a relay.
    pub is_relayed: bool,
}

/// An input of [`View`](super::View).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// An authenticated frame of any kind arrived from a node.
    FrameReceived {
        /// Node that sent the frame.
        node: NodeId,
    },
    /// Bytes that are not a complete frame arrived from a node, on any stream of its link.
    DataReceived {
        /// Node that sent them.
        node: NodeId,
    },
    /// A node responded to a ping.
    Pong {
        /// Node that responded.
        node: NodeId,
    },
    /// A new connection has measured the path to a node.
    PathMeasured {
        /// Node at the other end.
        node: NodeId,
        /// The measurement.
        sample: PathSample,
    },
    /// The heartbeat period that a user has configured may have changed; zero if there is none.
    Heartbeat(Duration),
    /// A node has reported whether a service manager restarts its daemon after a crash.
    Supervision {
        /// The node.
        node: NodeId,
        /// True if one does.
        is_supervised: bool,
    },
    /// A connection to a node was opened.
    Connected {
        /// Node at the other end.
        node: NodeId,
    },
    /// The last connection to a node was closed.
    Disconnected {
        /// Node at the other end.
        node: NodeId,
    },
    /// A node responded, but speaks no protocol that this one knows.
    Incompatible {
        /// Node that responded.
        node: NodeId,
    },
    /// Another node suspects a node that it watches closely. This is only a hint to check that node immediately.
    Silent {
        /// Node that sent the hint.
        by: NodeId,
        /// Node that has fallen silent.
        node: NodeId,
    },
    /// The result of an [`Action::Probe`].
    ProbeResult {
        /// Node that was probed.
        node: NodeId,
        /// Request ID of the probe.
        request: u64,
        /// How the probe ended.
        outcome: ProbeOutcome,
    },
    /// The result of an [`Action::IndirectProbe`].
    IndirectProbeResult {
        /// Node that made the probe.
        by: NodeId,
        /// Node that was probed.
        node: NodeId,
        /// Request ID of the probe.
        request: u64,
        /// True if the node responded, on its link or on a fresh connection.
        alive: bool,
    },
    /// A node announced that it is going away.
    Departure {
        /// Node that is going away.
        node: NodeId,
        /// True if the node will be back.
        restarting: bool,
    },
    /// The members or their links changed. This node is among them.
    Members(Topology),
    /// The manager that this node follows reports which members are not alive.
    Reported(BTreeMap<NodeId, Absence>),
    /// The list of voters, the nodes whose majority grants leases, changed.
    Voters(BTreeSet<NodeId>),
    /// Something happened at this node that is not part of an idle cluster's routine.
    Activity,
    /// Time has passed; due at [`super::View::poll_timeout`]. Its lateness is this node's scheduling delay.
    Tick,
}

/// An action for the daemon to perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Ping a node on its open connection.
    Ping {
        /// Node to ping.
        node: NodeId,
    },
    /// Dial a node on a fresh connection and report whether it responds.
    Probe {
        /// Node to probe.
        node: NodeId,
        /// Request ID for the result.
        request: u64,
        /// Time after which the probe ends as [`ProbeOutcome::Silent`].
        timeout: Duration,
    },
    /// Dial a live node on a fresh connection. If that works, both ends get an [`Event::PathMeasured`].
    MeasurePath {
        /// Node to dial.
        node: NodeId,
    },
    /// Ask another node to probe a node.
    IndirectProbe {
        /// Node that should make the probe.
        via: NodeId,
        /// Node to probe.
        node: NodeId,
        /// Request ID for the result.
        request: u64,
    },
    /// Tell the managers that a node has fallen silent, as they may not watch it closely.
    ReportSilent {
        /// Node that has fallen silent.
        node: NodeId,
    },
    /// The health of a node changed.
    Health {
        /// Node whose health changed.
        node: NodeId,
        /// New health of the node.
        health: Health,
    },
}
