//! Programs of Debian's packages, in images that are made as their official images are: `tests/images` has a Dockerfile
//! for each.
//!
//! Each program is updated, its machine reboots and is drained. A client asks it all the time, and whatever it was told
//! to keep has to be there after each step.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use shoal_tests::http;
use shoal_tests::lab::{Driver, Lab, Node, PACKAGES_WAIT, debian_image};
use shoal_tests::shoal::text;
use shoal_tests::wait::{wait_for, wait_until};

use crate::images::registry::Registry;
use crate::intrusion_checks::MARKER;
use crate::{CREATE, PUBLISHED, START_WAIT, ballast, check, cluster};
use table::{PROGRAMS, Program};

mod applications;
mod clusters;
mod redis_sentinel;
mod table;

/// Timeout until a program answers, also on a machine that is busy with other tests.
const ANSWER_WAIT: Duration = Duration::from_secs(180);

/// Timeout of one question.
const QUESTION_WAIT: Duration = Duration::from_secs(2);

/// Pause between two questions.
const QUESTION_INTERVAL: Duration = Duration::from_millis(10);

#[test]
#[ignore = "needs root"]
fn every_program_outlives_updates_reboots_and_drains() -> Result<()> {
    outlive(Driver::Embedded, &chosen()?)
}

/// Returns the names in `SHOAL_PROGRAMS`, such as `redis,nginx`, or else those of all programs.
fn chosen() -> Result<Vec<&'static str>> {
    let all = PROGRAMS.iter().map(|program| program.name);
    let Ok(wanted) = std::env::var("SHOAL_PROGRAMS") else {
        return Ok(all.collect());
    };
    let known = |name: &str| {
        all.clone()
            .find(|known| *known == name)
            .with_context(|| format!("no program {name}"))
    };
    wanted.split(',').map(known).collect()
}

/// Runs the programs one after the other, and prints for how many seconds each did not answer. A failure does not keep
/// the others from being tried.
fn outlive(driver: Driver, names: &[&str]) -> Result<()> {
    let cluster = cluster(3, driver, |config| config.managers = Some(1))?;
    cluster.form()?;
    let mut rows = vec![row("seconds away", &STEPS)];
    let mut failures = Vec::new();
    for program in PROGRAMS
        .iter()
        .filter(|program| names.contains(&program.name))
    {
        let trial = Trial {
            lab: &cluster,
            program,
            image: format!("shoal/{}:latest", program.name),
        };
        match trial.run() {
            Ok(seconds) => rows.push(row(
                program.name,
                &seconds.map(|away| format!("{:.1}", away.as_secs_f64())),
            )),
            Err(error) => {
                eprintln!("{}: {error:#}\n{}", program.name, trial.story());
                rows.push(row(program.name, &["failed"]));
                failures.push(program.name);
            }
        }
        println!("{}", rows.last().map_or("", |row| row));
        trial.remove()?;
    }
    println!("\n{}", rows.join("\n"));
    let result = if failures.is_empty() {
        Ok(())
    } else {
        Err(anyhow!("failed: {}", failures.join(", ")))
    };
    check(&cluster, result)
}

/// What happens to each program.
const STEPS: [&str; 5] = [
    "first start",
    "forced update",
    "changed environment",
    "reboot",
    "drain",
];

fn row(name: &str, cells: &[impl AsRef<str>]) -> String {
    let cells = cells
        .iter()
        .zip(STEPS)
        .map(|(cell, step)| format!("  {:>width$}", cell.as_ref(), width = step.len()));
    format!("{name:<12}{}", cells.collect::<String>())
}

/// Moves a database to a node without its image, and then to one that has it, `SHOAL_ROUNDS` times. Prints how long it
/// was away. `SHOAL_BALLAST_MIB` is its size.
#[test]
#[ignore = "needs root"]
fn a_database_moves_to_a_node_without_its_image_as_it_moves_to_others() -> Result<()> {
    let cluster = cluster(3, Driver::Embedded, |config| config.managers = Some(1))?;
    cluster.form()?;
    check(&cluster, far_from_its_image(&cluster))
}

