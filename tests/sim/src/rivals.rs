//! Clients that compete for the same services, names and ports through all managers, while all of the simulator's
//! faults occur. At the end, the answers that the clients got are checked against the cluster's final state.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use shoal_protocol::lease::LeaseId;
use shoal_protocol::token::Role;
use shoal_protocol::write::{CredentialsChange, Write, WriteError};
use shoal_protocol::{ServiceId, Time};

use super::{Counts, Options, Sim};

mod check;

use check::check;

/// The faults of a run.
#[derive(Debug, Clone, Copy)]
pub struct Mix {
    /// Duration of the faults in seconds.
    pub storm: u64,
    /// Crashes of daemons and of whole machines.
    pub crashes: bool,
    /// Broken connections, one-way loss and partitions.
    pub links: bool,
    /// Loss of single messages on working links.
    pub loss: bool,
    /// Pauses of daemons.
    pub pauses: bool,
    /// Full and slow disks.
    pub disks: bool,
    /// Promotions and demotions of nodes.
    pub roles: bool,
    /// Power failures of all machines at once.
    pub power: bool,
}

impl Mix {
    /// Returns a mix of all faults.
    pub fn all() -> Self {
        Self {
            storm: 40,
            crashes: true,
            links: true,
            loss: true,
            pauses: true,
            disks: true,
            roles: true,
            power: true,
        }
    }
}

