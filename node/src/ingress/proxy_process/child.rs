//! `shoald proxy`: confines itself, and then serves what the daemon orders on its standard input. It exits with the
//! daemon.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::pin::pin;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use rustls::sign::CertifiedKey;
use shoal_containers::driver::Capacity;
use shoal_protocol::http::HTTPS_PORT;
use shoal_protocol::value::{FAILING_TASKS_MAX, VERDICTS_MAX, Verdict};
use shoal_protocol::{NodeId, TaskId};
use shoal_proxy::{Budget, Limits, Metrics, Proxy, Scheme, Table, Users};
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::net::unix::{ReadHalf, WriteHalf};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use super::channel::{encode, read_order};
use super::confinement::Confinement;
use super::connector::{Daemon, TaskConnector};
use super::messages::{Order, PING_INTERVAL, Query, Reply, Report};
use crate::certificates::bundle::Bundle;
use crate::dedicated_runtime::DedicatedRuntime;
use crate::ingress::memory::{self, Peak};
use crate::ingress::tunnel::Refusal;
use crate::ingress::{BUFFER_BUDGET_BYTES, Forwarders, TaskFindings, descriptors_max};

/// The name of the subcommand.
pub const SUBCOMMAND: &str = "proxy";

/// Upper bound on the messages that wait for the daemon: several for each request that may be in flight.
const REPORTS_MAX: usize = 1 << 18;
/// How long a task has to keep failing before it is reported to the cluster.
const FAILING_MIN: Duration = Duration::from_secs(10);
/// Silence of the daemon after which the health path fails, since no new connection to a task can be opened.
const DAEMON_SILENCE_MAX: Duration = PING_INTERVAL.saturating_mul(2);
/// The time slice of the threads that serve requests, which is the shortest that Linux allows. On busy CPUs such a
/// thread runs sooner after it is woken, but gets no more CPU time.
const TIME_SLICE: Duration = Duration::from_micros(100);

/// A self-signed certificate that names no site.
static INTERIM_CERTIFICATE: LazyLock<Option<Arc<CertifiedKey>>> = LazyLock::new(|| {
    let generated = rcgen::generate_simple_self_signed(["shoal.invalid".to_owned()]).ok()?;
    let key = generated.signing_key.serialize_der().try_into().ok()?;
    let chain = vec![generated.cert.into()];
    let certified = CertifiedKey::from_der(chain, key, &shoal_tls::provider());
    certified.ok().map(Arc::new)
});

struct Child {
    proxy: Proxy,
    metrics: Arc<Metrics>,
    daemon: Arc<Daemon>,
    forwarders: Forwarders,
    certificates: BTreeMap<String, Arc<CertifiedKey>>,
    users: BTreeMap<u128, Arc<Users>>,
    error_pages: BTreeMap<u128, Bytes>,
    distances: BTreeMap<NodeId, Duration>,
    listeners: BTreeMap<u16, DropGuard>,
    acceptors: TaskTracker,
}

/// Runs the proxy of a node until its daemon is gone. The process must have one thread.
pub fn run(node: NodeId) -> io::Result<()> {
    let _ = rustix::thread::set_name(c"shoal-proxy");
    let socket = io::stdin().as_fd().try_clone_to_owned()?;
    let threads = Forwarders::default_count();
    let memory_bytes = Capacity::of_host()?.memory_bytes;
    let limits = Limits::for_machine(descriptors_max() as u64, memory_bytes);

    // The filter allows no new threads, so they start between the two steps.
    let confinement = Confinement::isolate(memory_bytes);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let forwarders = Forwarders::with_threads(threads, Some(TIME_SLICE))?;
    let passwords = DedicatedRuntime::start("passwords".to_owned())?;
    for thread in forwarders.runtimes().iter().chain([passwords.runtime()]) {
        runtime.block_on(thread.spawn(async {}))?;
    }
    let missing = confinement.filter_calls();

    let (reports, queued) = mpsc::channel(REPORTS_MAX);
    let daemon = Arc::new(Daemon::new(reports));
    daemon.report(Report::Ready(missing));

    let metrics = Arc::<Metrics>::default();
    let proxy = Proxy::new(shoal_proxy::Config {
        runtimes: forwarders.runtimes(),
        password_runtime: passwords.runtime().clone(),
        connector: Arc::new(TaskConnector::new(daemon.clone(), node)),
        metrics: metrics.clone(),
        limits,
        buffers: Budget::new(BUFFER_BUDGET_BYTES, 1),
    });
    let child = Child {
        proxy,
        metrics,
        daemon,
        forwarders,
        certificates: BTreeMap::new(),
        users: BTreeMap::new(),
        error_pages: BTreeMap::new(),
        distances: BTreeMap::new(),
        listeners: BTreeMap::new(),
        acceptors: TaskTracker::new(),
    };
    runtime.block_on(child.serve(socket, queued))
}

impl Child {
    async fn serve(mut self, socket: OwnedFd, queued: mpsc::Receiver<Report>) -> io::Result<()> {
        tokio::spawn(monitor(self.proxy.clone(), self.daemon.clone()));
        let mut socket = UnixStream::from_std(socket.into())?;
        let (reader, writer) = socket.split();

        let Err(error) =
            tokio::try_join!(self.follow_orders(reader), write_reports(queued, writer));
        match error.kind() {
            io::ErrorKind::UnexpectedEof
            | io::ErrorKind::BrokenPipe
            | io::ErrorKind::ConnectionReset => Ok(()),
            _ => Err(error),
        }
    }

