//! Measures the downtime of a database while its service is changed and its machine fails, on shoal and, in the same
//! run, on Docker Swarm.
//!
//! Both run PostgreSQL on a directory that all machines share, and get the same commands from Docker's client. A second
//! service inserts rows one by one and records those that the database acknowledged. The downtime is the longest time
//! without an acknowledged row. After each step, all rows that were ever acknowledged have to be in the database.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use shoal_tests::database::{self, IMAGE, PACKAGES, PATHS, PRINT_ROWS};
use shoal_tests::lab::hosts::Hosts;
use shoal_tests::lab::network::{SWARM, Side};
use shoal_tests::lab::{Guard, Lab, LabConfig, engine, process, repository};
use shoal_tests::shoal::run;
use shoal_tests::wait::wait_until;

use super::{LabArgs, Printer};

/// Number of machines in each cluster. The first one is the manager and runs the client. The database runs on one of
/// the others.
const HOSTS: usize = 3;

/// Timeout of a command, and of the wait for acknowledged rows after it.
const WAIT: Duration = Duration::from_secs(300);

/// A cluster on which the database is measured. Its machines are numbered from 1.
trait Site: Sync {
    fn socket(&self, host: usize) -> PathBuf;
    fn unplug(&self, host: usize) -> Result<()>;
    fn plug(&self, host: usize) -> Result<()>;
    /// Restarts the daemon of a machine, but not its containers.
    fn restart_daemon(&self, host: usize) -> Result<()>;
    /// Kills all processes of a machine and starts its daemon again.
    fn reboot(&self, host: usize) -> Result<()>;
}

impl Site for Lab {
    fn socket(&self, host: usize) -> PathBuf {
        self.node(host).socket()
    }

    fn unplug(&self, host: usize) -> Result<()> {
        self.cut(&[host])
    }

    fn plug(&self, host: usize) -> Result<()> {
        self.heal(&[host])
    }

    fn restart_daemon(&self, host: usize) -> Result<()> {
        self.node(host).stop()?;
        self.node(host).start_and_wait(WAIT).map(drop)
    }

    fn reboot(&self, host: usize) -> Result<()> {
        self.node(host).crash()?;
        self.node(host).start_and_wait(WAIT).map(drop)
    }
}

impl Site for Hosts {
    fn socket(&self, host: usize) -> PathBuf {
        Hosts::socket(self, host)
    }

    fn unplug(&self, host: usize) -> Result<()> {
        SWARM.unplug(host)
    }

    fn plug(&self, host: usize) -> Result<()> {
        SWARM.plug(host, Side::First)
    }

    /// Restarts the containers as well, because an engine in Swarm mode stops them when it ends.
    fn restart_daemon(&self, host: usize) -> Result<()> {
        engine::remove(&self.directory(host), true)?;
        self.power_on(host)
    }

    fn reboot(&self, host: usize) -> Result<()> {
        engine::remove(&self.directory(host), true)?;
        SWARM.renew(host)?;
        self.power_on(host)
    }
}

/// Measures Swarm if `with_swarm` is set, then shoal.
pub(crate) fn database(printer: &Printer, args: &LabArgs, with_swarm: bool) -> Result<()> {
    let mut command = Command::new(repository().join("scripts/debian-image"));
    let archive = PathBuf::from(
        run(
            {
                command.args(PACKAGES);
                command
            },
            WAIT,
        )?
        .success()?
        .trim(),
    );
    let peers = if with_swarm {
        let directory = Shared::create()?; // dropped after the machines, which write to it
        let hosts = Hosts::create(&args.swarm_dir(), HOSTS)?;
        let joined = |host: usize| SWARM.address(host).to_string();
        docker(
            &hosts,
            1,
            &["swarm", "init", "--advertise-addr", &joined(1)],
        )?;
        let token = docker(&hosts, 1, &["swarm", "join-token", "-q", "worker"])?;
        for host in 2..=HOSTS {
            docker(
                &hosts,
                host,
                &[
                    "swarm",
                    "join",
                    "--advertise-addr",
                    &joined(host),
                    "--token",
                    token.trim(),
                    &joined(1),
                ],
            )?;
        }
        Trial::begin(&hosts, &archive, &directory)?.measure("Swarm")?
    } else {
        Vec::new()
    };
    let directory = Shared::create()?;
    let lab = Guard(Lab::create(LabConfig {
        managers: Some(1),
        ..LabConfig::new(&args.dir, HOSTS, args.driver)?
    })?);
    lab.form()?;
    for (place, (name, seconds)) in Trial::begin(&*lab, &archive, &directory)?
        .measure("shoal")?
        .into_iter()
        .enumerate()
    {
        printer.figure(
            &format!("database-{name}"),
            seconds,
            "s",
            1,
            peers.get(place).map(|(_, seconds)| *seconds),
        );
    }
    Ok(())
}