/// The result of a run.
#[derive(Debug, Default)]
pub struct Outcome {
    /// Kind and description of each violation.
    pub violations: Vec<(&'static str, String)>,
    /// Number of faults of each kind.
    pub counts: Counts,
    /// Number of answers by kind: done, denied, refused for lack of a quorum, and unsure.
    pub answers: [usize; 4],
    /// Simulated duration of the run.
    pub simulated: Duration,
}

#[derive(Debug, Clone)]
enum Operation {
    Append { list: ServiceId, tag: String },
    Create { id: ServiceId },
    Remove { id: ServiceId },
    Role,
}

#[derive(Debug, Clone)]
struct Op {
    what: Operation,
    asked: Time,
    answered: Option<(Time, Reply)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Reply {
    Done,
    Denied(String),
    Refused,
    Unsure,
}

fn classify(result: &Result<shoal_protocol::write::Written, WriteError>) -> Reply {
    match result {
        Ok(_) => Reply::Done,
        Err(WriteError::NoQuorum(_)) => Reply::Refused,
        Err(WriteError::InDoubt(_)) => Reply::Unsure,
        Err(error) => Reply::Denied(error.to_string()),
    }
}

const LISTS: u128 = 3;
const NAMES: u16 = 4;

/// Returns the spec of a service with one task and the label `log`.
fn spec(name: &str, log: &str, port: u16) -> String {
    let mut spec = super::spec(name, 1, port);
    spec["Labels"] = serde_json::json!({"log": log});
    spec["TaskTemplate"]["RestartPolicy"] = serde_json::json!({"Delay": 1_000_000});
    spec.to_string()
}

fn log_of(json: &str) -> Vec<String> {
    let start = json.find(r#""log":""#).map_or(0, |at| at + 7);
    let rest = &json[start..];
    let log = &rest[..rest.find('"').unwrap_or(0)];
    log.split(' ')
        .filter(|tag| !tag.is_empty())
        .map(str::to_owned)
        .collect()
}

struct Clients {
    ops: BTreeMap<u64, Op>,
    tags: u64,
}

impl Clients {
    fn send_request(&mut self, sim: &mut Sim, random: &mut StdRng, mix: Mix) {
        let managers: Vec<usize> = (0..sim.len())
            .filter(|&at| {
                sim.hosts()[at].granted.role == Role::Manager
                    && sim.hosts()[at].is_running()
                    && !sim.hosts()[at].paused
            })
            .collect();
        let Some(&at) = managers.get(random.random_range(0..managers.len().max(1))) else {
            return;
        };
        let asked = sim.now().time;
        let Some(control) = sim.hosts()[at].control() else {
            return;
        };
        let (what, write) = match random.random_range(0..20) {
            0..=11 => {
                let list = ServiceId(1 + random.random_range(0..LISTS));
                let Some(object) = control.store().service(list) else {
                    return;
                };
                self.tags += 1;
                let tag = format!("t{}", self.tags);
                let mut log = log_of(&object.spec);
                log.push(tag.clone());
                let write = Write::UpdateService {
                    id: list,
                    version: object.index,
                    spec: spec(&format!("list{}", list.0), &log.join(" "), 0),
                    rollback: false,
                    credentials: CredentialsChange::Keep,
                };
                (Operation::Append { list, tag }, write)
            }
            12..=15 => {
                let id = ServiceId(random.random::<u128>() | 1 << 100);
                let name = random.random_range(0..NAMES);
                (
                    Operation::Create { id },
                    Write::CreateService {
                        id,
                        spec: spec(&format!("n{name}"), "", 9000 + name),
                        credentials: None,
                    },
                )
            }
            16..=18 => {
                let ids: Vec<ServiceId> = control
                    .store()
                    .services()
                    .map(|(id, ..)| id)
                    .filter(|id| id.0 > 1 << 90)
                    .collect();
                let Some(&id) = ids.get(random.random_range(0..ids.len().max(1))) else {
                    return;
                };
                (Operation::Remove { id }, Write::RemoveService { id })
            }
            _ if mix.roles => {
                let node = random.random_range(0..sim.len());
                let role = if random.random_range(0..3) == 0 {
                    Role::Worker
                } else {
                    Role::Manager
                };
                if let Some(request) = sim.set_role(at, node, role) {
                    self.ops.insert(
                        request,
                        Op {
                            what: Operation::Role,
                            asked,
                            answered: None,
                        },
                    );
                }
                return;
            }
            _ => return,
        };
        let request = sim.request(at, write);
        self.ops.insert(
            request,
            Op {
                what,
                asked,
                answered: None,
            },
        );
    }

    fn collect_responses(&mut self, sim: &Sim) {
        let now = sim.now().time;
        for (request, op) in self.ops.iter_mut().filter(|(_, op)| op.answered.is_none()) {
            op.answered = sim.response(*request).map(|result| (now, classify(result)));
            if let Some((_, said)) = &op.answered {
                tracing::info!(request, what = ?op.what, asked_ms = op.asked.0, ?said, "client got an answer");
            }
        }
    }
}

/// Runs one seed to its end.
pub fn run(options: Options, mix: Mix) -> Outcome {
    let mut sim = Sim::new(options);
    let mut random = StdRng::seed_from_u64(options.seed ^ 0x01a15);
    let mut clients = Clients {
        ops: BTreeMap::new(),
        tags: 0,
    };
    let mut outcome = Outcome::default();
    for list in 1..=LISTS {
        let write = Write::CreateService {
            id: ServiceId(list),
            spec: spec(&format!("list{list}"), "", 0),
            credentials: None,
        };
        let request = sim.request(0, write);
        if !sim.run_until(Duration::from_secs(30), |sim| {
            sim.response(request).is_some_and(Result::is_ok)
        }) {
            outcome
                .violations
                .push(("start", "a list was not created".to_owned()));
            return outcome;
        }
    }
    sim.set_clock_rates();
    if random.random_range(0..3) == 0 {
        sim.run_for(Duration::from_secs(100)); // enough time for the leases to return to their usual holders
    }
    let end = sim.now().time + Duration::from_secs(mix.storm);
    if mix.loss {
        sim.set_loss(random.random_range(0..=3));
    }
    while sim.now().time < end {
        for _ in 0..random.random_range(0..4) {
            clients.send_request(&mut sim, &mut random, mix);
        }
        if random.random_range(0..4) == 0 {
            inject_fault(&mut sim, &mut random, mix);
        }
        sim.run_for(Duration::from_millis(random.random_range(1..400)));
        clients.collect_responses(&sim);
    }
    sim.end_faults();
    let settled = sim.run_until(Duration::from_secs(150), |sim| {
        why_unfinished(sim).is_none()
    });
    clients.collect_responses(&sim);
    if !settled && let Some(why) = why_unfinished(&sim) {
        let more = state(&sim);
        outcome
            .violations
            .push(("unsettled", format!("{why}; {more}")));
    }
    outcome
        .violations
        .extend(sim.violations().iter().map(|text| ("lease", text.clone())));
    check(&sim, &clients, &mut outcome);
    outcome.counts = sim.counts;
    outcome.simulated = Duration::from_millis(sim.now().time.0);
    outcome
}

fn state(sim: &Sim) -> String {
    let of = |at: usize| {
        let host = &sim.hosts()[at];
        let Some(control) = host.control() else {
            return format!("{at}: down");
        };
        let now = sim.now().time;
        format!(
            "{at}: {:?} voters v{} {:?} quorum {} registry {:?} has keys {:?} granted {:?} wants {:?} listed {:?} keys {:?}",
            control.role(),
            control.leases().voters().version,
            control
                .leases()
                .voters()
                .members
                .iter()
                .map(|id| sim.hosts().iter().position(|host| host.id == *id))
                .collect::<Vec<_>>(),
            control.has_quorum(now),
            control.writable_epoch(LeaseId::CATALOG, now),
            host.keys,
            host.granted,
            control.roles().wanted(),
            control
                .store()
                .nodes()
                .map(|(id, _, spec)| (sim.hosts().iter().position(|host| host.id == id), spec.role))
                .collect::<Vec<_>>(),
            control.store().cluster().map(|cluster| (
                cluster.key_generation,
                cluster
                    .keys
                    .iter()
                    .map(|(id, key)| (
                        sim.hosts().iter().position(|host| host.id == *id),
                        key.len()
                    ))
                    .collect::<Vec<_>>()
            )),
        )
    };
    (0..sim.len()).map(of).collect::<Vec<_>>().join("; ")
}

fn why_unfinished(sim: &Sim) -> Option<String> {
    // Until the next holder has finished them, acknowledged writes may exist only as proposals on the voters.
    if !sim
        .hosts()
        .iter()
        .any(|host| host.uses(LeaseId::CATALOG, sim.now()).is_some())
    {
        return Some("no manager orders writes".to_owned());
    }
    let control = sim.hosts().iter().find_map(|host| host.control())?;
    let wanted: BTreeMap<ServiceId, u64> =
        control.store().services().map(|(id, ..)| (id, 1)).collect();
    sim.why_unsettled(&wanted)
}

fn inject_fault(sim: &mut Sim, random: &mut StdRng, mix: Mix) {
    let at = random.random_range(0..sim.len());
    let other = random.random_range(0..sim.len());
    let kind = random.random_range(0..16);
    match kind {
        0 | 1 if mix.crashes => {
            // More than half of the crashes hit the node that orders writes.
            let now = sim.now().time;
            let holder = (0..sim.len()).find(|&at| {
                sim.hosts()[at]
                    .control()
                    .is_some_and(|control| control.writable_epoch(LeaseId::CATALOG, now).is_some())
            });
            let at = holder.filter(|_| random.random()).unwrap_or(at);
            if sim.hosts()[at].is_running() {
                sim.crash(at, random.random());
            }
        }
        2..=4 => {
            let dead: Vec<usize> = (0..sim.len())
                .filter(|&at| !sim.hosts()[at].is_running())
                .collect();
            if let Some(&at) = dead.first() {
                sim.start(at);
            }
        }
        5 if mix.links => sim.reset(at, other),
        6 if mix.links && at != other => sim.block(at, other),
        7 if mix.links => {
            // A partition: each host is on one of two sides.
            let sides: Vec<bool> = (0..sim.len()).map(|_| random.random()).collect();
            for a in 0..sim.len() {
                for b in 0..sim.len() {
                    if sides[a] != sides[b] {
                        sim.block(a, b);
                    }
                }
            }
        }
        8 | 9 if mix.links => sim.unblock_all(),
        10 if mix.links => {
            for a in 0..sim.len() {
                for b in 0..a {
                    sim.close_if_dead(a, b);
                }
            }
        }
        11 if mix.pauses && sim.hosts()[at].is_running() && !sim.hosts()[at].paused => {
            sim.pause(at)
        }
        12 | 13 => (0..sim.len()).for_each(|at| {
            if sim.hosts()[at].paused {
                sim.resume(at);
            }
        }),
        14 if mix.disks => {
            if random.random() {
                if !sim.full_disks.remove(&at) {
                    sim.full_disks.insert(at);
                }
            } else if sim.slow_disks.remove(&at).is_none() {
                sim.slow_disks.insert(at, random.random_range(50..1500));
            }
        }
        15 if mix.power && random.random_range(0..4) == 0 => lose_power(sim),
        _ => {}
    }
}

/// Makes all machines lose power at once and restart at once.
fn lose_power(sim: &mut Sim) {
    for at in 0..sim.len() {
        if sim.hosts()[at].is_running() {
            sim.crash_machine(at);
        }
    }
    (0..sim.len()).for_each(|at| sim.start(at));
}
