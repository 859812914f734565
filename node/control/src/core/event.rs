//! The events that a node's state machine consumes, and the actions that it produces.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use shoal_protocol::credentials::token::{Role, RoleGrant};
use shoal_protocol::peer::catalog::HistoryReport;
use shoal_protocol::peer::lease::LeaseMessage;
use shoal_protocol::peer::message::PeerMessage;
use shoal_protocol::record::Record;
use shoal_protocol::spec::PublishedPort;
use shoal_protocol::value::{NodeStatus, Unfitness};
use shoal_protocol::write::{Write, WriteError, Written};
use shoal_protocol::{Key, Level, NodeId, ObjectId, ServiceId, TaskId};

use crate::lease;
use crate::membership::view::{PathSample, ProbeOutcome};
use crate::network::http::table::HttpTable;
use crate::network::overlay::Attachment;
use crate::network::overlay::standalone::Standalone;
use crate::network::routes::{HostPort, RouteTable};
use crate::state::stale_state::lineage_switch::LostChanges;
use crate::task::{DriverCall, DriverReport, FoundContainer};

/// Identifies a write request until its response. The caller chooses it.
pub type RequestId = u64;

/// An input of the state machine.
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// Time has passed. Due at [`super::Control::poll_timeout`] at the latest.
    Tick,
    /// A node is connected and has proved that it is a member.
    PeerUp {
        /// The node that connected.
        node: NodeId,
        /// The role and key generation in its certificate.
        granted: RoleGrant,
    },
    /// The connection to a node has closed.
    PeerDown {
        /// The node that disconnected.
        node: NodeId,
    },
    /// A message arrived from another node.
    Message {
        /// The node that sent it.
        from: NodeId,
        /// The message itself.
        message: PeerMessage,
    },
    /// A batch is on disk.
    Persisted {
        /// The token of the [`Action::Persist`].
        token: u64,
    },
    /// Writing a batch to disk failed. Everything that waited for it fails.
    PersistFailed {
        /// The token of the [`Action::Persist`].
        token: u64,
        /// The error for users, with the path and what to do.
        error: String,
    },
    /// This node's disk began to refuse records, for the given reason, or accepts them again (`None`).
    Storage(Option<String>),
    /// A user requests a write.
    Request {
        /// The ID to echo in [`Action::Reply`].
        request: RequestId,
        /// The write that the user requests.
        write: Write,
    },
    /// A driver reports about a task.
    Driver {
        /// The task that it reports about.
        task: TaskId,
        /// The driver's report.
        report: DriverReport,
    },
    /// The containers that the driver found when the daemon started.
    ContainersFound(Vec<FoundContainer>),
    /// The standalone containers that the engine has in the cluster's networks. When the daemon starts, this comes
    /// before [`Event::ContainersFound`].
    Standalone(BTreeMap<TaskId, Standalone>),
    /// A standalone container is about to join these networks and needs an address in each. An empty set cancels the
    /// reservation. [`super::Control::reserved`] returns the addresses.
    Reserve {
        /// Identifies the reservation, as the container has no ID yet.
        id: TaskId,
        /// The networks that the container is about to join.
        networks: BTreeSet<ObjectId>,
    },
    /// A member responds, but shares no protocol version with this node. Repeated for as long as that is the case.
    Incompatible {
        /// The other node.
        node: NodeId,
    },
    /// The result of a probe that [`Action::Probe`] asked for.
    Probed {
        /// The node that was probed.
        node: NodeId,
        /// The request ID of the [`Action::Probe`].
        request: u64,
        /// How the probe ended.
        outcome: ProbeOutcome,
    },
    /// Bytes that do not form a complete message arrived from a connected node, on any stream.
    DataReceived {
        /// The node that sent them.
        from: NodeId,
    },
    /// A new connection has measured the network path to a node.
    PathMeasured {
        /// The node at the other end.
        node: NodeId,
        /// The measurement.
        sample: PathSample,
    },
    /// The gossip layer learned the address of a node.
    Address {
        /// The node that has the address.
        node: NodeId,
        /// The address at which it listens.
        address: SocketAddr,
    },
    /// The status that this node reports of itself has changed.
    Status(Box<NodeStatus>),
    /// The CDI devices of this node have changed.
    Devices(BTreeSet<String>),
    /// A check of this node's disks and container runtime has finished or timed out; `None` if it passed. One is due
    /// every [`crate::membership::fitness::CHECK_INTERVAL`].
    Checked(Option<Unfitness>),
    /// The machine is shutting down, so its containers are about to exit.
    ShuttingDown,
    /// This node has a new certificate and presents it to other nodes. A new certificate of another node comes with
    /// [`Event::PeerUp`].
    CertificateChanged(RoleGrant),
    /// A manager of this cluster, authenticated by its connection, reports that this node was removed.
    Banned,
    /// This node is about to stop. It hands over its leases and tells the other nodes.
    Leave {
        /// True if it will come back and keeps its tasks.
        restarting: bool,
    },
}

