//! Causes the faults of one kind under load, round by round, and checks the cluster from outside after each.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use shoal_tests::evidence;
use shoal_tests::faults::{Fault, RunArgs};
use shoal_tests::lab::{IMAGE, Lab, Node};
use shoal_tests::load::{Load, Request, Tally};
use shoal_tests::shoal::text;
use shoal_tests::wait::wait_until;

use super::Kind;
use super::report::{Event, Promise, Report};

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

/// Number of requests that each event gets at least, however short it is.
const REQUESTS_MIN: usize = 20;

/// The state of a run.
struct Run<'a> {
    lab: &'a Lab,
    report: &'a mut Report,
    rng: StdRng,
    replicas: usize,
    /// The greatest epoch seen of each lease.
    epochs: BTreeMap<String, u64>,
    /// Names of the objects whose creation was acknowledged.
    acknowledged: Vec<String>,
}

/// Causes faults until the time is over, or the cluster has broken a promise.
pub(super) fn run(lab: &Lab, kind: Kind, args: &RunArgs, report: &mut Report) -> Result<()> {
    let start = Instant::now();
    let mut run = Run {
        lab,
        report,
        rng: StdRng::seed_from_u64(args.seed),
        replicas: 2 * lab.config.nodes,
        epochs: BTreeMap::new(),
        acknowledged: Vec::new(),
    };
    run.prepare(args.seed)?;

    // On a slow machine the preparation may outlast the whole duration.
    run.round(kind)?;
    while start.elapsed() < args.duration && run.report.has_passed() {
        run.round(kind)?;
    }
    run.finish()
}

impl<'a> Run<'a> {
    fn prepare(&mut self, seed: u64) -> Result<()> {
        let shoal = self.lab.node(1).shoal();
        let services = shoal.json(&["service", "ls"])?;
        ensure!(
            services.is_empty(),
            "chaos needs a cluster without services: it counts containers"
        );

        let (replicas, ports) = (self.replicas.to_string(), format!("{PORT}:80"));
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
        self.wait_for_replicas(CONVERGE_WAIT, &BTreeSet::new())?;

        self.report.explain(&format!(
            "{} nodes run {replicas} replicas of a web service. Seed {seed} chooses the faults.\n\
             During each event, {LOAD_PER_SECOND} requests a second go through the nodes that it spares.\n\
             Recovery is the time from the event until the containers and the responses are as promised.\n",
            self.lab.config.nodes
        ));
        self.report.begin_events();
        Ok(())
    }

    /// Causes one fault and ends it.
    fn round(&mut self, kind: Kind) -> Result<()> {
        let victim = self.rng.random_range(1..=self.lab.config.nodes);
        match kind {
            Kind::Kill => self.lose_node(
                Fault::Crash,
                victim,
                [
                    ("kill", "all its processes are killed"),
                    ("start", "it boots again"),
                ],
            )?,
            Kind::Cut => self.lose_node(
                Fault::Cut,
                victim,
                [
                    ("cut", "its cable is cut"),
                    ("heal", "it is connected again"),
                ],
            )?,
            Kind::Pause => self.pause(victim)?,
            Kind::Churn => self.churn(victim)?,
            Kind::Majority => {
                self.kill_majority_at_once()?;
                self.kill_majority_in_turn()?;
            }
            Kind::Site => bail!("the kind 'site' needs its own test cluster"),
        }
        self.write(victim)?;
        self.record_epochs(victim)
    }

    /// Causes a fault until the node's tasks run elsewhere, and ends it. Each of the two events has a name and a description.
    fn lose_node(
        &mut self,
        fault: Fault,
        victim: usize,
        [loss, repair]: [(&str, &str); 2],
    ) -> Result<()> {
        let victims = BTreeSet::from([victim]);
        let load = self.start_load(&victims);
        let ongoing = fault.begin(self.lab, victim)?;
        let onset = ongoing.onset.clone();
        self.check_recovery(&victims)?;
        let recovery = onset.start.elapsed();

        let requests = self.end_event(loss, &victims, recovery, load)?;
        self.check_requests(&requests, &onset, victim);

        self.event(repair, &victims, |run| {
            ongoing.end()?;
            run.check_recovery(&BTreeSet::new())
        })
    }

