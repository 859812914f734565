//! Runs PostgreSQL with a client that writes all the time (`tests/stacks/database`), while its service is changed and
//! its machine fails.
//!
//! After each step all acknowledged rows have to be there, and no two servers may ever have used the same directory.
//! The commands are those of docs/databases.md, so the page is tested as well.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rand::RngExt;
use shoal_tests::database::{self, IMAGE, PACKAGES, PATHS, PRINT_ROWS};
use shoal_tests::lab::{Driver, Lab, Node, repository};
use shoal_tests::shoal::{self, text};
use shoal_tests::wait::wait_until;

use crate::{START_WAIT, WAIT, ballast, check, cluster, seeded};

/// Timeout of a command from docs/databases.md.
const COMMAND_WAIT: Duration = Duration::from_secs(300);

#[test]
#[ignore = "needs root"]
fn a_database_on_a_volume_keeps_what_it_acknowledged() -> Result<()> {
    on(
        "## Run a database on one machine's disk",
        "/srv/db",
        |trial| {
            let shoal = trial.lab.node(1).shoal();
            let home = trial.database()?.index;
            trial.during("an update", || {
                shoal
                    .ok(&["service", "update", "--env-add", "A=b", "db"])
                    .map(drop)
            })?;
            trial.during("a rollback", || {
                shoal.ok(&["service", "rollback", "db"]).map(drop)
            })?;
            trial.during("a killed daemon", || {
                trial.lab.node(home).kill_daemon()?;
                trial.lab.node(home).start_and_wait(START_WAIT).map(drop)
            })?;
            trial.during("a cable that is out for 2 s", || {
                trial.cut(home, Duration::from_secs(2))
            })?;
            trial.during("a machine without power", || {
                trial.lab.node(home).crash()?;
                trial.lab.node(home).start_and_wait(START_WAIT).map(drop)
            })?;
            ensure!(trial.database()?.index == home, "it left its volume");
            trial.during("no replica, then one", || {
                shoal.ok(&["service", "scale", "db=0"])?;
                shoal.ok(&["service", "scale", "db=1"]).map(drop)
            })?;
            // Adapts the command: the test has no terminal, and this server has its socket in /tmp.
            trial.perform(
                "## Open a prompt",
                0,
                &[
                    ("-it", "-i"),
                    ("-U postgres", "-h /tmp -U app -d postgres -l"),
                ],
            )?;
            trial.back_up()?;
            trial.move_volume(home)
        },
    )
}

/// Disconnects the node for longer than any wait of the managers that has a limit. The service has default settings.
#[test]
#[ignore = "needs root"]
fn a_database_waits_for_a_machine_that_is_away_for_a_minute() -> Result<()> {
    on(
        "## Run a database on one machine's disk",
        "/srv/db",
        |trial| {
            let home = trial.database()?.index;
            trial.during("a cable that is out for 60 s", || {
                trial.cut(home, Duration::from_secs(60))
            })?;
            trial.during("a slow reboot, with no replica for a while", || {
                let shoal = trial.lab.node(1).shoal();
                trial.lab.node(home).stop()?;
                trial.lab.node(home).crash()?;
                // These are lengths of the fault, not waits for a condition. A stopped daemon has 30 s more to return.
                std::thread::sleep(Duration::from_secs(65));
                for replicas in ["db=0", "db=1"] {
                    shoal.ok(&["service", "scale", "--detach", replicas])?;
                    std::thread::sleep(Duration::from_secs(5));
                }
                let status = shoal.run(&["status", "--services"])?.stdout;
                ensure!(status.contains("db.1: waiting for"), "{status}");
                trial.lab.node(home).start_and_wait(START_WAIT).map(drop)
            })?;
            ensure!(trial.database()?.index == home, "it left its volume");
            drained(trial)
        },
    )
}

