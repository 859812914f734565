//! `scripts/calls`: lets services call each other by name while nodes are killed, cables cut, daemons restarted and
//! tasks replaced.
//!
//! Each call does what a real program does: a task resolves a name, connects, and sends a request. Two properties are
//! checked. A name has an address at every moment, whatever the state of the node's cable. A call fails only if it
//! starts within a second after a task of that service started or ended or a daemon was killed, or within 2.5 s after a
//! cable was cut.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Parser;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use shoal_tests::faults::{Fault, RunArgs, exit_code};
use shoal_tests::lab::{IMAGE, Lab, process};
use shoal_tests::wait::wait_until;
use shoal_tests::{dns, http};

mod ledger;

use ledger::{Call, Change, Ledger, SEEN_WITHIN};

/// The network to which all services are attached, and the prefix of their names.
const NETWORK: &str = "calls";

/// Environment variable that holds the name of a task's service.
const VARIABLE: &str = "CALLS_SERVICE";

/// Number of tasks per service.
const REPLICAS: usize = 2;

/// Number of callers. Each makes its share of the calls, one after the other, so a call that waits for a lost node
/// holds up few others.
const CALLERS: u32 = 100;

/// Upper bound on the time without an answer to a DNS query. A killed daemon is back by then.
const NAME_MAX: Duration = Duration::from_secs(3);

/// Timeout of a connection with its request. TCP sends a lost first packet again after a second.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// Pause between two checks of which tasks run.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// Timeout until the cluster is healthy again.
const SETTLE_WAIT: Duration = Duration::from_secs(60);

/// Duration for which a cable is cut.
const CUT: Duration = Duration::from_secs(5);

/// Number of violations after which the run ends, since a broken cluster would report thousands.
const TOLD_MAX: usize = 20;

/// Let services call each other by name while faults occur in a test cluster
#[derive(Debug, Parser)]
#[command(name = "calls")]
struct Args {
    #[command(flatten)]
    run: RunArgs,
    /// Number of services
    #[arg(long, default_value_t = 20)]
    services: usize,
    /// Calls per second, of all services together
    #[arg(long, default_value_t = 200)]
    rate: u32,
}

/// A running task, from whose network the test can call other services.
struct Task {
    id: String,
    service: String,
    node: usize,
    /// The task's network namespace, which stays open while a caller uses it.
    network: File,
}

/// The results so far, shared by all threads.
#[derive(Default)]
struct Seen {
    tasks: Vec<Arc<Task>>,
    ledger: Ledger,
    calls: u64,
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
    services: usize,
    began: Instant,
    seen: Mutex<Seen>,
    is_over: AtomicBool,
}

fn main() -> ExitCode {
    exit_code("calls", run(&Args::parse()))
}

fn run(args: &Args) -> Result<bool> {
    let lab = Lab::open(&args.run.dir)?;
    ensure!(lab.config.nodes >= 3, "this needs at least three nodes, so that one may be lost");
    let run = Run {
        lab,
        services: args.services,
        began: Instant::now(),
        seen: Mutex::default(),
        is_over: AtomicBool::new(false),
    };
    run.create()?;
    let outcome = std::thread::scope(|scope| {
        scope.spawn(|| run.watch());
        let outcome = run.settle().and_then(|()| {
            for number in 0..CALLERS {
                let (run, seed, every) =
                    (&run, args.run.seed + u64::from(number), Duration::from_secs(1) * CALLERS / args.rate);
                scope.spawn(move || run.call_on(seed, every));
            }
            let mut random = StdRng::seed_from_u64(args.run.seed);
            while run.began.elapsed() < args.run.duration && run.seen().violations.len() < TOLD_MAX {
                run.break_something(&mut random)?;
                run.judge();
            }
            Ok(())
        });
        run.is_over.store(true, Ordering::Relaxed);
        outcome
    });
    let is_well = run.verdict();
    outcome.map(|()| is_well)
}

impl Run {
    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn name(number: usize) -> String {
        format!("{NETWORK}-{number}")
    }

    fn create(&self) -> Result<()> {
        let shoal = self.lab.node(1).shoal();
        shoal.ok(&["network", "create", "-d", "overlay", NETWORK])?;
        for number in 0..self.services {
            let (name, replicas) = (Self::name(number), REPLICAS.to_string());
            let create = ["service", "create", "--detach", "--update-monitor", "1s", "--network", NETWORK];
            let service = ["--name", &name, "--replicas", &replicas, "-e", &format!("{VARIABLE}={name}"), IMAGE];
            shoal.ok(&[&create[..], &service].concat())?;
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
                        && let Some(task) = processes.iter().find_map(|pid| found(&id, node.index, *pid))
                    {
                        self.seen().ledger.note(Instant::now(), Change::Began(task.service.clone()));
                        known.insert(id.clone(), Arc::new(task));
                    }
                    running.insert(id);
                }
            }
            let mut seen = self.seen();
            known.retain(|id, task| {
                let runs = running.contains(id);
                if !runs {
                    seen.ledger.note(Instant::now(), Change::Ended(task.service.clone()));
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
            Ok(self.seen().tasks.len() == self.services * REPLICAS && self.lab.all_ready()?)
        })?;
        wait_until("all tasks are reached", SETTLE_WAIT, || {
            Ok(self.lab.node(1).shoal().ok(&["network", "check"]).is_ok())
        })
        .map(drop)
    }

