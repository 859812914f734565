//! Whole clusters of real daemons in network namespaces. Needs root, iproute2 and the demo image, so each test is
//! ignored unless `scripts/test` asks for it. `scripts/lib/parts.sh` says which part has which module.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use shoal_tests::isolation::stand_apart;
use shoal_tests::lab::{Driver, Guard, IMAGE, Lab, LabConfig, repository};
use shoal_tests::wait::wait_until;
use shoal_tests::{evidence, walk};

mod alerts;
mod attach;
mod attachable;
mod autolock;
mod backups;
mod boot;
mod build;
mod cgroups;
mod clocks;
mod clusters;
mod connections;
mod container_ops;
mod cpu_starvation;
mod database;
mod deploy;
mod disk;
mod drains;
mod durability;
mod events;
mod exec;
mod failover;
mod front_door;
mod health;
mod image_transfer;
mod images;
mod import;
mod intruder;
mod intrusion_checks;
mod ipv6;
mod jobs;
mod keys;
mod leave;
mod leftovers;
mod links;
mod logs;
mod moves;
mod network_isolation;
mod noisy_neighbour;
mod overlay;
mod packet_paths;
mod page;
mod pauses;
mod placement;
mod ports;
mod programs;
mod prometheus;
mod proxy;
mod reach;
mod readmission;
mod rebalance;
mod recovery;
mod registry;
mod rejoin;
mod relays;
mod released;
mod roles;
mod run;
mod schedules;
mod secrets;
mod short_names;
mod silent_failures;
mod slow_clients;
mod soak;
mod stack;
mod standalone;
mod standby;
mod star;
mod start_failures;
mod successors;
mod switch;
mod tcp;
mod top;
mod udp;
mod unauthorized;
mod updates;
mod upgrades;
mod volumes;

const START_WAIT: Duration = Duration::from_secs(30);
const WAIT: Duration = Duration::from_secs(60);
const PUBLISHED: u16 = 8080;

/// Creates a service that is monitored for one second after each change instead of five. The tests' tasks fail at once
/// or not at all.
const CREATE: [&str; 4] = ["service", "create", "--update-monitor", "1s"];

/// Returns data for a volume, large enough that copying it takes a while: 32 MiB, or `SHOAL_BALLAST_MIB`.
fn ballast() -> Result<Vec<u8>> {
    let mebibytes: usize =
        std::env::var("SHOAL_BALLAST_MIB").map_or(Ok(32), |number| number.parse())?;
    // The bytes differ, since equal ones could be compressed or stored as a hole.
    Ok((0..mebibytes << 20)
        .map(|place| (place >> 9) as u8 | 1)
        .collect())
}

/// A test cluster in a temporary directory. Both are removed when this is dropped.
struct Cluster {
    lab: Guard,
    _dir: tempfile::TempDir,
}

impl std::ops::Deref for Cluster {
    type Target = Lab;
    fn deref(&self) -> &Lab {
        &self.lab
    }
}

fn cluster(nodes: usize, driver: Driver, change: impl FnOnce(&mut LabConfig)) -> Result<Cluster> {
    ensure!(
        rustix::process::geteuid().is_root(),
        "these tests make network namespaces: run them as root"
    );
    stand_apart()?;
    let dir = tempfile::Builder::new().prefix("shoal-e2e").tempdir()?;
    let mut config = LabConfig::new(dir.path().join("lab"), nodes, driver)?;
    change(&mut config);
    Ok(Cluster {
        lab: Guard(Lab::create(config)?),
        _dir: dir,
    })
}

fn formed(nodes: usize) -> Result<Cluster> {
    let cluster = cluster(nodes, Driver::Embedded, |_| {})?;
    cluster.form()?;
    cluster.load_image()?;
    Ok(cluster)
}

/// Loads an image with a shell on all nodes, and returns its reference.
fn load_busybox(lab: &Lab) -> Result<String> {
    let image = shoal_containers::conformance::TestImage::build()?;
    let archive = lab.node(1).dir().join("busybox.tar");
    std::fs::write(&archive, &image.archive)?;
    lab.node(1)
        .shoal()
        .ok(&["image", "load", "--all", "-i", &archive.to_string_lossy()])?;
    Ok(image.reference)
}

/// Prints the daemons' logs if a test failed without a panic.
fn check(lab: &Lab, result: Result<()>) -> Result<()> {
    if let Err(error) = &result {
        // Ahead of the logs too, as they are long.
        eprintln!("failed: {error:#}");
        lab.print_logs();
        if let Some(Ok(status)) = lab
            .running()
            .next()
            .map(|node| node.shoal().run(&["status"]))
        {
            eprintln!("--- shoal status\n{}", status.stdout);
        }
    }
    result
}

fn serve(lab: &Lab, replicas: usize) -> Result<()> {
    let count = replicas.to_string();
    let ports = format!("{PUBLISHED}:80");
    let http = ["--name", "http", "--replicas", &count, "-p", &ports, IMAGE];
    lab.node(1).shoal().ok(&[&CREATE[..], &http].concat())?;
    wait_well(lab, replicas, &[])
}

fn wait_well(lab: &Lab, replicas: usize, excused: &[usize]) -> Result<()> {
    let excused = excused.iter().copied().collect();
    wait_until(&format!("{replicas} replicas run and answer"), WAIT, || {
        let faults = evidence::faults_of(lab, PUBLISHED, replicas, &excused);
        if faults.is_empty() {
            Ok(true)
        } else {
            bail!(faults.join("; "))
        }
    })
    .map(|_| ())
}

fn walk_on(driver: Driver) -> Result<()> {
    let cluster = cluster(3, driver, |config| config.bare = true)?;
    check(
        &cluster,
        walk::walk(&cluster, &repository().join("target/demo/whoami.tar"), true),
    )
}

#[test]
#[ignore = "needs root"]
fn the_walk_on_the_embedded_driver() -> Result<()> {
    walk_on(Driver::Embedded)
}

#[test]
#[ignore = "needs root and Docker Engine"]
fn the_walk_on_the_docker_driver() -> Result<()> {
    walk_on(Driver::Docker)
}
