//! Nodes behind uplinks that are far, lossy or translated: the living keep their tasks, and the dead lose them.

use shoal_sim::Uplink;

use super::*;

const NODES: usize = 4;
const MANAGER: usize = 2;
const WORKER: usize = 3;
const SECOND: Duration = Duration::from_secs(1);

fn uplinks() -> impl Iterator<Item = (u64, Uplink)> {
    let table = [
        (30, 0, false),
        (120, 1, false),
        (300, 3, false),
        (1, 0, true),
        (120, 1, true),
        (300, 3, true),
    ];
    (1..).zip(table.map(|(ms, loss_percent, is_behind_nat)| Uplink {
        round_trip: Duration::from_millis(ms),
        loss_percent,
        is_behind_nat,
        ..Uplink::default()
    }))
}

/// Returns a cluster with a task on each node, and some of them behind an uplink.
fn cluster(seed: u64, remote: &[usize], uplink: Uplink) -> Sim {
    let mut sim = Sim::new(Options::new(seed, NODES));
    let web = service(&mut sim, 0, 7, NODES as u64);
    settle(&mut sim, &BTreeMap::from([(web, NODES as u64)]));
    remote
        .iter()
        .for_each(|index| sim.set_uplink(*index, uplink));
    sim.run_for(SECOND * 10);
    assert!(has_first_tasks(&sim));
    sim
}

fn has_first_tasks(sim: &Sim) -> bool {
    sim.hosts()
        .iter()
        .all(|host| host.containers_created == 1 && host.running().count() == 1)
}

fn is_worker_replaced(sim: &Sim) -> bool {
    sim.hosts()[..WORKER]
        .iter()
        .flat_map(|host| host.running())
        .count()
        == NODES
}

#[test]
fn outages_of_up_to_eight_seconds_replace_no_task() {
    for (seed, uplink) in uplinks() {
        for remote in [MANAGER, WORKER] {
            let mut sim = cluster(seed, &[remote], uplink);
            for seconds in [3, 1, 8, 2, 5] {
                sim.interrupt(remote, SECOND * seconds);
                sim.run_for(SECOND * 25);
                assert!(has_first_tasks(&sim), "n{remote}, {seconds} s, {uplink:?}");
            }
        }
    }
}

#[test]
fn a_node_that_stays_silent_is_replaced_after_its_grace_period() {
    for (seed, uplink) in uplinks() {
        let mut sim = cluster(seed, &[WORKER], uplink);
        sim.cut(WORKER);
        assert!(
            !sim.run_until(SECOND * 14, is_worker_replaced),
            "{uplink:?}"
        );
        assert!(sim.run_until(SECOND * 6, is_worker_replaced), "{uplink:?}");
    }
}

#[test]
fn a_far_node_whose_address_refuses_is_replaced_at_once() {
    for (seed, uplink) in uplinks().filter(|(_, uplink)| !uplink.is_behind_nat) {
        let mut sim = cluster(seed, &[WORKER], uplink);
        sim.crash_machine(WORKER);
        assert!(
            sim.run_until(SECOND * 3 / 2, is_worker_replaced),
            "{uplink:?}"
        );
    }
}

#[test]
fn a_node_that_only_one_manager_hears_keeps_its_task() {
    for (seed, uplink) in uplinks() {
        let mut sim = cluster(seed, &[WORKER], uplink);
        for manager in [0, 1] {
            sim.block(manager, WORKER);
            sim.block(WORKER, manager);
        }
        sim.run_for(SECOND * 60);
        assert!(has_first_tasks(&sim), "{uplink:?}");
    }
}

#[test]
fn a_verdict_waits_for_the_answers_of_far_helpers() {
    let mut sim = cluster(
        1,
        &[1, 2],
        Uplink {
            round_trip: Duration::from_millis(200),
            ..Uplink::default()
        },
    );
    sim.cut(WORKER);
    let has_failed = |sim: &Sim| {
        sim.hosts()[0]
            .control()
            .unwrap()
            .nodes()
            .health(sim.hosts()[WORKER].id)
            .is_gone()
    };
    assert!(sim.run_until(SECOND * 5, has_failed));
}

/// Returns a line to a home: asymmetric, unsteady, and with a long queue.
fn home(queue_ms: u64) -> Uplink {
    Uplink {
        round_trip: Duration::from_millis(30),
        jitter: Duration::from_millis(30),
        loss_percent: 1,
        up_mbit: Some(1.0),
        down_mbit: Some(10.0),
        queue: Duration::from_millis(queue_ms),
        is_behind_nat: false,
    }
}

#[test]
fn a_filled_uplink_costs_no_task_and_no_lease() {
    let epoch = |sim: &Sim| {
        sim.hosts()[0]
            .control()
            .unwrap()
            .leases()
            .held(LeaseId::CATALOG, sim.now().time)
    };
    for (seed, queue_ms) in [(1, 50), (2, 300), (3, 1000)] {
        for (remote, is_behind_nat) in [(0, false), (WORKER, true)] {
            let mut sim = cluster(
                seed,
                &[remote],
                Uplink {
                    is_behind_nat,
                    ..home(queue_ms)
                },
            );
            let first = epoch(&sim).expect("the founder holds the lease");
            sim.fill_uplink(remote, SECOND * 30);
            assert!(
                !sim.run_until(SECOND * 40, |sim| epoch(sim) != Some(first)),
                "n{remote}, {queue_ms} ms"
            );
            assert!(has_first_tasks(&sim), "n{remote}, {queue_ms} ms");
        }
    }
}

#[test]
fn a_write_takes_the_time_that_rate_queue_and_jitter_add() {
    let fast = Uplink {
        round_trip: Duration::from_millis(10),
        queue: SECOND,
        ..Uplink::default()
    };
    // The write has 0.4 Mbit. It goes up to the holder, and comes down again as a record.
    for (name, uplink, filled_seconds, want_ms) in [
        ("no limit", fast, 0, 0..200),
        (
            "narrow upwards",
            Uplink {
                up_mbit: Some(0.5),
                ..fast
            },
            0,
            800..1200,
        ),
        (
            "narrow downwards",
            Uplink {
                down_mbit: Some(0.5),
                ..fast
            },
            0,
            800..2000,
        ),
        (
            "a full queue",
            Uplink {
                up_mbit: Some(100.0),
                ..fast
            },
            10,
            1000..1300,
        ),
        (
            "jitter",
            Uplink {
                jitter: SECOND / 2,
                ..fast
            },
            0,
            200..1200,
        ),
    ] {
        let mut sim = cluster(1, &[MANAGER], uplink);
        sim.fill_uplink(MANAGER, SECOND * filled_seconds);
        let mut spec = shoal_sim::spec("large", 0, 0);
        spec["TaskTemplate"]["ContainerSpec"]["Args"] = serde_json::json!(["x".repeat(50_000)]);
        let start = sim.now().time;
        let write = Write::CreateService {
            id: ServiceId(8),
            spec: spec.to_string(),
            credentials: None,
        };
        let request = sim.request(MANAGER, write);
        assert!(
            sim.run_until(SECOND * 10, |sim| sim
                .response(request)
                .is_some_and(Result::is_ok)),
            "{name}"
        );
        let took = sim.now().time.since(start);
        assert!(want_ms.contains(&took.as_millis()), "{name}: {took:?}");
    }
}
