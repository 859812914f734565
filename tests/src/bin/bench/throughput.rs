//! Compares the throughput of several ways to the same kind of server in one run.
//!
//! The ways take turns in a changing order, because other programs may use the same cores meanwhile. Small answers over
//! persistent connections are requested by `wrk`, since it needs little CPU time itself.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use shoal_tests::http;
use shoal_tests::wait::{scaled_timeout, wait_until};

use crate::selection::Selection;
use crate::{Printer, median};

/// Number of clients that open a new connection for each request.
const CLIENTS: usize = 32;

/// Numbers of threads and connections of `wrk`, divided among the addresses of a way.
const WRK_THREADS: usize = 2;
const WRK_CONNECTIONS: usize = 64;

/// Number of clients that request large answers.
const BULK_CLIENTS: usize = 2;

/// Size of a large answer.
const BULK_BYTES: usize = 64 << 20;

/// Time for which each way is measured in a round.
const WINDOW: Duration = Duration::from_secs(2);

/// Timeout of a request.
pub(crate) const LIMIT: Duration = Duration::from_secs(10);

/// The kind of requests, and the unit of their rate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Small answers, each over a new connection, in requests per second.
    New,
    /// Small answers over persistent connections, in requests per second.
    Kept,
    /// Large answers, in megabytes per second.
    Bulk,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Kept => "kept",
            Self::Bulk => "bulk",
        }
    }

    fn unit(self) -> &'static str {
        if self == Self::Bulk {
            "MB/s"
        } else {
            "requests/s"
        }
    }
}

/// A way to reach servers, such as a published port or a proxy.
pub(crate) struct Route {
    pub(crate) name: &'static str,
    /// Network namespace of the clients; `None` for that of this process.
    pub(crate) namespace: Option<PathBuf>,
    pub(crate) addresses: Vec<SocketAddr>,
}

/// The name of a way, and the names of those that it is compared with.
pub(crate) type Peers = (&'static str, &'static [&'static str]);

/// The medians of one way's measurements.
struct Measured {
    /// In [`Kind::unit`].
    rate: f64,
    /// CPU time of the whole machine, including clients and servers, for each megabyte or request.
    cpu_seconds: f64,
}

/// Measures the selected ways under the selected loads, and prints their rates with the ratios to their peers.
pub(crate) fn compare(
    printer: &Printer,
    mut ways: Vec<Route>,
    peers: &[Peers],
    selection: &Selection,
) -> Result<()> {
    ways.retain(|way| selection.has_way(way.name));
    ensure!(!ways.is_empty(), "no way matches --ways");
    let mut kinds = vec![Kind::Bulk, Kind::Kept, Kind::New];
    kinds.retain(|kind| selection.has_load(kind.name()));
    ensure!(!kinds.is_empty(), "no load matches --loads");
    wait_open(&ways)?;

    let table = Table {
        printer,
        ways: &ways,
        peers,
        samples: selection.samples(),
    };
    for kind in kinds {
        let measured = measure(&ways, kind, selection.samples())?;
        table.print(kind.name(), kind.unit(), |way| measured[way].rate);
        if kind == Kind::Bulk {
            table.print("cpu", "s/GB", |way| measured[way].cpu_seconds * 1e3);
        }
    }
    Ok(())
}

struct Table<'a> {
    printer: &'a Printer,
    ways: &'a [Route],
    peers: &'a [Peers],
    samples: usize,
}

impl Table<'_> {
    /// Prints a figure of each way, once for each of its peers that was measured. `value` takes the index of a way.
    fn print(&self, figure: &str, unit: &str, value: impl Fn(usize) -> f64) {
        for (index, way) in self.ways.iter().enumerate() {
            let name = format!("{}-{figure}", way.name);
            let peers = self.peers_of(way);
            if peers.is_empty() {
                self.printer
                    .figure(&name, value(index), unit, self.samples, None);
            }

            for peer in peers {
                let (whom, theirs) = (self.ways[peer].name, Some(value(peer)));
                self.printer
                    .against(whom, &name, value(index), unit, self.samples, theirs);
            }
        }
    }

    fn peers_of(&self, way: &Route) -> Vec<usize> {
        let Some((_, names)) = self.peers.iter().find(|(name, _)| *name == way.name) else {
            return Vec::new();
        };
        (0..self.ways.len())
            .filter(|index| names.contains(&self.ways[*index].name))
            .collect()
    }
}

