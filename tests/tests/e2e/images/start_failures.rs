//! Every planned operation meets everything that can keep the next task from starting. The running task continues, and
//! the user is told why.
//!
//! A few of these pairs are in `successors.rs`, for every run. Prints a table of what the user reads.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::fs::{self, File};
use std::io::Write;
use std::net::TcpListener;
use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use shoal_tests::http;
use shoal_tests::lab::{Driver, IMAGE, Lab, Node, PACKAGES_WAIT};
use shoal_tests::wait::wait_until;

use crate::images::registry::Registry;
use crate::intrusion_checks::MARKER;
use crate::{CREATE, WAIT, check, cluster};

/// Port that the service publishes on its node.
const PORT: u16 = 8081;

/// Size of the second node's disk: enough for the image and the store, and little more.
const DISK_BYTES: u64 = 256 << 20;

/// What keeps a task from starting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Obstacle {
    ImageMissing,
    RegistryDown,
    WrongPassword,
    PortTaken,
    DiskFull,
    MountMissing,
    NoSuchCommand,
    NoSuchUser,
}
use Obstacle::*;

/// What an operator does. All but the last two begin a task on the other node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operation {
    Drain,
    ServiceMove,
    VolumeMove,
    ChangedConstraint,
    Scale,
    Update,
    Rollback,
}
use Operation::*;

/// The obstacles on another node. A command or a user that does not exist there does not exist here either.
const ELSEWHERE: [Obstacle; 6] = [
    ImageMissing,
    RegistryDown,
    WrongPassword,
    PortTaken,
    DiskFull,
    MountMissing,
];

/// The obstacles that a changed service brings with it.
const HERE: [Obstacle; 7] = [
    ImageMissing,
    RegistryDown,
    WrongPassword,
    PortTaken,
    MountMissing,
    NoSuchCommand,
    NoSuchUser,
];

const TRIALS: [(Operation, &[Obstacle]); 7] = [
    (Update, &HERE),
    (Rollback, &[PortTaken, MountMissing]),
    (Drain, &ELSEWHERE),
    (ServiceMove, &ELSEWHERE),
    (VolumeMove, &ELSEWHERE),
    (ChangedConstraint, &ELSEWHERE),
    (Scale, &ELSEWHERE),
];

impl Obstacle {
    /// Returns a part of what the user reads, in small letters.
    fn words(self) -> &'static str {
        match self {
            ImageMissing => "no such image",
            RegistryDown => "connection refused",
            WrongPassword => "unauthorized",
            PortTaken => "in use",
            DiskFull => "no space left",
            MountMissing => "bind source path does not exist",
            NoSuchCommand => "no such file or directory",
            NoSuchUser => "unable to find user",
        }
    }

    fn needs_registry(self) -> bool {
        matches!(self, RegistryDown | WrongPassword)
    }
}

#[test]
#[ignore = "needs root"]
fn every_obstacle_leaves_the_running_task_alone() -> Result<()> {
    meet_all(Driver::Embedded)
}

fn meet_all(driver: Driver) -> Result<()> {
    let cluster = cluster(2, driver, |config| {
        config.managers = Some(1);
        // Otherwise the other node would not need the registry.
        config.flags.push("--image-sharing=false".to_owned());
    })?;
    let small = cluster.node(2);
    if driver == Driver::Docker {
        small.stop_engine()?;
    }
    let disk = if driver == Driver::Docker {
        small.dir().join("engine")
    } else {
        small.data_dir()
    };
    let options = CString::new(format!("size={DISK_BYTES}"))?;
    // Taking the test cluster down unmounts it.
    rustix::mount::mount(
        "tmpfs",
        &disk,
        "tmpfs",
        rustix::mount::MountFlags::empty(),
        options.as_c_str(),
    )
    .with_context(|| format!("mount {}", disk.display()))?;
    cluster.form()?;
    check(&cluster, trials(&cluster, disk))
}

fn trials(lab: &Lab, disk: PathBuf) -> Result<()> {
    let registry = Registry::of_cluster(lab)?;
    registry.push("1", 1)?;
    registry.push("2", 2)?;
    let second = registry.image("2");
    let mut site = Site {
        lab,
        disk,
        registry,
        second,
        mount: lab.config.dir.join("files"),
    };
    let mut rows = Vec::new();
    let mut failures = Vec::new();
    // An engine only looks for the user when it starts the container.
    let is_told_late = |obstacle| obstacle == NoSuchUser && lab.config.driver == Driver::Docker;
    let all = TRIALS.iter().flat_map(|(operation, obstacles)| {
        obstacles.iter().map(|obstacle| (*operation, *obstacle))
    });
    for (operation, obstacle) in all.filter(|(_, obstacle)| !is_told_late(*obstacle)) {
        let name = format!("{operation:?}, {obstacle:?}");
        if !is_chosen(&name) {
            continue;
        }
        match site.meet(operation, obstacle) {
            Ok(told) => println!("{name}: {told}"),
            Err(error) => {
                println!("{name}: FAILED: {error:#}");
                failures.push(name.clone());
            }
        }
        rows.push(name);
        site.tidy()
            .with_context(|| format!("after {}", rows.last().map_or("", |row| row)))?;
    }
    ensure!(
        failures.is_empty(),
        "{} of {} failed: {failures:?}",
        failures.len(),
        rows.len()
    );
    Ok(())
}

