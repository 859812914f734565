//! No machine is special: clusters of peers, or of one manager with workers, lose any node and then their quorum.
//!
//! Each loss is forecast first, and the forecast has to come true.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use shoal_control::core::Control;
use shoal_protocol::docker_api::NodeLoss;
use shoal_protocol::record::SlotName;
use shoal_protocol::{ObjectId, ServiceId};

use crate::specs::create_network;
use crate::{Invariant, Options, Report, Sim, Situation, create_from, spec};

pub(crate) const REQUIRED: &[Situation] = &[
    Situation::LossWithQuorumForecast,
    Situation::LossOfQuorumForecast,
    Situation::ProvisionalTaskStarted,
    Situation::LinkCut,
];

/// Time after which a cluster has done all that it will do about a fault: it has covered for a node, or replaced a
/// voter.
const REACTION_SECONDS: u64 = 50;

/// Longest time until a cluster without faults has settled.
const SETTLE_SECONDS: u64 = 120;

/// Upper bound on the nodes that are killed in each of the two ways, as a large cluster takes long to simulate.
const VICTIMS_MAX: usize = 8;

const NETWORK: ObjectId = ObjectId(1);

/// The service that has a volume, and the one that waits for its node. Neither may ever run twice.
const DATABASE: ServiceId = ServiceId(5);
const SINGLETON: ServiceId = ServiceId(6);

/// Runs one seed: of peers if it is even, else of one manager.
pub(crate) fn run(options: Options) -> Report {
    let managers = if options.seed.is_multiple_of(2) {
        options.nodes
    } else {
        1
    };
    let mut run = Run {
        sim: Sim::new(Options {
            managers,
            ..options
        }),
        random: StdRng::seed_from_u64(options.seed ^ 0x67),
        wanted: BTreeMap::new(),
    };
    run.create_services();

    let mut victims: Vec<usize> = (0..options.nodes).collect();
    victims[1..].shuffle(&mut run.random);
    victims.truncate(if options.nodes > VICTIMS_MAX {
        2
    } else {
        VICTIMS_MAX
    });
    for victim in victims {
        run.kill(victim);
        run.end_faults_and_settle("the loss of one node");
    }

    run.kill_one_after_another();
    run.end_faults_and_settle("the loss of most nodes");

    for _ in 0..2 {
        run.split();
        run.end_faults_and_settle("a partition");
    }

    run.sim.report
}

struct Run {
    sim: Sim,
    random: StdRng,
    /// The number of tasks of each service while all nodes are up.
    wanted: BTreeMap<ServiceId, u64>,
}

impl Run {
    fn create_services(&mut self) {
        self.sim.request_default_settings();
        let network = json!({"Name": "net", "Driver": "overlay"});
        self.sim.request(0, create_network(NETWORK, &network));
        self.advance(1);

        let nodes = self.sim.len() as u64;
        let some = self.random.random_range(1..=nodes.min(8) + 2);
        let pinned = self
            .sim
            .hosts()
            .choose(&mut self.random)
            .expect("there are nodes")
            .id;
        let large = self.random.random_range(1..=nodes.min(4));

        self.create(1, some, |spec| {
            spec["TaskTemplate"]["Networks"] = json!([{"Target": NETWORK.to_string()}])
        });
        self.create(2, 1, |_| {});
        self.create(3, 1, |spec| {
            spec["TaskTemplate"]["Placement"] =
                json!({"Constraints": [format!("node.id=={pinned}")]})
        });
        self.create(4, large, |spec| {
            spec["TaskTemplate"]["Resources"] = json!({"Reservations": {"MemoryBytes": 5u64 << 30}})
        });
        self.create(DATABASE.0, 1, |spec| {
            spec["TaskTemplate"]["ContainerSpec"]["Mounts"] =
                json!([{"Type": "volume", "Source": "db", "Target": "/data"}]);
        });
        self.create(SINGLETON.0, 1, |spec| {
            spec["Labels"] = json!({"shoal.on-node-loss": "wait"})
        });
        self.create(7, nodes, |spec| spec["Mode"] = json!({"Global": {}}));
        self.end_faults_and_settle("the start");
    }