/// Runs Docker's client with the daemon of a machine. Returns its output.
fn docker(site: &dyn Site, host: usize, arguments: &[&str]) -> Result<String> {
    let mut command = Command::new("docker");
    command
        .arg("-H")
        .arg(format!("unix://{}", site.socket(host).display()))
        .args(arguments);
    run(command, WAIT)?
        .success()
        .with_context(|| format!("docker {}", arguments.join(" ")))
}

struct Trial<'a> {
    site: &'a dyn Site,
    directory: &'a Shared,
}

/// A directory that all machines of a cluster share. They run on the same computer, so it is an ordinary one. It is
/// removed on drop.
struct Shared(PathBuf);

impl Shared {
    fn create() -> Result<Self> {
        let path = std::env::temp_dir().join(format!("shoal-database-{}", std::process::id()));
        for name in ["data", "out"] {
            fs::create_dir_all(path.join(name))?;
        }
        Ok(Self(path))
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        if let Err(error) = process::remove_directory(&self.0) {
            eprintln!("failed to remove {}: {error:#}", self.0.display());
        }
    }
}

impl<'a> Trial<'a> {
    fn begin(site: &'a dyn Site, archive: &Path, directory: &'a Shared) -> Result<Self> {
        let trial = Self { site, directory };
        let docker = |arguments: &[&str]| docker(site, 1, arguments);
        for host in 1..=HOSTS {
            self::docker(
                site,
                host,
                &["load", "-q", "-i", &archive.to_string_lossy()],
            )?;
        }
        for name in ["db", "client"] {
            let script = repository().join(format!("tests/stacks/database/{name}.sh"));
            docker(&["config", "create", name, &script.to_string_lossy()])?;
        }
        let nodes = docker(&["node", "ls", "-q", "--filter", "role=worker"])?;
        for node in nodes.lines() {
            docker(&["node", "update", "--label-add", "disk=shared", node])?;
        }
        docker(&["network", "create", "-d", "overlay", "app"])?;
        // DNS instead of virtual addresses, because those need a kernel module in Swarm that may be missing.
        let common = [
            "service",
            "create",
            "-d",
            "--no-resolve-image",
            "--endpoint-mode",
            "dnsrr",
        ];
        let mount = format!(
            "type=bind,source={},target=/data",
            trial.directory.0.join("data").display()
        );
        let server = [
            "--name",
            "db",
            "--network",
            "app",
            "--env",
            PATHS,
            "--stop-signal",
            "SIGINT",
        ];
        // docs/databases.md recommends this label for shared directories. Swarm ignores it.
        let waits = [
            "--label",
            "shoal.on-node-loss=wait",
            "--constraint",
            "node.labels.disk==shared",
        ];
        let files = ["--config", "source=db,target=/db", "--mount", &mount];
        docker(&[&common[..], &server, &waits, &files, &[IMAGE, "sh", "/db"]].concat())?;
        let client = database::client_flags(&trial.out());
        let client: Vec<&str> = client.iter().map(String::as_str).collect();
        docker(
            &[
                &common[..],
                &client,
                &["--constraint", "node.role==manager", IMAGE, "sh", "/client"],
            ]
            .concat(),
        )?;
        wait_until("rows are acknowledged", WAIT, || {
            Ok(database::acknowledged(&trial.out())?.len() > 10)
        })?;
        Ok(trial)
    }

