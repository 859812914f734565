//! Runs the HTTP proxy on the ingress's threads: opens ports 80 and 443 while the table has them, passes it the
//! routes, and reports what it observes about tasks.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use ipnet::IpNet;
use rustls::sign::CertifiedKey;
use shoal_balancer::judge::Outcome;
use shoal_containers::driver::Capacity;
use shoal_control::network::http::table::{HttpTable, Upstream};
use shoal_protocol::http::{
    BackendProtocol, CheckRequest, CheckResult, HTTPS_PORT, HttpRoute, TlsMode,
};
use shoal_protocol::spec::{PublishedPort, Transport};
use shoal_protocol::value::{FAILING_TASKS_MAX, VERDICTS_MAX, Verdict};
use shoal_protocol::{NodeId, TaskId};
use shoal_proxy::{Backend, Endpoint, Limits, Protocol, Proxy, Route, Scheme, Table};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::connector::TaskConnector;
use super::memory::Peak;
use super::shutdown::Phase;
use super::{IngressHandle, Shared, descriptors_max, listener};

/// Interval at which the proxy's failing tasks and its load are read.
const MONITOR_INTERVAL: Duration = Duration::from_secs(3);

/// How long a task has to keep failing before it is reported to the cluster.
const FAILING_MIN: Duration = Duration::from_secs(10);

/// How long clients of port 443 wait in the backlog while a newly started daemon fetches its keys.
const KEYS_TIMEOUT: Duration = Duration::from_secs(5);

/// A self-signed certificate that names no site.
static INTERIM_CERTIFICATE: LazyLock<Option<Arc<CertifiedKey>>> = LazyLock::new(|| {
    let generated = rcgen::generate_simple_self_signed(["shoal.invalid".to_owned()]).ok()?;
    let key = generated.signing_key.serialize_der().try_into().ok()?;
    let chain = vec![generated.cert.into()];
    let certified = CertifiedKey::from_der(chain, key, &shoal_tls::provider());
    certified.ok().map(Arc::new)
});

/// The certificates that an ingress node serves, by host name.
pub type Certificates = BTreeMap<String, Arc<CertifiedKey>>;