    fn create(&mut self, id: u128, tasks: u64, change: impl FnOnce(&mut Value)) {
        let mut spec = spec(&format!("s{id}"), tasks, 0);
        change(&mut spec);
        self.wanted.insert(ServiceId(id), tasks);
        self.sim.request(0, create_from(ServiceId(id), &spec));
    }

    /// Returns the decisions of the first node that runs, other than `except`.
    fn observer(&self, except: usize) -> &Control {
        let others = self
            .sim
            .hosts()
            .iter()
            .enumerate()
            .filter(|(at, _)| *at != except);
        others
            .filter_map(|(_, host)| host.control())
            .next()
            .expect("a node is left")
    }

    /// Kills a machine, and compares what happens with the forecast.
    fn kill(&mut self, victim: usize) {
        let id = self.sim.hosts()[victim].id;
        let forecast = self.observer(victim).scene(self.sim.now()).if_lost(id);
        let mut expected = self.tasks_by_service();
        for service in &forecast.services {
            let id = ServiceId(
                service.service[1..]
                    .parse()
                    .expect("a service is named after its ID"),
            );
            expected.insert(id, service.tasks_left);
        }
        expected.retain(|_, tasks| *tasks > 0);

        // Its address refuses, or is silent.
        if self.random.random() {
            self.sim.cut(victim);
        }
        self.sim.crash_machine(victim);
        self.advance(4);
        self.sim.close_dead_links();
        self.advance(REACTION_SECONDS);

        self.check_forecast(&forecast, &expected, victim);
        self.check_converged(&BTreeSet::from_iter(0..self.sim.len()));
    }

    fn check_forecast(
        &mut self,
        forecast: &NodeLoss,
        expected: &BTreeMap<ServiceId, u64>,
        victim: usize,
    ) {
        let actual = self.tasks_by_service();
        let has_quorum = self.observer(victim).has_quorum(self.sim.now().time);
        self.sim.cover(if forecast.keeps_quorum {
            Situation::LossWithQuorumForecast
        } else {
            Situation::LossOfQuorumForecast
        });

        if actual != *expected || has_quorum != forecast.keeps_quorum {
            let text = format!(
                "without n{victim}: {actual:?} and quorum {has_quorum}, not {expected:?}: {forecast:?}"
            );
            self.sim.violate(Invariant::ForecastComesTrue, text);
        }
    }

    /// Kills machines until one is left, and then a container of that one, which has to come back.
    fn kill_one_after_another(&mut self) {
        let mut order: Vec<usize> = (0..self.sim.len()).collect();
        order.shuffle(&mut self.random);
        let last = order.pop().expect("there are nodes");
        let is_large = order.len() > VICTIMS_MAX;
        for victim in order.drain(..if is_large { 2 } else { order.len() }) {
            self.kill(victim);
        }
        order
            .into_iter()
            .for_each(|victim| self.sim.crash_machine(victim));
        self.advance(REACTION_SECONDS);

        let mut before = self.tasks_by_service();
        let is_boot = self.random.random::<bool>();
        if !is_boot {
            let tasks: Vec<_> = self.sim.hosts()[last].running().collect();
            tasks
                .into_iter()
                .for_each(|task| self.sim.kill_container(last, task));
        } else {
            self.sim.crash_machine(last);
            self.sim.start(last);
        }
        self.advance(REACTION_SECONDS);

        // What must run once needs a quorum after a boot, and a singleton at least half of the nodes.
        if is_boot && !self.observer(usize::MAX).has_quorum(self.sim.now().time) {
            let is_half = self.sim.len() <= 2;
            before.retain(|id, _| {
                *id != SINGLETON && (is_half || *id == DATABASE || self.wanted[id] > 1)
            });
        }
        if self.tasks_by_service() != before {
            self.sim.violate(
                Invariant::LastNodeRestartsTasks,
                format!("n{last} runs {:?}, not {before:?}", self.tasks_by_service()),
            );
        }
    }