fn far_from_its_image(lab: &Lab) -> Result<()> {
    let registry = Registry::of_cluster(lab)?;
    registry.push_archive(&debian_image("postgres", &[])?, "postgres")?;
    let program = PROGRAMS
        .iter()
        .find(|program| program.name == "postgres")
        .context("there is no PostgreSQL")?;
    let trial = Trial {
        lab,
        program,
        image: registry.image("postgres"),
    };
    trial.create(|args| registry.shoal(lab.node(1), MARKER, args)?.success())?;
    wait_until("it answers", ANSWER_WAIT, || {
        trial.check_answer().map(|()| true)
    })?;
    let rows = ballast()?.len() / 1000;
    trial.execute(&format!(
        "psql -qU postgres app -c \"CREATE TABLE kept AS SELECT 'kept'\" -c \"CREATE TABLE ballast AS SELECT repeat(md5(number::text), 30) FROM \
         generate_series(1, {rows}) number\" -c \"VACUUM ballast\" -c CHECKPOINT"
    ))?;
    let kept = trial.kept()?;
    let mut away = [Duration::ZERO; 2];
    let rounds: u32 = std::env::var("SHOAL_ROUNDS").map_or(Ok(1), |rounds| rounds.parse())?;
    // Moves go back and forth, so the order changes in each round: either kind goes to both nodes.
    for (number, is_there) in (0..rounds)
        .flat_map(|round| [round % 2 == 1, round % 2 == 0])
        .enumerate()
    {
        let other = lab.node(5 - trial.task()?.1.index);
        if !is_there && number > 0 {
            other
                .shoal()
                .ok(&["image", "rm", "--force", &trial.image])?;
        }
        // The nodes share a disk, on which the last move has left work.
        rustix::fs::sync();
        let took = trial.during(&kept, &|_| {
            let to = format!("n{}", other.index);
            lab.node(1)
                .shoal()
                .run_within(&["service", "move", "-q", program.name, &to], PACKAGES_WAIT)?
                .success()?;
            Ok(())
        })?;
        let what = if is_there { "with" } else { "without" };
        println!(
            "moved to a node {what} its image: away for {:.2} s",
            took.as_secs_f64()
        );
        away[usize::from(is_there)] += took / rounds;
    }
    println!(
        "on average {:.2} s without and {:.2} s with its image",
        away[0].as_secs_f64(),
        away[1].as_secs_f64()
    );
    trial.remove()
}

struct Trial<'a> {
    lab: &'a Lab,
    program: &'a Program,
    image: String,
}