/// What an ingress node has observed about tasks, for its status.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TaskFindings {
    /// The tasks that keep failing to respond or returning server errors, each with the cause.
    pub failing: BTreeMap<TaskId, String>,
    /// The verdicts on the new tasks of guarded updates.
    pub verdicts: BTreeMap<TaskId, Verdict>,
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

    /// Returns a watch on what the proxy has observed about tasks.
    pub fn task_findings(&self) -> watch::Receiver<TaskFindings> {
        self.shared.task_findings.subscribe()
    }

    /// Requests the check path of a route from one of its tasks. Returns `None` if there is no such route.
    pub async fn check_route(&self, request: &CheckRequest) -> Option<CheckResult> {
        let table = self.http.borrow().clone();
        let mut routes = table.routes.iter();
        let (route, upstream) =
            routes.find(|(route, _)| route.host == request.host && route.path == request.path)?;

        let route = convert_route(route, upstream, &table, self.shared.config.node);
        let is_path_chosen = route.check.is_some();
        let result = self.proxy.check(route).await;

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

pub(super) fn new_proxy(shared: &Arc<Shared>) -> Proxy {
    let memory_bytes = Capacity::of_host().map_or(u64::MAX, |host| host.memory_bytes);
    Proxy::new(shoal_proxy::Config {
        runtimes: shared.config.forwarders.runtimes(),
        connector: Arc::new(TaskConnector::new(shared.clone())),
        metrics: shared.metrics.http.clone(),
        limits: Limits::for_machine(descriptors_max() as u64, memory_bytes),
        buffers: shared.buffers.clone(),
    })
}

/// Applies each new table and set of certificates, until the last handle of the ingress is dropped.
pub(super) async fn run(
    shared: Arc<Shared>,
    proxy: Proxy,
    mut tables: watch::Receiver<Arc<HttpTable>>,
) {
    let _monitor = AbortOnDropHandle::new(tokio::spawn(monitor(shared.clone(), proxy.clone())));
    let has_keys = watch::Sender::new(false);
    let mut certificates = shared.certificates.subscribe();
    let mut listeners: BTreeMap<u16, AbortOnDropHandle<()>> = BTreeMap::new();

    loop {
        let table = tables.borrow_and_update().clone();
        let served = certificates.borrow_and_update().clone();
        let is_complete = table
            .keys
            .wanted
            .keys()
            .all(|host| served.contains_key(host));
        proxy.apply(convert(&table, served, shared.config.node));
        // The table carries no distances, so new backends would otherwise count as nearby.
        apply_distances(&shared, &proxy);
        // Port 443 waits for this, so it must not be set before the proxy has the certificates.
        has_keys.send_replace(is_complete);

        let unwanted: Vec<_> = listeners
            .extract_if(.., |port, _| !table.ports.contains(port))
            .collect();
        for (port, listener) in unwanted {
            tracing::debug!(port, "closing the port of HTTP routes");
            listener.abort();
            // Once the task has ended, its socket is closed and it cannot report another error.
            let _ = listener.await;
            shared.clear_port_error(tcp(port));
        }

        for &port in &table.ports {
            listeners.entry(port).or_insert_with(|| {
                let acceptor = shared.config.forwarders.acceptor(port);
                let listening = listen(shared.clone(), proxy.clone(), port, has_keys.subscribe());
                AbortOnDropHandle::new(acceptor.spawn(listening))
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

/// Tells the proxy the round-trip time to each backend of its current table.
pub(super) fn apply_distances(shared: &Shared, proxy: &Proxy) {
    let distances = shared.distances.read();
    proxy.set_distances(|node| distances.get(&NodeId(node)).copied().unwrap_or_default());
}

/// Publishes the proxy's findings about tasks, and releases memory after a load peak. A new verdict is published at
/// once, as an update waits for it.
async fn monitor(shared: Arc<Shared>, proxy: Proxy) {
    let mut peak = Peak::default();
    loop {
        let _ = timeout(MONITOR_INTERVAL, proxy.verdicts_changed()).await;
        peak.observe(proxy.requests() + shared.tunnels_in_use());

        let findings = task_findings(&proxy);
        if *shared.task_findings.borrow() != findings {
            shared.task_findings.send_replace(findings);
        }
    }
}

fn task_findings(proxy: &Proxy) -> TaskFindings {
    let mut findings = TaskFindings::default();
    let failing = proxy.failing_tasks(FAILING_MIN).into_iter();
    for (task, cause) in failing.take(FAILING_TASKS_MAX) {
        findings.failing.insert(TaskId(task), cause);
    }

    for (task, verdict) in proxy.verdicts().into_iter().take(VERDICTS_MAX) {
        let verdict = match verdict {
            shoal_proxy::Verdict::Passed => Verdict::Passed,
            shoal_proxy::Verdict::Waiting(cause) => Verdict::Waiting(cause),
            shoal_proxy::Verdict::Failed(cause) => Verdict::Failed(cause),
        };
        findings.verdicts.insert(TaskId(task), verdict);
    }
    findings
}

async fn listen(shared: Arc<Shared>, proxy: Proxy, port: u16, mut has_keys: watch::Receiver<bool>) {
    let serve = async {
        let (socket, _kept) =
            listener::bind_with_retry(&shared, tcp(port), None, listener::open, drop).await;
        if port != HTTPS_PORT {
            return proxy.serve(socket, Scheme::Http).await;
        }

        // A key that never arrives must not block the other sites.
        let _ = timeout(KEYS_TIMEOUT, has_keys.wait_for(|has_keys| *has_keys)).await;
        proxy.serve(socket, Scheme::Https).await
    };

    if let Some(Err(error)) = shared.until(Phase::FinishingRequests, serve).await {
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
            .map(|(route, upstream)| convert_route(route, upstream, table, here))
            .collect(),
        certificates,
        challenges: challenges.clone(),
        trusted_proxies: settings
            .trusted_ranges()
            .flat_map(|(address, prefix)| IpNet::new(address, prefix))
            .collect(),
        proxy_protocol: settings.proxy_protocol,
        interim_certificate: INTERIM_CERTIFICATE.clone(),
        cut_off: table.is_node_cut_off(),
        restarting: table.restarting.iter().map(|node| node.0).collect(),
    }
}

fn convert_route(route: &HttpRoute, upstream: &Upstream, table: &HttpTable, here: NodeId) -> Route {
    let backends = upstream.backends.iter().map(|(task, backend)| Backend {
        endpoint: Endpoint {
            node: backend.node.0,
            task: task.0,
            address: SocketAddr::new(backend.address, backend.port),
        },
        name: backend.name.clone(),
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
    }
}
