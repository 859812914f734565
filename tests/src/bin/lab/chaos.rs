//! `scripts/chaos`: causes faults in a test cluster and checks from outside that it keeps its guarantees.
//!
//! Most faults hit one node, so a cluster of three managers keeps its quorum. After each of these: requests that
//! start later on other nodes never fail; the containers and answers converge; and a restarted daemon keeps its
//! containers. Past the quorum the site has to answer on every node that is left. At the end: no lease has a lower
//! epoch than before, and every acknowledged object exists.
//!
//! The kind `site` has its own cluster, faults and checks: see [`site`].

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use shoal_tests::evidence;
use shoal_tests::faults::{ActiveFault, Fault, RunArgs};
use shoal_tests::lab::{IMAGE, Lab};
use shoal_tests::load::{Load, Tally};
use shoal_tests::shoal::text;
use shoal_tests::wait::wait_until;

mod site;

/// The port that the test's service publishes.
const PORT: u16 = 8088;

/// The name of the test's service.
const SERVICE: &str = "chaos";

/// Timeout until the cluster has converged after a fault or its end. Exceeding it is a violation.
const CONVERGE_WAIT: Duration = Duration::from_secs(60);

/// Timeout of what needs no quorum. The nodes first wait half a minute for one.
const NO_QUORUM_WAIT: Duration = Duration::from_secs(90);

/// Requests per second through the nodes that the fault does not hit.
const LOAD_PER_SECOND: u32 = 40;

/// Cause faults in a test cluster and check that it keeps its guarantees
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The kind of fault
    #[arg(value_enum)]
    fault: Kind,
    #[command(flatten)]
    run: RunArgs,
    /// Output format
    #[arg(long, value_enum, default_value_t = Format::Text)]
    format: Format,
    #[command(flatten)]
    site: site::SiteArgs,
}

