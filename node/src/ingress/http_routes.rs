//! Tells the HTTP proxy's process what to serve: opens ports 80 and 443 while the table has them, and passes on the
//! routes and certificates.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use shoal_balancer::judge::Outcome;
use shoal_control::network::http::table::{HttpTable, Upstream};
use shoal_protocol::http::{
    BackendProtocol, CheckRequest, CheckResult, HTTPS_PORT, HttpRoute, NodeRequests, RouteRequest,
    TlsMode,
};
use shoal_protocol::spec::{PublishedPort, Transport};
use shoal_protocol::{NodeId, ObjectId, TaskId};
use shoal_proxy::{Access, Backend, Endpoint, LoggedRequest, Protocol, Route, Table};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::findings::{self, TaskFindings, printable};
use super::proxy_process::messages::{Query, Reply};
use super::proxy_process::{ProxyHealth, supervisor};
use super::shutdown::Phase;
use super::{IngressHandle, Shared, listener, memory};
use crate::certificates::bundle::Bundle;

/// Timeouts for the proxy's process to check a route, which has a shorter timeout of its own, and to send its metrics or requests.
const CHECK_TIMEOUT: Duration = Duration::from_secs(50);
const METRICS_TIMEOUT: Duration = Duration::from_secs(2);
/// How long clients of port 443 wait in the backlog while a newly started daemon fetches its keys.
const KEYS_TIMEOUT: Duration = Duration::from_secs(5);

/// The certificates that an ingress node serves, by host name.
pub type Certificates = BTreeMap<String, Arc<Bundle>>;

/// The contents of the secrets and configs that an ingress node's routes name.
#[derive(Clone, Default)]
pub struct RouteFiles {
    /// For each secret, the hash of each user's password.
    pub users: BTreeMap<ObjectId, Arc<BTreeMap<String, String>>>,
    /// For each config, its data.
    pub error_pages: BTreeMap<ObjectId, Arc<Vec<u8>>>,
}

impl IngressHandle {
    /// Replaces the HTTP routes. Client connections stay open.
    pub fn apply_http(&self, table: Arc<HttpTable>) {
        self.http.send_replace(table);
    }

    /// Returns a watch on the tables that are applied from now on.
    pub fn http_tables(&self) -> watch::Receiver<Arc<HttpTable>> {
        self.http.subscribe()
    }

    /// Returns a sender that replaces the certificates.
    pub fn certificates(&self) -> watch::Sender<Certificates> {
        self.shared.certificates.clone()
    }

    /// Returns a sender that replaces the users and error pages.
    pub fn route_files(&self) -> watch::Sender<RouteFiles> {
        self.shared.route_files.clone()
    }

    /// Returns a watch on what the proxy has observed about tasks.
    pub fn task_findings(&self) -> watch::Receiver<TaskFindings> {
        self.shared.task_findings.subscribe()
    }

    /// Returns what `status` says about the proxy's process.
    pub fn proxy_health(&self) -> ProxyHealth {
        self.shared.proxy.health.lock().clone()
    }

    /// Fetches the metrics of the proxy's process for a scrape. If that fails, the last ones stay.
    pub async fn refresh_http_metrics(&self) {
        let reply = timeout(METRICS_TIMEOUT, self.shared.proxy.ask(Query::Metrics)).await;
        if let Ok(Some(Reply::Metrics(snapshot))) = reply {
            self.shared.metrics.http.replace(snapshot);
        }
    }

    /// Returns the requests to a host name since a cursor, or why they are not known.
    pub async fn route_requests(
        &self,
        host: &str,
        after: Option<u64>,
    ) -> Result<NodeRequests, &'static str> {
        if self.http.borrow().ports.is_empty() {
            return Ok(NodeRequests::default());
        }

