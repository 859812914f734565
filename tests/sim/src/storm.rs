//! A seeded workload: users' writes and faults, followed by a calm phase and the checks of the final state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use shoal_protocol::lease::LeaseId;
use shoal_protocol::spec::{Availability, Mode, ModeKind};
use shoal_protocol::token::Role;
use shoal_protocol::write::Write;
use shoal_protocol::{Kind, ObjectId, ServiceId};

use super::{Counts, JOB_IMAGE, Options, Sim};

/// Duration of the faults.
const STORM: Duration = Duration::from_secs(40);

/// Timeout until the cluster has settled after the faults. Voters wait until a lease expires, and ended tasks wait for
/// their restart delay.
const CALM: Duration = Duration::from_secs(120);

/// The network to which every third service is attached.
const NETWORK: ObjectId = ObjectId(1);

/// The result of a run.
#[derive(Debug)]
pub struct Report {
    /// Description of each violation.
    pub violations: Vec<String>,
    /// Number of faults of each kind.
    pub counts: Counts,
    /// Number of acknowledged writes.
    pub acknowledged: usize,
}

/// The writes of the users, as far as they know the results.
#[derive(Debug, Default)]
struct Users {
    /// Requested services by request ID, with their replicas. No answer has arrived yet.
    asked: BTreeMap<u64, (ServiceId, u64)>,
    /// Acknowledged services with their replicas.
    created: BTreeMap<ServiceId, u64>,
    /// Requested removals by request ID.
    removals: BTreeMap<u64, ServiceId>,
    removed: BTreeSet<ServiceId>,
}

/// Runs one seed to its end.
pub fn run(options: Options) -> Report {
    let mut sim = Sim::new(options);
    // The subnet is small, so that addresses have to be reused.
    let spec = r#"{"Name":"ov","Driver":"overlay","IPAM":{"Config":[{"Subnet":"10.0.9.0/26"}]}}"#
        .to_owned();
    sim.request(
        0,
        Write::CreateObject {
            kind: Kind::Network,
            id: NETWORK,
            spec,
            data: Vec::new(),
            key_generation: 0,
        },
    );
    let mut random = StdRng::seed_from_u64(options.seed ^ 0x5eed);
    let mut users = Users::default();
    let end = sim.now().time + STORM;
    sim.set_loss(random.random_range(0..=5));
    while sim.now().time < end {
        users.send_request(&mut sim, &mut random);
        inject_fault(&mut sim, &mut random);
        sim.run_for(Duration::from_millis(random.random_range(100..2_000)));
        users.collect_responses(&sim);
    }
    sim.end_faults();
    activate_all_nodes(&mut sim);
    let settled = sim.run_until(CALM, |sim| {
        let wanted = users.wanted(sim);
        sim.why_unsettled(&wanted).is_none()
    });
    users.collect_responses(&sim);
    let mut violations = sim.violations().to_vec();
    let wanted = users.wanted(&sim);
    if !settled && let Some(why) = sim.why_unsettled(&wanted) {
        violations.push(format!(
            "not settled: {why}; replay: SHOAL_SEED={}",
            options.seed
        ));
    }
    violations.extend(users.lost(&sim).map(|service| {
        format!(
            "acknowledged service {service} is gone; replay: SHOAL_SEED={}",
            options.seed
        )
    }));
    Report {
        violations,
        counts: sim.counts,
        acknowledged: users.created.len() + users.removed.len(),
    }
}

/// Returns the spec of a service. Every second one has a health check, every third one a network, and every fifth one
/// is a job.
fn spec(service: ServiceId, replicas: u64) -> String {
    let is_job = is_job(service);
    let check = if service.0.is_multiple_of(2) && !is_job {
        r#","Healthcheck":{"Test":["CMD","check"]}"#
    } else {
        ""
    };
    let (image, mode) = if is_job {
        (
            JOB_IMAGE,
            format!(r#""ReplicatedJob":{{"TotalCompletions":{replicas},"MaxConcurrent":2}}"#),
        )
    } else {
        ("fake", format!(r#""Replicated":{{"Replicas":{replicas}}}"#))
    };
    let networks = if service.0.is_multiple_of(3) {
        format!(r#"{{"Target":"{NETWORK}"}}"#)
    } else {
        String::new()
    };
    format!(
        r#"{{"Name":"s{}","TaskTemplate":{{"ContainerSpec":{{"Image":"{image}"{check}}},"RestartPolicy":{{"Delay":1000000}},
        "Networks":[{networks}]}},"Mode":{{{mode}}}}}"#,
        service.short()
    )
}

fn is_job(service: ServiceId) -> bool {
    service.0.is_multiple_of(5)
}

/// Returns the number of tasks that a service should have, or that a job should complete.
fn tasks(mode: &Mode) -> u64 {
    match mode.kind() {
        ModeKind::Replicated { replicas } => replicas,
        ModeKind::ReplicatedJob { completions, .. } => completions,
        ModeKind::Global | ModeKind::GlobalJob => 0, // the workload creates none
    }
}