impl Args {
    /// Returns true if the run creates its test cluster, instead of using an existing one.
    pub(crate) fn has_own_cluster(&self) -> bool {
        self.fault == Kind::Site
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Kind {
    /// Kill all processes of a node, then start it again
    Kill,
    /// Suspend a daemon for up to five seconds
    Pause,
    /// Cut a node's cable, then reconnect it
    Cut,
    /// Restart or kill daemons alone, or scale the service
    Churn,
    /// Kill most managers at once, and then the containers of a survivor
    Majority,
    /// Start three peers with a website, and measure what each fault of a machine costs a visitor
    Site,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    Text,
    Json,
}

/// The state of a run.
struct Run {
    lab: Lab,
    rng: StdRng,
    start: Instant,
    format: Format,
    replicas: usize,
    /// The greatest epoch seen of each lease.
    epochs: BTreeMap<String, u64>,
    /// Names of the objects whose creation was acknowledged.
    acknowledged: Vec<String>,
    violations: Vec<String>,
}

/// Runs the kind `site` in a new test cluster in `dir`. Returns true if the cluster has kept its guarantees.
pub(crate) fn run_site(dir: &Path, args: &Args) -> Result<bool> {
    let violations = site::run(dir, &args.site, &args.run, args.format == Format::Json)?;
    print_verdict(&violations, args.format);
    Ok(violations.is_empty())
}

/// Returns true if the cluster has kept its guarantees.
pub(crate) fn run(lab: Lab, args: &Args) -> Result<bool> {
    ensure!(
        args.site == site::SiteArgs::default(),
        "--fault, --random, --start-time, --table and --logs apply only to the kind 'site'"
    );
    ensure!(
        lab.config.nodes >= 3,
        "chaos needs at least three nodes, so that one may be lost"
    );
    let replicas = 2 * lab.config.nodes;
    let mut run = Run {
        lab,
        rng: StdRng::seed_from_u64(args.run.seed),
        start: Instant::now(),
        format: args.format,
        replicas,
        epochs: BTreeMap::new(),
        acknowledged: Vec::new(),
        violations: Vec::new(),
    };
    let result = run.prepare().and_then(|()| {
        // On a slow machine the preparation may outlast the whole duration.
        run.round(args.fault)?;
        while run.start.elapsed() < args.run.duration && run.violations.is_empty() {
            run.round(args.fault)?;
        }
        run.finish()
    });
    if let Err(error) = result {
        run.violations.push(format!("{error:#}"));
    }
    print_verdict(&run.violations, run.format);
    Ok(run.violations.is_empty())
}

impl Run {
    fn prepare(&mut self) -> Result<()> {
        let shoal = self.lab.node(1).shoal();
        let services = shoal.json(&["service", "ls"])?;
        ensure!(
            services.is_empty(),
            "chaos needs a cluster without services: it counts containers"
        );
        let replicas = self.replicas.to_string();
        let ports = format!("{PORT}:80");
        shoal.ok(&[
            "service",
            "create",
            "--name",
            SERVICE,
            "--replicas",
            &replicas,
            "-p",
            &ports,
            IMAGE,
        ])?;
        let took = self.converge("the service runs", &BTreeSet::new())?;
        self.report("none", 0, Some(took));
        Ok(())
    }

    /// Causes one fault and ends it.
    fn round(&mut self, fault: Kind) -> Result<()> {
        let victim = self.rng.random_range(1..=self.lab.config.nodes);
        match fault {
            Kind::Kill => {
                self.under_load(Fault::Crash, "kill", victim)?;
                self.converge_back("start", victim)?;
            }
            Kind::Cut => {
                self.under_load(Fault::Cut, "cut", victim)?;
                self.converge_back("heal", victim)?;
            }
            Kind::Pause => {
                self.under_load(Fault::Pause, "pause", victim)?;
                self.converge_back("resume", victim)?;
            }
            Kind::Churn => self.churn(victim)?,
            Kind::Majority => self.kill_majority()?,
            Kind::Site => bail!("the kind 'site' needs its own test cluster"),
        }
        self.write(victim)?;
        self.record_epochs(victim)
    }

    fn churn(&mut self, victim: usize) -> Result<()> {
        let before: BTreeSet<String> = self.lab.node(victim).tasks().into_keys().collect();
        match self.rng.random_range(0..3) {
            0 => {
                Fault::Restart.begin(&self.lab, victim)?.end()?;
                self.converge_back("restart", victim)?;
                self.same_containers(victim, &before);
            }
            1 => {
                Fault::Kill.begin(&self.lab, victim)?.end()?;
                self.converge_back("kill-daemon", victim)?;
            }
            _ => {
                self.replicas = self.rng.random_range(1..=3 * self.lab.config.nodes);
                let target = format!("{SERVICE}={}", self.replicas);
                self.manager_other_than(0)?
                    .shoal()
                    .ok(&["service", "scale", "--detach", &target])?;
                self.converge_back("scale", victim)?;
            }
        }
        Ok(())
    }

    /// Takes the quorum away. One node with tasks is spared, since a minority starts nothing for the others.
    fn kill_majority(&mut self) -> Result<()> {
        let lab = self.lab.clone();
        ensure!(
            lab.config.manager_count() >= 3,
            "killing most managers needs at least three"
        );
        let with_tasks = lab.nodes().filter(|node| !node.tasks().is_empty());
        let spared = with_tasks
            .choose(&mut self.rng)
            .context("no node runs a task")?;
        let others = (1..=lab.config.manager_count()).filter(|index| *index != spared.index);
        let victims =
            BTreeSet::from_iter(others.sample(&mut self.rng, lab.config.manager_count() / 2 + 1));

        for victim in &victims {
            lab.node(*victim).crash()?;
            self.report("kill", *victim, None);
        }
        let took = if 2 * victims.len() <= lab.config.nodes {
            self.converge_within(NO_QUORUM_WAIT, "the survivors run all replicas", &victims)?
        } else {
            self.wait_answers()?
        };
        self.report("no-quorum", spared.index, Some(took));

        let killed = spared.kill_tasks();
        let took = wait_until("the killed containers are replaced", NO_QUORUM_WAIT, || {
            Ok(spared.tasks().keys().any(|task| !killed.contains(task)))
        })?;
        self.report(
            "kill-tasks",
            spared.index,
            Some(took + self.wait_answers()?),
        );

        victims
            .iter()
            .try_for_each(|victim| lab.node(*victim).start())?;
        let took = self.converge_within(NO_QUORUM_WAIT, "the quorum is back", &BTreeSet::new())?;
        wait_until("all nodes are ready", CONVERGE_WAIT, || lab.all_ready())?;
        self.report("start", 0, Some(took));
        Ok(())
    }

    /// Waits until the site answers through every node that runs.
    fn wait_answers(&self) -> Result<Duration> {
        wait_until("the site answers on every survivor", NO_QUORUM_WAIT, || {
            for node in self.lab.running() {
                evidence::whoami(&self.lab, node.index, PORT)?;
            }
            Ok(true)
        })
    }

    /// Causes a fault at `victim` while requests go through the other nodes, and checks that no request failed that
    /// started later. A pause has a random length; other faults last until the node's tasks run elsewhere.
    fn under_load(&mut self, fault: Fault, name: &str, victim: usize) -> Result<()> {
        let others: Vec<usize> = (1..=self.lab.config.nodes)
            .filter(|index| *index != victim)
            .collect();
        let load = Load::start(&self.lab, &others, PORT, LOAD_PER_SECOND);
        let ongoing = fault.begin(&self.lab, victim)?;
        let onset = ongoing.onset.clone();
        let lasting = if fault == Fault::Pause {
            ongoing.end_after(Duration::from_millis(self.rng.random_range(100..5000)))?;
            None
        } else {
            self.converge(
                &format!("after the {name}, the node's tasks run elsewhere"),
                &BTreeSet::from([victim]),
            )?;
            Some(ongoing)
        };
        let took = onset.start.elapsed();
        let faults = Tally::of(&load.stop()?, &onset).faults();
        self.violations.extend(
            faults
                .into_iter()
                .map(|fault| format!("{name} of node {victim}: {fault}")),
        );
        self.report(name, victim, Some(took));
        lasting.map_or(Ok(()), ActiveFault::end)
    }

    fn converge_back(&mut self, name: &str, victim: usize) -> Result<()> {
        let took = self.converge(name, &BTreeSet::new())?;
        self.report(name, victim, Some(took));
        Ok(())
    }

    /// Waits until containers and answers are as wanted on all nodes except `excused`.
    fn converge(&self, what: &str, excused: &BTreeSet<usize>) -> Result<Duration> {
        self.converge_within(CONVERGE_WAIT, what, excused)
    }

    fn converge_within(
        &self,
        limit: Duration,
        what: &str,
        excused: &BTreeSet<usize>,
    ) -> Result<Duration> {
        wait_until(what, limit, || {
            let faults = evidence::service_problems(&self.lab, PORT, self.replicas, excused);
            if faults.is_empty() {
                Ok(true)
            } else {
                bail!(faults.join("; "))
            }
        })
    }

    fn same_containers(&mut self, victim: usize, before: &BTreeSet<String>) {
        let after: BTreeSet<String> = self.lab.node(victim).tasks().into_keys().collect();
        if *before != after {
            self.violations.push(format!(
                "an announced restart of node {victim} changed its tasks"
            ));
        }
    }

    /// Creates a service without tasks.
    fn write(&mut self, victim: usize) -> Result<()> {
        let name = format!("{SERVICE}-{}", self.acknowledged.len());
        let manager = self.manager_other_than(victim)?;
        manager.shoal().ok(&[
            "service",
            "create",
            "--detach",
            "--name",
            &name,
            "--replicas",
            "0",
            IMAGE,
        ])?;
        self.acknowledged.push(name);
        Ok(())
    }

    fn manager_other_than(&self, victim: usize) -> Result<shoal_tests::lab::Node<'_>> {
        let mut managers = self.lab.running().filter(|node| node.is_manager());
        managers
            .find(|node| node.index != victim)
            .context("no other manager runs")
    }

    /// Records the greatest epoch of each lease that a manager has shown. Managers may lag behind each other. A manager
    /// shows a lease of its own before the others know of it, so they never learn that epoch if it dies first.
    fn record_epochs(&mut self, victim: usize) -> Result<()> {
        for (name, epoch) in epochs(self.manager_other_than(victim)?)? {
            let greatest = self.epochs.entry(name).or_default();
            *greatest = epoch.max(*greatest);
        }
        Ok(())
    }

    /// Checks that no lease ends up with a lower epoch than before.
    fn check_epochs(&mut self) -> Result<()> {
        let manager = self.manager_other_than(0)?;
        let fallen = || -> Result<Vec<String>> {
            let now = epochs(manager)?;
            let fell = |(name, greatest): (&String, &u64)| {
                let epoch = now.get(name).copied().unwrap_or_default();
                (epoch < *greatest)
                    .then(|| format!("the epoch of lease {name} fell from {greatest} to {epoch}"))
            };
            Ok(self.epochs.iter().filter_map(fell).collect())
        };
        // A lease that has no holder for a moment is taken under the next epoch.
        if wait_until("epochs have grown", CONVERGE_WAIT, || {
            Ok(fallen()?.is_empty())
        })
        .is_err()
        {
            let fallen = fallen()?;
            self.violations.extend(fallen);
        }
        Ok(())
    }

    /// Checks what holds only when the cluster is quiet, and removes what the run created.
    fn finish(&mut self) -> Result<()> {
        let asked = self.lab.config.nodes;
        wait_until("all nodes have the same state", CONVERGE_WAIT, || {
            Ok(self.lab.node(asked).shoal().status()?.get("Agree") == Some(&Value::Bool(true)))
        })?;
        self.check_epochs()?;
        let rows = self.lab.node(asked).shoal().json(&["service", "ls"])?;
        let names: BTreeSet<&str> = rows.iter().map(|row| text(row, "Name")).collect();
        let lost: Vec<&String> = self
            .acknowledged
            .iter()
            .filter(|name| !names.contains(name.as_str()))
            .collect();
        self.violations.extend(
            lost.iter()
                .map(|name| format!("acknowledged object {name} is lost")),
        );
        let all: Vec<&str> = ["service", "rm"]
            .into_iter()
            .chain(names.iter().copied())
            .collect();
        self.manager_other_than(0)?.shoal().ok(&all)?;
        wait_until("no container is left", CONVERGE_WAIT, || {
            Ok(evidence::containers(&self.lab)
                .values()
                .all(BTreeSet::is_empty))
        })?;
        Ok(())
    }

    fn report(&self, fault: &str, node: usize, converged: Option<Duration>) {
        let t = self.start.elapsed().as_secs_f64();
        let converged_ms = converged.map(|took| took.as_millis());
        match self.format {
            Format::Json => {
                let t = (t * 1000.0).round() / 1000.0;
                println!(
                    "{}",
                    json!({"t": t, "fault": fault, "node": node, "converged_ms": converged_ms})
                );
            }
            Format::Text => println!(
                "{t:8.2} s  {fault:<12} node {node}  {} ms",
                converged_ms.unwrap_or_default()
            ),
        }
    }
}

fn print_verdict(violations: &[String], format: Format) {
    let verdict = if violations.is_empty() {
        "pass"
    } else {
        "fail"
    };
    match format {
        Format::Json => println!("{}", json!({"verdict": verdict, "violations": violations})),
        Format::Text => {
            for violation in violations {
                println!("violation: {violation}");
            }
            println!("{verdict}");
        }
    }
}

/// Returns the epoch of each lease according to a manager.
fn epochs(manager: shoal_tests::lab::Node<'_>) -> Result<BTreeMap<String, u64>> {
    let status = manager.shoal().status()?;
    let leases = status
        .get("Leases")
        .and_then(Value::as_array)
        .context("status has no Leases")?;
    let epoch = |lease: &Value| {
        let name = lease.get("Lease").map(Value::to_string).unwrap_or_default();
        (
            name,
            lease
                .get("Epoch")
                .and_then(Value::as_u64)
                .unwrap_or_default(),
        )
    };
    Ok(leases.iter().map(epoch).collect())
}