impl Event {
    /// Returns whether the event also occurs in an idle cluster. Any other event makes a node tick more often.
    pub(super) fn is_routine(&self) -> bool {
        if let Self::Message { message, .. } = self {
            return matches!(
                message,
                PeerMessage::Ping { .. }
                    | PeerMessage::Pong { .. }
                    | PeerMessage::Follow { .. }
                    | PeerMessage::Fence(_)
                    | PeerMessage::Lease(
                        LeaseMessage::Request { .. } | LeaseMessage::Answers { .. }
                    )
            );
        }

        matches!(
            self,
            Self::Tick
                | Self::DataReceived { .. }
                | Self::PathMeasured { .. }
                | Self::Checked(_)
                | Self::ContainersFound(_)
                | Self::Standalone(_)
        )
    }
}

/// A command for the shells. Data for logs and metrics is in [`super::TelemetryBatch`] instead.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Send a message to another node. It may get lost.
    Send {
        /// The node to send it to.
        to: NodeId,
        /// The message itself.
        message: PeerMessage,
        /// True if the message may wait behind others.
        bulk: bool,
    },
    /// Send a message to several nodes, encoded once. It may get lost.
    Broadcast {
        /// The nodes to send it to.
        to: Vec<NodeId>,
        /// The message itself.
        message: PeerMessage,
    },
    /// Write a batch to disk, then report [`Event::Persisted`] or [`Event::PersistFailed`]. Batches have to reach the
    /// disk in this order.
    Persist {
        /// The token to echo in the event.
        token: u64,
        /// The data to write.
        batch: Box<PersistBatch>,
    },
    /// Respond to a user's write.
    Reply {
        /// The ID of the [`Event::Request`].
        request: RequestId,
        /// The result for the user.
        result: Result<Written, WriteError>,
    },
    /// Call the driver. Its response arrives as [`Event::Driver`].
    Driver {
        /// The task that the call is about.
        task: TaskId,
        /// The call to make.
        call: DriverCall,
    },
    /// Wait for the exit of a container that an earlier run of the daemon started.
    Adopt {
        /// The task that the container belongs to.
        task: TaskId,
    },
    /// Open a new connection to a node, then report [`Event::Probed`].
    Probe {
        /// The node to connect to.
        node: NodeId,
        /// Its address, if known.
        address: Option<SocketAddr>,
        /// The request ID to echo in the event.
        request: u64,
        /// The time after which the probe is abandoned.
        timeout: Duration,
    },
    /// Open a new connection to a node, only to report [`Event::PathMeasured`] if it succeeds.
    MeasurePath {
        /// The node to connect to.
        node: NodeId,
        /// Its address, if known.
        address: Option<SocketAddr>,
    },
    /// Forward published ports according to these tables. They replace the previous ones.
    Routes {
        /// Ports that are published on every node.
        ingress: RouteTable,
        /// Ports that tasks publish on this node only.
        host: BTreeMap<PublishedPort, HostPort>,
    },
    /// Serve HTTP routes according to this table. It replaces the previous one.
    HttpRoutes(Arc<HttpTable>),
    /// Keep connections to these nodes and to no others. This replaces the previous list.
    Peers {
        /// All members except this node, with their last known addresses.
        known: BTreeMap<NodeId, BTreeSet<SocketAddr>>,
        /// The members that are connected on demand, only while there is traffic for them.
        far: BTreeSet<NodeId>,
        /// True if the cluster is too large for a mesh, and so for gossip.
        is_star: bool,
        /// Removed nodes, which are refused forever.
        banned: BTreeSet<NodeId>,
    },
    /// Admit only nodes that match these rules. They replace the previous ones and come after [`Action::Peers`].
    Trust(Trust),
    /// Create the next key generation (root certificate, managers' key and join secrets) and request a write for it.
    /// Repeated until it is written.
    RotateKeys,
    /// Re-encrypt a secret with the current managers' key, and request a write for it. Repeated until it is written.
    Reseal {
        /// The secret to re-encrypt.
        secret: ObjectId,
    },
    /// Re-encrypt the registry credentials of a service, like [`Action::Reseal`].
    ResealCredentials {
        /// The service that has the credentials.
        service: ServiceId,
    },
    /// Set up this node's part of the overlay networks according to this plan. It replaces the previous one.
    Overlay(Box<crate::network::overlay::Plan>),
    /// Keep volumes and their standby copies according to this plan. It replaces the previous one.
    Volumes(Box<crate::storage::volumes::plan::Plan>),
    /// Stop the writers of volumes when these leases expire, even if the daemon has died by then.
    VolumeLeases(crate::storage::volumes::fence::VolumeLeases),
    /// Prepare the engine's part of these networks, because standalone containers run in them.
    OpenNetworks(Vec<Attachment>),
    /// Begin the lineage that [`super::Control::supersede_strays`] returns, as for a recovery. Repeated until that is
    /// done.
    BeginLineage,
    /// This node was removed from the cluster: stop its tasks and forget the membership.
    Removed,
}

