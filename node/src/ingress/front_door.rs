//! Runs the HTTP proxy on the ingress's threads: opens ports 80 and 443 while the table has them, and connects the
//! proxy to tasks, directly or through tunnels.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use ipnet::IpNet;
use rustls::sign::CertifiedKey;
use shoal_control::http::table::{HttpTable, Upstream};
use shoal_control::quota::Limits;
use shoal_network::fair_semaphore::FairSemaphore;
use shoal_protocol::http::{BackendProtocol, HTTPS_PORT, HttpRoute, TlsMode};
use shoal_protocol::spec::{PublishedPort, Transport};
use shoal_protocol::{NodeId, TaskId};
use shoal_proxy::{
    Backend, Connector, Endpoint, Protocol, Proxy, Route, Scheme, Stream, Table, guarded,
};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::tunnel::{self, Refusal};
use super::{IngressHandle, Shared, TUNNELS_MAX, listener, relay};

/// Limits on the proxy's tunnels, in total and to one node. The second is below the number of streams of a link.
const TUNNELS: Limits = Limits::new(TUNNELS_MAX, 1280);

/// The certificates that a front door serves, by host name.
pub type Certificates = BTreeMap<String, Arc<CertifiedKey>>;

impl IngressHandle {
    /// Replaces the HTTP routes. Connections of clients stay open.
    pub fn apply_http(&self, table: Arc<HttpTable>) {
        self.http.send_replace(table);
    }

    /// Returns a watch on the tables that are applied from now on.
    pub fn http_tables(&self) -> watch::Receiver<Arc<HttpTable>> {
        self.http.subscribe()
    }

    /// Returns the sender by which the certificates are replaced.
    pub fn certificates(&self) -> watch::Sender<Certificates> {
        self.shared.certificates.clone()
    }
}

/// Follows the tables and the certificates until the last handle of the ingress is dropped.
pub(super) async fn run(shared: Arc<Shared>, mut tables: watch::Receiver<Arc<HttpTable>>) {
    let descriptors = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    let proxy = Proxy::new(shoal_proxy::Config {
        runtimes: shared.config.forwarders.runtimes(),
        connector: Arc::new(TaskConnector {
            shared: shared.clone(),
            tunnels: FairSemaphore::new(TUNNELS),
        }),
        metrics: shared.metrics.http.clone(),
        limits: shoal_proxy::Limits::for_descriptors(descriptors.unwrap_or(u64::MAX)),
    });
    let mut certificates = shared.certificates.subscribe();
    let mut listeners: BTreeMap<u16, AbortOnDropHandle<()>> = BTreeMap::new();
    loop {
        let table = tables.borrow_and_update().clone();
        proxy.apply(convert(
            &table,
            certificates.borrow_and_update().clone(),
            shared.config.node,
        ));
        let unwanted: Vec<_> = listeners
            .extract_if(.., |port, _| !table.ports.contains(port))
            .collect();
        for (port, listener) in unwanted {
            listener.abort();
            let _ = listener.await;
            shared.clear_port_error(tcp(port));
        }
        for &port in &table.ports {
            listeners.entry(port).or_insert_with(|| {
                let acceptor = shared.config.forwarders.acceptor(port);
                AbortOnDropHandle::new(acceptor.spawn(listen(shared.clone(), proxy.clone(), port)))
            });
        }
        let changed = tokio::select! {
            changed = tables.changed() => changed,
            changed = certificates.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

async fn listen(shared: Arc<Shared>, proxy: Proxy, port: u16) {
    let socket = listener::bind_with_retry(&shared, tcp(port), None, listener::open, drop).await;
    if let Err(error) = proxy
        .serve(
            socket,
            if port == HTTPS_PORT {
                Scheme::Https
            } else {
                Scheme::Http
            },
        )
        .await
    {
        tracing::error!(port, %error, "failed to accept connections; the port of HTTP routes is closed");
        shared.set_port_error(tcp(port), error.to_string());
    }
}

fn tcp(number: u16) -> PublishedPort {
    PublishedPort {
        number,
        transport: Transport::Tcp,
    }
}

fn convert(table: &HttpTable, certificates: Certificates, here: NodeId) -> Table {
    let HttpTable {
        routes,
        ports,
        challenges,
        settings,
        ..
    } = table;
    if ports.is_empty() {
        return Table::default();
    }
    Table {
        routes: routes
            .iter()
            .map(|(route, upstream)| convert_route(route, upstream, settings.access_log, here))
            .collect(),
        certificates,
        challenges: challenges.clone(),
        trusted_proxies: settings
            .trusted_ranges()
            .flat_map(|(address, prefix)| IpNet::new(address, prefix))
            .collect(),
        proxy_protocol: settings.proxy_protocol,
    }
}

fn convert_route(route: &HttpRoute, upstream: &Upstream, access_log: bool, here: NodeId) -> Route {
    let backends = upstream.backends.iter().map(|(task, backend)| Backend {
        endpoint: Endpoint {
            node: backend.node.0,
            task: task.0,
            address: SocketAddr::new(backend.address, backend.port),
        },
        name: backend.name.clone(),
        local: backend.node == here,
        suspect: backend.suspect,
    });
    Route {
        host: route.host.clone(),
        path: route.path.clone(),
        service: upstream.service.clone(),
        https: route.options.tls != TlsMode::Off,
        protocol: match route.options.protocol {
            BackendProtocol::Http => Protocol::Http1,
            BackendProtocol::H2c => Protocol::H2c,
        },
        hsts: route.options.hsts,
        timeout: route.options.timeout,
        access_log,
        backends: backends.collect(),
        expects_backends: upstream.expects_backends,
    }
}

/// Connects to a task. Its node counts the connection, and so drains it before the task stops.
struct TaskConnector {
    shared: Arc<Shared>,
    tunnels: FairSemaphore<NodeId>,
}

#[async_trait]
impl Connector for TaskConnector {
    async fn connect(&self, endpoint: Endpoint) -> io::Result<Box<dyn Stream>> {
        let node = NodeId(endpoint.node);
        let task = TaskId(endpoint.task);
        if node == self.shared.config.node {
            let connection = self.shared.config.tracker.connect(task);
            let connection = connection.ok_or_else(|| io::Error::other(Refusal::NoSuchTask))?;
            return Ok(guarded(
                relay::dial(endpoint.address, None).await?,
                connection,
            ));
        }
        let permit = self
            .tunnels
            .try_acquire(node)
            .ok_or_else(|| io::Error::other(Refusal::Busy))?;
        let mut stream = self.shared.tunnels.open(node).await?;
        tunnel::request(&mut stream, task, endpoint.address.port())
            .await
            .map_err(io::Error::other)?;
        Ok(guarded(stream, permit))
    }
}
