//! Whole clusters in the simulator: many seeds with faults, named scenarios, and proof that the checks can fail.

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_control::faults::{Fault, Faults};
use shoal_protocol::credentials::token::Role;
use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::spec::Availability;
use shoal_protocol::value::{SlotTask, UpdateState};
use shoal_protocol::write::{Write, WriteError};
use shoal_protocol::{NodeId, ServiceId};
use shoal_sim::{Options, Program, Sim};

mod acme;
mod combined;
mod endpoints;
mod flaky_machines;
mod managers;
mod peers;
mod planted_bugs;
mod rebalance;
mod recovery;
mod scenarios;
mod schedules;
mod standby;
mod stars;
mod suite;
mod updates;
mod uplinks;
mod writes;

fn service(sim: &mut Sim, at: usize, id: u128, replicas: u64) -> ServiceId {
    service_on(sim, at, id, replicas, &[])
}

fn service_on(
    sim: &mut Sim,
    at: usize,
    id: u128,
    replicas: u64,
    constraints: &[&str],
) -> ServiceId {
    let id = ServiceId(id);
    let spec = serde_json::json!({
        "Name": format!("web-{}", id.0),
        "TaskTemplate": {"ContainerSpec": {"Image": "fake"}, "Placement": {"Constraints": constraints}},
        "Mode": {"Replicated": {"Replicas": replicas}},
    });
    sim.submit(at, shoal_sim::create_from(id, &spec))
        .expect("the service is created");
    id
}

fn settle(sim: &mut Sim, wanted: &BTreeMap<ServiceId, u64>) {
    let settled = sim.run_until(Duration::from_secs(60), |sim| {
        sim.why_unsettled(wanted).is_none()
    });
    assert!(settled, "{:?}", sim.why_unsettled(wanted));
    assert!(sim.violations().is_empty(), "{:?}", sim.violations());
}

#[test]
fn tasks_of_a_crashed_node_run_elsewhere() {
    let mut sim = Sim::new(Options::new(1, 5));
    let web = service(&mut sim, 0, 7, 5);
    let wanted = BTreeMap::from([(web, 5)]);
    settle(&mut sim, &wanted);
    sim.crash_machine(4);
    settle(&mut sim, &wanted);
    assert_eq!(sim.hosts()[4].running().count(), 0);
}

/// Above 10 nodes only three others watch a node closely, and the managers are seldom among them.
#[test]
fn tasks_behind_a_pulled_cable_run_elsewhere_within_two_seconds_at_any_size() {
    for (seed, nodes) in [(1, 5), (2, 11), (3, 17), (4, 30), (5, 40), (6, 60)] {
        let mut sim = Sim::new(Options::new(seed, nodes));
        let web = service(&mut sim, 0, 7, nodes as u64);
        settle(&mut sim, &BTreeMap::from([(web, nodes as u64)]));
        sim.run_for(Duration::from_secs(5));
        let cut = nodes - 1;
        let cut_at = sim.now().time;
        assert_eq!(sim.hosts()[cut].running().count(), 1);
        sim.cut(cut);
        let is_replaced = |sim: &Sim| {
            sim.hosts()[..cut]
                .iter()
                .flat_map(|host| host.running())
                .count()
                == nodes
        };
        assert!(sim.run_until(Duration::from_secs(10), is_replaced));
        let took = sim.now().time.since(cut_at);
        assert!(
            took <= Duration::from_secs(2),
            "{nodes} nodes, seed {seed}: {took:?}"
        );
    }
}

#[test]
fn a_daemon_that_is_back_before_the_verdict_keeps_its_tasks() {
    let mut sim = Sim::new(Options::new(2, 3));
    let web = service(&mut sim, 0, 7, 3);
    let wanted = BTreeMap::from([(web, 3)]);
    settle(&mut sim, &wanted);
    let before: Vec<_> = sim.hosts()[2].running().collect();
    assert!(!before.is_empty());
    sim.crash_daemon(2);
    sim.start(2);
    settle(&mut sim, &wanted);
    assert_eq!(sim.hosts()[2].running().collect::<Vec<_>>(), before);
}

