//! `scripts/bench`: measures the figures of docs/benchmarks.md on real daemons.
//!
//! Each benchmark creates its own test cluster and removes it. With `--format json`, each result is a line
//! `{name,value,unit,peer,ratio,n}`. `value` is the median of `n` measurements. `peer` is the same figure of Docker
//! Swarm (`--swarm`) or HAProxy if it was measured in the same run, and `ratio` is `value` divided by `peer`.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::{Parser, ValueEnum};
use regex::Regex;
use serde_json::json;
use shoal_tests::lab::{Driver, Guard, Lab, LabConfig, hosts};
use shoal_tests::wait::parse_duration;

mod alarms;
mod changes;
mod control;
mod crowd;
mod database;
mod distance;
mod failover;
mod haproxy;
mod https;
mod idle;
mod ingress;
mod links;
mod load;
mod networks;
mod nomad;
mod orchestrators;
mod placement;
mod profile;
mod pull;
mod report;
mod rollout;
mod selection;
mod stacks;
mod standby;
mod swarm;
mod thousand;
mod throughput;
mod volume_move;
mod watch;
mod wireguard;

use alarms::Disturbance;

/// Measure shoal on this machine
#[derive(Debug, Parser)]
#[command(name = "bench")]
struct Args {
    /// Benchmark to run; all but 'report' if omitted
    #[arg(value_enum)]
    name: Option<Name>,
    /// Output format
    #[arg(long, value_enum, default_value_t = Format::Text)]
    format: Format,
    /// Directory for the test clusters
    #[arg(long, default_value_os_t = std::env::temp_dir().join("shoal-bench"))]
    dir: PathBuf,
    /// Driver that runs the containers
    #[arg(long, value_enum, default_value_t = Driver::Embedded)]
    driver: Driver,
    /// Rounds of each failover, and of each load in 'https'
    #[arg(long, default_value_t = 10)]
    rounds: usize,
    /// Rounds of each failover, update and scaling on a real Docker Swarm, for comparison
    #[arg(long, default_value_t = 0, value_name = "ROUNDS")]
    swarm: usize,
    /// Duration of each search for false alarms, such as 60s or 10m
    #[arg(long = "for", value_parser = parse_duration, default_value = "10m", value_name = "DURATION")]
    duration: Duration,
    /// Directory for screenshots taken by 'watch'; none are taken if omitted
    #[arg(long, value_name = "DIRECTORY")]
    pictures: Option<PathBuf>,
    /// Only the volumes of 'rounds' whose names match: 20000-files, 200000-files, 300mb, 3000mb
    #[arg(long, value_name = "REGEX")]
    volumes: Option<Regex>,
    /// Record the whole machine with perf, and print the functions that take most time
    #[arg(long, requires = "name", conflicts_with = "format")]
    perf: bool,
    /// Only remove what a killed run left in the directory
    #[arg(long)]
    down: bool,
    #[command(flatten)]
    links: links::Options,
    #[command(flatten)]
    selection: selection::Selection,
    #[command(flatten)]
    report: report::Options,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Name {
    /// Measure for two hours, beside the peers, and write the tables of the documentation
    Report,
    /// Placements per second of the scheduler alone, on 1,000 nodes
    Placement,
    /// Time from the creation of a service until its ten tasks are assigned
    Assign,
    /// The same for a service of 1,000 tasks
    AssignMany,
    /// Memory, CPU and traffic of five nodes with one service of ten
    Idle,
    /// Three peers with 5 and with 50 stacks: idle cost, and CPU time of an update
    Stacks,
    /// Simulated clusters of 10 to 1,000 nodes: messages, CPU time, failover
    Thousand,
    /// 100 real daemons: joining, links, idle cost, failover, names
    Crowd,
    /// Time of a rolling update of ten replicas, one at a time
    Update,
    /// Failed requests during a rolling update under 500 requests per second
    LoadUpdate,
    /// Time to scale from 10 to 100 running containers
    Scale,
    /// Time until five nodes run an image of 100 MB that only a registry has
    Pull,
    /// Time to move a volume over a fast link: one large file, and many small ones
    VolumeMove,
    /// Cost of `shoal top` and of the web page for a daemon in a cluster of 20 nodes with 200 tasks
    Watch,
    /// Idle cost, and failover after a loss of power, compared with Docker Swarm and Nomad
    Orchestrators,
    /// Writes per second and time until a new task is served, on empty, full and distant nodes, beside Swarm and Nomad
    Changes,
    /// Time until all tasks of a killed node are replaced and answer
    FailoverCrash,
    /// The same for a node that is disconnected
    FailoverCut,
    /// Live nodes that are declared failed while 5% of packets are lost
    FalseAlarmsLoss,
    /// Live nodes that are declared failed while each daemon pauses for 300 ms every 5 s
    FalseAlarmsPause,
    /// Throughput of a published port, local and through the tunnel, compared with HAProxy and with direct connections
    Ingress,
    /// Latency of routes and published ports when tasks are 100 ms away
    Distance,
    /// HTTPS for a name: requests, latency, handshakes and memory, compared with Caddy, Traefik, nginx and HAProxy
    Https,
    /// Throughput between tasks on each path of an overlay network, compared with Docker Swarm
    Networks,
    /// False alarms, failover and throughput on far, lossy and narrow links and behind NAT, compared with VXLAN
    Links,
    /// Downtime of PostgreSQL while its service is changed and its machine fails
    Database,
    /// PostgreSQL with a standby copy against none, on ext4 and XFS: pause, transactions, traffic, promotion
    Standby,
    /// Rounds of a standby copy for many files and for a large one, against a tenth of the data: pause, bytes, memory
    Rounds,
    /// Failed requests under 200 requests per second while another node is killed
    LoadKill,
    /// Failed requests under the same load while another node is disconnected
    LoadCut,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    Text,
    Json,
}

/// Prints each result at once, in the chosen format.
pub(crate) struct Printer {
    format: Format,
}

impl Printer {
    /// Prints one figure with the number of its measurements, and its ratio to Swarm's figure if there is one.
    pub(crate) fn figure(&self, name: &str, value: f64, unit: &str, n: usize, peer: Option<f64>) {
        self.against("Swarm", name, value, unit, n, peer);
    }

