//! `scripts/lab calls`: calls services by name, by published port and through `exec`, while nodes are killed, cables
//! cut, daemons restarted and tasks replaced.
//!
//! Before the first fault, each [`Route`] has to lead from every worker to every other. From then on, a name has an
//! address at every moment, whatever the state of the node's cable, and only the called service answers. A call fails
//! only if it starts within a second after a task of that service started or ended or a daemon was killed, within 2.5 s
//! after a cable was cut, or while a node is away that it cannot do without. With `--untimed`, such a call may fail
//! until the cluster is healthy again, however long that takes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use parking_lot::{Mutex, MutexGuard};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use shoal_tests::faults::{Fault, RunArgs};
use shoal_tests::lab::{IMAGE, Lab, Node};
use shoal_tests::wait::wait_until;

mod caller;
mod ledger;

use caller::{ANSWER_MAX, NAME_MAX, Route, Task, VARIABLE};
use ledger::{Call, Change, Ledger, SEEN_WITHIN};

/// The network to which all services are attached, and the prefix of their names.
const NETWORK: &str = "calls";

/// The published port of the first service. The others follow.
const FIRST_PORT: u16 = 9000;

/// Number of tasks per service.
const REPLICAS: usize = 2;

/// Number of callers for each way. Each makes its share of the calls, one after the other, so a call that waits for a
/// lost node holds up few others. `exec` has few, as it starts three processes.
const CALLERS: [(Route, u32); 3] = [(Route::Name, 72), (Route::Port, 25), (Route::Exec, 3)];

/// Pause between two checks of which tasks run.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// Timeout until the cluster is healthy again.
const SETTLE_WAIT: Duration = Duration::from_secs(60);

/// Timeout until random calls have met each pair of workers.
const PAIRS_WAIT: Duration = Duration::from_secs(180);

/// Timeout of a DNS query and of a call with `--untimed`. The end of a run waits for calls that a fault left hanging.
const UNTIMED_CALL_WAIT: Duration = Duration::from_secs(30);

/// Number of calls between a recovery and the next fault with `--untimed`. No recovery excuses their failure.
const CALLS_BETWEEN_FAULTS: u64 = 300;

/// Duration for which a cable is cut.
const CUT: Duration = Duration::from_secs(5);

/// Number of violations after which the run ends, since a broken cluster would report thousands.
const VIOLATIONS_MAX: usize = 20;

/// Call services by name, by port and through exec while faults occur in a test cluster
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    run: RunArgs,
    /// Number of services
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=1000))]
    services: u16,
    /// Calls per second, of all services together
    #[arg(long, default_value_t = 200)]
    rate: u32,
    /// Do not check how soon calls succeed again after a fault, for slow or busy machines
    #[arg(long)]
    untimed: bool,
}

/// The results so far, shared by all threads.
#[derive(Default)]
struct Results {
    tasks: Vec<Arc<Task>>,
    ledger: Ledger,
    calls: u64,
    /// Number of answers by way, calling node and answering node.
    answers: BTreeMap<(Route, usize, usize), u64>,
    /// Failed calls. Whether one is a violation is decided once all changes are known.
    failed: Vec<(Call, String)>,
    /// Longest time between a change and the start of a call that failed because of it.
    longest_excused: Duration,
    /// Longest time without an answer to a DNS query.
    name_waited: Duration,
    violations: Vec<String>,
}

struct Run {
    lab: Lab,
    services: u16,
    is_untimed: bool,
    began: Instant,
    seen: Mutex<Results>,
    is_over: AtomicBool,
}

/// Returns true if no call has failed that had to succeed.
pub(crate) fn run(lab: Lab, args: &Args) -> Result<bool> {
    ensure!(
        lab.config.nodes >= 3,
        "this needs at least three nodes, so that one may be lost"
    );
    let run = Run {
        lab,
        services: args.services,
        is_untimed: args.untimed,
        began: Instant::now(),
        seen: Mutex::default(),
        is_over: AtomicBool::new(false),
    };
    println!("seed {}", args.run.seed);
    run.create()?;
    let outcome = std::thread::scope(|scope| {
        scope.spawn(|| run.watch());
        let outcome = run.settle().and_then(|()| run.call_during_faults(args));
        run.is_over.store(true, Ordering::Relaxed);
        outcome
    });
    let is_well = run.verdict();
    if !is_well || outcome.is_err() {
        run.lab.print_logs();
    }
    outcome.map(|()| is_well)
}