#[test]
fn a_rebooted_machine_starts_no_old_task_before_it_hears_a_manager() {
    let mut sim = Sim::new(Options::new(2, 4));
    let web = service(&mut sim, 0, 7, 4);
    let wanted = BTreeMap::from([(web, 4)]);
    settle(&mut sim, &wanted);
    assert_eq!(sim.hosts()[3].running().count(), 1);
    sim.cut(3);
    sim.crash_machine(3);
    let is_replaced = |sim: &Sim| {
        (0..3)
            .map(|at| sim.hosts()[at].running().count())
            .sum::<usize>()
            == 4
    };
    assert!(
        sim.run_until(Duration::from_secs(20), is_replaced),
        "its task runs nowhere else"
    );
    sim.start(3);
    sim.run_for(Duration::from_secs(20));
    assert_eq!(
        sim.hosts()[3].running().count(),
        0,
        "its task runs on another node by now"
    );
    sim.heal(3);
    settle(&mut sim, &wanted);
}

/// A worker is cut off together with one manager, and its machine is restarted. That manager does not know that the
/// worker's task was replaced either.
#[test]
fn a_rebooted_machine_does_not_take_the_word_of_a_manager_that_is_cut_off() {
    let mut sim = Sim::new(Options::new(2, 4));
    let web = service(&mut sim, 0, 7, 4);
    let wanted = BTreeMap::from([(web, 4)]);
    settle(&mut sim, &wanted);
    for (here, away) in [(0, 2), (0, 3), (1, 2), (1, 3)] {
        sim.block(here, away);
        sim.block(away, here);
    }
    let are_replaced = |sim: &Sim| {
        (0..2)
            .map(|at| sim.hosts()[at].running().count())
            .sum::<usize>()
            == 4
    };
    assert!(
        sim.run_until(Duration::from_secs(20), are_replaced),
        "the tasks run nowhere else"
    );
    sim.crash_machine(3);
    sim.start(3);
    sim.run_for(Duration::from_secs(20));
    assert_eq!(
        sim.hosts()[3].running().count(),
        0,
        "its task runs on another node by now"
    );
    sim.unblock_all();
    settle(&mut sim, &wanted);
}

/// The two machines that come back are a majority, and their disks were full when the task left one of them.
#[test]
fn full_disks_remember_that_a_task_was_replaced() {
    for seed in 0..6 {
        let mut sim = Sim::new(Options::new(seed, 3));
        let web = service(&mut sim, 0, 7, 1);
        let wanted = BTreeMap::from([(web, 1)]);
        settle(&mut sim, &wanted);
        let first = (0..3)
            .find(|at| sim.hosts()[*at].running().count() == 1)
            .expect("the task runs");
        let full = [first, (first + 1) % 3];
        sim.run_for(Duration::from_secs(1));
        sim.full_disks.extend(full);
        sim.change_node(first, first, |spec| spec.availability = Availability::Drain)
            .expect("it is listed");
        assert!(sim.run_until(
            Duration::from_secs(20),
            |sim| sim.hosts()[first].running().count() == 0
        ));
        sim.run_for(Duration::from_secs(3));
        (0..3).for_each(|at| sim.crash_machine(at));
        full.into_iter().for_each(|at| sim.start(at));
        let runs_again = sim.run_until(Duration::from_secs(20), |sim| {
            sim.hosts()[first].running().count() > 0
        });
        assert!(!runs_again, "seed {seed}");
        sim.end_faults();
        settle(&mut sim, &wanted);
    }
}

#[test]
fn a_crashed_holder_is_replaced_and_writes_continue() {
    let mut sim = Sim::new(Options::new(3, 5));
    let first = service(&mut sim, 0, 1, 2);
    let holder = sim
        .holder_of(LeaseId::CATALOG)
        .expect("a manager orders writes");
    sim.crash_machine(holder);
    let other = (0..3).find(|at| *at != holder).expect("three managers");
    let second = service(&mut sim, other, 2, 2);
    settle(&mut sim, &BTreeMap::from([(first, 2), (second, 2)]));
}