    async fn follow_orders(&mut self, mut socket: ReadHalf<'_>) -> io::Result<!> {
        loop {
            let mut next = pin!(read_order(&mut socket));
            let (order, attached) = tokio::select! {
                biased;
                read = &mut next => read?,
                () = sleep(DAEMON_SILENCE_MAX) => {
                    tracing::warn!("the daemon does not respond; the health path fails until it does");
                    self.proxy.set_stranded(true);
                    next.await.inspect(|_| self.proxy.set_stranded(false))?
                }
            };
            self.handle(order, attached)?;
        }
    }

    fn handle(&mut self, order: Order, attached: Option<OwnedFd>) -> io::Result<()> {
        match order {
            Order::Key { host, pem: None } => drop(self.certificates.remove(&host)),
            Order::Key {
                host,
                pem: Some(pem),
            } => {
                let bundle = Bundle::parse(pem.as_bytes()).map_err(io::Error::other)?;
                self.certificates.insert(host, bundle.certified);
            }
            Order::Users { id, hashes: None } => drop(self.users.remove(&id.0)),
            Order::Users {
                id,
                hashes: Some(hashes),
            } => drop(self.users.insert(id.0, Arc::new(Users::new(hashes)))),
            Order::ErrorPage { id, page: None } => drop(self.error_pages.remove(&id.0)),
            Order::ErrorPage {
                id,
                page: Some(page),
            } => drop(self.error_pages.insert(id.0, page.into())),
            Order::Table(table) => {
                self.proxy.apply(Table {
                    certificates: self.certificates.clone(),
                    users: self.users.clone(),
                    error_pages: self.error_pages.clone(),
                    interim_certificate: INTERIM_CERTIFICATE.clone(),
                    ..*table
                });
                // New backends would otherwise count as nearby.
                self.apply_distances();
            }
            Order::Distances(distances) => {
                self.distances = distances;
                self.apply_distances();
            }
            Order::Listen { port } => self.listen(port, attached.ok_or(rustix::io::Errno::MFILE)?),
            Order::Close { port } => drop(self.listeners.remove(&port)),
            Order::AnnounceShutdown => self.proxy.announce_shutdown(),
            Order::Query { id, query } => self.respond(id, query),
            Order::Connected { id, result } => {
                let granted = result.and_then(|()| attached.ok_or(Refusal::Busy));
                self.daemon.on_connected(id, granted);
            }
            Order::Retire { id } => self.daemon.on_retired(id),
        }
        Ok(())
    }

    fn apply_distances(&self) {
        self.proxy.set_distances(|node| {
            self.distances
                .get(&NodeId(node))
                .copied()
                .unwrap_or_default()
        });
    }

    fn listen(&mut self, port: u16, socket: OwnedFd) {
        let scheme = if port == HTTPS_PORT {
            Scheme::Https
        } else {
            Scheme::Http
        };
        let closed = CancellationToken::new();
        self.listeners.insert(port, closed.clone().drop_guard());

        let proxy = self.proxy.clone();
        let accept = async move {
            // This first accepts the backlog, which closing the socket would reset.
            if let Some(Err(error)) = closed
                .run_until_cancelled(proxy.serve(socket.into(), scheme))
                .await
            {
                tracing::error!(port, %error, "failed to accept connections; the HTTP proxy exits");
                std::process::exit(1);
            }
        };
        self.acceptors
            .spawn_on(accept, self.forwarders.acceptor(port));
    }

    fn respond(&mut self, id: u64, query: Query) {
        if matches!(query, Query::Drain) {
            self.listeners.clear();
            self.acceptors.close();
        }

        let (proxy, metrics) = (self.proxy.clone(), self.metrics.clone());
        let (daemon, acceptors) = (self.daemon.clone(), self.acceptors.clone());
        tokio::spawn(async move {
            let reply = match query {
                Query::Ping => Reply::Done,
                Query::Metrics => Reply::Metrics(metrics.snapshot()),
                Query::Check(route) => Reply::Checked(proxy.check(*route).await),
                Query::Requests(host, after) => Reply::Requests(proxy.read_requests(&host, after)),
                Query::Drain => {
                    acceptors.wait().await;
                    proxy.drained().await;
                    Reply::Done
                }
            };
            daemon.report(Report::Reply { id, reply });
        });
    }
}

/// Writes all messages that are waiting at once.
async fn write_reports(
    mut queued: mpsc::Receiver<Report>,
    mut socket: WriteHalf<'_>,
) -> io::Result<()> {
    let mut batch = Vec::new();
    while queued.recv_many(&mut batch, REPORTS_MAX).await > 0 {
        let mut bytes = Vec::new();
        for report in batch.drain(..) {
            bytes.extend(encode(&report)?);
        }
        socket.write_all(&bytes).await?;
    }
    Ok(())
}

/// Reports the findings about tasks, and releases memory after a load peak. A new verdict is reported at once, as an
/// update waits for it.
async fn monitor(proxy: Proxy, daemon: Arc<Daemon>) {
    let mut peak = Peak::default();
    let mut reported = None;
    loop {
        let _ = timeout(PING_INTERVAL, proxy.verdicts_changed()).await;
        if peak.is_over(proxy.requests()) {
            memory::release();
        }

        let findings = task_findings(&proxy);
        if reported.replace(findings.clone()).as_ref() != Some(&findings) {
            daemon.report(Report::Findings(findings));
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