impl Run {
    fn seen(&self) -> MutexGuard<'_, Results> {
        self.seen.lock()
    }

    fn name(number: u16) -> String {
        format!("{NETWORK}-{number}")
    }

    fn create(&self) -> Result<()> {
        let shoal = self.lab.node(1).shoal();
        shoal.ok(&["network", "create", "-d", "overlay", NETWORK])?;
        for number in 0..self.services {
            let name = Self::name(number);
            let replicas = REPLICAS.to_string();
            let create = [
                "service",
                "create",
                "--detach",
                "--update-monitor",
                "1s",
                "--network",
                NETWORK,
            ];
            let service = [
                "--name",
                &name,
                "--replicas",
                &replicas,
                "-e",
                &format!("{VARIABLE}={name}"),
                IMAGE,
            ];
            let publish = ["--publish", &format!("{}:80", FIRST_PORT + number)];
            shoal.ok(&[&create[..], &publish, &service].concat())?;
        }
        Ok(())
    }

    /// Records which tasks run, and when each one started or ended.
    fn watch(&self) {
        let mut known: BTreeMap<String, Arc<Task>> = BTreeMap::new();
        while !self.is_over.load(Ordering::Relaxed) {
            let mut running = BTreeSet::new();
            for node in self.lab.nodes() {
                for (id, processes) in node.tasks() {
                    if !known.contains_key(&id)
                        && let Some(task) = processes
                            .iter()
                            .find_map(|pid| Task::from_process(&id, node.index, *pid))
                    {
                        self.seen()
                            .ledger
                            .record(Instant::now(), Change::Began(task.service.clone()));
                        known.insert(id.clone(), Arc::new(task));
                    }
                    running.insert(id);
                }
            }
            let mut seen = self.seen();
            known.retain(|id, task| {
                let runs = running.contains(id);
                if !runs {
                    seen.ledger
                        .record(Instant::now(), Change::Ended(task.service.clone()));
                }
                runs
            });
            seen.tasks = known.values().cloned().collect();
            drop(seen);
            std::thread::sleep(LOOK_EVERY);
        }
    }

    /// Waits until each service has its tasks and node 1 reaches all of them.
    fn settle(&self) -> Result<()> {
        wait_until("all services run", SETTLE_WAIT, || {
            Ok(
                self.seen().tasks.len() == usize::from(self.services) * REPLICAS
                    && self.lab.all_ready()?,
            )
        })?;
        wait_until("all tasks are reached", SETTLE_WAIT, || {
            Ok(self.lab.node(1).shoal().ok(&["network", "check"]).is_ok())
        })
        .map(drop)
    }

    /// Returns the numbers of answers by one way, for each worker that called and each other worker. Among peers, the
    /// nodes from the fourth on stand in for workers.
    fn between_workers(&self, way: Route) -> Vec<u64> {
        let first = self.lab.config.managers.unwrap_or(3) + 1;
        let workers = || first..=self.lab.config.nodes;
        let seen = self.seen();
        let pairs = workers().flat_map(|from| {
            workers()
                .filter(move |to| *to != from)
                .map(move |to| (way, from, to))
        });
        pairs
            .map(|pair| seen.answers.get(&pair).copied().unwrap_or(0))
            .collect()
    }

    fn wait_for_all_pairs(&self) -> Result<()> {
        for (way, _) in CALLERS {
            let what = format!("{way:?} has led from each worker to each other");
            wait_until(&what, PAIRS_WAIT, || {
                Ok(!self.between_workers(way).contains(&0))
            })?;
        }
        Ok(())
    }

    /// Returns after the last call has ended. Tasks must be watched until then, because a fault may still end a caller.
    fn call_during_faults(&self, args: &Args) -> Result<()> {
        let ways: Vec<Route> = CALLERS
            .iter()
            .flat_map(|&(way, count)| (0..count).map(move |_| way))
            .collect();
        let every = Duration::from_secs(ways.len() as u64) / args.rate;
        let is_done = &AtomicBool::new(false);

        std::thread::scope(|scope| {
            for (way, seed) in ways.into_iter().zip(args.run.seed..) {
                scope.spawn(move || self.call_on(way, seed, every, is_done));
            }
            let outcome = self.cause_faults(&args.run);
            is_done.store(true, Ordering::Relaxed);
            outcome
        })
    }

    fn cause_faults(&self, args: &RunArgs) -> Result<()> {
        self.wait_for_all_pairs()?;

        let mut random = StdRng::seed_from_u64(args.seed);
        let end = Instant::now() + args.duration;
        while Instant::now() < end && self.seen().violations.len() < VIOLATIONS_MAX {
            let began = Instant::now();
            self.break_something(&mut random)?;
            if self.is_untimed {
                self.seen().ledger.record_recovery(began..Instant::now());
                self.wait_for_calls(CALLS_BETWEEN_FAULTS)?;
            }
            self.judge();
        }
        Ok(())
    }

    fn wait_for_calls(&self, count: u64) -> Result<()> {
        let wanted = self.seen().calls + count;
        wait_until("calls continue", SETTLE_WAIT, || {
            Ok(self.seen().calls >= wanted)
        })
        .map(drop)
    }

    /// Makes one call per period from random tasks.
    fn call_on(&self, way: Route, seed: u64, every: Duration, is_done: &AtomicBool) {
        let mut random = StdRng::seed_from_u64(seed);
        let mut next = Instant::now() + every.mul_f64(random.random_range(0.0..1.0));
        while !is_done.load(Ordering::Relaxed) {
            std::thread::sleep(next.saturating_duration_since(Instant::now()));
            next += every; // may be in the past: then this makes up for calls that waited for a lost node
            let tasks = self.seen().tasks.clone();
            if tasks.is_empty() {
                continue;
            }
            let caller = &tasks[random.random_range(0..tasks.len())];
            let called = random.random_range(0..self.services);
            let manager = self
                .lab
                .node(random.random_range(1..=self.lab.config.manager_count()));
            self.call(way, caller, called, manager);
        }
    }

    fn call(&self, way: Route, caller: &Task, called: u16, manager: Node<'_>) {
        let (dns_limit, call_limit) = if self.is_untimed {
            (UNTIMED_CALL_WAIT, UNTIMED_CALL_WAIT)
        } else {
            (NAME_MAX, ANSWER_MAX)
        };

        let service = Self::name(called);
        let asked = Instant::now();
        let (address, daemons) = match way {
            Route::Name => (caller.resolve(&service, dns_limit).map(Some), vec![]),
            Route::Port => (
                caller.published(&self.lab, FIRST_PORT + called).map(Some),
                vec![caller.node],
            ),
            Route::Exec => (Ok(None), vec![caller.node, manager.index]),
        };
        let began = Instant::now();
        // A change may excuse the inner error, but never the outer one.
        let answer = address.map(|address| match address {
            Some(address) => caller::get(address, call_limit),
            None => caller.exec(manager, &service, call_limit),
        });
        let inside = (way == Route::Exec).then(|| caller.service.clone());
        let call = Call {
            from: caller.node,
            daemons,
            inside,
            service,
            began,
            ended: Instant::now(),
        };
        if !matches!(answer, Ok(Ok(_))) {
            std::thread::sleep(SEEN_WITHIN);
        }
        let mut seen = self.seen();
        // Calls of a task that is being stopped, or that dies with its node, do not count.
        if !seen.tasks.iter().any(|task| task.id == caller.id) {
            return;
        }
        seen.calls += 1;
        seen.name_waited = seen.name_waited.max(began - asked);
        let node = match answer {
            Ok(Ok(answer)) => caller::answering_node(&answer, &call.service),
            Ok(Err(error)) => return seen.failed.push((call, format!("{way:?}: {error:#}"))),
            Err(error) => Err(error),
        };
        match node {
            Ok(node) => *seen.answers.entry((way, caller.node, node)).or_default() += 1,
            Err(error) => {
                let at = asked - self.began;
                seen.violations.push(format!(
                    "{at:.1?}: {} on node {}: {error:#}",
                    call.service, caller.node
                ));
            }
        }
    }

    /// Causes one random fault or update, and waits until the cluster is healthy again.
    fn break_something(&self, random: &mut StdRng) -> Result<()> {
        let nodes = self.lab.config.nodes;
        let managers = self.lab.config.manager_count();
        // Fewer than three managers cannot spare one.
        let first = if managers < 3 { managers + 1 } else { 1 };
        let victim = self.lab.node(random.random_range(first..=nodes));
        let other = self
            .lab
            .running()
            .find(|node| node.is_manager() && node.index != victim.index);
        let shoal = other.context("no other manager runs")?.shoal();
        let service = Self::name(random.random_range(0..self.services));
        let began = Instant::now();
        let what = match random.random_range(0..5) {
            0 => {
                self.seen()
                    .ledger
                    .record(Instant::now(), Change::Killed(victim.index));
                let crash = Fault::Crash.begin(&self.lab, victim.index)?;
                self.settle_without(victim.index)?;
                crash.end()?;
                self.seen()
                    .ledger
                    .record(Instant::now(), Change::Started(victim.index));
                "killed and started node"
            }
            1 => {
                self.seen()
                    .ledger
                    .record(Instant::now(), Change::Cut(victim.index));
                Fault::Cut.begin(&self.lab, victim.index)?.end_after(CUT)?;
                self.seen()
                    .ledger
                    .record(Instant::now(), Change::Healed(victim.index));
                "pulled the cable of node"
            }
            2 => {
                self.seen()
                    .ledger
                    .record(Instant::now(), Change::Killed(victim.index));
                Fault::Kill.begin(&self.lab, victim.index)?.end()?;
                self.seen()
                    .ledger
                    .record(Instant::now(), Change::Started(victim.index));
                "killed the daemon of node"
            }
            3 => {
                shoal.ok(&[
                    "service",
                    "update",
                    "--force",
                    "--update-order",
                    "start-first",
                    &service,
                ])?;
                "replaced the tasks of a service, start first; asked not node"
            }
            _ => {
                shoal.ok(&[
                    "service",
                    "update",
                    "--force",
                    "--update-order",
                    "stop-first",
                    &service,
                ])?;
                "replaced the tasks of a service, stop first; asked not node"
            }
        };
        println!(
            "{:.1?}: {what} {} ({:.1?})",
            began - self.began,
            victim.index,
            began.elapsed()
        );
        self.settle()
    }

    fn settle_without(&self, node: usize) -> Result<()> {
        wait_until(
            "the tasks of a killed node run elsewhere",
            SETTLE_WAIT,
            || {
                let tasks = self.seen().tasks.clone();
                Ok(tasks.len() == usize::from(self.services) * REPLICAS
                    && tasks.iter().all(|task| task.node != node))
            },
        )
        .map(drop)
    }

    /// Decides which of the failed calls are violations. Called when all changes before them are known.
    fn judge(&self) {
        let mut seen = self.seen();
        for (call, error) in std::mem::take(&mut seen.failed) {
            match seen.ledger.excuse(&call) {
                Some(after) => seen.longest_excused = seen.longest_excused.max(after),
                None => {
                    let violation = format!(
                        "{:.1?}: {} called from node {}: {error}; it took {:.1?}; {}",
                        call.began - self.began,
                        call.service,
                        call.from,
                        call.ended - call.began,
                        seen.ledger.nearest(&call)
                    );
                    seen.violations.push(violation);
                }
            }
        }
    }

    /// Prints the results. Returns true if there were no violations.
    fn verdict(&self) -> bool {
        self.judge();
        for (way, _) in CALLERS {
            println!(
                "{way:?}: answers between each two workers: {:?}",
                self.between_workers(way)
            );
        }
        let seen = self.seen();
        let rate = seen.calls as f64 / self.began.elapsed().as_secs_f64();
        println!(
            "{} calls, {rate:.0} a second; those that failed began {:?} after a change at most",
            seen.calls, seen.longest_excused
        );
        println!(
            "longest time without an answer for a name: {:?}",
            seen.name_waited
        );
        seen.violations
            .iter()
            .take(VIOLATIONS_MAX)
            .for_each(|violation| println!("violation: {violation}"));
        println!(
            "{}",
            if seen.violations.is_empty() {
                "pass"
            } else {
                "fail"
            }
        );
        seen.violations.is_empty()
    }
}