    /// Makes one call per period from random tasks.
    fn call_on(&self, seed: u64, every: Duration) {
        let mut random = StdRng::seed_from_u64(seed);
        let mut next = Instant::now() + every.mul_f64(random.random_range(0.0..1.0));
        while !self.is_over.load(Ordering::Relaxed) {
            std::thread::sleep(next.saturating_duration_since(Instant::now()));
            next += every; // may be in the past: then this makes up for calls that waited for a lost node
            let tasks = self.seen().tasks.clone();
            if tasks.is_empty() {
                continue;
            }
            let (caller, called) = (&tasks[random.random_range(0..tasks.len())], random.random_range(0..self.services));
            self.call(caller, Self::name(called));
        }
    }

    fn call(&self, caller: &Task, service: String) {
        if move_into_link_name_space(caller.network.as_fd(), Some(LinkNameSpaceType::Network)).is_err() {
            return;
        }
        let began = Instant::now();
        let addresses = dns::resolve(&service, NAME_MAX);
        let (named, address) = (Instant::now(), addresses.as_ref().ok().and_then(|found| found.first().copied()));
        let answer = address.map(ask);
        let call = Call { from: caller.node, service, began: named, ended: Instant::now() };
        if !matches!(answer, Some(Ok(()))) {
            std::thread::sleep(SEEN_WITHIN);
        }
        let mut seen = self.seen();
        // Calls of a task that is being stopped, or that dies with its node, do not count.
        if !seen.tasks.iter().any(|task| task.id == caller.id) {
            return;
        }
        seen.calls += 1;
        seen.name_waited = seen.name_waited.max(named - began);
        match answer {
            None => {
                let why = addresses.map_or_else(|error| format!("{error:#}"), |_| "the name has no address".to_owned());
                seen.violations.push(format!(
                    "{:.1?}: {} on node {}: {why}",
                    began - self.began,
                    call.service,
                    caller.node
                ));
            }
            Some(Err(error)) => seen.failed.push((call, format!("{error:#}"))),
            Some(Ok(())) => {}
        }
    }

    /// Causes one random fault or update, and waits until the cluster is healthy again.
    fn break_something(&self, random: &mut StdRng) -> Result<()> {
        let victim = self.lab.node(random.random_range(1..=self.lab.config.nodes));
        let other = self.lab.running().find(|node| node.is_manager() && node.index != victim.index);
        let shoal = other.context("no other manager runs")?.shoal();
        let service = Self::name(random.random_range(0..self.services));
        let began = Instant::now();
        let what = match random.random_range(0..5) {
            0 => {
                self.seen().ledger.note(Instant::now(), Change::Killed);
                let crash = Fault::Crash.begin(&self.lab, victim.index)?;
                self.settle_without(victim.index)?;
                crash.end()?;
                "killed and started node"
            }
            1 => {
                self.seen().ledger.note(Instant::now(), Change::Cut(victim.index));
                Fault::Cut.begin(&self.lab, victim.index)?.end_after(CUT)?;
                self.seen().ledger.note(Instant::now(), Change::Healed(victim.index));
                "pulled the cable of node"
            }
            2 => {
                self.seen().ledger.note(Instant::now(), Change::Killed);
                Fault::Kill.begin(&self.lab, victim.index)?.end()?;
                "killed the daemon of node"
            }
            3 => {
                shoal.ok(&["service", "update", "--force", "--update-order", "start-first", &service])?;
                "replaced the tasks of a service, start first; asked not node"
            }
            _ => {
                shoal.ok(&["service", "update", "--force", "--update-order", "stop-first", &service])?;
                "replaced the tasks of a service, stop first; asked not node"
            }
        };
        println!("{:.1?}: {what} {} ({:.1?})", began - self.began, victim.index, began.elapsed());
        self.settle()
    }

    fn settle_without(&self, node: usize) -> Result<()> {
        wait_until("the tasks of a killed node run elsewhere", SETTLE_WAIT, || {
            let tasks = self.seen().tasks.clone();
            Ok(tasks.len() == self.services * REPLICAS && tasks.iter().all(|task| task.node != node))
        })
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
        let seen = self.seen();
        let rate = seen.calls as f64 / self.began.elapsed().as_secs_f64();
        println!(
            "{} calls, {rate:.0} a second; those that failed began {:?} after a change at most",
            seen.calls, seen.longest_excused
        );
        println!("longest time without an answer for a name: {:?}", seen.name_waited);
        seen.violations.iter().for_each(|violation| println!("violation: {violation}"));
        println!("{}", if seen.violations.is_empty() { "pass" } else { "fail" });
        seen.violations.is_empty()
    }
}

fn ask(address: Ipv4Addr) -> Result<()> {
    let answer = http::get(SocketAddr::new(address.into(), 80), "/health", ANSWER_MAX)?;
    ensure!(answer.status == 200, "status {}", answer.status);
    Ok(())
}

/// Returns a task's service and network, from the environment of one of its processes. `None` if the process has no
/// such variable.
fn found(id: &str, node: usize, pid: i32) -> Option<Task> {
    let variables = fs::read(format!("/proc/{pid}/environ")).ok()?;
    let mut variables = variables.split(|byte| *byte == 0).filter_map(|variable| std::str::from_utf8(variable).ok());
    let service = variables.find_map(|variable| variable.strip_prefix(VARIABLE)?.strip_prefix('='))?.to_owned();
    Some(Task { id: id.to_owned(), service, node, network: File::open(process::network(pid)).ok()? })
}
