//! Compares the HTTP proxy with Caddy, Traefik, nginx and HAProxy on one node, with the same certificate (ECDSA P-256,
//! TLS 1.3) and the same two tasks. Also measures a node whose tasks are all on another one.
//!
//! Clients and tasks share the CPUs with the proxy, which brings all rates closer together. So the CPU
//! time that the proxy itself takes for a request is printed too.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use rustix::net::{AddressFamily, SocketFlags, SocketType};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use shoal_tests::http::TlsClient;
use shoal_tests::lab::{Guard, IMAGE, Lab, LabConfig};
use shoal_tests::wait::wait_until;
use shoal_tests::{http, shoal};

use crate::ingress::task_addresses;
use crate::selection::Selection;
use crate::throughput::{LIMIT, load_generator};
use crate::{LabArgs, Printer, load_average, median};
use proxies::{PEERS, Proxy};

mod proxies;

const HOST: &str = "bench.test";

/// Time for which a proxy is measured in each round.
const WINDOW: Duration = Duration::from_secs(3);

/// The loads of h2load. Both have 64 requests in flight.
const HTTP1: &str = "--h1 -c64";
const HTTP2: &str = "-c8 -m8";

/// Number of threads that open connections.
const CLIENTS: usize = 16;

/// `SHOAL_CONNECTIONS` sets another number, for a machine that cannot open so many before the first times out.
const IDLE_CONNECTIONS: usize = 10_000;

/// The name and unit of each figure in a [`Sample`].
const FIGURES: [(&str, &str); 3] = [("", "requests/s"), ("-p99", "ms"), ("-cpu", "us/request")];

type Sample = [f64; FIGURES.len()];

/// Measures all proxies. Each figure of a peer is followed by its ratio to that of shoal.
pub(crate) fn https(
    printer: &Printer,
    args: &LabArgs,
    rounds: usize,
    selection: &Selection,
) -> Result<()> {
    PEERS
        .iter()
        .filter(|peer| selection.has_way(peer.program))
        .try_for_each(proxies::Peer::print_version)?;
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: maximum,
            maximum,
        },
    )?;
    let lab = Guard(Lab::create(
        LabConfig::new(&args.dir, 2, args.driver)?.with_roles(),
    )?);
    let bench = Bench {
        lab: &lab,
        client: deploy(&lab)?,
        connections: AtomicU32::new(0),
        printer,
        rounds,
    };
    let tasks = task_addresses(lab.node(1))?;
    let mut proxies = vec![Proxy::shoal("shoal", lab.node(1))?];
    for (peer, port) in PEERS.iter().zip(8441..) {
        if selection.has_way(peer.program) {
            proxies.push(peer.start(lab.node(1), port, &tasks)?);
        }
    }
    let tunnel = Proxy::shoal("tunnel", lab.node(2))?;
    proxies
        .iter()
        .chain([&tunnel])
        .try_for_each(|proxy| bench.wait_ready(proxy))?;

    // This comes first, while no proxy has free memory from an earlier load.
    if selection.has_load("idle") {
        let mut idle = Vec::new();
        for proxy in &proxies {
            idle.push(bench.idle_megabytes(proxy).context(proxy.name)?);
        }
        bench.print("https-idle", "MB", 1, &proxies, &idle);
    }
    if selection.has_load("new") {
        bench.compare("https-new", &proxies, |proxy| bench.handshakes(proxy))?;
    }

    // The tunnel takes its turn among the others, as the machine's speed drifts.
    let has_tunnel = selection.has_way(tunnel.name);
    proxies.push(tunnel);
    let measured = &proxies[..proxies.len() - usize::from(!has_tunnel)];
    if selection.has_load("h1") {
        bench.compare("https-h1", measured, |proxy| bench.h2load(proxy, HTTP1))?;
    }
    if selection.has_load("h2") {
        bench.compare("https-h2", measured, |proxy| bench.h2load(proxy, HTTP2))?;
    }

    eprintln!("load average {}", load_average());
    Ok(())
}

