//! Measures how fast three equal nodes accept changes and carry them out: empty, full of containers, and far apart.
//!
//! A *probe* is a service that is scaled from no task to one. Its clients are on the nodes themselves, so that only the
//! cluster's own messages cross a slow link.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use shoal_tests::http;
use shoal_tests::lab::{Guard, Lab, LabConfig, Link, process};
use shoal_tests::wait::wait_until;

use crate::idle::{SETTLE, cpu_with_children};
use crate::nomad::Nomad;
use crate::orchestrators::{Heartbeat, NODES};
use crate::selection::Selection;
use crate::swarm::Swarm;
use crate::{LabArgs, Printer, median};
use docker_api::DockerApi;

mod docker_api;
mod nomad_api;

/// Number of containers on a full node.
const CONTAINERS: usize = 110;

const ROUND_TRIP: Duration = Duration::from_millis(100);

/// Number of probes that run side by side, the samples of each, and the published port of the first.
const PROBES: usize = 5;
const SAMPLES: usize = 10;
const FIRST_PORT: u16 = 9000;

/// The time between the starts of two probes.
const STAGGER: Duration = Duration::from_millis(400);

/// Interval at which a probe's clients try again.
const RETRY_INTERVAL: Duration = Duration::from_millis(2);

/// Number of clients that write at once, and for how long.
const WRITERS: usize = 16;
const WRITE_WINDOW: Duration = Duration::from_secs(8);

/// Time over which idle cost is averaged: three health checks of each container.
const IDLE_WINDOW: Duration = Duration::from_secs(30);

/// Timeout of a request, and for a probe to start or stop.
const LIMIT: Duration = Duration::from_secs(60);

/// Nomad starts two helper processes for each task, too large for full nodes here. Only shoal's nodes have shaped links.
const WAYS: [(&str, Product, Case); 6] = [
    ("shoal-empty", Product::Shoal, Case::Empty),
    ("shoal-full", Product::Shoal, Case::Full),
    ("shoal-far", Product::Shoal, Case::Far),
    ("swarm-empty", Product::Swarm, Case::Empty),
    ("swarm-full", Product::Swarm, Case::Full),
    ("nomad-empty", Product::Nomad, Case::Empty),
];