    fn pause(&mut self, victim: usize) -> Result<()> {
        let victims = BTreeSet::from([victim]);
        let length = Duration::from_millis(self.rng.random_range(100..5000));
        let load = self.start_load(&victims);
        let ongoing = Fault::Pause.begin(self.lab, victim)?;
        let onset = ongoing.onset.clone();
        ongoing.end_after(length)?;

        let resumed = Instant::now();
        self.check_recovery(&BTreeSet::new())?;
        let description = format!(
            "its daemon is suspended for {:.1} s; recovery counts from the end",
            length.as_secs_f64()
        );
        let requests =
            self.end_event(("pause", &description), &victims, resumed.elapsed(), load)?;
        self.check_requests(&requests, &onset, victim);
        Ok(())
    }

    fn churn(&mut self, victim: usize) -> Result<()> {
        let (lab, victims) = (self.lab, BTreeSet::from([victim]));
        let restart = |fault: Fault, run: &mut Self| {
            fault.begin(lab, victim)?.end()?;
            run.check_recovery(&BTreeSet::new())
        };

        match self.rng.random_range(0..3) {
            0 => {
                let before = lab.node(victim).tasks();
                self.event(
                    ("restart", "its daemon is stopped and started"),
                    &victims,
                    |run| restart(Fault::Restart, run),
                )?;

                let has_changed = !before.keys().eq(lab.node(victim).tasks().keys());
                let violation =
                    has_changed.then(|| format!("the restart of n{victim} changed its tasks"));
                self.report.check(Promise::SameContainers, violation);
                Ok(())
            }
            1 => self.event(
                ("kill-daemon", "its daemon is killed and started"),
                &victims,
                |run| restart(Fault::Kill, run),
            ),
            _ => {
                self.replicas = self.rng.random_range(1..=3 * lab.config.nodes);
                let target = format!("{SERVICE}={}", self.replicas);
                let description = format!("the service is scaled to {}", self.replicas);
                self.event(("scale", &description), &BTreeSet::new(), |run| {
                    run.manager_other_than(0)?
                        .shoal()
                        .ok(&["service", "scale", "--detach", &target])?;
                    run.check_recovery(&BTreeSet::new())
                })
            }
        }
    }

    /// Takes the quorum away in one moment. A minority cannot tell that from being cut off, so it only keeps its own tasks.
    fn kill_majority_at_once(&mut self) -> Result<()> {
        let (spared, victims) = self.choose_majority()?;
        self.event(
            ("no-quorum", "most managers are killed at once"),
            &victims,
            |run| {
                for victim in &victims {
                    run.lab.node(*victim).crash()?;
                }
                run.check(Promise::SurvivorsRespond, run.wait_for_responses())?;
                if 2 * victims.len() > run.lab.config.nodes {
                    return Ok(());
                }
                run.check(
                    Promise::SurvivorsRunAll,
                    run.wait_for_replicas(NO_QUORUM_WAIT, &victims),
                )
            },
        )?;

        let load = self.start_load(&victims);
        let start = Instant::now();
        let killed = spared.kill_tasks();
        let restarted = wait_until("the killed containers are replaced", NO_QUORUM_WAIT, || {
            Ok(spared.tasks().keys().any(|task| !killed.contains(task)))
        });
        self.check(
            Promise::SurvivorsRestart,
            restarted.and_then(|_| self.wait_for_responses()),
        )?;
        let event = (
            "kill-tasks",
            "its containers are killed too, and restart after their delay",
        );
        self.end_event(
            event,
            &BTreeSet::from([spared.index]),
            start.elapsed(),
            load,
        )?;

        self.restore_majority(&victims)
    }

