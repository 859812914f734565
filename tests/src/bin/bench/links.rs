//! Measures shoal on links that are far, lossy, narrow or behind NAT.
//!
//! Each row has a cluster of its own, which is formed over the row's link. Rows mostly wait, so several can run at
//! once, each in a network of its own.

use std::fmt;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use regex::Regex;
use shoal_tests::isolation::isolate_network;
use shoal_tests::lab::{Guard, Lab, LabConfig, Link, Nat};
use shoal_tests::packet_path::WireGuardGo;
use shoal_tests::traffic::{Requests, Route, Transfer, mbit};
use shoal_tests::wait::{parse_duration, wait_until};
use shoal_tests::wan::{Bulk, Harm, Testbed};

use super::{LabArgs, Printer, load_average};

const ROUND_TRIPS_MS: [u64; 4] = [1, 30, 120, 300];
const LOSSES_PERCENT: [u8; 3] = [0, 1, 3];
const OUTAGES_SECONDS: [u64; 4] = [1, 2, 4, 8];

/// Rates of the links on which faults are tried and on which speed is measured, in Mbit/s.
const NARROW_MBIT: f64 = 10.0;
const WIDE_MBIT: f64 = 50.0;

/// Time in which a transfer gets up to speed, and time for which it is then measured or fills the link.
const WARM_UP: Duration = Duration::from_secs(5);
const WINDOW: Duration = Duration::from_secs(10);

/// Timeout until a manager has its share of the leases.
const LEASE_WAIT: Duration = Duration::from_secs(120);

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Options of 'links'")]
pub(crate) struct Options {
    /// Only the rows whose names match, such as faults/120ms-1%-nat, throughput/30ms-0% or requests/30ms-1%
    #[arg(long, value_name = "REGEX")]
    rows: Option<Regex>,
    /// Number of rows that run at once
    #[arg(long, default_value = "3")]
    jobs: NonZeroUsize,
    /// Rate of the link in Mbit/s (default: 10 for faults, else 50)
    #[arg(long, value_name = "MBIT")]
    rate: Option<f64>,
    /// Length of the link's queue (default: a round trip, and at least 20ms)
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    queue: Option<Duration>,
    /// Option of the overlay network
    #[arg(long, value_name = "KEY=VALUE")]
    network_opt: Vec<String>,
    /// Let wireguard-go stand in if the kernel has no WireGuard
    #[arg(long)]
    wireguard_go: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Table {
    /// The far node is the one of three managers that holds the leases.
    Faults,
    /// The far node is a worker behind NAT, and only its manager can tell whether it lives.
    FaultsBehindNat,
    Throughput,
    Requests,
}

#[derive(Debug, Clone, Copy)]
struct Row {
    table: Table,
    round_trip_ms: u64,
    loss_percent: u8,
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let link = format!("{}ms-{}%", self.round_trip_ms, self.loss_percent);
        match self.table {
            Table::Faults => write!(f, "faults/{link}"),
            Table::FaultsBehindNat => write!(f, "faults/{link}-nat"),
            Table::Throughput => write!(f, "throughput/{link}"),
            Table::Requests => write!(f, "requests/{link}"),
        }
    }
}

/// Measures the chosen rows. A row that fails does not stop the others.
pub(crate) fn links(printer: &Printer, args: &LabArgs, options: &Options) -> Result<()> {
    let mut rows = rows();
    rows.retain(|row| {
        options
            .rows
            .as_ref()
            .is_none_or(|pattern| pattern.is_match(&row.to_string()))
    });
    ensure!(
        !rows.is_empty(),
        "no row matches --rows: see --help for their names"
    );
    let waiting = Mutex::new(rows.iter());
    let next = || waiting.lock().next();
    let failed = Mutex::new(Vec::new());
    let work = |job| {
        while let Some(row) = next() {
            if let Err(error) = row.measure(printer, args, options, &directory(args, job)) {
                eprintln!("{row}: {error:#}");
                failed.lock().push(row.to_string());
            }
        }
    };
    std::thread::scope(|scope| {
        for job in 0..options.jobs.get().min(rows.len()) {
            scope.spawn(move || work(job));
        }
    });
    eprintln!("load average {}", load_average());
    let failed = failed.into_inner();
    ensure!(failed.is_empty(), "failed to measure {}", failed.join(", "));
    Ok(())
}