impl Trial<'_> {
    /// Returns how long the program did not answer in each of [`STEPS`].
    fn run(&self) -> Result<[Duration; STEPS.len()]> {
        let name = self.program.name;
        let shoal = self.lab.node(1).shoal();
        let image = debian_image(name, &[])?;
        for node in [2, 3] {
            self.lab
                .node(node)
                .shoal()
                .run_within(&["image", "load", "-i", &image], PACKAGES_WAIT)?
                .success()?;
        }
        let start = Instant::now();
        self.create(|args| shoal.ok(args))?;
        wait_until("it answers", ANSWER_WAIT, || {
            self.check_answer().map(|()| true)
        })?;
        let first = start.elapsed();
        if let Some(data) = &self.program.data {
            self.execute(data.write)?;
        }
        let kept = self.kept()?;
        let during = |step: &str, action: &dyn Fn(Node<'_>) -> Result<()>| {
            self.during(&kept, action).with_context(|| step.to_owned())
        };
        Ok([
            first,
            during(STEPS[1], &|_| {
                shoal.ok(&["service", "update", "--force", name]).map(drop)
            })?,
            during(STEPS[2], &|_| {
                shoal.ok(&["service", "update", "--env-add", "CHANGED=yes", name])?;
                ensure!(
                    self.execute("printenv CHANGED")?.trim() == "yes",
                    "it has its old environment"
                );
                Ok(())
            })?,
            during(STEPS[3], &|home| self.reboot(home))?,
            during(STEPS[4], &|home| self.drain(home))?,
        ])
    }

    /// Creates the service with a client of the caller's.
    fn create(&self, client: impl Fn(&[&str]) -> Result<String>) -> Result<()> {
        let Program {
            name,
            flags,
            port,
            data,
            arguments,
            ..
        } = self.program;
        let publish = format!("{PUBLISHED}:{port}");
        let mount = data
            .as_ref()
            .map(|data| format!("type=volume,source={name},target={}", data.directory));
        let mount = mount
            .iter()
            .flat_map(|mount| ["--mount", mount])
            .collect::<Vec<_>>();
        let here = [
            "--detach",
            "--no-resolve-image",
            "--with-registry-auth",
            "--name",
            name,
            "--constraint",
            "node.hostname!=n1",
            "--publish",
            &publish,
        ];
        let create = [&CREATE[..], &here, &mount, flags, &[&self.image], arguments].concat();
        client(&create).map(drop)
    }

    /// Kills everything that runs on the machine, then starts it.
    fn reboot(&self, home: Node<'_>) -> Result<()> {
        home.crash()?;
        home.start_and_wait(START_WAIT).map(drop)
    }

    /// Takes the machine's tasks away. One without data starts elsewhere; others wait until their data are moved.
    fn drain(&self, home: Node<'_>) -> Result<()> {
        let shoal = self.lab.node(1).shoal();
        let id = home.id()?;
        shoal.ok(&["node", "update", "--availability", "drain", &id])?;
        if self.program.data.is_some() {
            shoal.ok(&[
                "service",
                "move",
                self.program.name,
                &format!("n{}", 5 - home.index),
            ])?;
        }
        wait_until("it left the node", ANSWER_WAIT, || {
            Ok(self.task()?.1.index != home.index)
        })?;
        shoal
            .ok(&["node", "update", "--availability", "active", &id])
            .map(drop)
    }

    /// Runs `action` with the program's node, and waits until a new task answers and has what the old one was told to
    /// keep. Returns the longest time without an answer.
    fn during(&self, kept: &str, action: &dyn Fn(Node<'_>) -> Result<()>) -> Result<Duration> {
        let (old, home) = self.task()?;
        let is_over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let silence = scope.spawn(|| self.longest_silence(&is_over));
            let done = action(home).and_then(|()| {
                wait_until("a new task runs", ANSWER_WAIT, || Ok(self.task()?.0 != old))?;
                wait_until("it answers", ANSWER_WAIT, || {
                    self.check_answer().map(|()| true)
                })
            });
            is_over.store(true, Ordering::Relaxed);
            let silence = silence
                .join()
                .map_err(|_| anyhow!("the program was not asked to the end"))?;
            done?;
            let now = self.kept()?;
            ensure!(now == kept, "it kept {now:?} instead of {kept:?}");
            Ok(silence)
        })
    }

    /// Returns the longest time without an answer until `is_over` is set.
    fn longest_silence(&self, is_over: &AtomicBool) -> Duration {
        let mut answered = Instant::now();
        let mut longest = Duration::ZERO;
        while !is_over.load(Ordering::Relaxed) {
            if self.check_answer().is_ok() {
                longest = longest.max(answered.elapsed());
                answered = Instant::now();
            }
            std::thread::sleep(QUESTION_INTERVAL);
        }
        longest.max(answered.elapsed())
    }

    /// Asks the program through its published port, from outside of the cluster.
    fn check_answer(&self) -> Result<()> {
        let address = SocketAddr::new(self.lab.node(1).address(), PUBLISHED);
        http::in_namespace(self.lab.client_namespace().as_deref(), || {
            let mut stream = TcpStream::connect_timeout(&address, QUESTION_WAIT)?;
            stream.set_read_timeout(Some(QUESTION_WAIT))?;
            stream.write_all(self.program.question)?;
            let mut answer = Vec::new();
            let mut part = [0; 4096];
            loop {
                let wanted = self.program.answer;
                if answer.windows(wanted.len()).any(|window| window == wanted) {
                    return Ok(());
                }
                match stream.read(&mut part)? {
                    0 => bail!("it answered {:?}", String::from_utf8_lossy(&answer)),
                    read => answer.extend_from_slice(&part[..read]),
                }
            }
        })
    }

    /// Returns what the program has kept; nothing if it keeps nothing.
    fn kept(&self) -> Result<String> {
        let Some(data) = &self.program.data else {
            return Ok(String::new());
        };
        let kept =
            || Ok(Some(self.execute(data.read)?.trim().to_owned()).filter(|kept| !kept.is_empty()));
        wait_for("it has its data", ANSWER_WAIT, kept).map(|(kept, _)| kept)
    }

    /// Runs a shell command in the program's container.
    fn execute(&self, command: &str) -> Result<String> {
        self.lab
            .node(1)
            .shoal()
            .ok(&["exec", self.program.name, "sh", "-c", command])
    }

    /// Returns the task that is meant to run, and its node.
    fn task(&self) -> Result<(String, Node<'_>)> {
        let list = [
            "service",
            "ps",
            "--no-trunc",
            "--filter",
            "desired-state=running",
            self.program.name,
        ];
        let rows = self.lab.node(1).shoal().json(&list)?;
        let task = rows.first().context("no task is meant to run")?;
        let node = self
            .lab
            .nodes()
            .find(|node| text(task, "Node") == format!("n{}", node.index));
        Ok((
            text(task, "ID").to_owned(),
            node.context("its task has no node")?,
        ))
    }

    /// Returns the program's tasks and the end of its log, to find out why it failed.
    fn story(&self) -> String {
        let shoal = self.lab.node(1).shoal();
        let tell = |args: &[&str]| {
            shoal
                .run(args)
                .map_or_else(|error| error.to_string(), |out| out.stdout + &out.stderr)
        };
        let name = self.program.name;
        tell(&["service", "ps", "--no-trunc", name])
            + &tell(&["service", "logs", "--tail", "30", name])
    }

    fn remove(&self) -> Result<()> {
        self.lab
            .node(1)
            .shoal()
            .run(&["service", "rm", self.program.name])?;
        wait_until("its containers are gone", ANSWER_WAIT, || {
            Ok(self.lab.nodes().all(|node| node.tasks().is_empty()))
        })
        .map(drop)
    }
}

mod twin {
    use super::*;

    #[test]
    #[ignore = "needs root and Docker Engine"]
    fn every_program_outlives_updates_reboots_and_drains_on_the_docker_driver() -> Result<()> {
        outlive(Driver::Docker, &chosen()?)
    }
}