#[derive(Debug, Clone, Copy)]
enum Product {
    Shoal,
    Swarm,
    Nomad,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Case {
    Empty,
    /// Each node runs [`CONTAINERS`], each with a health check every 10 s.
    Full,
    /// The nodes are [`ROUND_TRIP`] apart.
    Far,
}

/// The operations that are measured. Nodes are numbered from 1.
trait Api: Sync {
    /// Creates a service without tasks.
    fn create(&self, service: &Service) -> Result<()>;
    fn scale(&self, node: usize, service: &Service, replicas: usize) -> Result<()>;
    /// Changes a label, which restarts no task.
    fn label(&self, node: usize, service: &Service, value: &str) -> Result<()>;
    /// Returns the network namespace and the address of a node's port.
    fn endpoint(&self, node: usize, port: u16) -> (Option<PathBuf>, SocketAddr);
    /// Returns the number of nodes that serve a single task: all with a routing mesh, and otherwise its own.
    fn serving_nodes(&self) -> usize;
    /// Returns the processes of which all others of the cluster are descendants.
    fn processes(&self) -> BTreeSet<i32>;
}

struct Service {
    number: usize,
    name: String,
    port: Option<u16>,
}

pub(crate) fn changes(printer: &Printer, args: &LabArgs, selection: &Selection) -> Result<()> {
    for (way, product, case) in WAYS.into_iter().filter(|(way, ..)| selection.has_way(way)) {
        let name = format!("changes-{way}");
        let measure = |api: &dyn Api| measure(printer, &name, api, selection).context(way);

        match product {
            Product::Shoal => {
                let lab = start_shoal(args, case)?;
                measure(&DockerApi::of_shoal(&lab).prepare(case)?)?;
            }
            Product::Swarm => {
                let swarm = Swarm::empty(&args.swarm_dir(), NODES, Heartbeat::Default)?;
                measure(&DockerApi::of_swarm(&swarm).prepare(case)?)?;
            }
            Product::Nomad => measure(&Nomad::empty(&args.swarm_dir(), Heartbeat::Default)?)?,
        }
    }
    Ok(())
}

fn start_shoal(args: &LabArgs, case: Case) -> Result<Guard> {
    let lab = Guard(Lab::create(LabConfig::new(&args.dir, NODES, args.driver)?)?);
    if case == Case::Far {
        // A round trip crosses the links of both nodes twice.
        let link = Link {
            delay: ROUND_TRIP / 4,
            ..Link::default()
        };
        lab.nodes().try_for_each(|node| node.set_link(link))?;
    }

    lab.form()?;
    lab.load_image()?;
    Ok(lab)
}

fn measure(printer: &Printer, name: &str, api: &dyn Api, selection: &Selection) -> Result<()> {
    let probes = create_services(api, "probe", PROBES, Some(FIRST_PORT))?;
    let writers = create_services(api, "writer", WRITERS, None)?;
    std::thread::sleep(SETTLE);

    if selection.has_load("idle") {
        let percent = idle_cpu(api)?;
        printer.figure(&format!("{name}-idle"), percent, "% of a core", 1, None);
    }

    if selection.has_load("serve") {
        let times = in_parallel(&probes, |probe| sample(api, probe))?.concat();
        let slowest = times.iter().copied().fold(0.0, f64::max);
        printer.figure(
            &format!("{name}-served"),
            median(&times),
            "ms",
            times.len(),
            None,
        );
        printer.figure(
            &format!("{name}-served-max"),
            slowest,
            "ms",
            times.len(),
            None,
        );
    }

    if selection.has_load("write") {
        let start = Instant::now();
        let counts = in_parallel(&writers, |writer| write(api, writer, start + WRITE_WINDOW))?;
        let count: usize = counts.iter().sum();
        let rate = count as f64 / start.elapsed().as_secs_f64();
        printer.figure(&format!("{name}-writes"), rate, "writes/s", count, None);
    }
    Ok(())
}

fn create_services(
    api: &dyn Api,
    prefix: &str,
    count: usize,
    first_port: Option<u16>,
) -> Result<Vec<Service>> {
    let mut services = Vec::new();
    for number in 0..count {
        let service = Service {
            number,
            name: format!("{prefix}{number}"),
            port: first_port.map(|port| port + number as u16),
        };
        api.create(&service)?;
        services.push(service);
    }
    Ok(services)
}

/// Returns the CPU use of one node's processes, in percent of a core. It includes their children that have exited.
fn idle_cpu(api: &dyn Api) -> Result<f64> {
    let mut processes = BTreeSet::new();
    let mut pending = api.processes();
    while let Some(pid) = pending.pop_first() {
        if processes.insert(pid) {
            pending.extend(process::children(pid));
        }
    }
    ensure!(!processes.is_empty(), "the cluster has no processes");

    // A health check that was running at first has become part of its parent's time.
    let total = || -> f64 {
        let times = processes.iter().map(|pid| cpu_with_children(*pid));
        times.flatten().sum()
    };
    let before = total();
    std::thread::sleep(IDLE_WINDOW);
    Ok((total() - before) / IDLE_WINDOW.as_secs_f64() / NODES as f64 * 100.0)
}

/// Starts and stops a probe repeatedly. Returns the milliseconds from each write until its task was served.
fn sample(api: &dyn Api, probe: &Service) -> Result<Vec<f64>> {
    let port = probe.port.context("a probe has a port")?;
    let endpoints = Vec::from_iter((1..=NODES).map(|node| api.endpoint(node, port)));
    let node = probe.number % NODES + 1;
    std::thread::sleep(STAGGER * probe.number as u32);

    let mut times = Vec::new();
    for _ in 0..SAMPLES {
        let start = Instant::now();
        api.scale(node, probe, 1)?;
        wait_until_served(&endpoints, api.serving_nodes())?;
        times.push(start.elapsed().as_secs_f64() * 1e3);

        std::thread::sleep(STAGGER * PROBES as u32 / 2);
        api.scale(node, probe, 0)?;
        wait_until("the probe has stopped", LIMIT, || {
            Ok(!in_parallel(&endpoints, responds)?.contains(&true))
        })?;
        std::thread::sleep(STAGGER * PROBES as u32 / 2);
    }
    Ok(times)
}

/// Requests all endpoints at once, until `count` of them have responded.
fn wait_until_served(endpoints: &[(Option<PathBuf>, SocketAddr)], count: usize) -> Result<()> {
    let deadline = Instant::now() + LIMIT;
    let served = AtomicUsize::new(0);

    in_parallel(endpoints, |endpoint| {
        while served.load(Ordering::Relaxed) < count {
            if responds(endpoint)? {
                served.fetch_add(1, Ordering::Relaxed);
                break;
            }
            ensure!(Instant::now() < deadline, "{} is not served", endpoint.1);
            std::thread::sleep(RETRY_INTERVAL);
        }
        Ok(())
    })?;
    Ok(())
}

/// Moves this thread to the endpoint's node, and sends one request.
fn responds((namespace, address): &(Option<PathBuf>, SocketAddr)) -> Result<bool> {
    http::enter(namespace.as_deref())?;
    Ok(http::get(*address, "/", LIMIT).is_ok_and(|response| response.status == 200))
}

/// Writes until the deadline. Returns the number of writes.
fn write(api: &dyn Api, writer: &Service, deadline: Instant) -> Result<usize> {
    let mut count = 0;
    while Instant::now() < deadline {
        api.label(writer.number % NODES + 1, writer, &count.to_string())?;
        count += 1;
    }
    Ok(count)
}

/// Runs `work` for each item in a thread of its own.
fn in_parallel<T: Sync, R: Send>(
    items: &[T],
    work: impl Fn(&T) -> Result<R> + Sync,
) -> Result<Vec<R>> {
    std::thread::scope(|scope| {
        let threads = Vec::from_iter(items.iter().map(|item| scope.spawn(|| work(item))));
        let results = threads.into_iter().map(|thread| thread.join());
        results
            .map(|result| result.map_err(|_| anyhow!("a client panicked"))?)
            .collect()
    })
}