/// Removes the clusters of a run that was killed.
pub(crate) fn down(args: &LabArgs) -> Result<()> {
    let mut labs = (0..rows().len()).filter_map(|job| Lab::open(&directory(args, job)).ok());
    // Their namespaces had no names here: those that have one belong to another cluster.
    labs.try_for_each(|lab| isolate_network().and_then(|()| lab.down()))
}

fn directory(args: &LabArgs, job: usize) -> PathBuf {
    args.sibling_dir(&format!("-links{job}"))
}

fn rows() -> Vec<Row> {
    let mut rows = Vec::new();
    for table in [Table::Faults, Table::FaultsBehindNat, Table::Throughput] {
        for round_trip_ms in ROUND_TRIPS_MS {
            rows.extend(LOSSES_PERCENT.map(|loss_percent| Row {
                table,
                round_trip_ms,
                loss_percent,
            }));
        }
    }
    rows.push(Row {
        table: Table::Requests,
        round_trip_ms: 30,
        loss_percent: 1,
    });
    rows
}

impl Row {
    fn measure(
        self,
        printer: &Printer,
        args: &LabArgs,
        options: &Options,
        dir: &Path,
    ) -> Result<()> {
        isolate_network()?;
        let pair = LabConfig {
            managers: Some(1),
            ..LabConfig::new(dir, 2, args.driver)?
        };
        let (config, near, far, rate) = match self.table {
            Table::Faults => (
                LabConfig {
                    nodes: 3,
                    managers: Some(3),
                    ..pair
                },
                2,
                1,
                NARROW_MBIT,
            ),
            Table::FaultsBehindNat => (
                LabConfig {
                    nat: [(2, Nat::Masquerade)].into(),
                    ..pair
                },
                1,
                2,
                NARROW_MBIT,
            ),
            Table::Throughput | Table::Requests => (pair, 1, 2, WIDE_MBIT),
        };
        let lab = Guard(Lab::create(config)?);
        let link = Link::wan(
            self.round_trip_ms,
            self.loss_percent.into(),
            options.rate.unwrap_or(rate),
        );
        lab.node(far).set_link(Link {
            queue: options.queue.unwrap_or(link.queue),
            ..link
        })?;
        let flags: Vec<&str> = options
            .network_opt
            .iter()
            .flat_map(|option| ["--opt", option])
            .collect();
        let measured = lab.form().and_then(|()| {
            lab.load_image()?;
            let _devices = options
                .wireguard_go
                .then(|| WireGuardGo::start_if_needed(&lab))
                .transpose()?;
            let testbed = Testbed::between(lab.node(near), lab.node(far), &flags)?;
            match self.table {
                Table::Faults | Table::FaultsBehindNat => self.faults(printer, testbed),
                Table::Throughput => self.throughput(printer, &testbed),
                Table::Requests => self.requests(printer, &testbed),
            }
        });
        measured.inspect_err(|_| lab.print_logs())
    }

    fn faults(self, printer: &Printer, testbed: Testbed<'_>) -> Result<()> {
        let trial = |name: String, disturb: &dyn Fn() -> Result<()>| {
            let harm = testbed.observe(disturb).with_context(|| name.clone())?;
            if harm != Harm::default() {
                eprintln!("{self}, {name}: {harm:?}");
            }
            Ok(harm)
        };
        if testbed.far.is_manager() {
            let has_lease = || Ok(testbed.far.metric("shoal_leases_held")? > 0);
            wait_until("the far manager has a lease to lose", LEASE_WAIT, has_lease)?;
        }
        let fill = |bulk| {
            trial(format!("filled by {bulk:?}"), &|| {
                testbed.fill(bulk, WINDOW)
            })
        };
        self.print_harm(
            printer,
            "filled",
            &Bulk::ALL
                .into_iter()
                .map(fill)
                .collect::<Result<Vec<_>>>()?,
        );
        // On a LAN, silence is meant to count as a failure.
        if self.round_trip_ms > 1 || testbed.far.is_behind_nat() {
            let interrupt = |length| {
                trial(format!("outage of {length:?}"), &|| {
                    testbed.far.interrupt(length)
                })
            };
            let harms = OUTAGES_SECONDS
                .into_iter()
                .map(Duration::from_secs)
                .map(interrupt);
            self.print_harm(printer, "outages", &harms.collect::<Result<Vec<_>>>()?);
        }
        // A LAN counts as far while its queue is full, until the nodes have measured it again.
        std::thread::sleep(WINDOW);
        printer.figure(
            &format!("{self}/failover"),
            testbed.lose_far_node()?.as_secs_f64(),
            "s",
            1,
            None,
        );
        Ok(())
    }

