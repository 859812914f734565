//! Clients that compete for the same services, names and ports through all managers, while all of the simulator's
//! faults occur. At the end, the responses that the clients got are checked against the cluster's final state.
//!
//! A *list* is a service to whose label clients append unique tags by compare-and-set.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use shoal_control::core::RequestId;
use shoal_control::state::store::Store;
use shoal_protocol::credentials::token::Role;
use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::write::{Write, WriteError, Written};
use shoal_protocol::{ServiceId, Time};

use crate::{Invariant, Options, Report, Sim, Situation, Wanted, create_from, pick, update};

mod check;

pub(crate) const REQUIRED: &[Situation] = &[
    Situation::WriteAcknowledged,
    Situation::WriteDenied,
    Situation::WriteRefused,
    Situation::WriteInDoubt,
    Situation::LeaseChangedHolder,
    Situation::MachineCrashed,
    Situation::DaemonPaused,
    Situation::LinkCut,
];

/// Number of lists, whose service IDs count from 1.
const LISTS: u128 = 3;

/// Number of names, each with a port, for which new services compete.
const NAMES: u16 = 4;

/// Longest time until the cluster has settled after the faults.
const TIMEOUT: Duration = Duration::from_secs(150);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Operation {
    Append { list: ServiceId, tag: String },
    Create { id: ServiceId },
    Remove { id: ServiceId },
}

/// An operation that a client has requested.
#[derive(Debug, Clone)]
struct Attempt {
    operation: Operation,
    sent: Time,
    /// `None` while there is no response, and the reply is [`Reply::InDoubt`].
    responded: Option<Time>,
    reply: Reply,
}

/// What a response promises about its write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reply {
    Acknowledged,
    Denied,
    Refused,
    InDoubt,
}

impl Reply {
    fn situation(self) -> Situation {
        match self {
            Self::Acknowledged => Situation::WriteAcknowledged,
            Self::Denied => Situation::WriteDenied,
            Self::Refused => Situation::WriteRefused,
            Self::InDoubt => Situation::WriteInDoubt,
        }
    }
}

fn classify(result: &Result<Written, WriteError>) -> Reply {
    match result {
        Ok(_) => Reply::Acknowledged,
        Err(WriteError::NoQuorum(_)) => Reply::Refused,
        Err(WriteError::InDoubt(_)) => Reply::InDoubt,
        Err(_) => Reply::Denied,
    }
}

pub(crate) fn run(options: Options) -> Report {
    let mut sim = Sim::new(options);
    let mut random = StdRng::seed_from_u64(options.seed ^ 0x01a15);
    for list in 1..=LISTS {
        let write = create_from(ServiceId(list), &spec(&format!("list{list}"), "", 0));
        if let Err(error) = sim.submit(0, write) {
            sim.violate(Invariant::WritesSucceedWithoutFaults, error.to_string());
            return sim.report;
        }
    }

    sim.set_clock_rates();
    if random.random_range(0..3) == 0 {
        sim.run_for(Duration::from_secs(100)); // enough time for the leases to return to their usual holders
    }

    let mut clients = Clients::default();
    let end = sim.now + options.fault_period;
    sim.set_loss(random.random_range(0..=3));
    while sim.now < end {
        for _ in 0..random.random_range(0..4) {
            clients.send_request(&mut sim, &mut random);
        }
        if random.random_range(0..4) == 0 {
            inject_fault(&mut sim, &mut random);
        }
        sim.run_for(Duration::from_millis(random.random_range(1..400)));
        clients.collect_responses(&mut sim);
    }

    sim.end_faults();
    sim.converge(TIMEOUT, why_unfinished);
    clients.collect_responses(&mut sim);

    let attempts = Vec::from_iter(clients.attempts.into_values());
    check::check(sim.hosts[0].store(), &attempts, sim.now, &mut sim.report);
    sim.report
}

/// Returns the spec of a service with one task and the label `log`.
fn spec(name: &str, log: &str, port: u16) -> Value {
    let mut spec = crate::spec(name, 1, port);
    spec["Labels"] = json!({"log": log});
    spec["TaskTemplate"]["RestartPolicy"] = json!({"Delay": 1_000_000});
    spec
}

fn tags_of(store: &Store, list: ServiceId) -> Option<Vec<&str>> {
    Some(
        store.service_spec(list)?.labels["log"]
            .split_whitespace()
            .collect(),
    )
}

#[derive(Default)]
struct Clients {
    attempts: BTreeMap<RequestId, Attempt>,
    last_tag: u64,
}