/// Starts the cluster and the site. Returns a client that trusts its certificate.
fn deploy(lab: &Lab) -> Result<TlsClient> {
    lab.form()?;
    lab.load_image()?;
    let made = rcgen::generate_simple_self_signed([HOST.to_owned()])?;
    let path = lab.config.dir.join("site.pem");
    fs::write(&path, made.cert.pem() + &made.signing_key.serialize_pem())?;
    lab.node(1)
        .shoal()
        .ok(&["secret", "create", "site", &path.to_string_lossy()])?;

    let create = format!(
        "service create -d --name http --replicas 2 --constraint node.hostname==n1 \
         --label shoal.http.80={HOST} --label shoal.http.80.tls=secret:site {IMAGE}"
    );
    lab.node(1).shoal().ok(&Vec::from_iter(create.split(' ')))?;
    TlsClient::new(&made.cert.pem())
}

struct Bench<'a> {
    lab: &'a Lab,
    client: TlsClient,
    /// Number of connections so far.
    connections: AtomicU32,
    printer: &'a Printer,
    rounds: usize,
}

impl Bench<'_> {
    /// Measures the proxies in turns, in a changing order, and prints the medians.
    fn compare(
        &self,
        name: &str,
        proxies: &[Proxy],
        load: impl Fn(&Proxy) -> Result<Vec<Duration>>,
    ) -> Result<()> {
        let mut samples = vec![Vec::new(); proxies.len()];
        for round in 0..self.rounds {
            for index in (0..proxies.len()).map(|turn| (round + turn) % proxies.len()) {
                let proxy = &proxies[index];
                samples[index].push(
                    sample(proxy, &load).with_context(|| format!("{name} of {}", proxy.name))?,
                );
            }
        }
        for (figure, (suffix, unit)) in FIGURES.into_iter().enumerate() {
            let medians: Vec<f64> = samples
                .iter()
                .map(|samples| median_of(samples, figure))
                .collect();
            self.print(
                &format!("{name}{suffix}"),
                unit,
                self.rounds,
                proxies,
                &medians,
            );
        }
        Ok(())
    }

    fn print(&self, name: &str, unit: &str, count: usize, proxies: &[Proxy], values: &[f64]) {
        for (index, (proxy, value)) in proxies.iter().zip(values).enumerate() {
            let own = (index > 0).then_some(values[0]);
            self.printer.against(
                "shoal",
                &format!("{name}-{}", proxy.name),
                *value,
                unit,
                count,
                own,
            );
        }
    }

    /// Sends requests on kept connections, and returns the latency of each.
    fn h2load(&self, proxy: &Proxy, flags: &str) -> Result<Vec<Duration>> {
        let log = self.lab.config.dir.join("h2load.log");
        fs::write(&log, "")?;
        let mut command = load_generator("h2load");
        command.args(flags.split(' ')).arg("--log-file").arg(&log);
        command.args([
            format!("-D{}", WINDOW.as_secs()),
            format!("--connect-to=127.0.0.1:{}", proxy.port),
        ]);
        command.arg(format!("https://{HOST}/health"));
        let report = http::in_namespace(proxy.namespace.as_deref(), || shoal::run(command, LIMIT))?
            .success()?;
        ensure!(
            report.contains(" 0 failed") && report.contains(" 0 3xx, 0 4xx, 0 5xx"),
            "requests failed: {report}"
        );
        let latency = |line: &str| {
            Ok(Duration::from_micros(
                line.split('\t').nth(2).context("no latency")?.parse()?,
            ))
        };
        fs::read_to_string(log)?.lines().map(latency).collect()
    }

    /// Sends requests, each on a new connection with a full handshake, and returns the latency of each.
    fn handshakes(&self, proxy: &Proxy) -> Result<Vec<Duration>> {
        let end = Instant::now() + WINDOW;
        in_parallel(proxy, || {
            let starts = std::iter::repeat_with(Instant::now).take_while(|start| *start < end);
            starts
                .map(|start| self.open(proxy).map(|_| start.elapsed()))
                .collect()
        })
    }

    /// Returns by how much a proxy grows for connections that are kept after one request with HTTP/1.1.
    fn idle_megabytes(&self, proxy: &Proxy) -> Result<f64> {
        let count = std::env::var("SHOAL_CONNECTIONS")
            .map_or(Ok(IDLE_CONNECTIONS), |number| number.parse())?;
        let before = proxy.memory_kb()?;
        let sockets = in_parallel(proxy, || {
            (0..count / CLIENTS).map(|_| self.open(proxy)).collect()
        })?;
        let growth = proxy.memory_kb()?.saturating_sub(before);
        for socket in sockets {
            socket.set_nonblocking(true)?;
            let is_open = socket
                .peek(&mut [0])
                .is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock);
            ensure!(
                is_open,
                "an idle connection timed out or was evicted; lower SHOAL_CONNECTIONS, or raise ulimit -Hn"
            );
        }
        Ok(growth as f64 * 1024.0 / 1e6)
    }

    fn wait_ready(&self, proxy: &Proxy) -> Result<()> {
        let open = || http::in_namespace(proxy.namespace.as_deref(), || self.open(proxy));
        let waited = wait_until(&format!("{} responds", proxy.name), 3 * LIMIT, || {
            Ok(open().is_ok())
        });
        waited
            .map(drop)
            .with_context(|| fs::read_to_string(&proxy.log).unwrap_or_default())
    }

    /// Sends a request from the next of 1,000 loopback addresses, since shoal limits the handshakes of one client.
    fn open(&self, proxy: &Proxy) -> Result<TcpStream> {
        let source = Ipv4Addr::new(127, 1, 0, 0).to_bits()
            + self.connections.fetch_add(1, Ordering::Relaxed) % 1000;
        let socket = rustix::net::socket_with(
            AddressFamily::INET,
            SocketType::STREAM,
            SocketFlags::CLOEXEC,
            None,
        )?;
        rustix::net::bind(&socket, &SocketAddr::from((Ipv4Addr::from_bits(source), 0)))?;
        rustix::net::connect(
            &socket,
            &SocketAddr::from((Ipv4Addr::LOCALHOST, proxy.port)),
        )?;
        let mut socket = TcpStream::from(socket);

        let status = self.client.get(&mut socket, HOST, "/health", LIMIT)?.status;
        ensure!(status == 200, "a request got status {status}");
        Ok(socket)
    }
}

