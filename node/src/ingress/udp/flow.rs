//! One UDP flow: its socket or tunnel to the backend, and the tokio task that returns replies to the client.

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use shoal_control::network::connections::client_key;
use shoal_control::network::flows::{Answer, FlowId, FlowKey};
use shoal_control::network::routes::Backend;
use shoal_network::port_socket::PortSocket;
use shoal_protocol::TaskId;
use shoal_semaphore::Permit;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::net::UdpSocket;
use tokio::sync::mpsc::{self, Receiver, Sender};
use tokio::task::AbortHandle;
use tokio::time::timeout;
use tracing::{debug, trace};

use super::super::metrics::{BackendCounts, OpenConnection};
use super::super::port::{Port, SelectedBackend};
use super::super::tunnel::{self, TunnelError};
use super::super::{Shared, TunnelStream};
use super::datagrams;

/// Timeout for opening a tunnel to a backend's node. After that the backend counts as failed, and the flow's datagrams
/// are lost.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);

/// Upper bound on the datagrams of one flow that are queued for its tunnel. More are dropped.
const QUEUE_MAX: usize = 64;

/// The connection of a flow to its backend. Dropping it ends the flow.
pub(in super::super) struct Upstream {
    sink: Sink,
    reply_task: AbortHandle,
    selected: SelectedBackend,
}

/// How a new flow reaches its backend.
pub(super) enum Path {
    Task(Arc<UdpSocket>),
    Tunnel,
}

enum Sink {
    Task(Arc<UdpSocket>),
    Tunnel(Sender<Queued>),
}

/// A datagram that is queued for a tunnel.
struct Queued {
    frame: Vec<u8>,
    _bytes: Permit<IpAddr>,
}

/// The state that the tokio task of a flow needs.
pub(super) struct Flow {
    shared: Arc<Shared>,
    port: Arc<Port>,
    /// Weak, as a flow must not keep the socket of a closed port open.
    socket: Weak<PortSocket>,
    key: FlowKey,
    id: FlowId,
    task: TaskId,
}

impl Path {
    /// Chooses a tunnel for a remote backend, or opens a socket to a local one.
    pub(super) fn to(
        shared: &Shared,
        SelectedBackend { task, backend, .. }: &SelectedBackend,
        client: SocketAddr,
    ) -> io::Result<Self> {
        if backend.node != shared.config.node {
            return Ok(Self::Tunnel);
        }

        let address = SocketAddr::new(backend.address, backend.port);
        let socket = datagrams::connect(shared.target(Some(client), *task, address))?;
        Ok(Self::Task(Arc::new(socket)))
    }
}

impl Upstream {
    /// Starts the tokio task that returns the backend's replies.
    pub(super) fn start(flow: Flow, selected: SelectedBackend, path: Path) -> Self {
        let port = selected.port.clone();
        let (sink, replies) = match path {
            Path::Task(socket) => {
                port.metrics.add(|port| &port.connected_local, 1);
                let replies = tokio::spawn(flow.relay_local(socket.clone(), selected.count_open()));
                (Sink::Task(socket), replies)
            }
            Path::Tunnel => {
                let (sender, queue) = mpsc::channel(QUEUE_MAX);
                let backend = (selected.backend.clone(), selected.counts.clone());
                let replies = tokio::spawn(flow.relay_remote(backend, queue));
                (Sink::Tunnel(sender), replies)
            }
        };

        port.metrics.add(|port| &port.accepted, 1);
        port.metrics.add(|port| &port.open, 1);
        Self {
            sink,
            reply_task: replies.abort_handle(),
            selected,
        }
    }

    /// Returns the task that the flow goes to.
    pub(super) fn task(&self) -> TaskId {
        self.selected.task
    }

    /// Sends a client's datagram to the backend. Returns false if it was dropped. An error means that the backend is
    /// unreachable.
    pub(super) fn send(
        &self,
        shared: &Shared,
        client: IpAddr,
        datagram: &[u8],
    ) -> io::Result<bool> {
        let queue = match &self.sink {
            Sink::Task(socket) => return datagrams::send(socket, datagram),
            Sink::Tunnel(queue) => queue,
        };

        let Some(frame) = datagrams::frame(datagram) else {
            return Ok(false);
        };
        // Queued bytes count towards the client's share, as `QUEUE_MAX` does not bound a client with many flows.
        let Some(bytes) = shared
            .queued_bytes
            .try_acquire_many(client_key(client), frame.len())
        else {
            return Ok(false);
        };

        let queued = Queued {
            frame,
            _bytes: bytes,
        };
        match queue.try_send(queued) {
            Ok(()) => Ok(true),
            Err(mpsc::error::TrySendError::Full(_)) => Ok(false),
            Err(mpsc::error::TrySendError::Closed(_)) => Err(io::ErrorKind::NotConnected.into()),
        }
    }
}