    /// Splits the cluster in two, in one direction or in both. The cut flaps at first, and containers crash meanwhile.
    fn split(&mut self) {
        let nodes = self.sim.len();
        let (one, other): (BTreeSet<usize>, BTreeSet<usize>) =
            (0..nodes).partition(|_| self.random.random());
        let is_one_way = self.random.random_ratio(1, 3);
        for round in (0..=self.random.random_range(0..3)).rev() {
            for (&from, &to) in one
                .iter()
                .flat_map(|from| other.iter().map(move |to| (from, to)))
            {
                self.sim.block(from, to);
                if !is_one_way {
                    self.sim.block(to, from);
                }
            }
            self.advance(4);
            if !is_one_way {
                self.sim.close_dead_links();
            }

            let at = self.random.random_range(0..nodes);
            let tasks: Vec<_> = self.sim.hosts()[at].running().collect();
            tasks
                .choose(&mut self.random)
                .into_iter()
                .for_each(|task| self.sim.kill_container(at, *task));
            if round > 0 {
                let (cut, whole) = (
                    self.random.random_range(0..45),
                    self.random.random_range(1..8),
                );
                self.advance(cut);
                self.sim.unblock_all();
                self.advance(whole);
            }
        }

        self.advance(REACTION_SECONDS);
        self.check_converged(&one);
        self.check_converged(&other);
    }

    /// Ends all faults, and waits until each task runs once and none is provisional.
    fn end_faults_and_settle(&mut self, after: &str) {
        let cut: Vec<usize> = self.sim.cut.iter().copied().collect();
        self.sim.end_faults();
        for at in cut {
            (0..self.sim.len()).for_each(|peer| self.sim.reset(at, peer));
        }

        for _ in 0..SETTLE_SECONDS {
            self.advance(1);
            let is_ready = self.sim.is_formed() && self.have_voters_caught_up();
            if is_ready && self.sim.why_unsettled(&self.wanted).is_none() {
                return;
            }
        }
        let why = self.sim.why_unsettled(&self.wanted);
        self.sim
            .violate(Invariant::Converges, format!("after {after}: {why:?}"));
    }

    /// Returns whether every node knows that all voters are ready. A forecast does not count on one that catches up.
    fn have_voters_caught_up(&self) -> bool {
        let mut controls = self.sim.hosts().iter().filter_map(|host| host.control());
        controls.all(|control| {
            let voters = control.leases().voters();
            voters.members.iter().all(|voter| {
                let status = control.store().node_status(*voter);
                status.is_some_and(|status| status.votes >= voters.version)
            })
        })
    }

    /// Lets time pass, and checks what has to hold at every moment.
    fn advance(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.sim.run_for(Duration::from_secs(1));
            self.sim.step_volumes();

            let tasks = self.tasks_by_service();
            for service in [DATABASE, SINGLETON] {
                if tasks.get(&service) > Some(&1) {
                    self.sim.violate(
                        Invariant::OneTaskPerSlot,
                        format!("service {} runs twice", service.0),
                    );
                }
            }
            let hosts = self.sim.hosts().iter();
            if hosts
                .filter(|host| host.storage.volumes.contains_key("db"))
                .count()
                > 1
            {
                self.sim.violate(
                    Invariant::NoStartOnEmptyVolume,
                    "the database was started without its data".to_owned(),
                );
            }
        }
    }

    /// Checks that no slot has two tasks among nodes that hear each other.
    fn check_converged(&mut self, side: &BTreeSet<usize>) {
        let mut slots: Vec<(ServiceId, SlotName)> = side
            .iter()
            .flat_map(|at| self.sim.hosts()[*at].running_slots())
            .map(|(_, slot)| slot)
            .collect();
        slots.sort();
        if let Some(pair) = slots.windows(2).find(|pair| pair[0] == pair[1]) {
            let (service, slot) = pair[0];
            self.sim.violate(
                Invariant::OneTaskPerSlot,
                format!("s{}.{slot} runs twice among {side:?}", service.0),
            );
        }
    }

    /// Counts the containers that run.
    fn tasks_by_service(&self) -> BTreeMap<ServiceId, u64> {
        let mut tasks = BTreeMap::new();
        for (_, (service, _)) in self
            .sim
            .hosts()
            .iter()
            .flat_map(|host| host.running_slots())
        {
            *tasks.entry(service).or_default() += 1;
        }
        tasks
    }
}