#[test]
fn without_a_quorum_writes_are_refused_and_tasks_stay() {
    let mut sim = Sim::new(Options::new(4, 4));
    let web = service(&mut sim, 0, 7, 4);
    settle(&mut sim, &BTreeMap::from([(web, 4)]));
    let kept: Vec<_> = sim.hosts()[0].running().collect();
    sim.crash_machine(1);
    sim.crash_machine(2);
    let request = sim.request(0, Write::RemoveService { id: web });
    assert!(
        sim.run_until(Duration::from_secs(25), |sim| sim
            .response(request)
            .is_some()),
        "no answer"
    );
    assert_matches!(
        sim.response(request),
        Some(Err(WriteError::NoQuorum(_) | WriteError::InDoubt(_))),
        "{:?}",
        sim.response(request)
    );
    let running: Vec<_> = sim.hosts()[0].running().collect();
    assert!(
        kept.iter().all(|task| running.contains(task)),
        "{kept:?} {running:?}"
    );
    // As its answer says, a write that was started may still take effect once there is a majority. Nothing else may
    // change.
    let may_happen = matches!(sim.response(request), Some(Err(WriteError::InDoubt(_))));
    sim.start(1);
    let wanted = [BTreeMap::from([(web, 4)]), BTreeMap::new()];
    let is_settled = |sim: &Sim| {
        wanted[..=usize::from(may_happen)]
            .iter()
            .any(|wanted| sim.why_unsettled(wanted).is_none())
    };
    assert!(
        sim.run_until(Duration::from_secs(60), is_settled),
        "{:?}",
        sim.why_unsettled(&wanted[0])
    );
}

#[test]
fn a_paused_holder_changes_nothing_when_it_wakes() {
    let mut sim = Sim::new(Options::new(5, 5));
    let web = service(&mut sim, 0, 7, 2);
    let wanted = BTreeMap::from([(web, 2)]);
    settle(&mut sim, &wanted);
    let shard = LeaseId::of_service(web);
    let holder = sim.holder_of(shard).expect("a manager schedules");
    sim.pause(holder);
    sim.run_for(Duration::from_secs(5));
    assert_ne!(sim.holder_of(shard), Some(holder), "a lease ends by itself");
    sim.resume(holder);
    settle(&mut sim, &wanted);
}

fn scale(sim: &mut Sim, at: usize, id: ServiceId, replicas: u64) {
    change(sim, at, id, |spec| {
        spec["Mode"]["Replicated"]["Replicas"] = replicas.into()
    });
}

fn change(sim: &mut Sim, at: usize, id: ServiceId, how: impl FnOnce(&mut serde_json::Value)) {
    let object = sim.hosts()[at]
        .control()
        .and_then(|control| control.store().service(id))
        .expect("it exists")
        .clone();
    let mut spec: serde_json::Value = serde_json::from_str(&object.spec).expect("it was JSON");
    how(&mut spec);
    sim.submit(at, shoal_sim::update(id, object.index, &spec))
        .expect("the service is changed");
}