    fn print_harm(self, printer: &Printer, cause: &str, harms: &[Harm]) {
        let print = |name: &str, count: fn(&Harm) -> f64| {
            printer.figure(
                &format!("{self}/{cause}-{name}"),
                harms.iter().map(count).sum(),
                "",
                harms.len(),
                None,
            );
        };
        print("verdicts", |harm| harm.verdicts as f64);
        print("replaced", |harm| harm.replaced as f64);
        print("resets", |harm| harm.resets.len() as f64);
        print("leases-lost", |harm| harm.leases_lost as f64);
    }

    fn throughput(self, printer: &Printer, testbed: &Testbed<'_>) -> Result<()> {
        let vxlan = testbed.vxlan()?;
        for flows in [1, 8] {
            let print = |name: &str, rate, peer| {
                printer.against(
                    "VXLAN",
                    &format!("{self}/{name}-{flows}"),
                    rate,
                    "Mbit/s",
                    1,
                    peer,
                );
            };
            let peer = Rates::measure(&vxlan, flows)?;
            print("vxlan", peer.steady, None);
            print(
                "overlay",
                Rates::measure(&testbed.overlay, flows)?.steady,
                Some(peer.steady),
            );
            let published = Rates::measure(&testbed.published, flows)?;
            print("published", published.steady, Some(peer.steady));
            // A move is timed as a whole, so it is compared with a whole transfer that takes about as long.
            let took = testbed.move_volumes(flows, published.bytes / flows as u64)?;
            print("volume", mbit(published.bytes, took), Some(peer.overall));
        }
        Ok(())
    }

    fn requests(self, printer: &Printer, testbed: &Testbed<'_>) -> Result<()> {
        let peer = latencies_beside_transfer(&testbed.vxlan()?)?;
        for (name, route) in [
            ("overlay", &testbed.overlay),
            ("published", &testbed.published),
        ] {
            let ours = latencies_beside_transfer(route)?;
            for percent in [50, 90] {
                let ms =
                    |sorted: &[Duration]| sorted[sorted.len() * percent / 100].as_secs_f64() * 1e3;
                let name = format!("{self}/{name}-p{percent}");
                printer.against("VXLAN", &name, ms(&ours), "ms", ours.len(), Some(ms(&peer)));
            }
        }
        Ok(())
    }
}

/// The result of a transfer.
struct Rates {
    /// Mbit/s after the warm-up.
    steady: f64,
    /// Mbit/s from the first byte on.
    overall: f64,
    bytes: u64,
}

impl Rates {
    fn measure(route: &Route, flows: usize) -> Result<Self> {
        let transfer = Transfer::start(route, flows)?;
        let start = Instant::now();
        std::thread::sleep(WARM_UP);
        let steady = transfer.mbit_during(WINDOW);
        let bytes = transfer.bytes();
        let overall = mbit(bytes, start.elapsed());
        transfer.stop()?;
        // A new connection gets through once the queues on its way are empty.
        route.connect()?;
        Ok(Self {
            steady,
            overall,
            bytes,
        })
    }
}

fn latencies_beside_transfer(route: &Route) -> Result<Vec<Duration>> {
    let transfer = Transfer::start(route, 1)?;
    std::thread::sleep(WARM_UP);
    let requests = Requests::start(route)?;
    std::thread::sleep(WINDOW);
    let latencies = requests.stop()?;
    transfer.stop()?;
    Ok(latencies)
}
