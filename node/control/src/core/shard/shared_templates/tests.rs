//! Tests of what is written of a service's templates, and when.

use std::assert_matches;

use shoal_protocol::record::SlotName;
use shoal_protocol::value::{NodeStatus, Value};
use shoal_protocol::write::{CredentialsChange, Write};

use super::*;
use crate::core::testing::{Disk, ME, at, boot, run, run_with_actions, single_manager};
use crate::core::{Control, Event};

const ID: ServiceId = ServiceId(7);

fn status() -> NodeStatus {
    NodeStatus {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        ..NodeStatus::default()
    }
}

/// Returns the spec of a service. Its tasks wait for a node if they need a worker.
fn spec(image: &str, replicas: u32, needs_worker: bool) -> String {
    let constraints = if needs_worker {
        r#""node.role==worker""#
    } else {
        ""
    };
    format!(
        r#"{{"Name":"web","Mode":{{"Replicated":{{"Replicas":{replicas}}}}},"TaskTemplate":{{
            "ContainerSpec":{{"Image":"{image}","Env":["PORT=80","MODE=production","DATABASE=db.example.com:5432"],
                "Mounts":[{{"Type":"volume","Source":"uploads","Target":"/srv/uploads"}}],
                "Healthcheck":{{"Test":["CMD","/bin/check","--port","80"],"Interval":10000000000}}}},
            "Resources":{{"Limits":{{"MemoryBytes":268435456}}}},"RestartPolicy":{{"Condition":"on-failure"}},
            "Placement":{{"Constraints":[{constraints}]}}}}}}"#
    )
}

fn write(control: &mut Control, disk: &mut Disk, write: Write, from: u64) {
    control.handle_event(
        Event::Request {
            request: from,
            write,
        },
        at(from),
    );
    let answers = run(control, disk, from, 300);
    assert_matches!(answers[..], [(_, Ok(_))], "{answers:?}");
}

fn create(control: &mut Control, disk: &mut Disk, spec: String, from: u64) {
    write(
        control,
        disk,
        Write::CreateService {
            id: ID,
            spec,
            credentials: None,
        },
        from,
    );
}

fn update(control: &mut Control, disk: &mut Disk, spec: String, from: u64) {
    let version = control.store().service(ID).unwrap().index;
    let credentials = CredentialsChange::Keep;
    write(
        control,
        disk,
        Write::UpdateService {
            id: ID,
            version,
            spec,
            rollback: false,
            credentials,
        },
        from,
    );
}

/// Returns a node that continues with those records of another one that `is_kept` allows.
fn next_holder(control: &Control, is_kept: impl Fn(&Key) -> bool) -> Control {
    let mut next = boot(status());
    let store = control.store();
    next.records = store
        .keys()
        .filter(|key| is_kept(key))
        .filter_map(|key| store.record(key))
        .collect();
    next.leases = Some(control.leases().durable().clone());
    next.catalog = Some(control.replica.report().clone());
    next.incarnation = 2;
    Control::new(next, at(0))
}

/// Returns the number of shared templates, and of tasks that have a reference and an inline copy.
fn forms(control: &Control) -> (usize, usize, usize) {
    let store = control.store();
    let templates = store
        .keys()
        .filter(|key| key.template_of().is_some() && !store.is_removed(key))
        .count();
    let tasks = || store.slots(ID).flat_map(|(_, slot)| &slot.tasks);
    let copies = tasks()
        .filter(|task| task.template.json().is_some())
        .count();
    (templates, tasks().count() - copies, copies)
}

/// Returns the bytes of the records of all tasks and templates, and of the largest slot.
fn bytes(control: &Control) -> (usize, usize) {
    let store = control.store();
    let is_meant = |key: &&Key| matches!(key, Key::Slot(..)) || key.template_of().is_some();
    let size = |key: &Key| {
        store
            .record(key)
            .and_then(|record| record.body)
            .map_or(0, |body| body.len())
    };
    let slots = store.keys().filter(|key| matches!(key, Key::Slot(..)));
    (
        store.keys().filter(is_meant).map(size).sum(),
        slots.map(size).max().unwrap_or(0),
    )
}

#[test]
#[cfg_attr(not(feature = "long"), ignore = "slow without optimisation")]
fn a_task_takes_few_bytes_whatever_its_template_is() {
    let mut control = single_manager(status());
    let mut disk = Disk::default();
    run(&mut control, &mut disk, 0, 4_000);
    create(
        &mut control,
        &mut disk,
        spec("shoal/whoami:latest", 1_000, false),
        4_000,
    );
    assert_eq!(control.store().slots(ID).count(), 1_000);

    let (all, largest_slot) = bytes(&control);
    assert!(largest_slot < 100, "{largest_slot}");
    assert!(all < 1_000 * 100 + 1_000, "{all}");
}

#[test]
fn a_template_is_removed_after_its_last_task() {
    let mut control = single_manager(status());
    let mut disk = Disk::default();
    run(&mut control, &mut disk, 0, 4_000);
    create(&mut control, &mut disk, spec("a", 2, true), 4_000);
    update(&mut control, &mut disk, spec("b", 2, true), 5_000);
    assert_eq!(forms(&control), (2, 2, 0));
    let mut pass = |control: &mut Control, seconds: std::ops::Range<u64>| {
        (seconds.start * 10..seconds.end * 10)
            .for_each(|tenth| drop(run_with_actions(control, &mut disk, tenth * 100, 1)));
    };
    pass(&mut control, 6..130);
    assert_eq!(
        forms(&control),
        (1, 2, 0),
        "the tasks had not started, so they have the new one"
    );
    write(
        &mut control,
        &mut Disk::default(),
        Write::RemoveService { id: ID },
        130_000,
    );
    pass(&mut control, 131..260);
    assert_eq!(forms(&control), (0, 0, 0));
}

/// The holder of a later epoch wrote the slot, and this node has not heard of it yet.
#[test]
fn a_template_is_not_written_for_a_slot_that_is_refused() {
    let mut control = single_manager(status());
    let mut disk = Disk::default();
    run(&mut control, &mut disk, 0, 4_000);
    create(&mut control, &mut disk, spec("a", 1, true), 4_000);
    let key = Key::Slot(ID, SlotName::Replica(1));
    let stamp = Stamp {
        lineage: 0,
        epoch: 99,
        seq: 1,
    };
    let slot = control
        .store()
        .slot(ID, SlotName::Replica(1))
        .cloned()
        .map(Value::Slot);
    control
        .replica
        .store_mut()
        .merge(&Store::seal(key, stamp, ME, slot.as_ref()).unwrap());
    control.take_telemetry();
    update(&mut control, &mut disk, spec("b", 1, true), 5_000);
    assert_eq!(forms(&control), (1, 1, 0));
    let planned = control.take_telemetry().counts.services_planned;
    assert!(
        (1..10).contains(&planned) && control.unsettled_events() == 0,
        "planned {planned} times"
    );
}

/// The earlier holder's disk is gone, and no other node got the template.
#[test]
#[cfg_attr(not(feature = "long"), ignore = "slow without optimisation")]
fn a_new_holder_writes_a_lost_template_again() {
    let mut control = single_manager(status());
    let mut disk = Disk::default();
    run(&mut control, &mut disk, 0, 4_000);
    create(&mut control, &mut disk, spec("a", 1, true), 4_000);
    let mut next = next_holder(&control, |key| key.template_of().is_none());
    assert_eq!(forms(&next), (0, 1, 0));
    run(&mut next, &mut disk, 0, 10_000);
    assert_eq!(forms(&next), (1, 1, 0));
}