    /// Returns the directory in which the client records the acknowledged rows.
    fn out(&self) -> PathBuf {
        self.directory.0.join("out")
    }

    /// Fails if a row that the database acknowledged is missing.
    fn check_rows(&self) -> Result<()> {
        let acknowledged = database::acknowledged(&self.out())?;
        let client = docker(
            self.site,
            1,
            &[
                "ps",
                "-q",
                "--filter",
                "label=com.docker.swarm.service.name=client",
            ],
        )?;
        let stored = docker(
            self.site,
            1,
            &[&["exec", client.trim()], &PRINT_ROWS[..]].concat(),
        )?;
        database::check_rows(&acknowledged, &stored)
    }

    /// Returns the number and the node identifier of the machine that runs the database.
    fn holder(&self) -> Result<(usize, String)> {
        let running = [
            "service",
            "ps",
            "--filter",
            "desired-state=running",
            "--format",
            "{{.Node}}",
            "db",
        ];
        let name = docker(self.site, 1, &running)?
            .lines()
            .next()
            .context("the database has no node")?
            .to_owned();
        let number = name
            .trim_start_matches(|char: char| !char.is_ascii_digit())
            .parse()?;
        Ok((
            number,
            docker(
                self.site,
                1,
                &["node", "inspect", "--format", "{{.ID}}", &name],
            )?
            .trim()
            .to_owned(),
        ))
    }

    /// Runs all steps one after another. Returns the downtime of each in seconds.
    fn measure(&self, whose: &str) -> Result<Vec<(&'static str, f64)>> {
        let docker = |arguments: &[&str]| docker(self.site, 1, arguments).map(drop);
        let mut figures = Vec::new();
        let mut during = |name, action: &dyn Fn(usize, &str) -> Result<()>| -> Result<()> {
            let (host, id) = self.holder()?;
            let seen = database::watch(&self.out(), WAIT, || action(host, &id));
            let seen = seen.with_context(|| format!("{whose}: {name}"))?;
            let seconds = seen.longest_silence.as_secs_f64();
            let twice = if seen.ran_twice {
                ", TWO SERVERS ON ONE DIRECTORY"
            } else {
                ""
            };
            let rows = self
                .check_rows()
                .map_or_else(|error| format!("{error:#}"), |()| "no row lost".to_owned());
            eprintln!("{whose}, {name}: {seconds:.1} s without an acknowledged row, {rows}{twice}");
            figures.push((name, seconds));
            Ok(())
        };
        during("update", &|_, _| {
            docker(&["service", "update", "-q", "--env-add", "A=b", "db"])
        })?;
        during("rollback", &|_, _| {
            docker(&["service", "rollback", "-q", "db"])
        })?;
        during("drain", &|_, id| {
            docker(&["node", "update", "--availability", "drain", id])
        })?;
        for node in self::docker(self.site, 1, &["node", "ls", "-q"])?.lines() {
            docker(&["node", "update", "--availability", "active", node])?;
        }
        during("label", &|_, id| {
            docker(&["node", "update", "--label-rm", "disk", id])?;
            wait_until("it leaves", WAIT, || {
                Ok(self.holder().is_ok_and(|(_, now)| now != id))
            })?;
            docker(&["node", "update", "--label-add", "disk=shared", id])
        })?;
        during("daemon", &|host, _| self.site.restart_daemon(host))?;
        for (name, seconds) in [("cut-2s", 2), ("cut-60s", 60)] {
            during(name, &|host, _| {
                self.site.unplug(host)?;
                std::thread::sleep(Duration::from_secs(seconds)); // the length of the fault, not a wait for a condition
                self.site.plug(host)
            })?;
        }
        during("reboot", &|host, _| self.site.reboot(host))?;
        Ok(figures)
    }
}