/// A holder schedules a third task and is paused while its messages are in flight. The user scales back to two tasks, a
/// successor takes over, and only then the messages arrive. Returns the number of containers that were created in all.
fn containers_after_a_late_write(seed: u64, faults: Faults) -> usize {
    let mut sim = Sim::new(Options {
        faults,
        ..Options::new(seed, 5)
    });
    sim.run_for(Duration::from_secs(120)); // leases move only to nodes that have been stable for a while
    let registry = sim
        .holder_of(LeaseId::CATALOG)
        .expect("a manager orders writes");
    let elsewhere = |id: &u128| {
        sim.holder_of(LeaseId::of_service(ServiceId(*id)))
            .is_some_and(|at| at != registry)
    };
    let id = (1..64).find(elsewhere).expect("leases are spread");
    // The tasks run on workers only, since the holder's own tasks would not have to wait for its messages.
    let web = service_on(&mut sim, registry, id, 2, &["node.role == worker"]);
    settle(&mut sim, &BTreeMap::from([(web, 2)]));
    let shard = LeaseId::of_service(web);
    let late = sim.holder_of(shard).expect("a manager schedules");
    let slots = |sim: &Sim, at: usize| {
        sim.hosts()[at]
            .control()
            .map_or(0, |control| control.store().slots(web).count())
    };

    sim.delay_from(late);
    scale(&mut sim, registry, web, 3);
    assert!(
        sim.run_until(Duration::from_secs(2), |sim| slots(sim, late) == 3),
        "no third task was scheduled"
    );
    sim.pause(late);
    scale(&mut sim, registry, web, 2);
    // A node obeys the last holder until it has heard of the next one.
    let is_replaced = |sim: &Sim| {
        let knows = |at: usize| {
            sim.hosts()[at]
                .control()?
                .leases()
                .holder(shard)
                .map(|(holder, _)| holder)
        };
        let late_id = sim.hosts()[late].id;
        (0..sim.len())
            .filter(|at| *at != late)
            .all(|at| knows(at).is_some_and(|holder| holder != late_id))
    };
    assert!(
        sim.run_until(Duration::from_secs(20), is_replaced),
        "the lease does not end by itself"
    );
    assert_eq!(
        slots(&sim, registry),
        2,
        "the third task was heard of too early: this shows nothing"
    );
    sim.deliver_from(late);
    sim.run_for(Duration::from_secs(1));
    sim.resume(late);
    settle(&mut sim, &BTreeMap::from([(web, 2)]));
    sim.hosts().iter().map(|host| host.containers_created).sum()
}

/// Seeds for the late write. Whether it arrives in time to start a container is a matter of milliseconds.
const LATE: std::ops::Range<u64> = 0..12;

#[test]
fn a_replaced_holders_late_write_starts_nothing() {
    for seed in LATE {
        assert_eq!(
            containers_after_a_late_write(seed, Faults::default()),
            2,
            "seed {seed}"
        );
    }
}

#[test]
fn without_fencing_a_replaced_holders_late_write_starts_a_task() {
    let faults = Faults::new(&[Fault::NoFencing]);
    let made: Vec<usize> = LATE
        .map(|seed| containers_after_a_late_write(seed, faults))
        .collect();
    assert!(
        made.contains(&3),
        "the check above would not notice that no node checks epochs: {made:?}"
    );
}

#[test]
fn all_nodes_at_once_come_back_with_everything_acknowledged() {
    let mut sim = Sim::new(Options::new(6, 5));
    let wanted: BTreeMap<_, _> = (1..6)
        .map(|id| (service(&mut sim, id as usize % 3, id, 2), 2))
        .collect();
    for at in 0..5 {
        sim.crash_machine(at);
    }
    for at in 0..5 {
        sim.start(at);
    }
    settle(&mut sim, &wanted);
}