    /// Prints one figure, and its ratio to `peer`, the same figure of the program named `whom`.
    pub(crate) fn against(
        &self,
        whom: &str,
        name: &str,
        value: f64,
        unit: &str,
        n: usize,
        peer: Option<f64>,
    ) {
        let ratio = peer.filter(|peer| *peer != 0.0).map(|peer| value / peer);
        match self.format {
            Format::Json => {
                let line = json!({"name": name, "value": value, "unit": unit, "peer": peer, "ratio": ratio, "n": n});
                println!("{line}");
            }
            Format::Text => {
                let against = ratio
                    .map(|ratio| format!("  ({ratio:.3} of {whom})"))
                    .unwrap_or_default();
                println!("{name:<40} {value:>12.3} {unit:<12} n={n}{against}");
            }
        }
    }

    /// Prints the median, minimum and maximum of some measurements, and their ratios to those of Swarm if there are
    /// any.
    pub(crate) fn spread(&self, name: &str, values: &[f64], unit: &str, peers: &[f64]) {
        let Some([middle, least, greatest]) = spread(values) else {
            return;
        };
        let peers = spread(peers);
        let print = |suffix: &str, value: f64, place: usize| {
            self.figure(
                &format!("{name}{suffix}"),
                value,
                unit,
                values.len(),
                peers.map(|peers| peers[place]),
            );
        };
        print("", middle, 0);
        print("-min", least, 1);
        print("-max", greatest, 2);
    }
}

/// Returns the median, minimum and maximum; `None` if there are no values.
fn spread(values: &[f64]) -> Option<[f64; 3]> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    Some([median(&sorted), *sorted.first()?, *sorted.last()?])
}

/// Returns the load average of the last minute.
pub(crate) fn load_average() -> String {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ').next().unwrap_or_default().to_owned()
}

/// Returns the median, or 0 if there are no values.
pub(crate) fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    match sorted.len() {
        0 => 0.0,
        n if n % 2 == 1 => sorted[n / 2],
        n => (sorted[n / 2 - 1] + sorted[n / 2]) / 2.0,
    }
}

/// Creates the test cluster of most benchmarks: three managers and two workers.
pub(crate) fn five_nodes(args: &LabArgs) -> Result<Guard> {
    let lab = Guard(Lab::create(
        LabConfig::new(&args.dir, 5, args.driver)?.with_roles(),
    )?);
    lab.form()?;
    lab.load_image()?;
    Ok(lab)
}

