//! Reachability checks: probes tasks through a network by the path that containers use.
//!
//! A container refuses a connection to a port on which nothing listens. That still counts as a response, and does not
//! involve the container's processes. So the check uses a port that is almost never in use.

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use futures::{StreamExt, stream};
use shoal_control::network::overlay::Neighbour;
use shoal_protocol::docker_api::TaskReachability;
use tokio::net::TcpSocket;
use tokio::time::timeout;

/// Port that is connected to: `tcpmux`. Source: RFC 1078.
const PORT: u16 = 1;

/// Timeout for a task's response. The kernel retransmits the SYN once within this time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of tasks that are checked concurrently.
const CONCURRENCY: usize = 64;

/// Maximum number of tasks that are checked. The others are left out of the result.
const TASKS_MAX: usize = 1024;

/// Connects to all tasks and returns how long each took to respond.
pub(super) async fn probe_all(neighbours: Vec<Neighbour>) -> Vec<TaskReachability> {
    stream::iter(neighbours.into_iter().take(TASKS_MAX))
        .map(probe)
        .buffered(CONCURRENCY)
        .collect()
        .await
}

async fn probe(task: Neighbour) -> TaskReachability {
    let started = Instant::now();
    let milliseconds = match timeout(PROBE_TIMEOUT, connect(&task)).await {
        Ok(Ok(())) => Some(started.elapsed().as_secs_f64() * 1e3),
        Ok(Err(_)) | Err(_) => None,
    };

    TaskReachability {
        network: task.network,
        task: task.task,
        address: task.address.to_string(),
        milliseconds,
    }
}

async fn connect(task: &Neighbour) -> io::Result<()> {
    let socket = if task.address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    socket.bind(SocketAddr::new(task.gateway, 0))?;

    match socket.connect(SocketAddr::new(task.address, PORT)).await {
        Err(error) if error.kind() != io::ErrorKind::ConnectionRefused => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}
