//! The TCP proxy for one client connection: tries backends in turn, hedges slow attempts, then relays.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use shoal_balancer::HEDGE_DELAY;
use shoal_control::network::connections::Full;
use shoal_control::network::proxy_protocol;
use shoal_protocol::TaskId;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until};
use tracing::debug;

use super::forwarders::LoadGuard;
use super::metrics::{BackendCounts, PortMetrics};
use super::permit::{self, Permit};
use super::port::{FirstByteWait, Port, SelectedBackend};
use super::tunnel::{self, Refusal, TunnelError};
use super::{Shared, TunnelStream, relay};
use crate::connection_tracker::Connection;

/// How long a client waits for a backend, over all attempts. After that its connection is reset.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The same once a backend was slow to accept. It is probably busy: a full accept queue drops connection requests, and
/// TCP retransmits them only after seconds.
const SLOW_CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// Delay before all backends are retried after none accepted the connection.
const RETRY_DELAY: Duration = Duration::from_millis(50);

enum Upstream {
    Task(TcpStream, Connection),
    Tunnel(Box<dyn TunnelStream>, permit::Reservation),
}

/// Forwards `client` until its connection ends. Waits first if the node is at its connection limit.
pub(super) async fn forward(
    shared: &Arc<Shared>,
    port: &Arc<Port>,
    client: TcpStream,
    load: LoadGuard,
) {
    // A client that has already disconnected has no address.
    let Ok(address) = client.peer_addr() else {
        return;
    };

    let metrics = &port.metrics;
    let Some(permit) = Permit::acquire(shared, port, address.ip()).await else {
        metrics.add(|port| &port.given_up, 1);
        debug!(
            port = %port.published,
            client = %address,
            "reset a connection at the node's connection limit"
        );
        return relay::reset(client);
    };

    metrics.add(|port| &port.open, 1);
    forward_permitted(shared, port, client, address, load, permit).await;
    metrics.sub(|port| &port.open, 1);
}

/// Forwards a connection. It counts towards a forwarder's load only while that forwarder relays it.
async fn forward_permitted(
    shared: &Shared,
    port: &Arc<Port>,
    client: TcpStream,
    address: SocketAddr,
    load: LoadGuard,
    mut permit: Permit,
) {
    let metrics = &port.metrics;
    // A program trusts a PROXY header only if it comes from the address of a proxy.
    let shown = port.proxy().is_none().then_some(address);
    let Some((selected, mut upstream)) = connect(shared, port, shown, &permit).await else {
        metrics.add(|port| &port.given_up, 1);
        debug!(port = %port.published, "no backend accepted the connection");
        return relay::reset(client);
    };

    let _open = selected.count_open();
    if let Err(error) = send_proxy_header(port, &client, &mut upstream).await {
        debug!(port = %port.published, %error, "failed to send the client's address to a task");
        return relay::reset(client);
    }

    let wait = selected.start_waiting((shared.config.clock)());
    let result = match upstream {
        Upstream::Task(task, connection) => {
            let _load = load;
            let (touch, evicted) = permit.watch();
            let counters = counters(metrics, &touch, wait);
            let evicted = relay::either(evicted, connection.task_exited());
            relay::relay_tcp(client, task, counters, evicted).await
        }
        Upstream::Tunnel(stream, _to_node) => {
            drop(load);
            relay_on_links(shared, port, client, stream, permit, wait).await
        }
    };

    if let Err(error) = result {
        debug!(port = %port.published, %error, "a forwarded connection failed");
    }
}

/// Relays on the runtime that drives the links to other nodes, which saves the tunnel's bytes one hop between threads.
async fn relay_on_links(
    shared: &Shared,
    port: &Arc<Port>,
    client: TcpStream,
    stream: Box<dyn TunnelStream>,
    mut permit: Permit,
    wait: FirstByteWait,
) -> io::Result<()> {
    let client = client.into_std()?;
    let port = port.clone();
    let relayed = shared.config.links.spawn(async move {
        let client = TcpStream::from_std(client)?;
        let (touch, evicted) = permit.watch();
        let counters = counters(&port.metrics, &touch, wait);
        relay::relay(client, relay::Party::Client, stream, counters, evicted).await
    });
    relayed.await.map_err(io::Error::other)?
}

/// Returns functions that count bytes from the client and to the client, and call `touch` each time. The first byte to
/// the client ends `wait`.
fn counters(
    metrics: &PortMetrics,
    touch: &impl Fn(),
    wait: FirstByteWait,
) -> (impl Fn(u64), impl Fn(u64)) {
    let wait = Mutex::new(Some(wait));
    (
        move |bytes| {
            metrics.add(|port| &port.bytes_in, bytes);
            touch();
        },
        move |bytes| {
            drop(wait.lock().take());
            metrics.add(|port| &port.bytes_out, bytes);
            touch();
        },
    )
}

