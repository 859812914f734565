//! Users create, update and remove services, and change nodes, while daemons and links fail. Once the faults end, the
//! cluster has to run exactly what they were told it would.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use shoal_control::core::RequestId;
use shoal_protocol::credentials::token::Role;
use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::spec::Availability;
use shoal_protocol::write::Write;
use shoal_protocol::{ObjectId, ServiceId};

use crate::specs::create_network;
use crate::{Options, Program, Report, Sim, Situation, Wanted, create_from, pick};

pub(crate) const REQUIRED: &[Situation] = &[
    Situation::DaemonCrashed,
    Situation::MachineCrashed,
    Situation::DaemonPaused,
    Situation::LinkCut,
    Situation::MessageLost,
    Situation::MessageDelayed,
    Situation::NodeDeclaredLost,
    Situation::LeaseChangedHolder,
    Situation::RoleChangeRequested,
    Situation::KeysRotated,
    Situation::WriteAcknowledged,
    Situation::TaskReplaced,
    Situation::AddressReused,
];

/// Longest time until the cluster has settled after the faults. Voters wait until a lease expires, and ended tasks wait
/// for their restart delay.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The network to which every third service is attached.
const NETWORK: ObjectId = ObjectId(1);

/// The services of the users with their replicas, as far as the users know the results of their writes.
#[derive(Debug, Default)]
struct Users {
    created: Wanted,
    /// The writes that have not been acknowledged.
    creations: BTreeMap<RequestId, (ServiceId, u64)>,
    removals: BTreeMap<RequestId, (ServiceId, u64)>,
}

pub(crate) fn run(options: Options) -> Report {
    let mut sim = Sim::new(options);
    let mut random = StdRng::seed_from_u64(options.seed ^ 0x5eed);
    let mut users = Users::default();

    // The subnet is small, so that addresses have to be reused.
    let network =
        json!({"Name": "ov", "Driver": "overlay", "IPAM": {"Config": [{"Subnet": "10.0.9.0/26"}]}});
    sim.request(0, create_network(NETWORK, &network));

    let end = sim.now + options.fault_period;
    sim.set_loss(random.random_range(0..=5));
    while sim.now < end {
        users.send_request(&mut sim, &mut random);
        inject_fault(&mut sim, &mut random);
        sim.run_for(Duration::from_millis(random.random_range(100..2_000)));
        users.collect_responses(&mut sim);
    }

    sim.end_faults();
    activate_all_nodes(&mut sim);
    users.collect_responses(&mut sim);
    sim.converge(TIMEOUT, |sim| sim.why_unsettled(&users.wanted(sim)));
    sim.report
}

/// Returns the spec of a service. Every second one has a health check, every third one a network, and every fifth one
/// is a job.
fn spec(service: ServiceId, replicas: u64) -> Value {
    let mut spec = crate::spec(&format!("s{}", service.short()), replicas, 0);
    let template = &mut spec["TaskTemplate"];
    template["RestartPolicy"] = json!({"Delay": 1_000_000});
    if service.0.is_multiple_of(3) {
        template["Networks"] = json!([{"Target": NETWORK.to_string()}]);
    }

    if is_job(service) {
        template["ContainerSpec"]["Image"] = Program::Job.image().into();
        spec["Mode"] = json!({"ReplicatedJob": {"TotalCompletions": replicas, "MaxConcurrent": 2}});
    } else if service.0.is_multiple_of(2) {
        template["ContainerSpec"]["Healthcheck"] = json!({"Test": ["CMD", "check"]});
    }
    spec
}

fn is_job(service: ServiceId) -> bool {
    service.0.is_multiple_of(5)
}

impl Users {
    /// Sends a random request to a random manager.
    fn send_request(&mut self, sim: &mut Sim, random: &mut StdRng) {
        let managers =
            sim.hosts_where(|host| host.granted.role == Role::Manager && host.is_running());
        let Some(at) = pick(&managers, random) else {
            return;
        };

        if random.random_range(0..8) == 0 {
            sim.set_random_role(at, random);
        } else if random.random_range(0..4) == 0 {
            self.move_tasks(at, sim, random);
        } else if let Some(first) = self.created.first_entry()
            && random.random_range(0..4) == 0
        {
            let (id, replicas) = first.remove_entry();
            let request = sim.request(at, Write::RemoveService { id });
            self.removals.insert(request, (id, replicas));
        } else {
            let id = ServiceId(random.random());
            let replicas = random.random_range(1..4);
            let request = sim.request(at, create_from(id, &spec(id, replicas)));
            self.creations.insert(request, (id, replicas));
        }
    }

    /// Sends a request that makes healthy tasks move: a drain, the end of a drain, or an update.
    fn move_tasks(&self, at: usize, sim: &mut Sim, random: &mut StdRng) {
        let node = random.random_range(0..sim.len());
        match random.random_range(0..4) {
            0 => sim.change_node(at, node, |spec| spec.availability = Availability::Drain),
            1 => sim.change_node(at, node, |spec| spec.availability = Availability::Active),
            _ => {
                // An update would start a job again.
                let service = self.created.keys().rfind(|service| !is_job(**service));
                service.and_then(|service| sim.restart_service(at, *service))
            }
        };
    }

    fn collect_responses(&mut self, sim: &mut Sim) {
        let pending = self.creations.keys().chain(self.removals.keys());
        for request in Vec::from_iter(pending.copied()) {
            if is_acknowledged(sim, request) {
                self.created.extend(self.creations.remove(&request));
                self.removals.remove(&request);
                sim.cover(Situation::WriteAcknowledged);
            }
        }
    }

    /// Returns the services that have to exist. A write that was not acknowledged may have taken effect or not.
    fn wanted(&self, sim: &Sim) -> Wanted {
        let mut wanted = self.created.clone();
        for (&request, &(service, replicas)) in self.creations.iter().chain(&self.removals) {
            let should_exist = if is_acknowledged(sim, request) {
                self.creations.contains_key(&request)
            } else {
                sim.store()
                    .is_some_and(|store| store.service(service).is_some())
            };
            if should_exist {
                wanted.insert(service, replicas);
            }
        }
        wanted
    }
}

fn is_acknowledged(sim: &Sim, request: RequestId) -> bool {
    sim.response(request).is_some_and(Result::is_ok)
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
        0 if sim.hosts[at].is_running() => sim.crash(at, random.random()),
        0 => {}
        1 | 2 => sim.start_one(),
        3 => sim.cut(at),
        4 | 5 => (0..sim.len()).for_each(|at| sim.heal(at)),
        6 => {
            let holders = LeaseId::all().filter_map(|lease| sim.holder_of(lease));
            if let Some(holder) = holders.filter(|at| !sim.hosts[*at].paused).min() {
                sim.pause(holder);
            }
        }
        _ => sim.resume_all(),
    }
}

/// Makes all nodes active again. Gives up after ten simulated seconds.
fn activate_all_nodes(sim: &mut Sim) {
    for _ in 0..10 {
        sim.run_for(Duration::from_secs(1));
        if let Some(&at) = sim.managers().first() {
            for node in 0..sim.len() {
                sim.ensure_availability(at, node, Availability::Active);
            }
        }
    }
}