/// Measures all ways in turn, `rounds` times.
fn measure(ways: &[Route], kind: Kind, rounds: usize) -> Result<Vec<Measured>> {
    let mut rates = vec![Vec::new(); ways.len()];
    let mut costs = vec![Vec::new(); ways.len()];
    for round in 0..rounds {
        for turn in 0..ways.len() {
            let index = (round + turn) % ways.len();
            let way = &ways[index];

            let start = Instant::now();
            let busy_before = busy_seconds()?;
            let measured = rate(way, kind, scaled_timeout(WINDOW))
                .with_context(|| format!("{} {}", way.name, kind.name()))?;
            let busy = busy_seconds()? - busy_before;

            rates[index].push(measured);
            costs[index].push(busy / (measured * start.elapsed().as_secs_f64()));
        }
    }

    let medians = rates.iter().zip(&costs).map(|(rates, costs)| Measured {
        rate: median(rates),
        cpu_seconds: median(costs),
    });
    Ok(medians.collect())
}

/// Returns the time that all CPUs have spent in programs, the kernel and interrupts. Source: proc_stat(5).
pub(crate) fn busy_seconds() -> Result<f64> {
    const TICKS_PER_SECOND: f64 = 100.0;
    let text = std::fs::read_to_string("/proc/stat")?;
    let ticks: Vec<f64> = text
        .split_whitespace()
        .skip(1)
        .map_while(|word| word.parse().ok())
        .collect();
    let [user, nice, system, _idle, _iowait, irq, softirq, ..] = ticks[..] else {
        bail!("failed to read /proc/stat")
    };
    Ok((user + nice + system + irq + softirq) / TICKS_PER_SECOND)
}

/// Waits until requests succeed over each way.
fn wait_open(ways: &[Route]) -> Result<()> {
    ways.iter().try_for_each(|way| {
        wait_until(way.name, LIMIT, || {
            Ok(rate(way, Kind::New, Duration::from_millis(100)).is_ok())
        })
        .map(drop)
    })
}

/// Sends requests over one way for the time `window`. Returns the rate in [`Kind::unit`].
fn rate(way: &Route, kind: Kind, window: Duration) -> Result<f64> {
    let clients = match kind {
        Kind::New => CLIENTS,
        Kind::Kept => return rate_of_wrk(way, window),
        Kind::Bulk => BULK_CLIENTS,
    };
    let done = AtomicUsize::new(0);
    let start = Instant::now();
    std::thread::scope(|scope| {
        let work = |number: usize| {
            let address = way.addresses[number % way.addresses.len()];
            let done = &done;
            scope.spawn(move || {
                http::enter(way.namespace.as_deref())?;
                let mut kept = None;
                while start.elapsed() < window {
                    done.fetch_add(
                        send_request(address, kind, &mut kept, start + window)?,
                        Ordering::Relaxed,
                    );
                }
                Ok(())
            })
        };
        let threads: Vec<_> = (0..clients).map(work).collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().unwrap_or_else(|_| bail!("a client panicked")))
    })?;
    let count = done.load(Ordering::Relaxed) as f64 / start.elapsed().as_secs_f64();
    Ok(if kind == Kind::Bulk {
        count / 1e6
    } else {
        count
    })
}

/// Returns a command that runs in a session of its own. The kernel first divides CPU time among sessions, and in this
/// one the load would take its time from the daemons' share, but not from that of a peer.
pub(crate) fn load_generator(program: &str) -> Command {
    let mut command = Command::new("setsid");
    command.arg(program);
    command
}