        let query = Query::Requests(host.to_owned(), after);
        match timeout(METRICS_TIMEOUT, self.shared.proxy.ask(query)).await {
            Ok(Some(Reply::Requests(Some(batch)))) => Ok(NodeRequests {
                requests: batch.requests.into_iter().map(convert_request).collect(),
                cursor: Some(batch.cursor),
                has_gap: batch.has_gap,
                ..NodeRequests::default()
            }),
            Ok(Some(Reply::Requests(None))) => Err("too many names are being followed"),
            Ok(_) | Err(_) => Err("its HTTP proxy did not respond"),
        }
    }

    /// Requests the check path of a route from one of its tasks. Returns `None` if there is no such route.
    pub async fn check_route(&self, request: &CheckRequest) -> Option<CheckResult> {
        let table = self.http.borrow().clone();
        let mut routes = table.routes.iter();
        let (route, upstream) =
            routes.find(|(route, _)| route.host == request.host && route.path == request.path)?;

        let route = convert_route(route, upstream, &table, self.shared.config.node);
        let is_path_chosen = route.check.is_some();
        let checked = timeout(CHECK_TIMEOUT, self.shared.check(route)).await;
        let result = checked.unwrap_or_else(|_| Err("the HTTP proxy did not respond".to_owned()));

        let outcome = result
            .as_ref()
            .map_or(Outcome::Silent(()), |status| Outcome::Status(*status));
        Some(CheckResult {
            is_rejected: !outcome.is_good(request.earlier.map(Outcome::Status), is_path_chosen),
            status: result.as_ref().ok().copied(),
            error: result.err().unwrap_or_default(),
        })
    }
}

impl Shared {
    /// Returns the address of a task if it runs on `node`, and a route leads to this port of it.
    pub(super) fn routed_address(
        &self,
        node: NodeId,
        task: TaskId,
        port: u16,
    ) -> Option<SocketAddr> {
        let table = self.http.borrow();
        let mut backends = table
            .routes
            .iter()
            .filter_map(|(_, upstream)| upstream.backends.get(&task));
        let backend = backends.find(|backend| backend.node == node && backend.port == port)?;
        Some(SocketAddr::new(backend.address, port))
    }

    /// Has the proxy check a route. If its process exits meanwhile, that says nothing about the route, so the next is asked.
    async fn check(&self, route: Route) -> Result<u16, String> {
        loop {
            self.proxy.started().await;
            match self.proxy.ask(Query::Check(Box::new(route.clone()))).await {
                Some(Reply::Checked(result)) => return result.map_err(|cause| printable(&cause)),
                Some(Reply::Done | Reply::Metrics(_) | Reply::Requests(_)) => {
                    return Err("the HTTP proxy sent a wrong reply".to_owned());
                }
                None => tokio::task::yield_now().await,
            }
        }
    }
}