/// A drain and a changed constraint end a database that has its data on the machine. It continues there, or where its
/// volume is moved.
fn drained(trial: &Trial<'_>) -> Result<()> {
    let shoal = trial.lab.node(1).shoal();
    let waits = || {
        wait_until("the database waits for its data", WAIT, || {
            Ok(shoal
                .ok(&["service", "ps", "--no-trunc", "db"])?
                .contains("its data is on node"))
        })
    };
    let from = trial.database()?.index;
    let id = trial.database()?.id()?;
    trial.during("a drain until its volume is moved", || {
        shoal.ok(&["node", "update", "--availability", "drain", &id])?;
        waits()?;
        trial.perform("## Move to", 0, &[("OTHER", &format!("n{}", 5 - from))])
    })?;
    ensure!(
        trial.database()?.index == 5 - from,
        "it is not where its volume is"
    );
    shoal.ok(&["node", "update", "--availability", "active", &id])?;
    let id = trial.database()?.id()?;
    trial.during("a label that is away for a while", || {
        shoal.ok(&[
            "service",
            "update",
            "--detach",
            "--constraint-add",
            "node.labels.disk==shared",
            "db",
        ])?;
        shoal.ok(&["node", "update", "--label-rm", "disk", &id])?;
        waits()?;
        shoal
            .ok(&["node", "update", "--label-add", "disk=shared", &id])
            .map(drop)
    })?;
    ensure!(trial.database()?.index == 5 - from, "it left its volume");
    Ok(())
}

/// Kills a machine at a random moment of each of `SHOAL_ROUNDS` moves.
#[test]
#[ignore = "needs root"]
fn a_database_is_whole_whichever_machine_dies_as_it_moves() -> Result<()> {
    let rounds: u32 = std::env::var("SHOAL_ROUNDS").map_or(Ok(2), |rounds| rounds.parse())?;
    let mut random = seeded()?;
    on(
        "## Run a database on one machine's disk",
        "/srv/db",
        |trial| {
            let began = std::time::Instant::now();
            trial.move_volume(trial.database()?.index)?;
            let undisturbed = began.elapsed();
            for _ in 0..rounds {
                let from = trial.database()?.index;
                let victim = random.random_range(2..=3);
                let after = undisturbed.mul_f64(random.random());
                trial.during(
                    &format!("a move from n{from} while n{victim} dies after {after:.1?}"),
                    || {
                        std::thread::scope(|scope| {
                            let to = format!("n{}", 5 - from);
                            scope.spawn(move || {
                                trial
                                    .lab
                                    .node(1)
                                    .shoal()
                                    .run(&["volume", "move", "db", &to])
                            });
                            std::thread::sleep(after); // a moment that the seed chose, not a wait
                            trial.lab.node(victim).crash()?;
                            trial.lab.node(victim).start_and_wait(START_WAIT).map(drop)
                        })
                    },
                )?;
                let listed = trial
                    .lab
                    .node(1)
                    .shoal()
                    .json(&["volume", "ls", "--format", "json"])?;
                let nodes: Vec<_> = listed
                    .iter()
                    .filter(|volume| volume["Name"] == "db")
                    .map(|volume| text(volume, "Node"))
                    .collect();
                ensure!(
                    nodes == [format!("n{}", trial.database()?.index)],
                    "the volume is on {nodes:?}"
                );
            }
            Ok(())
        },
    )
}