/// The rules for admitting nodes, according to the replicated state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Trust {
    /// The current key generation; 0 if this node has not learned of any yet.
    pub key_generation: u64,
    /// The root certificate of that generation, in PEM format.
    pub root_pem: String,
    /// Certificates of former roots in PEM format, newest first.
    pub former_roots: Vec<String>,
    /// The members, each with the highest role that it may act in.
    pub listed: BTreeMap<NodeId, Role>,
    /// The lowest level that a node has to support to be admitted.
    pub level: Level,
}

/// The changes of one disk transaction.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PersistBatch {
    /// Records to store. Each one replaces the stored record of the same key.
    pub records: Vec<Record>,
    /// Keys whose records are removed.
    pub removed: Vec<Key>,
    /// The lease state, if it changed.
    pub leases: Option<lease::Durable>,
    /// This node's position in the catalog's history, if it changed.
    pub catalog: Option<HistoryReport>,
    /// The changes that were lost when the cluster was recovered without this node, if that list changed.
    pub lost_changes: Option<LostChanges>,
    /// This node's incarnation, if it was incremented.
    pub incarnation: Option<u64>,
    /// The free space that the batch needs on a nearly full disk.
    pub space: SpaceNeeded,
}

/// The free space that a batch needs on a nearly full disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SpaceNeeded {
    /// Space for its records. A batch without records is always accepted.
    #[default]
    ForRecords,
    /// Space even without records, because the batch is part of a write that grows the state.
    ForGrowth,
    /// Only the reserve, because the batch may be what frees space.
    Reserve,
}

impl SpaceNeeded {
    /// Returns whether a nearly full disk refuses a batch. `has_records` is true if the batch has any records.
    pub fn is_refused_when_full(self, has_records: bool) -> bool {
        match self {
            Self::ForRecords => has_records,
            Self::ForGrowth => true,
            Self::Reserve => false,
        }
    }
}

impl PersistBatch {
    /// Returns whether the batch has nothing to write.
    pub fn is_empty(&self) -> bool {
        self == &Self::default()
    }
}