fn sample(proxy: &Proxy, load: impl Fn(&Proxy) -> Result<Vec<Duration>>) -> Result<Sample> {
    let cpu_before = proxy.cpu_time()?;
    let mut latencies = load(proxy)?;
    let cpu = proxy.cpu_time()? - cpu_before;
    latencies.sort_unstable();
    let p99 = latencies
        .get(latencies.len() * 99 / 100)
        .context("no request was answered")?;
    let count = latencies.len() as f64;
    Ok([
        count / WINDOW.as_secs_f64(),
        p99.as_secs_f64() * 1e3,
        cpu.as_secs_f64() * 1e6 / count,
    ])
}

fn median_of(samples: &[Sample], figure: usize) -> f64 {
    let values: Vec<f64> = samples.iter().map(|sample| sample[figure]).collect();
    median(&values)
}

/// Runs `work` in [`CLIENTS`] threads on the node of a proxy, and joins their results.
fn in_parallel<T: Send>(proxy: &Proxy, work: impl Fn() -> Result<Vec<T>> + Sync) -> Result<Vec<T>> {
    std::thread::scope(|scope| {
        let spawn =
            |_| scope.spawn(|| http::enter(proxy.namespace.as_deref()).and_then(|()| work()));
        let threads: Vec<_> = (0..CLIENTS).map(spawn).collect();
        let mut all = Vec::new();
        for thread in threads {
            all.extend(thread.join().map_err(|_| anyhow!("a client panicked"))??);
        }
        Ok(all)
    })
}