#[test]
#[ignore = "needs root"]
fn a_database_on_a_shared_directory_never_runs_twice() -> Result<()> {
    let shared = tempfile::tempdir()?;
    on(
        "## Run a database on shared storage",
        &shared.path().to_string_lossy(),
        |trial| {
            let shoal = trial.lab.node(1).shoal();
            let home = trial.database()?.id()?;
            let leaves = |home: &str| {
                wait_until("the database leaves its machine", WAIT, || {
                    Ok(trial.database()?.id()? != home)
                })
                .map(drop)
            };
            trial.during("a drain", || {
                shoal.ok(&["node", "update", "--availability", "drain", &home])?;
                leaves(&home)
            })?;
            shoal.ok(&["node", "update", "--availability", "active", &home])?;
            let home = trial.database()?.id()?;
            trial.during("a moved label", || {
                shoal.ok(&["node", "update", "--label-rm", "disk", &home])?;
                leaves(&home)
            })?;
            shoal.ok(&["node", "update", "--label-add", "disk=shared", &home])?;
            let home = trial.database()?.index;
            trial.during("a cable that is out for 5 s", || {
                trial.cut(home, Duration::from_secs(5))
            })?;
            ensure!(
                trial.database()?.index == home,
                "nobody asked for it elsewhere"
            );
            trial.during("a machine that is lost and removed", || {
                let lost = trial.lab.node(home).id()?;
                trial.lab.node(home).crash()?;
                wait_until("the machine is down", WAIT, || {
                    Ok(trial
                        .lab
                        .node(1)
                        .shoal()
                        .json(&["node", "inspect", &lost])?[0]["Status"]["State"]
                        == "down")
                })?;
                trial.perform("## Run a database on shared storage", 3, &[("NODE", &lost)])
            })?;
            ensure!(
                trial.database()?.index != home,
                "it runs on a machine that is lost"
            );
            Ok(())
        },
    )
}

/// Starts the database with the commands below a heading of docs/databases.md, and its client, then runs `body`. The
/// client is on node 1, the database on one of the others.
fn on(heading: &str, directory: &str, body: impl FnOnce(&Trial<'_>) -> Result<()>) -> Result<()> {
    let cluster = cluster(3, Driver::Embedded, |config| config.managers = Some(1))?;
    cluster.form()?;
    cluster.load_packages(PACKAGES[0], &PACKAGES[1..])?;
    let trial = Trial {
        lab: &cluster,
        out: tempfile::tempdir()?,
    };
    check(
        &cluster,
        trial.begin(heading, directory).and_then(|()| body(&trial)),
    )
}

struct Trial<'a> {
    lab: &'a Lab,
    /// Directory in which the client records the acknowledged rows, and working directory for the commands of
    /// docs/databases.md.
    out: tempfile::TempDir,
}