/// Sends the task a PROXY protocol header with the client's address, if the port is configured for that. The header
/// precedes all other data.
async fn send_proxy_header(
    port: &Port,
    client: &TcpStream,
    upstream: &mut Upstream,
) -> io::Result<()> {
    let Some(version) = port.proxy() else {
        return Ok(());
    };

    let header = proxy_protocol::header(version, client.peer_addr()?, client.local_addr()?);
    match upstream {
        Upstream::Task(task, _) => task.write_all(&header).await,
        Upstream::Tunnel(stream, _) => {
            stream.write_all(&header).await?;
            stream.flush().await
        }
    }
}

/// Connects to a backend of the port. Gives up after [`CONNECT_TIMEOUT`] or [`SLOW_CONNECT_TIMEOUT`], or immediately if
/// there is no backend and none is expected. The task sees `client`, or without one the address of its node.
///
/// Slow attempts continue while others are tried, and the first to succeed wins, so a backend is reached even if all of
/// them are slow. There is at most one attempt per backend at a time.
async fn connect(
    shared: &Shared,
    port: &Arc<Port>,
    client: Option<SocketAddr>,
    permit: &Permit,
) -> Option<(SelectedBackend, Upstream)> {
    let began = Instant::now();
    let mut deadline = began + CONNECT_TIMEOUT;
    let mut tried = BTreeSet::new();
    let mut pending = BTreeSet::new();
    let mut attempts = FuturesUnordered::new();

    loop {
        let mut route_changed = pin!(port.route_changed());
        let newest = port.choose(&tried, &shared.distances.read(), (shared.config.clock)());
        let started = newest
            .as_ref()
            .map(|selected| (selected.task, selected.counts.clone()));
        let wait = match newest {
            Some(selected) => {
                tried.insert(selected.task);
                pending.insert(selected.task);
                attempts.push(attempt(shared, port, selected, client, permit));
                HEDGE_DELAY
            }
            None if attempts.is_empty() && !port.is_served() => return None,
            None => RETRY_DELAY,
        };

        // Wait until the next backend is due: after `wait`, or after a failure if an attempt was just started.
        let next = Instant::now() + wait;
        loop {
            tokio::select! {
                biased;
                Some((selected, result)) = attempts.next() => {
                    pending.remove(&selected.task);
                    match result {
                        Ok(upstream) => {
                            port.record_success(selected.task);
                            return Some((selected, upstream));
                        }
                        Err(error) => record_failure(shared, port, &selected, &error),
                    }
                    if started.is_some() {
                        break;
                    }
                }
                () = &mut route_changed, if started.is_none() => break,
                () = sleep_until(next) => {
                    match started {
                        Some((task, counts)) => {
                            record_slow(shared, port, task, &counts);
                            deadline = began + SLOW_CONNECT_TIMEOUT;
                        }
                        // No untried backend was left, so retry all that have no attempt in progress.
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
    selected: SelectedBackend,
    client: Option<SocketAddr>,
    permit: &Permit,
) -> (SelectedBackend, Result<Upstream, TunnelError>) {
    let is_local = selected.backend.node == shared.config.node;
    let result = if is_local {
        connect_local(shared, &selected, client).await
    } else {
        open_tunnel(shared, &selected, client, permit).await
    };

    if result.is_ok() {
        if is_local {
            port.metrics.add(|port| &port.connected_local, 1);
        } else {
            port.metrics.add(|port| &port.connected_remote, 1);
        }
    }
    (selected, result)
}

async fn connect_local(
    shared: &Shared,
    selected: &SelectedBackend,
    client: Option<SocketAddr>,
) -> Result<Upstream, TunnelError> {
    let connection = shared.config.tracker.connect(selected.task);
    let connection = connection.ok_or(TunnelError::Refused(Refusal::NoSuchTask))?;
    let address = SocketAddr::new(selected.backend.address, selected.backend.port);
    let task = relay::dial(shared.target(client, selected.task, address)).await?;
    Ok(Upstream::Task(task, connection))
}

async fn open_tunnel(
    shared: &Shared,
    selected: &SelectedBackend,
    client: Option<SocketAddr>,
    permit: &Permit,
) -> Result<Upstream, TunnelError> {
    let reservation = permit
        .reserve_tunnel(selected.backend.node)
        .map_err(|Full| TunnelError::Refused(Refusal::Busy))?;
    let mut stream = shared.tunnels.open(selected.backend.node).await?;
    let client = client.map(|client| client.ip());
    tunnel::request(&mut stream, selected.task, selected.backend.port, client).await?;
    Ok(Upstream::Tunnel(stream, reservation))
}

fn record_failure(shared: &Shared, port: &Port, selected: &SelectedBackend, error: &TunnelError) {
    debug!(port = %port.published, task = %selected.task, node = %selected.backend.node, %error, "backend failed");
    port.record_failure(selected.task, &selected.counts, (shared.config.clock)());
}

fn record_slow(shared: &Shared, port: &Port, task: TaskId, counts: &BackendCounts) {
    debug!(port = %port.published, %task, "backend is slow to connect");
    port.record_failure(task, counts, (shared.config.clock)());
}