    /// Takes the quorum away node by node. The survivors then know that they are at least half of those that are left.
    fn kill_majority_in_turn(&mut self) -> Result<()> {
        let (_, victims) = self.choose_majority()?;
        let mut lost = BTreeSet::new();
        for &victim in &victims {
            lost.insert(victim);
            let (event, promise) = if lost == victims {
                (
                    (
                        "no-quorum",
                        "it is killed too, and the survivors take over without a quorum",
                    ),
                    Promise::SurvivorsRunAll,
                )
            } else {
                (("kill", "all its processes are killed"), Promise::Recovery)
            };

            self.event(event, &BTreeSet::from([victim]), |run| {
                run.lab.node(victim).crash()?;
                run.check(promise, run.wait_for_replicas(NO_QUORUM_WAIT, &lost))
            })?;
            if lost != victims {
                self.wait_until_known_as_down(victim)?;
            }
        }
        self.restore_majority(&victims)
    }

    /// Returns a node with tasks, and a majority of the managers without that node.
    fn choose_majority(&mut self) -> Result<(Node<'a>, BTreeSet<usize>)> {
        let managers = self.lab.config.manager_count();
        ensure!(managers >= 3, "killing most managers needs at least three");

        let with_tasks = self.lab.nodes().filter(|node| !node.tasks().is_empty());
        let spared = with_tasks
            .choose(&mut self.rng)
            .context("no node runs a task")?;
        let others = (1..=managers).filter(|index| *index != spared.index);
        Ok((
            spared,
            BTreeSet::from_iter(others.sample(&mut self.rng, managers / 2 + 1)),
        ))
    }

    /// A node without tasks is not missed by the service, so its loss may not be known yet.
    fn wait_until_known_as_down(&self, victim: usize) -> Result<()> {
        let hostname = format!("n{victim}");
        let is_known = || {
            for node in self.lab.running().filter(|node| node.is_manager()) {
                let rows = node.shoal().json(&["node", "ls"])?;
                let is_down = |row: &Value| {
                    text(row, "Hostname") == hostname && text(row, "Status") == "Down"
                };
                ensure!(rows.iter().any(is_down), "n{} does not know it", node.index);
            }
            Ok(true)
        };
        wait_until(
            &format!("{hostname} counts as down"),
            CONVERGE_WAIT,
            is_known,
        )
        .map(drop)
    }

    fn restore_majority(&mut self, victims: &BTreeSet<usize>) -> Result<()> {
        self.event(
            ("start", "they boot again, and the quorum returns"),
            victims,
            |run| {
                victims
                    .iter()
                    .try_for_each(|victim| run.lab.node(*victim).start())?;
                wait_until("all nodes are ready", CONVERGE_WAIT, || run.lab.all_ready())?;
                run.check(
                    Promise::Recovery,
                    run.wait_for_replicas(NO_QUORUM_WAIT, &BTreeSet::new()),
                )
            },
        )
    }

    /// Runs `action` under load, and reports it with this name and description. Its duration is the recovery.
    fn event(
        &mut self,
        event: (&str, &str),
        nodes: &BTreeSet<usize>,
        action: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        let load = self.start_load(nodes);
        let start = Instant::now();
        action(self)?;
        self.end_event(event, nodes, start.elapsed(), load)
            .map(drop)
    }

    /// Sends requests through the nodes that run, except for the `victims`.
    fn start_load(&self, victims: &BTreeSet<usize>) -> Load {
        let running = self.lab.running().map(|node| node.index);
        let spared = Vec::from_iter(running.filter(|index| !victims.contains(index)));
        Load::start(self.lab, &spared, PORT, LOAD_PER_SECOND)
    }

    fn end_event(
        &mut self,
        (name, description): (&str, &str),
        nodes: &BTreeSet<usize>,
        recovery: Duration,
        load: Load,
    ) -> Result<Vec<Request>> {
        load.wait_for_requests(REQUESTS_MIN)?;
        let requests = load.stop()?;
        self.report.event(&Event {
            name,
            description,
            nodes: nodes.clone(),
            recovery,
            requests: &requests,
        });
        Ok(requests)
    }

