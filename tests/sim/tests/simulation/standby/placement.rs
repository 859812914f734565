//! Which node keeps a copy, and what users are told about copies that would not help.

use shoal_control::core::Event;
use shoal_protocol::volume::{Identity, StandbyCopy};

use super::*;

const ON_WORKERS: [&str; 1] = ["node.role==worker"];

#[test]
fn a_standby_without_disk_space_is_replaced() {
    let mut run = Run::new(1, 3, create("wait", &[]));
    let (_, [primary, standby]) = run.record();

    let control = run.sim.hosts()[standby].control().unwrap();
    let mut status = control.local_status().clone();
    status.oversized_copies.insert("db".to_owned());
    run.sim.run_for(TICK);
    run.sim.send_event(standby, Event::Status(Box::new(status)));
    run.advance(10);

    assert_eq!(run.record().1, [primary, 3 - primary - standby]);
}

#[test]
fn a_standby_that_is_down_is_waited_for_until_a_backup_needs_the_copy() {
    let mut run = Run::new(1, 6, create("wait", &ON_WORKERS));
    let (_, [primary, standby]) = run.record();
    run.sim.crash_machine(standby);
    run.advance(30);
    assert_eq!(run.record().1, [primary, standby]);

    let mut backup = shoal_sim::spec("backup", 1, 0);
    backup["TaskTemplate"]["ContainerSpec"]["Mounts"] =
        json!([{"Type": "volume", "Source": "db@standby", "Target": "/data", "ReadOnly": true}]);
    run.sim
        .submit(0, shoal_sim::create_from(ServiceId(2), &backup))
        .unwrap();
    run.sim.run_for(Duration::from_secs(5));

    assert_ne!(run.record().1, [primary, standby]);
}

#[test]
fn a_volume_counts_as_a_single_copy_until_its_first_cycle_has_ended() {
    let mut run = Run::new(1, 3, create("wait", &[]));
    let (_, [_, standby]) = run.record();
    assert_eq!(run.findings().notes, [""; 0]);

    run.sim.hang_disk(standby);
    run.sim.storage_mut(standby).copies.clear();
    run.advance(2);

    let notes = run.findings().notes.concat();
    assert!(notes.contains("no copy on a second node: db"), "{notes}");
}

#[test]
fn a_service_waits_for_data_of_which_only_a_copy_from_an_earlier_cluster_is_left() {
    let mut run = Run {
        sim: Sim::new(Options::new(1, 3)),
        seed: 1,
        rows: 0,
    };
    let copy = StandbyCopy {
        identity: Identity {
            id: 7,
            generation: 1,
        },
        ..StandbyCopy::default()
    };
    let check = VolumeCheck {
        is_inherited: true,
        ..VolumeCheck::default()
    };
    let storage = run.sim.storage_mut(1);
    storage.copies.insert("db".to_owned(), (copy, vec![1]));
    storage.checks.insert("db".to_owned(), check);
    run.advance(5);

    run.sim.request(0, create("wait", &[]));
    run.advance(20);

    assert!(run.writers().is_empty());
    let volumes = run.decide(0, health::known_volumes).unwrap();
    assert_eq!(volumes[0].hostname, "an earlier cluster");
}
