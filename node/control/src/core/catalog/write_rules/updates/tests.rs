use shoal_protocol::record::SlotName;
use shoal_protocol::value::{Progress, Slot, SlotTask, Value};
use shoal_protocol::write::{CredentialsChange, Write, WriteError};
use shoal_protocol::{Key, NodeId, Stamp, TaskState, WallTime};

use super::*;
use crate::core::catalog::write_rules::{WriteVersion, plan_write};

const WEB: ServiceId = ServiceId(1);

fn spec(image: &str, replicas: u64) -> String {
    format!(
        r#"{{"Name":"web","TaskTemplate":{{"ContainerSpec":{{"Image":"{image}"}}}},"Mode":{{"Replicated":{{"Replicas":{replicas}}}}}}}"#
    )
}

fn put(store: &mut Store, key: Key, value: &Value) {
    let seq = store.stamp(&key).map_or(1, |stamp| stamp.seq + 1);
    store
        .put(
            key,
            Stamp {
                lineage: 0,
                epoch: 1,
                seq,
            },
            NodeId(1),
            Some(value),
        )
        .unwrap();
}

fn apply_write(store: &mut Store, write: &Write) {
    let at = WriteVersion {
        index: store.last_index() + 1,
        wall: WallTime(7),
    };
    for (key, value) in plan_write(write, store, |_| false, at).unwrap().changes {
        put(store, key, &value.unwrap());
    }
}

fn update(store: &mut Store, image: &str, replicas: u64, rollback: bool) {
    let version = store.service(WEB).unwrap().index;
    let spec = spec(image, replicas);
    let credentials = CredentialsChange::Keep;
    apply_write(
        store,
        &Write::UpdateService {
            id: WEB,
            version,
            spec,
            rollback,
            credentials,
        },
    );
}

/// Returns a service that was created with image `a` and index 1, and has one task of that time.
fn created() -> Store {
    let mut store = Store::new();
    apply_write(
        &mut store,
        &Write::CreateService {
            id: WEB,
            spec: spec("a", 3),
            credentials: None,
        },
    );
    let task = SlotTask {
        index: 1,
        desired: TaskState::Running,
        ..SlotTask::default()
    };
    put(
        &mut store,
        Key::Slot(WEB, SlotName::Replica(1)),
        &Value::Slot(Slot::new(vec![task])),
    );
    store
}

fn report(store: &mut Store, index: u64, state: UpdateState) {
    let progress = Progress {
        index,
        state,
        started: WallTime(0),
        completed: None,
        message: String::new(),
    };
    put(store, Key::Progress(WEB), &Value::Progress(progress));
}

/// Returns the index that began the service's update, and the image and replicas that a rollback restores.
fn stand(store: &Store) -> (u64, String, u64) {
    let service = store.service(WEB).unwrap();
    let previous = ServiceSpec::read(service.previous_spec.as_ref().unwrap()).unwrap();
    let replicas = previous.mode.replicated.as_ref().unwrap().replicas.unwrap();
    (
        service.update_index(),
        previous.task_template.container_spec.image,
        replicas,
    )
}

fn image(spec: &str) -> String {
    ServiceSpec::read(spec)
        .unwrap()
        .task_template
        .container_spec
        .image
}

#[test]
fn a_service_that_is_scaled_continues_with_its_update() {
    use UpdateState::{Completed, Paused, RollbackStarted, Updating};
    for (name, progress, want) in [
        ("just written", None, (2, "a", 5)),
        (
            "just written, after another one",
            Some((1, Completed)),
            (2, "a", 5),
        ),
        ("in progress", Some((2, Updating)), (2, "a", 5)),
        (
            "failed, and not rolled back yet",
            Some((2, RollbackStarted)),
            (2, "a", 5),
        ),
        ("paused", Some((2, Paused)), (2, "a", 5)),
        ("over", Some((2, Completed)), (3, "b", 3)),
    ] {
        let mut store = created();
        update(&mut store, "b", 3, false);
        progress
            .into_iter()
            .for_each(|(index, state)| report(&mut store, index, state));
        update(&mut store, "b", 5, false);
        let (index, image, replicas) = stand(&store);
        assert_eq!((index, image.as_str(), replicas), want, "{name}");
    }
}

