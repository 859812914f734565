//! The TCP proxy for one client connection: tries backends in turn, hedges slow attempts, then relays.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use shoal_control::connections::Full;
use shoal_control::proxy;
use shoal_protocol::TaskId;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until, timeout};
use tracing::debug;

use super::forwarders::Place;
use super::metrics::{BackendCounts, PortMetrics};
use super::permit::{self, Permit};
use super::port::{Counted, Port};
use super::tunnel::{self, Refusal, TunnelError};
use super::{Shared, TunnelStream, relay};
use crate::connection_tracker::Connection;

/// Time after which an attempt counts as failed for the balancer. It continues while the next backend is tried.
const ATTEMPT_WAIT: Duration = Duration::from_millis(250);

/// Time that a client waits for a backend, over all attempts. After that its connection is reset.
pub(super) const CONNECT_WAIT: Duration = Duration::from_secs(3);

/// Delay before all backends are retried after none took the connection. The route may be about to change.
const ROUND_PAUSE: Duration = Duration::from_millis(50);

enum Upstream {
    Task(TcpStream, Connection),
    Tunnel(Box<dyn TunnelStream>, permit::Reservation),
}

/// Forwards `client` until its connection has ended. Waits first if the node forwards too many connections.
pub(super) async fn forward(shared: &Arc<Shared>, port: &Arc<Port>, client: TcpStream, place: Place) {
    // A client that is already gone has no address any more.
    let Ok(address) = client.peer_addr() else { return };
    let metrics = &port.metrics;
    let Some(permit) = Permit::acquire(shared, port, address.ip()).await else {
        metrics.add(|port| &port.given_up, 1);
        debug!(port = %port.published, client = %address, "the node forwards too many connections");
        return relay::reset(client);
    };
    metrics.add(|port| &port.open, 1);
    forward_permitted(shared, port, client, place, permit).await;
    metrics.sub(|port| &port.open, 1);
}

/// Forwards a connection. It counts towards a forwarder's load only while that forwarder relays it.
async fn forward_permitted(shared: &Shared, port: &Arc<Port>, client: TcpStream, place: Place, mut permit: Permit) {
    let metrics = &port.metrics;
    let Some((counted, mut upstream)) = connect(shared, port, &client, &permit).await else {
        metrics.add(|port| &port.given_up, 1);
        debug!(port = %port.published, "no backend took the connection");
        return relay::reset(client);
    };
    let _reached = counted.reached();
    if let Err(error) = introduce(port, &client, &mut upstream).await {
        debug!(port = %port.published, %error, "failed to send the client's address to a task");
        return relay::reset(client);
    }
    let result = match upstream {
        Upstream::Task(task, connection) => {
            let _place = place;
            let (used, evicted) = permit.watch();
            relay::relay_tcp(client, task, counters(metrics, &used), relay::either(evicted, connection.task_ended()))
                .await
        }
        Upstream::Tunnel(stream, _to_node) => {
            drop(place);
            relay_on_links(shared, port, client, stream, permit).await
        }
    };
    if let Err(error) = result {
        debug!(port = %port.published, %error, "a forwarded connection failed");
    }
}

/// Relays on the runtime that drives the links to other nodes, since a tunnel's bytes would otherwise cross threads
/// once more.
async fn relay_on_links(
    shared: &Shared,
    port: &Arc<Port>,
    client: TcpStream,
    stream: Box<dyn TunnelStream>,
    mut permit: Permit,
) -> io::Result<()> {
    let client = client.into_std()?;
    let port = port.clone();
    let relayed = shared.config.links.spawn(async move {
        let client = TcpStream::from_std(client)?;
        let (used, evicted) = permit.watch();
        relay::relay(client, relay::Party::Client, stream, counters(&port.metrics, &used), evicted).await
    });
    relayed.await.map_err(io::Error::other)?
}

/// Returns functions that count bytes from the client and to the client, and call `used` each time.
fn counters(metrics: &PortMetrics, used: &impl Fn()) -> (impl Fn(u64), impl Fn(u64)) {
    let count = |which| {
        move |bytes| {
            metrics.add(which, bytes);
            used();
        }
    };
    (count(|port| &port.bytes_in), count(|port| &port.bytes_out))
}

/// Sends the PROXY protocol header with the client's address to the task, if the port is set to. It precedes all other
/// data.
async fn introduce(port: &Port, client: &TcpStream, upstream: &mut Upstream) -> io::Result<()> {
    let Some(version) = port.proxy() else { return Ok(()) };
    let header = proxy::header(version, client.peer_addr()?, client.local_addr()?);
    match upstream {
        Upstream::Task(task, _) => task.write_all(&header).await,
        Upstream::Tunnel(stream, _) => {
            stream.write_all(&header).await?;
            stream.flush().await
        }
    }
}