/// Applies each new table, and each change of its certificates and files, until the last handle of the ingress is dropped.
pub(super) async fn run(shared: Arc<Shared>) {
    let forwarder = shared.config.forwarders.acceptor(HTTPS_PORT);
    let _helpers = [
        forwarder.spawn(supervisor::run(shared.clone())),
        tokio::spawn(findings::publish(shared.clone())),
        tokio::spawn(memory::release_after_peaks(shared.clone())),
    ]
    .map(AbortOnDropHandle::new);

    let mut tables = shared.http.clone();
    let has_keys = watch::Sender::new(false);
    let mut certificates = shared.certificates.subscribe();
    let mut files = shared.route_files.subscribe();
    let mut listeners: BTreeMap<u16, AbortOnDropHandle<()>> = BTreeMap::new();

    loop {
        let table = tables.borrow_and_update().clone();
        let served = certificates.borrow_and_update().clone();
        let is_complete = table
            .keys
            .wanted
            .keys()
            .all(|host| served.contains_key(host));
        shared.proxy.desired.send_modify(|desired| {
            desired.is_needed |= !table.ports.is_empty();
            desired.table = Arc::new(convert(&table, shared.config.node));
            desired.certificates = served;
            desired.files = files.borrow_and_update().clone();
        });
        // Port 443 waits for this, so it must not be set before the proxy has the certificates.
        has_keys.send_replace(is_complete);

        let unwanted: Vec<_> = listeners
            .extract_if(.., |port, _| !table.ports.contains(port))
            .collect();
        for (port, listener) in unwanted {
            tracing::debug!(port, "closing the port of HTTP routes");
            listener.abort();
            // Once the task has ended, it cannot report another error.
            let _ = listener.await;
            shared.clear_port_error(tcp(port));
        }

        for &port in &table.ports {
            listeners.entry(port).or_insert_with(|| {
                AbortOnDropHandle::new(tokio::spawn(listen(
                    shared.clone(),
                    port,
                    has_keys.subscribe(),
                )))
            });
        }

        let changed = tokio::select! {
            changed = tables.changed() => changed,
            changed = certificates.changed() => changed,
            changed = files.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Opens a port, and lends its socket to the proxy until the daemon shuts down or this is dropped.
async fn listen(shared: Arc<Shared>, port: u16, mut has_keys: watch::Receiver<bool>) {
    let lend = async {
        let (socket, _kept) =
            listener::bind_with_retry(&shared, tcp(port), None, listener::open, drop).await;
        if port == HTTPS_PORT {
            // A key that never arrives must not block the other sites.
            let _ = timeout(KEYS_TIMEOUT, has_keys.wait_for(|has_keys| *has_keys)).await;
        }

        let _lent = shared.proxy.lend(port, socket);
        std::future::pending::<()>().await;
    };
    shared.until(Phase::FinishingRequests, lend).await;
}

pub(super) fn tcp(number: u16) -> PublishedPort {
    PublishedPort {
        number,
        transport: Transport::Tcp,
    }
}

fn convert(table: &HttpTable, here: NodeId) -> Table {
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
            .map(|(route, upstream)| convert_route(route, upstream, table, here))
            .collect(),
        challenges: challenges.clone(),
        trusted_proxies: settings.trusted_ranges().collect(),
        proxy_protocol: settings.proxy_protocol,
        ignores_forwarded_host: settings.ignore_forwarded_host,
        cut_off: table.is_node_cut_off(),
        restarting: table.restarting.iter().map(|node| node.0).collect(),
        stopping: routes
            .iter()
            .flat_map(|(_, upstream)| &upstream.stopping)
            .map(|task| task.0)
            .collect(),
        // The child adds the certificates, users and error pages.
        ..Table::default()
    }
}

fn convert_route(route: &HttpRoute, upstream: &Upstream, table: &HttpTable, here: NodeId) -> Route {
    let backends = upstream.backends.iter().map(|(task, backend)| Backend {
        endpoint: Endpoint {
            node: backend.node.0,
            task: task.0,
            address: SocketAddr::new(backend.address, backend.port),
        },
        name: backend.name.to_string(),
        local: backend.node == here,
        suspect: backend.suspect,
        rollout: upstream.rollouts.get(task).copied().unwrap_or_default(),
    });

    Route {
        host: route.host.clone(),
        path: route.path.clone(),
        service: upstream.service.clone(),
        https: route.options.tls != TlsMode::Off,
        protocol: match route.options.protocol {
            BackendProtocol::Http => Protocol::Http1,
            BackendProtocol::H2c => Protocol::H2c,
            BackendProtocol::Https => Protocol::Https,
        },
        hsts: route.options.hsts,
        timeout: route.options.timeout,
        access_log: table.settings.access_log,
        backends: backends.collect(),
        expects_backends: upstream.expects_backends,
        cut_off: table.is_cut_off(upstream),
        sticky: route.options.is_sticky,
        canonical: route.options.canonical.clone(),
        strip_prefix: route.options.strips_prefix,
        check: route.options.check.clone(),
        access: Access {
            networks: route.options.allow.clone(),
            needs_password: route.options.users.is_some(),
            users: file_id(route.options.users.as_ref(), &table.files.users),
        },
        error_page: file_id(route.options.error_page.as_ref(), &table.files.error_pages),
    }
}

fn file_id(name: Option<&String>, ids: &BTreeMap<String, ObjectId>) -> Option<u128> {
    ids.get(name?).map(|id| id.0)
}

fn convert_request(request: LoggedRequest) -> RouteRequest {
    RouteRequest {
        time_ns: request.time,
        client: request.client.to_string(),
        method: request.method,
        target: request.target,
        status: request.status,
        bytes: request.bytes,
        duration_ns: request.duration.as_nanos().try_into().unwrap_or(u64::MAX),
        task: request.task.unwrap_or_default(),
        error: request.error.unwrap_or_default(),
    }
}