/// A worker hears of a task before it hears of the task's service, whose holder it does not hear for a while.
#[test]
fn a_task_waits_for_the_record_of_its_service() {
    for seed in 0..5 {
        let mut sim = Sim::new(Options::new(seed, 4));
        sim.run_for(Duration::from_secs(120)); // leases move only to nodes that have been stable for a while
        let catalog = sim
            .holder_of(LeaseId::CATALOG)
            .expect("a manager orders writes");
        let elsewhere = |id: &u128| {
            sim.holder_of(LeaseId::of_service(ServiceId(*id)))
                .is_some_and(|at| at != catalog)
        };
        let web = ServiceId((1..64).find(elsewhere).expect("leases are spread"));
        sim.block(catalog, 3);
        let spec = serde_json::json!({
            "Name": "web",
            "Labels": {"tier": "front"},
            "TaskTemplate": {
                "ContainerSpec": {"Image": "fake", "Env": [r#"OF={{.Service.Name}} {{index .Service.Labels "tier"}}"#]},
                "Placement": {"Constraints": ["node.role == worker"]},
            },
            "Mode": {"Replicated": {"Replicas": 1}},
        });
        sim.request(
            catalog,
            Write::CreateService {
                id: web,
                spec: spec.to_string(),
                credentials: None,
            },
        );
        let knows_the_task_alone = |sim: &Sim| {
            let store = sim.hosts()[3].control().map(|control| control.store());
            store.is_some_and(|store| {
                store.slots(web).next().is_some() && store.service(web).is_none()
            })
        };
        assert!(
            sim.run_until(Duration::from_secs(10), knows_the_task_alone),
            "seed {seed}: this shows nothing"
        );
        sim.unblock_all();
        settle(&mut sim, &BTreeMap::from([(web, 1)]));
        let plans: Vec<_> = sim.hosts()[3].plans().collect();
        let [plan] = plans[..] else {
            panic!("seed {seed}: {plans:?}")
        };
        assert!(
            plan.name.starts_with("web.1."),
            "seed {seed}: {}",
            plan.name
        );
        assert!(
            plan.spec.env.contains(&"OF=web front".to_owned()),
            "seed {seed}: {:?}",
            plan.spec.env
        );
    }
}

#[test]
fn a_restart_of_the_daemon_changes_nothing_about_ended_tasks() {
    let mut sim = Sim::new(Options::new(1, 3));
    let web = service(&mut sim, 0, 7, 3);
    settle(&mut sim, &BTreeMap::from([(web, 3)]));
    change(&mut sim, 0, web, |spec| {
        spec["TaskTemplate"]["ContainerSpec"]["Image"] = Program::Crashing.image().into();
        spec["TaskTemplate"]["RestartPolicy"] = serde_json::json!({"Condition": "none"});
        spec["UpdateConfig"] = serde_json::json!({"Parallelism": 0});
    });
    // Three tasks were told to end, and three crashed.
    let ended = |sim: &Sim| {
        let store = sim.hosts()[0].control().expect("it runs").store();
        let all = sim
            .hosts()
            .iter()
            .flat_map(|host| store.reports_of(host.id));
        let ended = all.filter(|(_, report)| report.state.is_terminal());
        ended
            .map(|(task, report)| (task, report.clone()))
            .collect::<BTreeMap<_, _>>()
    };
    assert!(
        sim.run_until(Duration::from_secs(30), |sim| ended(sim).len() == 6),
        "{:#?}",
        ended(&sim)
    );
    sim.run_for(Duration::from_secs(1)); // until all of it is on disk
    let before = ended(&sim);
    for at in 0..3 {
        sim.crash_daemon(at);
        sim.start(at);
        sim.run_for(Duration::from_secs(10));
        assert_eq!(ended(&sim), before, "after a restart of node {at}");
    }
}

/// Each write to the disk takes up to two seconds. The manager that orders writes dies then.
#[test]
fn slow_disks_let_another_manager_take_over() {
    for seed in 0..10 {
        let mut sim = Sim::new(Options::new(seed, 3));
        let first = service(&mut sim, 0, 1, 1);
        sim.slow_disks.extend((0..3).map(|at| (at, 2_000)));
        sim.run_for(Duration::from_secs(20));
        let holder = sim
            .holder_of(LeaseId::CATALOG)
            .expect("a manager orders writes");
        sim.crash_machine(holder);
        let other = (0..3).find(|at| *at != holder).expect("three managers");
        let is_taken = |sim: &Sim| sim.holder_of(LeaseId::CATALOG).is_some();
        assert!(
            sim.run_until(Duration::from_secs(40), is_taken),
            "seed {seed}: nobody takes over"
        );
        let request = sim.request(other, Write::RemoveService { id: first });
        assert!(
            sim.run_until(Duration::from_secs(30), |sim| sim
                .response(request)
                .is_some()),
            "seed {seed}: no answer"
        );
        assert!(sim.violations().is_empty(), "{:?}", sim.violations());
    }
}