impl Users {
    /// Sends a random request to a random manager.
    fn send_request(&mut self, sim: &mut Sim, random: &mut StdRng) {
        let managers: Vec<usize> = (0..sim.len())
            .filter(|&at| {
                sim.hosts()[at].granted.role == Role::Manager && sim.hosts()[at].is_running()
            })
            .collect();
        let Some(&at) = managers.get(random.random_range(0..managers.len().max(1))) else {
            return;
        };
        if random.random_range(0..8) == 0 {
            let node = random.random_range(0..sim.len());
            let role = if random.random_range(0..3) == 0 {
                Role::Worker
            } else {
                Role::Manager
            };
            sim.set_role(at, node, role);
            return;
        }
        if random.random_range(0..4) == 0 {
            self.move_something(at, sim, random);
            return;
        }
        let removable = self
            .created
            .keys()
            .next()
            .copied()
            .filter(|_| random.random_range(0..4) == 0);
        match removable {
            Some(service) => {
                self.created.remove(&service);
                let request = sim.request(at, Write::RemoveService { id: service });
                self.removals.insert(request, service);
            }
            None => {
                let service = ServiceId(random.random());
                let replicas = random.random_range(1..4);
                let request = sim.request(
                    at,
                    Write::CreateService {
                        id: service,
                        spec: spec(service, replicas),
                        credentials: None,
                    },
                );
                self.asked.insert(request, (service, replicas));
            }
        }
    }

    /// Sends a request that makes healthy tasks move: a drain, the end of a drain, or an update.
    fn move_something(&self, at: usize, sim: &mut Sim, random: &mut StdRng) {
        let node = random.random_range(0..sim.len());
        match random.random_range(0..4) {
            0 => sim.change_node(at, node, |spec| spec.availability = Availability::Drain),
            1 => sim.change_node(at, node, |spec| spec.availability = Availability::Active),
            _ => {
                // An update would start a job again.
                let mut services = self.created.keys().filter(|service| !is_job(**service));
                services
                    .next_back()
                    .copied()
                    .and_then(|service| sim.restart_service(at, service))
            }
        };
    }

    /// Processes the answers that have arrived.
    fn collect_responses(&mut self, sim: &Sim) {
        let answered = |request: &u64| sim.response(*request).is_some_and(Result::is_ok);
        let created: Vec<u64> = self.asked.keys().copied().filter(answered).collect();
        for request in created {
            if let Some((service, replicas)) = self.asked.remove(&request) {
                self.created.insert(service, replicas);
            }
        }
        let removed: Vec<u64> = self.removals.keys().copied().filter(answered).collect();
        for request in removed {
            self.removed.extend(self.removals.remove(&request));
        }
    }

    /// Returns the services that may exist in the end: the acknowledged ones, and of the unanswered ones those that
    /// exist.
    fn wanted(&self, sim: &Sim) -> BTreeMap<ServiceId, u64> {
        let mut wanted = self.created.clone();
        let store = sim
            .hosts()
            .iter()
            .find_map(|host| host.control())
            .map(|control| control.store());
        for (service, _, _) in store.into_iter().flat_map(|store| store.services()) {
            let unsure = self
                .asked
                .values()
                .find(|(asked, _)| *asked == service)
                .map(|(_, replicas)| *replicas);
            let unremoved = self.removals.values().any(|removed| *removed == service);
            if unremoved {
                let replicas = store
                    .and_then(|store| store.service_spec(service))
                    .map_or(0, |spec| tasks(&spec.mode));
                wanted.insert(service, replicas);
            } else if let Some(replicas) = unsure {
                wanted.insert(service, replicas);
            }
        }
        wanted
    }

    /// Returns the acknowledged services that no node has any more.
    fn lost<'a>(&'a self, sim: &'a Sim) -> impl Iterator<Item = ServiceId> + 'a {
        self.created.keys().copied().filter(|service| {
            !sim.hosts()
                .iter()
                .filter_map(|host| host.control())
                .any(|control| control.store().service(*service).is_some())
        })
    }
}

/// Causes one random fault, or ends one.
fn inject_fault(sim: &mut Sim, random: &mut StdRng) {
    // In a large cluster, chance would hardly ever hit a manager.
    let among = if sim.len() > 10 && random.random_range(0..3) == 0 {
        3
    } else {
        sim.len()
    };
    let at = random.random_range(0..among);
    match random.random_range(0..8) {
        0 => {
            if sim.hosts()[at].is_running() {
                sim.crash(at, random.random());
            }
        }
        1 | 2 => {
            let dead: Vec<usize> = (0..sim.len())
                .filter(|&at| !sim.hosts()[at].is_running())
                .collect();
            if let Some(&at) = dead.first() {
                sim.start(at);
            }
        }
        3 => sim.cut(at),
        4 | 5 => (0..sim.len()).for_each(|at| sim.heal(at)),
        6 => {
            let now = sim.now().time;
            let holder = (0..sim.len()).find(|&at| {
                let control = sim.hosts()[at].control();
                !sim.hosts()[at].paused
                    && control.is_some_and(|control| {
                        LeaseId::all().any(|lease| control.writable_epoch(lease, now).is_some())
                    })
            });
            if let Some(holder) = holder {
                sim.pause(holder);
            }
        }
        _ => (0..sim.len()).for_each(|at| {
            if sim.hosts()[at].paused {
                sim.resume(at);
            }
        }),
    }
}

/// Makes all nodes active again. Best effort: gives up after ten simulated seconds.
fn activate_all_nodes(sim: &mut Sim) {
    for _ in 0..10 {
        sim.run_for(Duration::from_secs(1));
        let Some(&at) = sim.managers().first() else {
            continue;
        };
        for node in 0..sim.len() {
            let spec = sim.hosts()[at]
                .control()
                .and_then(|control| control.store().node_spec(sim.hosts()[node].id));
            if spec.is_some_and(|spec| spec.availability != Availability::Active) {
                sim.change_node(at, node, |spec| spec.availability = Availability::Active);
            }
        }
    }
}