    /// Records the result of a wait for what a promise says. The run cannot continue after a timeout.
    fn check(&mut self, promise: Promise, result: Result<()>) -> Result<()> {
        self.report.check(
            promise,
            result.as_ref().err().map(|error| format!("{error:#}")),
        );
        result
    }

    fn check_recovery(&mut self, excused: &BTreeSet<usize>) -> Result<()> {
        self.check(
            Promise::Recovery,
            self.wait_for_replicas(CONVERGE_WAIT, excused),
        )
    }

    fn check_requests(&mut self, requests: &[Request], onset: &Range<Instant>, victim: usize) {
        let faults = Tally::of(requests, onset).faults().into_iter();
        self.report.check(
            Promise::NoLaterFailure,
            faults.map(|fault| format!("at n{victim}: {fault}")),
        );
    }

    /// Waits until the service responds through every node that runs.
    fn wait_for_responses(&self) -> Result<()> {
        let responds = || {
            for node in self.lab.running() {
                evidence::whoami(self.lab, node.index, PORT)?;
            }
            Ok(true)
        };
        wait_until(
            "the service responds on every survivor",
            NO_QUORUM_WAIT,
            responds,
        )
        .map(drop)
    }

    /// Waits until containers and responses are as wanted on all nodes except `excused`.
    fn wait_for_replicas(&self, limit: Duration, excused: &BTreeSet<usize>) -> Result<()> {
        let are_as_wanted = || {
            let faults = evidence::service_problems(self.lab, PORT, self.replicas, excused);
            ensure!(faults.is_empty(), faults.join("; "));
            Ok(true)
        };
        wait_until("all replicas run and respond", limit, are_as_wanted).map(drop)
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

    fn manager_other_than(&self, victim: usize) -> Result<Node<'a>> {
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
        // A lease that has no holder for a moment is taken under the next epoch.
        let have_grown = wait_until("epochs have grown", CONVERGE_WAIT, || {
            let now = epochs(manager)?;
            for (name, greatest) in &self.epochs {
                let epoch = now.get(name).copied().unwrap_or_default();
                ensure!(
                    epoch >= *greatest,
                    "the epoch of lease {name} fell from {greatest} to {epoch}"
                );
            }
            Ok(true)
        });
        self.check(Promise::GrowingEpochs, have_grown.map(drop))
    }

    /// Checks what holds only when the cluster is quiet, and removes what the run created.
    fn finish(&mut self) -> Result<()> {
        let shoal = self.lab.node(self.lab.config.nodes).shoal();
        let agree = wait_until("all nodes have the same state", CONVERGE_WAIT, || {
            Ok(shoal.status()?.get("Agree") == Some(&Value::Bool(true)))
        });
        self.check(Promise::SameState, agree.map(drop))?;
        self.check_epochs()?;

        let rows = shoal.json(&["service", "ls"])?;
        let names: BTreeSet<&str> = rows.iter().map(|row| text(row, "Name")).collect();
        let lost = self
            .acknowledged
            .iter()
            .filter(|name| !names.contains(name.as_str()));
        self.report.check(
            Promise::DurableWrites,
            lost.map(|name| format!("service {name} is lost")),
        );

        let removal = Vec::from_iter(["service", "rm"].into_iter().chain(names));
        self.manager_other_than(0)?.shoal().ok(&removal)?;
        let are_gone = || {
            Ok(evidence::containers(self.lab)
                .values()
                .all(BTreeSet::is_empty))
        };
        wait_until("no container is left", CONVERGE_WAIT, are_gone).map(drop)
    }
}

/// Returns the epoch of each lease according to a manager.
fn epochs(manager: Node<'_>) -> Result<BTreeMap<String, u64>> {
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
