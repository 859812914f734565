//! Replicas that share one node are spread again, on request or by their label.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};
use shoal_protocol::ServiceId;
use shoal_protocol::docker_api::RebalanceStatus;
use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::value::Rebalance;
use shoal_protocol::write::Write;
use shoal_sim::{Options, Sim};

use crate::settle;

const WEB: ServiceId = ServiceId(7);

/// Returns a cluster whose first worker has all six replicas, and whose second one has just returned.
fn crowded(change: impl FnOnce(&mut Value)) -> Sim {
    let mut sim = Sim::new(Options::new(1, 5));
    let mut spec = shoal_sim::spec("web", 6, 0);
    spec["TaskTemplate"]["Placement"] = json!({"Constraints": ["node.role==worker"]});
    change(&mut spec);
    sim.request(
        0,
        Write::CreateService {
            id: WEB,
            spec: spec.to_string(),
            credentials: None,
        },
    );
    sim.run_for(Duration::from_secs(25));
    lose_second_worker(&mut sim);
    sim
}

fn lose_second_worker(sim: &mut Sim) {
    sim.crash_machine(4);
    assert!(sim.run_until(Duration::from_secs(60), |sim| counts(sim) == [6, 0]));
    sim.start(4);
    settle(sim, &BTreeMap::from([(WEB, 6)]));
}

fn counts(sim: &Sim) -> [usize; 2] {
    [3, 4].map(|at| sim.hosts()[at].running().count())
}

fn status(sim: &Sim) -> RebalanceStatus {
    sim.hosts()[3]
        .control()
        .expect("the first worker runs")
        .rebalance_status(WEB)
}

fn request(sim: &mut Sim) {
    let object = sim.hosts()[0]
        .control()
        .and_then(|control| control.store().service(WEB))
        .expect("it exists");
    let write = Write::Rebalance {
        id: WEB,
        version: object.index,
        before: None,
        after: Rebalance::new(true).into(),
    };
    sim.request(0, write);
    assert!(sim.run_until(Duration::from_secs(10), |sim| status(sim).moved.is_some()));
}

#[test]
fn one_task_moves_at_a_time_in_the_update_order_although_the_holder_dies() {
    for (order, running) in [("stop-first", 5..=6), ("start-first", 6..=7)] {
        let mut sim = crowded(|spec| spec["UpdateConfig"] = json!({"Order": order}));
        assert_eq!(status(&sim).moves.len(), 3);
        request(&mut sim);
        assert!(sim.run_until(Duration::from_secs(30), |sim| counts(sim)[1] == 1));
        sim.crash_machine(sim.holder_of(LeaseId::CATALOG).unwrap());
        assert!(sim.run_until(Duration::from_secs(90), |sim| {
            assert!(
                running.contains(&counts(sim).iter().sum::<usize>()),
                "{order}: {:?}",
                counts(sim)
            );
            !status(sim).active
        }));
        assert_eq!(
            (counts(&sim), status(&sim)),
            (
                [3, 3],
                RebalanceStatus {
                    moved: Some(3),
                    ..Default::default()
                }
            )
        );
        settle(&mut sim, &BTreeMap::from([(WEB, 6)]));
    }
}

#[test]
fn a_task_that_cannot_start_stops_the_rebalancing_and_no_other_task() {
    for order in ["stop-first", "start-first"] {
        let mut sim = crowded(|spec| spec["UpdateConfig"] = json!({"Order": order}));
        let before: Vec<_> = sim.hosts()[3].running().collect();
        sim.missing_images.insert("fake");
        request(&mut sim);
        sim.run_for(Duration::from_secs(10));
        assert!(
            status(&sim).error.contains("No such image"),
            "{:?}",
            status(&sim)
        );
        settle(&mut sim, &BTreeMap::from([(WEB, 6)]));
        assert_eq!(
            sim.hosts()[3].running().collect::<Vec<_>>(),
            before,
            "{order}"
        );
    }
}

#[test]
fn tasks_with_a_volume_stay() {
    let mut sim = crowded(|spec| {
        spec["Labels"] = json!({"shoal.patience": "0s"});
        spec["TaskTemplate"]["ContainerSpec"]["Mounts"] =
            json!([{"Type": "volume", "Source": "db", "Target": "/a"}]);
    });
    request(&mut sim);
    sim.run_for(Duration::from_secs(5));
    assert!(
        status(&sim).error.contains("have data") && counts(&sim) == [6, 0],
        "{:?}",
        status(&sim)
    );
}

#[test]
fn the_label_waits_five_minutes_for_a_node_and_longer_if_it_fails_again() {
    let mut sim = crowded(|spec| spec["Labels"] = json!({"shoal.rebalance": "auto"}));
    for minutes in [5, 10] {
        sim.run_for(Duration::from_secs(minutes * 60 - 10));
        assert_eq!(counts(&sim), [6, 0], "before {minutes} minutes");
        assert!(
            sim.run_until(Duration::from_secs(90), |sim| counts(sim) == [3, 3]
                && !status(sim).active)
        );
        lose_second_worker(&mut sim);
    }
}

#[test]
fn single_replicas_return_to_an_empty_node_and_then_stay() {
    let mut sim = Sim::new(Options::new(1, 5));
    for number in 1..=6 {
        let mut spec = shoal_sim::spec(&format!("web{number}"), 1, 0);
        spec["TaskTemplate"]["Placement"] = json!({"Constraints": ["node.role==worker"]});
        spec["Labels"] = json!({"shoal.rebalance": "auto"});
        sim.request(
            0,
            Write::CreateService {
                id: ServiceId(number),
                spec: spec.to_string(),
                credentials: None,
            },
        );
    }
    sim.run_for(Duration::from_secs(25));
    sim.crash_machine(4);
    assert!(sim.run_until(Duration::from_secs(60), |sim| counts(sim) == [6, 0]));

    sim.start(4);
    assert!(sim.run_until(Duration::from_secs(900), |sim| counts(sim) == [3, 3]));
    assert!(!sim.run_until(Duration::from_secs(60), |sim| counts(sim) != [3, 3]));
}
