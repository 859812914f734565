//! The messages between the daemon and the proxy's process.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_protocol::{NodeId, ObjectId};
use shoal_proxy::{Endpoint, MetricsSnapshot, RequestBatch, Route, Table};

use super::confinement::Layer;
use crate::ingress::TaskFindings;
use crate::ingress::tunnel::Refusal;

/// Interval at which the daemon pings the child.
pub(super) const PING_INTERVAL: Duration = Duration::from_secs(3);

/// A message from the daemon. It has no `Debug`, as it may contain a key.
#[derive(Serialize, Deserialize)]
pub(super) enum Order {
    /// Sets or removes the certificate and key of a host, from the next table on.
    Key {
        host: String,
        pem: Option<String>,
    },
    /// Sets or removes the hash of each user's password in a list, from the next table on.
    Users {
        id: ObjectId,
        hashes: Option<BTreeMap<String, String>>,
    },
    /// Sets or removes an error page, from the next table on.
    ErrorPage {
        id: ObjectId,
        page: Option<Vec<u8>>,
    },
    Table(Box<Table>),
    /// The round-trip times to other nodes.
    Distances(BTreeMap<NodeId, Duration>),
    /// Accept on the attached socket.
    Listen {
        port: u16,
    },
    Close {
        port: u16,
    },
    /// Fail the health path from now on.
    AnnounceShutdown,
    Query {
        id: u64,
        query: Query,
    },
    /// The response to [`Report::Connect`]. On success, a socket is attached: to a task of this node, or to a trunk to
    /// the task's node.
    Connected {
        id: u64,
        result: Result<(), Refusal>,
    },
    /// Open no more tunnels in this trunk, as its link was replaced.
    Retire {
        id: u64,
    },
}

/// An order that has a [`Reply`].
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::ingress) enum Query {
    /// Proves to each side that the other one works.
    Ping,
    Metrics,
    /// Request the check path of a route.
    Check(Box<Route>),
    /// Read the request log of a host name from a cursor.
    Requests(String, Option<u64>),
    /// Stop accepting, and reply once the requests have finished.
    Drain,
}

#[derive(Debug, Serialize, Deserialize)]
pub(in crate::ingress) enum Reply {
    Done,
    Metrics(MetricsSnapshot),
    /// The status of the response, or why there was none.
    Checked(Result<u16, String>),
    /// `None` if too many host names are being followed.
    Requests(Option<RequestBatch>),
}

/// A message from the child.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::ingress) enum Report {
    /// The first message, before the child has read anything: the layers that it lacks, each with the cause.
    Ready(BTreeMap<Layer, String>),
    Findings(TaskFindings),
    Reply {
        id: u64,
        reply: Reply,
    },
    Connect {
        id: u64,
        endpoint: Endpoint,
    },
    /// The child has closed that connection, or no longer waits for it.
    Closed {
        id: u64,
    },
}