#[test]
fn only_a_changed_task_spec_starts_an_update() {
    let mut store = created();
    update(&mut store, "a", 4, false);
    assert_eq!(stand(&store), (2, "a".to_owned(), 3), "there was none");
    update(&mut store, "b", 4, false);
    update(&mut store, "b", 5, false);
    update(&mut store, "b", 6, false);
    assert_eq!(stand(&store), (3, "a".to_owned(), 6), "the second time too");
    report(&mut store, 3, UpdateState::Completed);
    update(&mut store, "c", 6, false);
    assert_eq!(stand(&store), (6, "b".to_owned(), 6));
}

#[test]
fn a_rollback_restores_the_last_good_version() {
    use UpdateState::{Completed, Paused, RollbackCompleted, RollbackStarted, Updating};
    for (name, state, other, again) in [
        ("completed", Some(Completed), "b", Some("b")),
        ("just written", None, "a", None),
        ("in progress", Some(Updating), "a", None),
        ("paused", Some(Paused), "a", None),
        (
            "failed, and rolled back by the managers",
            Some(RollbackStarted),
            "a",
            None,
        ),
    ] {
        let mut store = created();
        update(&mut store, "b", 3, false);
        state
            .into_iter()
            .for_each(|state| report(&mut store, 2, state));
        let mut updated = store.clone();
        update(&mut updated, "c", 3, false);
        assert_eq!(stand(&updated).1, other, "{name}: another update begins");

        update(&mut store, "", 0, true);
        let service = store.service(WEB).unwrap();
        assert_eq!(
            (image(&service.spec).as_str(), service.rolled_back),
            ("a", true),
            "{name}"
        );
        assert_eq!(
            service.previous_spec.as_deref().map(image).as_deref(),
            again,
            "{name}: a second rollback"
        );
        report(&mut store, 3, RollbackStarted);
        update(&mut store, "a", 5, false);
        let service = store.service(WEB).unwrap().clone();
        assert_eq!(
            (service.update_index(), service.rolled_back),
            (3, true),
            "{name}: scaled meanwhile"
        );
        assert_eq!(
            service.previous_spec.as_deref().map(image).as_deref(),
            again,
            "{name}: scaled meanwhile"
        );
        if again.is_none() {
            let roll_back = |version| {
                let write = Write::UpdateService {
                    id: WEB,
                    version,
                    spec: String::new(),
                    rollback: true,
                    credentials: CredentialsChange::Keep,
                };
                let at = WriteVersion {
                    index: 9,
                    wall: WallTime(7),
                };
                plan_write(&write, &store, |_| false, at).unwrap_err()
            };
            assert_eq!(roll_back(2), WriteError::OutOfSequence, "{name}");

            let refused = roll_back(service.index);
            let want = "does not have a previous spec: its last update was rolled back already";
            assert!(refused.to_string().contains(want), "{name}: {refused}");
        }
        report(&mut store, 3, RollbackCompleted);
        update(&mut store, "c", 5, false);
        assert_eq!(stand(&store).1, "a", "{name}: the next update");
    }
}

#[test]
fn scaling_does_not_end_a_rollback() {
    let mut store = created();
    update(&mut store, "b", 3, false);
    report(&mut store, 2, UpdateState::Completed);
    update(&mut store, "", 0, true);
    report(&mut store, 3, UpdateState::RollbackStarted);
    update(&mut store, "a", 5, false);
    assert_eq!(stand(&store), (3, "b".to_owned(), 5));
    assert!(store.service(WEB).unwrap().rolled_back);
}
