//! The UDP proxy of a published port: assigns each datagram to an existing or new flow.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_control::network::flows::{FlowId, FlowKey};
use shoal_protocol::TaskId;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::listener::{ACCEPT_RETRY_DELAY, open_port};
use super::port::Port;
use super::{Shared, datagrams};

mod flow;

pub(super) use flow::Upstream;

use flow::{Flow, Path};
use shoal_network::port_socket::{PortSocket, Received};

/// Opens a UDP port and forwards its datagrams until `closing` is cancelled. The caller ends the flows.
pub(super) async fn listen(shared: Arc<Shared>, port: Arc<Port>, closing: CancellationToken) {
    closing.run_until_cancelled(receive(shared, port)).await;
}

async fn receive(shared: Arc<Shared>, port: Arc<Port>) {
    let socket = Arc::new(open_port(&shared, &port, PortSocket::open).await);
    let mut buffer = vec![0; usize::from(u16::MAX)];

    loop {
        match socket.receive(&mut buffer).await {
            // Such a client cannot receive a response, as nothing can be sent to port 0.
            Ok(Received { client, .. }) if client.port() == 0 => {}
            Ok(Received {
                bytes,
                client,
                local,
            }) => {
                let key = FlowKey {
                    port: port.published.number,
                    client,
                    local,
                };
                forward(&shared, &port, &socket, key, &buffer[..bytes]);
            }
            Err(error) => {
                shared.metrics.accept_errors.add(1);
                debug!(port = %port.published, %error, "failed to receive");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Forwards a client's datagram without blocking. It is dropped if a queue is full.
fn forward(
    shared: &Arc<Shared>,
    port: &Arc<Port>,
    socket: &Arc<PortSocket>,
    key: FlowKey,
    datagram: &[u8],
) {
    let mut tried = BTreeSet::new();
    // The loop terminates, because each iteration has one backend fewer to try.
    loop {
        let sent = send_on_existing_flow(shared, port, key, datagram)
            .or_else(|| start_flow(shared, port, socket, key, &mut tried, datagram));
        let Some((id, task, result)) = sent else {
            port.metrics.add(|port| &port.given_up, 1);
            debug!(port = %port.published, "no backend is left for a datagram");
            return;
        };

        match result {
            Ok(true) => {
                let bytes = datagram.len() as u64;
                port.metrics.add(|port| &port.bytes_in, bytes);
                return;
            }
            Ok(false) => {
                shared.metrics.datagrams_dropped.add(1);
                return;
            }
            Err(error) => {
                tried.insert(task);
                flow::end(shared, port, &key, id, task, &error);
            }
        }
    }
}

/// A flow, its task, and the result of sending: false if the datagram was dropped, an error if the task is not
/// listening.
type Sent = (FlowId, TaskId, std::io::Result<bool>);

/// Sends a datagram on the client's flow; `None` if there is none, or if it has to move to another backend.
fn send_on_existing_flow(
    shared: &Shared,
    port: &Port,
    key: FlowKey,
    datagram: &[u8],
) -> Option<Sent> {
    let now = (shared.config.clock)();
    let mut flows = shared.flows();
    let (id, upstream) = flows.sent(&key, |task| port.keeps_flow(task, now), now)?;
    let result = upstream.send(shared, key.client.ip(), datagram);
    Some((id, upstream.task(), result))
}

/// Starts a flow with its first datagram; `None` if every backend was tried.
fn start_flow(
    shared: &Arc<Shared>,
    port: &Arc<Port>,
    socket: &Arc<PortSocket>,
    key: FlowKey,
    tried: &mut BTreeSet<TaskId>,
    datagram: &[u8],
) -> Option<Sent> {
    let (selected, path) = loop {
        let selected = port.choose(tried, &shared.distances.read(), (shared.config.clock)())?;
        match Path::to(shared, &selected, key.client) {
            Ok(path) => break (selected, path),
            Err(error) => {
                debug!(
                    port = %port.published,
                    task = %selected.task,
                    %error,
                    "failed to open a socket for a flow"
                );
                tried.insert(selected.task);
            }
        }
    };

    let now = (shared.config.clock)();
    let task = selected.task;
    let mut sent = None;
    let ended = shared.flows().begin(key, task, now, |id| {
        let flow = Flow::new(shared, port, socket, key, id, task);
        let upstream = Upstream::start(flow, selected, path);
        sent = Some((id, task, upstream.send(shared, key.client.ip(), datagram)));
        upstream
    });

    if ended.evicted.is_some() {
        shared.metrics.flows_evicted.add(1);
    }
    sent
}