impl Clients {
    /// Sends a random request to a random manager.
    fn send_request(&mut self, sim: &mut Sim, random: &mut StdRng) {
        let managers =
            sim.hosts_where(|host| host.granted.role == Role::Manager && host.is_responsive());
        let Some(at) = pick(&managers, random) else {
            return;
        };

        let store = sim.hosts[at].store();
        let drawn = match random.random_range(0..20) {
            0..=11 => self.draw_append(store, random),
            12..=15 => Some(draw_creation(random)),
            16..=18 => draw_removal(store, random),
            _ => return sim.set_random_role(at, random),
        };

        if let Some((operation, write)) = drawn {
            let attempt = Attempt {
                operation,
                sent: sim.now,
                responded: None,
                reply: Reply::InDoubt,
            };
            self.attempts.insert(sim.request(at, write), attempt);
        }
    }

    fn draw_append(&mut self, store: &Store, random: &mut StdRng) -> Option<(Operation, Write)> {
        let list = ServiceId(1 + random.random_range(0..LISTS));
        let mut tags = tags_of(store, list)?;
        self.last_tag += 1;
        let tag = format!("t{}", self.last_tag);
        tags.push(&tag);

        let spec = spec(&format!("list{}", list.0), &tags.join(" "), 0);
        let write = update(list, store.service(list)?.index, &spec);
        Some((Operation::Append { list, tag }, write))
    }

    fn collect_responses(&mut self, sim: &mut Sim) {
        for (&request, attempt) in &mut self.attempts {
            if attempt.responded.is_none()
                && let Some(result) = sim.response(request)
            {
                attempt.responded = Some(sim.now);
                attempt.reply = classify(result);
                tracing::info!(request, ?attempt, ?result, "a client got a response");
                sim.cover(attempt.reply.situation());
            }
        }
    }
}

fn draw_creation(random: &mut StdRng) -> (Operation, Write) {
    // The high bit keeps the ID apart from those of the lists.
    let id = ServiceId(random.random::<u128>() | 1 << 100);
    let name = random.random_range(0..NAMES);
    let spec = spec(&format!("n{name}"), "", 9000 + name);
    (Operation::Create { id }, create_from(id, &spec))
}

fn draw_removal(store: &Store, random: &mut StdRng) -> Option<(Operation, Write)> {
    let ids = store.services().map(|(id, ..)| id);
    let id = pick(&Vec::from_iter(ids.filter(|id| id.0 > LISTS)), random)?;
    Some((Operation::Remove { id }, Write::RemoveService { id }))
}

fn why_unfinished(sim: &Sim) -> Option<String> {
    // Until the next holder has finished them, acknowledged writes may exist only as proposals on the voters.
    if sim.holder_of(LeaseId::CATALOG).is_none() {
        return Some("no manager orders writes".to_owned());
    }

    let wanted: Wanted = sim.store()?.services().map(|(id, ..)| (id, 1)).collect();
    sim.why_unsettled(&wanted)
}

/// Causes one random fault, or ends one.
fn inject_fault(sim: &mut Sim, random: &mut StdRng) {
    let at = random.random_range(0..sim.len());
    let other = random.random_range(0..sim.len());

    match random.random_range(0..16) {
        0 | 1 => {
            // More than half of the crashes hit the node that orders writes.
            let victim = match sim.holder_of(LeaseId::CATALOG) {
                Some(holder) if random.random() => holder,
                Some(_) | None => at,
            };
            if sim.hosts[victim].is_running() {
                sim.crash(victim, random.random());
            }
        }
        2..=4 => sim.start_one(),
        5 => sim.reset(at, other),
        6 if at != other => sim.block(at, other),
        7 => partition(sim, random),
        8 | 9 => sim.unblock_all(),
        10 => sim.close_dead_links(),
        11 if sim.hosts[at].is_responsive() => sim.pause(at),
        12 | 13 => sim.resume_all(),
        14 => toggle_disk_fault(sim, at, random),
        15 if random.random_range(0..4) == 0 => {
            sim.crash_all();
            (0..sim.len()).for_each(|at| sim.start(at));
        }
        _ => {}
    }
}

/// Puts each host on one of two sides.
fn partition(sim: &mut Sim, random: &mut StdRng) {
    let sides: Vec<bool> = (0..sim.len()).map(|_| random.random()).collect();
    for a in 0..sim.len() {
        for b in 0..sim.len() {
            if sides[a] != sides[b] {
                sim.block(a, b);
            }
        }
    }
}

fn toggle_disk_fault(sim: &mut Sim, at: usize, random: &mut StdRng) {
    if random.random() {
        if !sim.full_disks.remove(&at) {
            sim.full_disks.insert(at);
        }
    } else if sim.slow_disks.remove(&at).is_none() {
        sim.slow_disks.insert(at, random.random_range(50..1500));
    }
}