/// Runs one `wrk` for each address of a way, for the whole seconds of `window`. Returns the sum of their requests per
/// second.
fn rate_of_wrk(way: &Route, window: Duration) -> Result<f64> {
    let each = |number: usize| (number / way.addresses.len()).max(1);
    let limits = [
        format!("-t{}", each(WRK_THREADS)),
        format!("-c{}", each(WRK_CONNECTIONS)),
    ];
    let seconds = format!("-d{}s", window.as_secs());
    let start = |address: &SocketAddr| {
        let mut command = load_generator("wrk");
        command.arg(format!("--timeout={}s", LIMIT.as_secs()));
        command
            .args(&limits)
            .args([&seconds, &format!("http://{address}/health")]);
        command
            .stdout(Stdio::piped())
            .spawn()
            .context("failed to start wrk")
    };
    let started = http::in_namespace(way.namespace.as_deref(), || {
        Ok(way.addresses.iter().map(start).collect::<Vec<_>>())
    })?;
    let mut rates = 0.0;
    for child in started {
        let output = child?.wait_with_output()?;
        let text = String::from_utf8_lossy(&output.stdout);
        ensure!(
            output.status.success(),
            "wrk failed, or the Debian package 'wrk' is missing: {text}"
        );
        ensure!(
            !text.contains("Non-2xx") && !text.contains("Socket errors"),
            "requests failed: {text}"
        );
        let rate = text
            .lines()
            .find_map(|line| line.strip_prefix("Requests/sec:"))
            .context("wrk says no rate")?;
        rates += rate.trim().parse::<f64>()?;
    }
    Ok(rates)
}

/// Sends one request and reads its answer. Returns the size of a large answer in bytes, and 1 for a small one.
fn send_request(
    address: SocketAddr,
    kind: Kind,
    kept: &mut Option<TcpStream>,
    end: Instant,
) -> Result<usize> {
    let mut stream = match kept.take() {
        Some(stream) => stream,
        None => {
            let stream = TcpStream::connect_timeout(&address, LIMIT)?;
            stream.set_nodelay(true)?;
            stream.set_read_timeout(Some(LIMIT))?;
            stream
        }
    };
    let path = if kind == Kind::Bulk {
        format!("/bytes?n={BULK_BYTES}")
    } else {
        "/health".to_owned()
    };
    let connection = if kind == Kind::Bulk {
        "keep-alive"
    } else {
        "close"
    };
    stream.write_all(
        format!("GET {path} HTTP/1.1\r\nHost: bench\r\nConnection: {connection}\r\n\r\n")
            .as_bytes(),
    )?;
    let body = read_answer(&mut stream, end)?;
    if kind == Kind::Bulk {
        *kept = Some(stream);
        return Ok(body);
    }
    Ok(1)
}

/// Reads one answer, whose status has to be 200. Returns the bytes of its body that arrived before the deadline.
fn read_answer(stream: &mut TcpStream, deadline: Instant) -> Result<usize> {
    let mut buffer = vec![0; 64 << 10];
    let mut filled = 0;
    let end = loop {
        let read = stream.read(&mut buffer[filled..])?;
        ensure!(read > 0, "the connection ended");
        filled += read;
        if let Some(end) = buffer[..filled]
            .windows(4)
            .position(|window| window == b"\r\n\r\n")
        {
            break end + 4;
        }
        ensure!(filled < buffer.len(), "the answer's head has no end");
    };
    let head = String::from_utf8_lossy(&buffer[..end]).to_lowercase();
    ensure!(head.starts_with("http/1.1 200"), "{head}");
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: "))
        .context("no length")?;
    let length: usize = length.trim().parse()?;
    let mut left = length
        .checked_sub(filled - end)
        .context("more than was announced")?;
    while left > 0 && Instant::now() < deadline {
        let read = stream.read(&mut buffer)?;
        ensure!(read > 0, "the connection ended");
        left = left.checked_sub(read).context("more than was announced")?;
    }
    Ok(length - left)
}