impl Trial<'_> {
    fn begin(&self, heading: &str, directory: &str) -> Result<()> {
        let shoal = self.lab.node(1).shoal();
        let scripts = repository().join("tests/stacks/database");
        for name in ["db", "client"] {
            shoal.ok(&[
                "config",
                "create",
                name,
                &scripts.join(format!("{name}.sh")).to_string_lossy(),
            ])?;
        }
        for node in self.lab.nodes().skip(1) {
            shoal.ok(&["node", "update", "--label-add", "disk=shared", &node.id()?])?;
        }
        self.perform(heading, 0, &[])?;
        // Tests cannot pull images. So the image is made of Debian packages, and needs more flags than the one of the
        // page.
        let image = format!(
            "--config source=db,target=/db --env {PATHS} --constraint node.hostname!=n1 {IMAGE} sh /db"
        );
        self.perform(heading, 1, &[])?;
        let instead = [
            ("postgres:17", &*image),
            ("/srv/db", directory),
            ("/var/lib/postgresql/data", "/data"),
        ];
        self.perform(heading, 2, &instead)?;
        let client = database::client_flags(self.out.path());
        let client: Vec<&str> = client.iter().map(String::as_str).collect();
        let here = ["--constraint", "node.hostname==n1", IMAGE, "sh", "/client"];
        shoal.ok(&[&["service", "create"][..], &client, &here].concat())?;
        wait_until("rows are acknowledged", WAIT, || {
            Ok(database::acknowledged(self.out.path())?.len() > 10)
        })
        .map(drop)
    }

    /// Runs a command of docs/databases.md: the one with this number, counted from 0, below a heading. `instead` has
    /// texts to replace in the command, with their replacements.
    fn perform(&self, heading: &str, number: usize, instead: &[(&str, &str)]) -> Result<()> {
        let page = fs::read_to_string(repository().join("docs/databases.md"))?;
        let (_, below) = page
            .split_once(heading)
            .with_context(|| format!("no heading {heading}"))?;
        let below = below.split("\n## ").next().unwrap_or_default();
        let blocks = below
            .split("```")
            .skip(1)
            .step_by(2)
            .flat_map(|block| block.lines().skip(1));
        let line = blocks.into_iter().nth(number);
        let mut line = line
            .with_context(|| format!("no command {number} below {heading}"))?
            .to_owned();
        for (from, to) in instead {
            line = line.replace(from, to);
        }
        // Run by a shell, as a reader of the page would do it, because some commands redirect their output.
        let shoal = self.lab.node(1).shoal().command(&[]);
        let mut command = Command::new("sh");
        let script = format!("shoal() {{ \"$SHOAL\" -H \"unix://$SOCKET\" \"$@\"; }}\n{line}");
        command
            .args(["-c", &script])
            .env("SHOAL", shoal.get_program())
            .env("SOCKET", self.lab.node(1).socket());
        command.current_dir(self.out.path());
        shoal::run(command, COMMAND_WAIT)?
            .success()
            .with_context(|| line.clone())
            .map(drop)
    }

    /// Backs the volume up while the database runs, then replaces the volume by another backup.
    fn back_up(&self) -> Result<()> {
        const HEADING: &str = "## Back up";
        self.during("a backup", || self.perform(HEADING, 0, &[]))?;
        let mut list = Command::new("tar");
        list.arg("-tf").arg(self.out.path().join("db.tar"));
        let files = shoal::run(list, COMMAND_WAIT)?.success()?;
        // The server removes the second file when it ends in good order.
        ensure!(
            files.contains("PG_VERSION") && !files.contains("postmaster.pid"),
            "the backup is of a running server"
        );
        let shoal = self.lab.node(1).shoal();
        self.during("a backup that replaces its volume", || {
            shoal.ok(&["service", "scale", "db=0"])?;
            self.perform(HEADING, 0, &[])?;
            self.perform(HEADING, 1, &[])?;
            shoal.ok(&["service", "scale", "db=1"]).map(drop)
        })
    }

    /// Moves the volume from the machine `home` to the other one.
    fn move_volume(&self, home: usize) -> Result<()> {
        let other = 5 - home; // nodes 2 and 3 have the database
        fs::write(
            self.lab
                .node(home)
                .data_dir()
                .join("volumes/db/_data/ballast"),
            ballast()?,
        )?;
        let move_it = || self.perform("## Move to", 0, &[("OTHER", &format!("n{other}"))]);
        self.during("a volume that is moved", move_it)?;
        ensure!(self.database()?.index == other, "it did not move");
        Ok(())
    }

    /// Runs `action` and waits until the database acknowledges rows again. Fails if a row that was ever acknowledged is
    /// missing.
    fn during(&self, what: &str, action: impl FnOnce() -> Result<()>) -> Result<()> {
        let seen =
            database::watch(self.out.path(), WAIT, action).with_context(|| what.to_owned())?;
        println!(
            "{what}: {:.1} s without an acknowledged row",
            seen.longest_silence.as_secs_f64()
        );
        ensure!(!seen.ran_twice, "{what}: two servers used one directory");
        let acknowledged = database::acknowledged(self.out.path())?;
        let stored = self
            .lab
            .node(1)
            .shoal()
            .ok(&[&["exec", "client"], &PRINT_ROWS[..]].concat())?;
        database::check_rows(&acknowledged, &stored).with_context(|| what.to_owned())
    }

    /// Returns the node that the database runs on.
    fn database(&self) -> Result<Node<'_>> {
        let rows = self.lab.node(1).shoal().json(&[
            "service",
            "ps",
            "--filter",
            "desired-state=running",
            "db",
        ])?;
        let name = text(rows.first().context("no task is meant to run")?, "Node").to_owned();
        self.lab
            .nodes()
            .find(|node| format!("n{}", node.index) == name)
            .with_context(|| format!("no node {name}"))
    }

    fn cut(&self, node: usize, time: Duration) -> Result<()> {
        self.lab.cut(&[node])?;
        // This is the length of the fault, not a wait for a condition.
        std::thread::sleep(time);
        self.lab.heal(&[node])
    }
}