impl Drop for Upstream {
    fn drop(&mut self) {
        self.reply_task.abort();
        self.selected.port.metrics.sub(|port| &port.open, 1);
    }
}

impl fmt::Debug for Upstream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Upstream")
            .field("task", &self.selected.task)
            .finish_non_exhaustive()
    }
}

impl Flow {
    pub(super) fn new(
        shared: &Arc<Shared>,
        port: &Arc<Port>,
        socket: &Arc<PortSocket>,
        key: FlowKey,
        id: FlowId,
        task: TaskId,
    ) -> Self {
        Self {
            shared: shared.clone(),
            port: port.clone(),
            socket: Arc::downgrade(socket),
            key,
            id,
            task,
        }
    }

    async fn relay_local(self, socket: Arc<UdpSocket>, _open: OpenConnection) {
        loop {
            match datagrams::receive(&socket).await {
                Ok(datagram) => self.send_to_client(&datagram),
                Err(error) => return self.fail(&error),
            }
        }
    }

    async fn relay_remote(
        self,
        (backend, counts): (Backend, Arc<BackendCounts>),
        queue: Receiver<Queued>,
    ) {
        let open = async {
            let mut stream = self.shared.tunnels.open_datagrams(backend.node).await?;
            let client = Some(self.key.client.ip());
            tunnel::request(&mut stream, self.task, backend.port, client).await?;
            Ok::<_, TunnelError>(stream)
        };

        let result = match timeout(OPEN_TIMEOUT, open).await {
            Err(_) => Err(TunnelError::TimedOut),
            Ok(Err(error)) => Err(error),
            Ok(Ok(stream)) => {
                self.port.metrics.add(|port| &port.connected_remote, 1);
                let _open = OpenConnection::new(counts);
                self.relay(stream, queue).await
            }
        };

        match result {
            // The far node ends the stream when its task is not listening, so a clean end is a failure too.
            Ok(()) => self.fail(&"the backend's node ended the flow"),
            Err(error) => self.fail(&error),
        }
    }

    /// Relays datagrams in both directions until one of them ends.
    async fn relay(
        &self,
        stream: Box<dyn TunnelStream>,
        queue: Receiver<Queued>,
    ) -> Result<(), TunnelError> {
        let (mut from_far, to_far) = tokio::io::split(stream);
        let replies = async {
            while let Some(datagram) = datagrams::read(&mut from_far).await? {
                self.send_to_client(&datagram);
            }
            Ok(())
        };
        tokio::select! {
            result = replies => result,
            result = write_all(queue, to_far) => Ok(result?),
        }
    }

    /// Sends a backend's datagram to the client, or drops it if the socket's buffer is full.
    fn send_to_client(&self, datagram: &[u8]) {
        let now = (self.shared.config.clock)();
        match self.shared.flows().answered(&self.key, self.id, now) {
            Answer::Late => return,
            // UDP has no handshake, so the first reply takes the place of an accepted connection.
            Answer::First => self.port.record_success(self.task),
            Answer::Subsequent => {}
        }

        let Some(socket) = self.socket.upgrade() else {
            return;
        };
        match socket.send(datagram, self.key.client, self.key.local) {
            Ok(()) => self
                .port
                .metrics
                .add(|port| &port.bytes_out, datagram.len() as u64),
            Err(error) => {
                trace!(port = %self.port.published, %error, "failed to send a reply to a client")
            }
        }
    }

    fn fail(&self, error: &dyn fmt::Display) {
        end(
            &self.shared,
            &self.port,
            &self.key,
            self.id,
            self.task,
            error,
        );
    }
}

/// Ends a flow whose backend failed, unless it has already ended. The client's next datagram gets another backend.
pub(super) fn end(
    shared: &Shared,
    port: &Port,
    key: &FlowKey,
    id: FlowId,
    task: TaskId,
    error: &dyn fmt::Display,
) {
    let Some(upstream) = shared.flows().end(key, id) else {
        return;
    };

    debug!(
        port = %port.published,
        %task,
        node = %upstream.selected.backend.node,
        %error,
        "ended a flow because its backend failed"
    );
    port.record_failure(task, &upstream.selected.counts, (shared.config.clock)());
}

/// Writes the queued datagrams until the flow ends, and flushes whenever the queue is empty.
async fn write_all(
    mut queue: Receiver<Queued>,
    mut stream: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    while let Some(mut queued) = queue.recv().await {
        loop {
            stream.write_all(&queued.frame).await?;
            match queue.try_recv() {
                Ok(next) => queued = next,
                Err(_) => break,
            }
        }
        stream.flush().await?;
    }
    Ok(())
}
