//! Measures routes and published ports in a cluster of three peers, two of which are 100 ms away from the clients' node.
//!
//! The service `near` has one replica on that node, `spread` has one on each node, and `far` has one on a distant node.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use shoal_tests::http;
use shoal_tests::lab::{Guard, IMAGE, Lab, LabConfig, Link, Node};
use shoal_tests::wait::wait_until;

use crate::throughput::LIMIT;
use crate::{LabArgs, Printer, median};

const ROUND_TRIP: Duration = Duration::from_millis(100);

/// The time that the application takes for a small response, in milliseconds.
const WORK_MS: u64 = 10;

/// Number of small requests and of downloads over each way.
const REQUESTS: usize = 100;
const DOWNLOADS: usize = 5;

/// Sizes of a web page and of a larger file.
const PAGE_BYTES: usize = 200 << 10;
const FILE_BYTES: usize = 2_000_000;

/// The time between two visitors who download a page. The proxy closes its idle connections to a task meanwhile.
const VISITOR_INTERVAL: Duration = Duration::from_millis(4500);

#[derive(Debug, Clone, Copy)]
struct Service {
    name: &'static str,
    placement: &'static str,
    port: u16,
}

const NEAR: Service = Service {
    name: "near",
    placement: "--constraint=node.hostname==n1",
    port: 8081,
};
const SPREAD: Service = Service {
    name: "spread",
    placement: "--mode=global",
    port: 8082,
};
const FAR: Service = Service {
    name: "far",
    placement: "--constraint=node.hostname==n2",
    port: 8083,
};

/// An address of the clients' node with a `Host` header.
struct Way {
    name: &'static str,
    address: SocketAddr,
    host: String,
}

impl Service {
    fn create(self, node: Node<'_>) -> Result<()> {
        let Self {
            name,
            placement,
            port,
        } = self;
        let line = format!(
            "service create -q --name {name} {placement} -p {port}:80 \
             --label shoal.http.80={name}.test --label shoal.http.80.tls=off {IMAGE}"
        );
        node.shoal().ok(&Vec::from_iter(line.split(' ')))?;
        Ok(())
    }

    fn ways(self, node: Node<'_>) -> [Way; 2] {
        [("route", 80), ("port", self.port)].map(|(name, port)| Way {
            name,
            address: SocketAddr::new(node.address(), port),
            host: format!("{}.test", self.name),
        })
    }
}

impl Way {
    /// Sends a request on a new connection. Returns the milliseconds until its response is complete.
    fn time(&self, path: &str) -> Result<f64> {
        let start = Instant::now();
        let response = http::get_from_host(self.address, &self.host, path, LIMIT)?;
        ensure!(response.status == 200, "{}: {response:?}", self.host);
        Ok(start.elapsed().as_secs_f64() * 1e3)
    }
}

pub(crate) fn distance(printer: &Printer, args: &LabArgs) -> Result<()> {
    let lab = Guard(Lab::create(LabConfig::new(&args.dir, 3, args.driver)?)?);
    let node = lab.node(1);
    node.set_link(Link {
        delay: ROUND_TRIP / 2,
        ..Link::default()
    })?;
    lab.form()?;
    lab.load_image()?;
    for service in [NEAR, SPREAD, FAR] {
        service.create(node)?;
    }

    http::in_namespace(node.namespace().as_deref(), || {
        for way in [NEAR, SPREAD, FAR].iter().flat_map(|it| it.ways(node)) {
            wait_until(&way.host, LIMIT, || Ok(way.time("/").is_ok()))?;
        }
        small_requests(printer, node)?;
        downloads(printer, node)
    })
}

/// Compares a service that also has distant replicas with one that has only the local replica.
fn small_requests(printer: &Printer, node: Node<'_>) -> Result<()> {
    let path = format!("/slow?ms={WORK_MS}");
    for (near, spread) in NEAR.ways(node).iter().zip(&SPREAD.ways(node)) {
        let (mut near_times, mut spread_times) = (Vec::new(), Vec::new());
        for _ in 0..REQUESTS {
            near_times.push(near.time(&path)?);
            spread_times.push(spread.time(&path)?);
        }

        let name = format!("distance-{}", near.name);
        let (local, ours) = (median(&near_times), median(&spread_times));
        printer.figure(&format!("{name}-near"), local, "ms", REQUESTS, None);
        printer.against(
            "near",
            &format!("{name}-spread"),
            ours,
            "ms",
            REQUESTS,
            Some(local),
        );

        let round_trip_ms = ROUND_TRIP.as_secs_f64() * 1e3;
        let slow = spread_times.iter().filter(|time| **time >= round_trip_ms);
        let percent = slow.count() as f64 * 100.0 / REQUESTS as f64;
        printer.figure(&format!("{name}-slow"), percent, "%", REQUESTS, None);
    }
    Ok(())
}

/// Compares a route with a published port for downloads from a distant task.
fn downloads(printer: &Printer, node: Node<'_>) -> Result<()> {
    let ways = FAR.ways(node);
    for (name, bytes) in [("page", PAGE_BYTES), ("file", FILE_BYTES)] {
        let mut times = [Vec::new(), Vec::new()];
        for _ in 0..DOWNLOADS {
            std::thread::sleep(VISITOR_INTERVAL);
            for (way, times) in ways.iter().zip(&mut times) {
                times.push(way.time(&format!("/bytes?n={bytes}"))?);
            }
        }

        let [route, port] = times.map(|times| median(&times));
        printer.figure(
            &format!("distance-port-{name}"),
            port,
            "ms",
            DOWNLOADS,
            None,
        );
        printer.against(
            "port",
            &format!("distance-route-{name}"),
            route,
            "ms",
            DOWNLOADS,
            Some(port),
        );
    }
    Ok(())
}