/// Connects to a backend of the port. Gives up after [`CONNECT_WAIT`], or at once if there is no backend and none is
/// expected.
///
/// Slow attempts continue while others are tried, and the first to succeed wins. So a backend is reached even if all of
/// them are slow. There is at most one attempt per backend at a time.
async fn connect(
    shared: &Shared,
    port: &Arc<Port>,
    client: &TcpStream,
    permit: &Permit,
) -> Option<(Counted, Upstream)> {
    let deadline = Instant::now() + CONNECT_WAIT;
    let mut tried = BTreeSet::new();
    let mut pending = BTreeSet::new();
    let mut attempts = FuturesUnordered::new();
    loop {
        let newest = port.choose(&tried, (shared.config.clock)());
        let started = newest.as_ref().map(|counted| (counted.task, counted.counts.clone()));
        let wait = match newest {
            Some(counted) => {
                tried.insert(counted.task);
                pending.insert(counted.task);
                attempts.push(attempt(shared, port, counted, client, permit));
                ATTEMPT_WAIT
            }
            None if attempts.is_empty() && !port.is_served() => return None,
            None => ROUND_PAUSE,
        };
        let next = deadline.min(Instant::now() + wait);
        loop {
            tokio::select! {
                biased;
                Some((counted, result)) = attempts.next() => {
                    pending.remove(&counted.task);
                    match result {
                        Ok(upstream) => {
                            port.connected(counted.task);
                            return Some((counted, upstream));
                        }
                        Err(error) => note_failure(shared, port, &counted, &error),
                    }
                    if started.is_some() {
                        break;
                    }
                }
                () = sleep_until(next) => {
                    match started {
                        Some((task, counts)) => note_slow(shared, port, task, &counts),
                        None => tried = pending.clone(),
                    }
                    break;
                }
            }
        }
        if Instant::now() >= deadline {
            return None;
        }
    }
}

async fn attempt(
    shared: &Shared,
    port: &Port,
    counted: Counted,
    client: &TcpStream,
    permit: &Permit,
) -> (Counted, Result<Upstream, TunnelError>) {
    let backend = &counted.backend;
    let result = if backend.node == shared.config.node {
        connect_here(shared, &counted, client).await
    } else {
        open_tunnel(shared, &counted, permit).await
    };
    if result.is_ok() {
        match backend.node == shared.config.node {
            true => port.metrics.add(|port| &port.connected_local, 1),
            false => port.metrics.add(|port| &port.connected_remote, 1),
        }
    }
    (counted, result)
}

async fn connect_here(shared: &Shared, counted: &Counted, client: &TcpStream) -> Result<Upstream, TunnelError> {
    let connection = shared.config.serving.connect(counted.task);
    let connection = connection.ok_or(TunnelError::Answered(Refusal::NoSuchTask))?;
    let address = SocketAddr::new(counted.backend.address, counted.backend.port);
    if let Some(source) = client.peer_addr().ok().and_then(|client| shared.source(counted.task, client)) {
        // Another program may have broken the routing of replies. Hiding the client's address is then better than
        // failing the connection.
        match timeout(ATTEMPT_WAIT, relay::dial(address, Some(source))).await {
            Ok(Ok(task)) => return Ok(Upstream::Task(task, connection)),
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => return Err(error.into()),
            Ok(Err(_)) | Err(_) => debug!(%source, "failed to show a client's address to a task"),
        }
    }
    let task = relay::dial(address, None).await?;
    Ok(Upstream::Task(task, connection))
}

async fn open_tunnel(shared: &Shared, counted: &Counted, permit: &Permit) -> Result<Upstream, TunnelError> {
    let place = permit.tunnel_to(counted.backend.node).map_err(|Full| TunnelError::Answered(Refusal::Busy))?;
    let mut stream = shared.tunnels.open(counted.backend.node).await?;
    tunnel::request(&mut stream, counted.task, counted.backend.port).await?;
    Ok(Upstream::Tunnel(stream, place))
}

fn note_failure(shared: &Shared, port: &Port, counted: &Counted, error: &TunnelError) {
    debug!(port = %port.published, task = %counted.task, node = %counted.backend.node, %error, "backend failed");
    port.failed(counted.task, &counted.counts, (shared.config.clock)());
}

fn note_slow(shared: &Shared, port: &Port, task: TaskId, counts: &BackendCounts) {
    debug!(port = %port.published, %task, "backend is slow to connect");
    port.failed(task, counts, (shared.config.clock)());
}