/// The options with which test clusters are created.
pub(crate) struct LabArgs {
    dir: PathBuf,
    driver: Driver,
}

impl LabArgs {
    /// Returns the directory for the hosts of a Docker Swarm.
    pub(crate) fn swarm_dir(&self) -> PathBuf {
        self.sibling_dir("-swarm")
    }

    fn sibling_dir(&self, suffix: &str) -> PathBuf {
        let mut name = self.dir.file_name().unwrap_or_default().to_owned();
        name.push(suffix);
        self.dir.with_file_name(name)
    }
}

fn main() -> ExitCode {
    match run(&Args::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: &Args) -> Result<()> {
    use failover::Loss;
    let printer = Printer {
        format: args.format,
    };
    let lab = LabArgs {
        dir: args.dir.clone(),
        driver: args.driver,
    };
    if args.down {
        return down(&lab);
    }
    let failover = |loss| failover::compare(&printer, &lab, loss, args.rounds, args.swarm);

    let mut names = Name::value_variants().to_vec();
    match args.name {
        Some(name) => names = vec![name],
        None => names.retain(|name| *name != Name::Report),
    }

    let recording = args.perf.then(profile::Recording::start).transpose()?;
    for name in names {
        match name {
            Name::Report => report::report(&lab, &args.report)?,
            Name::Placement => placement::placement(&printer),
            Name::Assign => control::assign(&printer, &lab)?,
            Name::AssignMany => control::assign_many(&printer, &lab)?,
            Name::Idle => idle::idle(&printer, &lab)?,
            Name::Stacks => stacks::stacks(&printer, &lab)?,
            Name::Thousand => thousand::thousand(&printer)?,
            Name::Crowd => crowd::crowd(&printer, &lab)?,
            Name::Update => rollout::update(&printer, &lab, args.swarm)?,
            Name::LoadUpdate => rollout::load_update(&printer, &lab)?,
            Name::Scale => rollout::scale(&printer, &lab, args.swarm)?,
            Name::Pull => pull::pull(&printer, &lab)?,
            Name::VolumeMove => volume_move::volume_move(&printer, &lab)?,
            Name::Watch => watch::watch(&printer, &lab, args.pictures.as_deref())?,
            Name::Orchestrators => {
                orchestrators::compare(&printer, &lab, args.rounds, &args.selection)?
            }
            Name::Changes => changes::changes(&printer, &lab, &args.selection)?,
            Name::FailoverCrash => failover(Loss::Crash)?,
            Name::FailoverCut => failover(Loss::Cut)?,
            Name::FalseAlarmsLoss => {
                alarms::false_alarms(&printer, &lab, Disturbance::Loss, args.duration)?
            }
            Name::FalseAlarmsPause => {
                alarms::false_alarms(&printer, &lab, Disturbance::Pause, args.duration)?
            }
            Name::Https => https::https(&printer, &lab, args.rounds, &args.selection)?,
            Name::Ingress => ingress::ingress(&printer, &lab, &args.selection)?,
            Name::Distance => distance::distance(&printer, &lab)?,
            Name::Networks => networks::networks(&printer, &lab, &args.selection)?,
            Name::Links => links::links(&printer, &lab, &args.links)?,
            Name::Database => database::database(&printer, &lab, args.swarm > 0)?,
            Name::Rounds => standby::rounds(&printer, &lab, args.volumes.as_ref())?,
            Name::Standby => standby::standby(&printer, &lab)?,
            Name::LoadKill => load::under_load(&printer, &lab, Loss::Crash)?,
            Name::LoadCut => load::under_load(&printer, &lab, Loss::Cut)?,
        }
    }

    if let Some(recording) = recording {
        recording.finish()?;
    }
    Ok(())
}

/// Removes the clusters of a run that was killed before it could remove them.
fn down(args: &LabArgs) -> Result<()> {
    let swarm = hosts::remove(&args.swarm_dir());
    if args.dir.join("lab.json").exists() {
        Lab::open(&args.dir)?.down()?;
    }
    swarm.and(links::down(args))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians() {
        assert_eq!(median(&[]), 0.0);
        assert_eq!(median(&[9.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(&[1.0, 2.0, 3.0, 9.0]), 2.5);
    }
}