/// Returns whether a pair is to be tried: all are, unless `SHOAL_OBSTACLES` has a part of their names.
fn is_chosen(name: &str) -> bool {
    std::env::var("SHOAL_OBSTACLES").map_or(true, |part| name.contains(&part))
}

/// Two nodes, a registry, and a service on the first node.
struct Site<'a> {
    lab: &'a Lab,
    /// The second node's disk for images and containers.
    disk: PathBuf,
    registry: Registry,
    /// An image of the registry that no node has.
    second: String,
    /// A directory that the service mounts.
    mount: PathBuf,
}

impl Site<'_> {
    fn home(&self) -> Node<'_> {
        self.lab.node(1)
    }

    fn away(&self) -> Node<'_> {
        self.lab.node(2)
    }

    /// Returns what the user reads, once the next task has failed to start. Fails if the running one was touched.
    fn meet(&mut self, operation: Operation, obstacle: Obstacle) -> Result<String> {
        let private = self.registry.image("1");
        let image = if obstacle.needs_registry() && operation != Update {
            &private
        } else {
            IMAGE
        };
        self.create(operation, obstacle, image)?;
        let before = self.home().tasks();
        ensure!(
            before.len() == 1 && self.away().tasks().is_empty(),
            "the service does not run on the first node alone"
        );

        let held = self.arrange(operation, obstacle)?;
        let output =
            self.registry
                .shoal(self.home(), MARKER, &self.command(operation, obstacle))?;
        let told = || -> Result<Option<String>> {
            let shoal = self.home().shoal();
            let mut all = format!("{}\n{}\n", output.stderr, output.stdout);
            all += &shoal.run(&["status"])?.stdout;
            all += &shoal.ok(&[
                "service",
                "ps",
                "--no-trunc",
                "--format",
                "{{.Error}}",
                "web",
            ])?;
            Ok(all
                .lines()
                .find(|line| line.to_lowercase().contains(obstacle.words()))
                .map(|line| line.trim().to_owned()))
        };
        wait_until("the user is told why", WAIT, || Ok(told()?.is_some()))
            .with_context(|| format!("{output:?} {:?}", self.story()))?;
        let mut after = self.home().tasks();
        // A further replica may end up beside the first one.
        after.retain(|task, _| operation != Scale || before.contains_key(task));
        ensure!(
            after == before,
            "the running task was replaced: {:?}",
            self.story()
        );
        drop(held);
        Ok(format!(
            "exit {}; {}",
            output.code,
            told()?.unwrap_or_default()
        ))
    }

    /// Creates the service on the first node, as the operation finds it.
    fn create(&self, operation: Operation, obstacle: Obstacle, image: &str) -> Result<()> {
        let shoal = self.home().shoal();
        fs::create_dir_all(&self.mount)?;
        for node in self.lab.nodes() {
            let archive = shoal_tests::lab::repository().join("target/demo/whoami.tar");
            node.shoal()
                .run_within(
                    &["image", "load", "-i", &archive.to_string_lossy()],
                    PACKAGES_WAIT,
                )?
                .success()?;
        }
        shoal.ok(&["node", "update", "--availability", "pause", "n2"])?;
        let port = format!("mode=host,published={PORT},target=80");
        let bind = format!(
            "type=bind,source={},target=/files,readonly",
            self.mount.display()
        );
        let mut flags = vec!["-q", "--name", "web", "--with-registry-auth"];
        if matches!(
            (operation, obstacle),
            (Rollback, _)
                | (
                    Drain | ServiceMove | VolumeMove | ChangedConstraint | Scale,
                    PortTaken
                )
        ) {
            flags.extend(["--publish", &port]);
        }
        if obstacle == MountMissing && operation != Update {
            flags.extend(["--mount", &bind]);
        }
        if operation == VolumeMove {
            flags.extend(["--mount", "type=volume,source=data,target=/data"]);
        }
        if !obstacle.needs_registry() || operation == Update {
            flags.push("--no-resolve-image");
        }
        self.registry
            .shoal(
                self.home(),
                MARKER,
                &[&CREATE[..], &flags, &[image]].concat(),
            )?
            .success()?;
        if operation == Rollback {
            let change: &[&str] = match obstacle {
                PortTaken => &["--publish-rm", "mode=host,published=8081,target=80"],
                _ => &["--mount-rm", "/files"],
            };
            shoal.ok(&[&["service", "update", "-q"], change, &["web"]].concat())?;
        }
        shoal
            .ok(&["node", "update", "--availability", "active", "n2"])
            .map(drop)
    }

    /// Puts the obstacle in the way. A port stays taken until the returned listener is dropped.
    fn arrange(&mut self, operation: Operation, obstacle: Obstacle) -> Result<Option<TcpListener>> {
        let place = if matches!(operation, Update | Rollback) {
            self.home()
        } else {
            self.away()
        };
        match obstacle {
            ImageMissing if operation != Update => {
                self.away().shoal().ok(&["image", "rm", IMAGE])?;
            }
            RegistryDown => self.registry.stop()?,
            WrongPassword => self.registry.refuse_password()?,
            PortTaken => {
                let mut taken = None;
                // The last task that had it may just have ended.
                wait_until("the port is free", WAIT, || {
                    let bind = || TcpListener::bind(("0.0.0.0", PORT)).context("take the port");
                    taken = Some(http::in_namespace(place.namespace().as_deref(), bind)?);
                    Ok(true)
                })?;
                return Ok(taken);
            }
            DiskFull => fill(&self.disk.join("ballast"))?,
            MountMissing => fs::remove_dir(&self.mount)?,
            ImageMissing | NoSuchCommand | NoSuchUser => {}
        }
        Ok(None)
    }

    fn command(&self, operation: Operation, obstacle: Obstacle) -> Vec<&str> {
        match operation {
            Drain => vec!["node", "update", "--availability", "drain", "n1"],
            ServiceMove => vec!["service", "move", "-q", "web", "n2"],
            VolumeMove => vec!["volume", "move", "-q", "data", "n2"],
            ChangedConstraint => vec![
                "service",
                "update",
                "-q",
                "--constraint-add",
                "node.hostname==n2",
                "web",
            ],
            Scale => vec!["service", "scale", "-d", "web=2"],
            Rollback => vec!["service", "rollback", "-q", "web"],
            Update => {
                let change: &[&str] = match obstacle {
                    ImageMissing => &["--image", "shoal/whoami:typo"],
                    RegistryDown | WrongPassword => &["--image", &self.second],
                    PortTaken => &["--publish-add", "mode=host,published=8081,target=80"],
                    MountMissing => &["--mount-add", "type=bind,source=/no/such,target=/files"],
                    NoSuchCommand => &["--entrypoint", "/no/such"],
                    NoSuchUser => &["--user", "nobody-of-this-name"],
                    DiskFull => &[],
                };
                [
                    &["service", "update", "-q", "--with-registry-auth"],
                    change,
                    &["web"],
                ]
                .concat()
            }
        }
    }

    fn story(&self) -> BTreeMap<&str, String> {
        let said = |args: &[&str]| {
            self.home()
                .shoal()
                .run(args)
                .map(|output| output.stdout)
                .unwrap_or_default()
        };
        BTreeMap::from([
            ("tasks", said(&["service", "ps", "--no-trunc", "web"])),
            (
                "update",
                said(&[
                    "service",
                    "inspect",
                    "--format",
                    "{{json .UpdateStatus}}",
                    "web",
                ]),
            ),
        ])
    }

    /// Removes the service and all obstacles.
    fn tidy(&mut self) -> Result<()> {
        let _ = fs::remove_file(self.disk.join("ballast")); // only one obstacle makes it
        let shoal = self.home().shoal();
        shoal.run(&["service", "rm", "web"])?;
        for node in ["n1", "n2"] {
            shoal.ok(&["node", "update", "--availability", "active", node])?;
        }
        wait_until("nothing runs", WAIT, || {
            Ok(self.lab.nodes().all(|node| node.tasks().is_empty()))
        })?;
        for name in ["n1", "n2"] {
            wait_until("the volume is gone", WAIT, || {
                let output = shoal.run(&["volume", "rm", "--node", name, "data"])?;
                if output.code == 0 || output.stderr.contains("no such volume") {
                    Ok(true)
                } else {
                    bail!("{output:?}")
                }
            })?;
        }
        for node in self.lab.nodes() {
            // Not every service had it.
            node.shoal()
                .run(&["image", "rm", &self.registry.image("1")])?;
        }
        self.registry.restore()
    }
}

/// Writes zeros until the disk is full.
fn fill(path: &std::path::Path) -> Result<()> {
    let mut file = File::create(path)?;
    for size in [1 << 20, 4096, 1] {
        while file.write(&vec![0; size]).is_ok_and(|written| written > 0) {}
    }
    Ok(())
}

mod twin {
    use super::*;

    #[test]
    #[ignore = "needs root and Docker Engine"]
    fn every_obstacle_leaves_the_running_task_alone_on_the_docker_driver() -> Result<()> {
        meet_all(Driver::Docker)
    }
}
