//! Whole clusters of real daemons, in network namespaces or emulated machines. They need root, so each test is ignored
//! unless `scripts/test` asks for it.
//!
//! A test's path says when it runs, by the profiles in `.config/nextest.toml`. Each subject has a folder or a file here,
//! which belongs to one shard. Within a file, the name of a module moves its tests elsewhere:
//!
//! - `central`: a central promise, checked by `scripts/test`;
//! - `story`: the main story of a feature, checked for every commit;
//! - `docker`: a test that needs Docker Engine, in the shard of its subject;
//! - `twin`: the test beside it once more with the docker driver, run only on request.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rand::SeedableRng;
use rand::rngs::StdRng;
use shoal_tests::evidence;
use shoal_tests::isolation::isolate_network;
use shoal_tests::lab::{Driver, Guard, IMAGE, Lab, LabConfig, Node};
use shoal_tests::shoal::text;
use shoal_tests::wait::{wait_for, wait_until};

mod backups;
mod cgroups;
mod compat;
mod containers;
mod databases;
mod https;
mod images;
mod intruder;
mod intrusion_checks;
mod links;
mod machine;
mod manual;
mod membership;
mod networks;
mod page;
mod paths;
mod programs;
mod relays;
mod schedules;
mod scripts;
mod services;
mod smoke;
mod soak;
mod standby;
mod upgrade;
mod walk;

const START_WAIT: Duration = Duration::from_secs(30);
const WAIT: Duration = Duration::from_secs(60);
const PUBLISHED: u16 = 8080;

/// Creates a service that is monitored for one second after each change instead of five. The tests' tasks fail at once
/// or not at all.
const CREATE: [&str; 4] = ["service", "create", "--update-monitor", "1s"];

/// Returns the random source of a test. Its seed is the same in every run, unless `SHOAL_SEED` names another.
fn seeded() -> Result<StdRng> {
    let seed = seed()?;
    println!("repeat with SHOAL_SEED={seed}");
    Ok(StdRng::seed_from_u64(seed))
}

fn seed() -> Result<u64> {
    match std::env::var("SHOAL_SEED") {
        Ok(text) => text.parse().context("SHOAL_SEED is not a number"),
        Err(_) => Ok(1),
    }
}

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

/// Creates a test cluster in a network of its own, and starts no daemon.
fn cluster(nodes: usize, driver: Driver, change: impl FnOnce(&mut LabConfig)) -> Result<Cluster> {
    ensure!(
        rustix::process::geteuid().is_root(),
        "these tests make network namespaces: run them as root"
    );
    isolate_network()?;

    let dir = tempfile::Builder::new().prefix("shoal-e2e").tempdir()?;
    let mut config = LabConfig::new(dir.path().join("lab"), nodes, driver)?;
    change(&mut config);
    Ok(Cluster {
        lab: Guard(Lab::create(config)?),
        _dir: dir,
    })
}

/// Returns a running cluster of peers, with the demo image.
fn formed(nodes: usize) -> Result<Cluster> {
    formed_as(nodes, |_| {})
}

/// Returns a running cluster of up to three managers, and workers. Of two managers, the first is the voter.
fn formed_with_roles(nodes: usize) -> Result<Cluster> {
    formed_as(nodes, LabConfig::use_roles)
}

fn formed_as(nodes: usize, change: impl FnOnce(&mut LabConfig)) -> Result<Cluster> {
    let cluster = cluster(nodes, Driver::Embedded, change)?;
    cluster.form()?;
    cluster.load_image()?;
    Ok(cluster)
}

/// Waits until a running node holds the catalog lease, and returns it.
fn catalog_holder(lab: &Lab) -> Result<Node<'_>> {
    let find = || {
        let status = lab
            .running()
            .next()
            .context("no node runs")?
            .shoal()
            .status()?;
        let lease = status["Leases"]
            .as_array()
            .into_iter()
            .flatten()
            .find(|lease| lease["Lease"] == "catalog");
        Ok(lab
            .running()
            .find(|node| node.id().ok().as_deref() == lease.map(|lease| text(lease, "Holder"))))
    };
    Ok(wait_for("the catalog lease is held", WAIT, find)?.0)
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

/// Ends a test: it also fails if a daemon has panicked. Prints the daemons' logs after a failure.
fn check(lab: &Lab, result: Result<()>) -> Result<()> {
    let result = result.and_then(|()| lab.check_panics());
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

/// Creates the service `http` on the port [`PUBLISHED`], and waits until it is healthy.
fn serve(lab: &Lab, replicas: usize) -> Result<()> {
    let count = replicas.to_string();
    let ports = format!("{PUBLISHED}:80");
    let http = ["--name", "http", "--replicas", &count, "-p", &ports, IMAGE];
    lab.node(1).shoal().ok(&[&CREATE[..], &http].concat())?;
    wait_healthy(lab, replicas, &[])
}

/// Waits until `replicas` containers run and every node routes to all of them. Ignores the nodes in `excused`.
fn wait_healthy(lab: &Lab, replicas: usize, excused: &[usize]) -> Result<()> {
    let excused = excused.iter().copied().collect();
    wait_until(&format!("{replicas} replicas run and answer"), WAIT, || {
        let problems = evidence::service_problems(lab, PUBLISHED, replicas, &excused);
        if problems.is_empty() {
            Ok(true)
        } else {
            bail!(problems.join("; "))
        }
    })
    .map(|_| ())
}

/// Loads the image `declares`, which has a volume at `target`, on all nodes.
fn load_image_with_volume(lab: &Lab, base: &str, target: &str) -> Result<()> {
    let node = lab.node(1);
    let container = format!(r#"{{"Image": "{base}", "Cmd": ["true"]}}"#);
    let name = format!("base{}", target.replace('/', "-"));
    for (path, body) in [
        (
            &format!("/containers/create?name={name}"),
            container.as_str(),
        ),
        (
            &format!("/commit?container={name}&repo=declares&changes=VOLUME+{target}"),
            "",
        ),
    ] {
        let answer = shoal_tests::http::unix(&node.socket(), "POST", path, body, WAIT)?;
        ensure!(answer.status < 300, "{path}: {answer:?}");
    }

    let archive = node.dir().join("declares.tar").display().to_string();
    node.shoal()
        .ok(&["image", "save", "-o", &archive, "declares:latest"])?;
    node.shoal()
        .ok(&["image", "load", "--all", "-i", &archive])?;
    Ok(())
}
