use serde_json::{Value as Json, json};
use shoal_protocol::labels::table::{HISTORY, LOCK_PHASE, LOCKED_BY, RESULT, ROLLBACK, UNFINISHED};
use shoal_protocol::object::FileSpec;
use shoal_protocol::spec::LABEL_STACK;
use shoal_protocol::stack::{PHASE_BUILDING, PHASE_PLANNING, PHASE_WRITING, ReleaseProgress};
use shoal_protocol::write::Write;
use shoal_protocol::write::handover::HoldStep;
use shoal_protocol::write::stack::{Cleanup, RecordFate};
use shoal_protocol::{ServiceId, WallTime};

use super::super::tests::{apply_write, cluster};
use super::*;

const WEB: ServiceId = ServiceId(1);
const LOCK: &str = "s.deploy-lock";

fn create_config(store: &mut Store, name: &str, labels: Json, data: &str) -> ObjectId {
    let id = ObjectId(u128::from(store.last_index()) << 8 | store.tombstones().count() as u128);
    let write = Write::CreateObject {
        kind: Kind::Config,
        id,
        spec: json!({"Name": name, "Labels": labels}).to_string(),
        data: data.into(),
        key_generation: 0,
    };
    apply_write(store, &write).unwrap();
    id
}

fn lock(store: &mut Store, phase: Option<&str>) -> ObjectId {
    let mut labels = json!({LOCKED_BY.name: "a colleague"});
    if let Some(phase) = phase {
        labels[LOCK_PHASE.name] = phase.into();
    }
    create_config(store, LOCK, labels, "x")
}

fn write(store: &mut Store, change: StackChange) -> Result<u64, String> {
    let (name, change) = ("s".to_owned(), Box::new(change));
    apply_write(store, &Write::Stack { name, change })
}

fn submission(id: u64, lock: ObjectId) -> StackChange {
    StackChange::Submit {
        lock,
        entry: ReleaseEntry {
            id,
            revision: id,
            ..ReleaseEntry::default()
        },
        snapshot: Snapshot::default(),
        plan: vec![1],
    }
}

fn step(store: &Store, state: ReleaseState, effect: Effect) -> StackChange {
    StackChange::Advance(Advance {
        version: store.stack("s").unwrap().version,
        progress: ReleaseProgress {
            state,
            cause: "bad".to_owned(),
            ..ReleaseProgress::default()
        },
        snapshot: Snapshot::default(),
        plan: None,
        effect,
    })
}

fn stop_web(store: &Store) -> StackChange {
    step(
        store,
        ReleaseState::Running,
        Effect::Hold(vec![WEB], HoldStep::Stop),
    )
}

fn end(store: &mut Store, state: ReleaseState, cleanup: Cleanup) {
    let last = step(store, state, Effect::CleanUp(cleanup));
    write(store, last).unwrap();
}

/// Returns a cluster with the service `web`, and a running release 1 of its stack.
fn running() -> Store {
    let mut store = cluster();
    let spec = json!({"Name": "web", "Labels": {LABEL_STACK: "s"}, "TaskTemplate": {"ContainerSpec": {"Image": "a"}}});
    let create = Write::CreateService {
        id: WEB,
        spec: spec.to_string(),
        credentials: None,
    };
    apply_write(&mut store, &create).unwrap();

    let lock = lock(&mut store, Some(PHASE_PLANNING));
    write(&mut store, submission(1, lock)).unwrap();
    store
}

fn states(store: &Store) -> Vec<ReleaseState> {
    let releases = store.stack("s").unwrap().releases();
    releases.map(|release| release.progress.state).collect()
}

#[test]
fn a_submission_needs_the_lock_and_frees_it() {
    let mut store = running();
    assert_eq!(store.objects(Kind::Config).count(), 0);

    let error = write(&mut store, submission(2, ObjectId(99))).unwrap_err();
    assert!(error.contains("has lost the lock"), "{error}");
    assert_eq!(states(&store), [ReleaseState::Running]);
}

#[test]
fn a_step_that_is_sent_again_has_no_second_effect() {
    let mut store = running();
    let stop = stop_web(&store);
    write(&mut store, stop.clone()).unwrap();
    assert_eq!(
        write(&mut store, stop),
        Err(WriteError::OutOfSequence.to_string())
    );
}

#[test]
fn the_phase_of_a_lock_decides_whether_a_release_continues() {
    for (phase, may_write, state) in [
        (Some(PHASE_BUILDING), true, ReleaseState::Running),
        (Some(PHASE_PLANNING), false, ReleaseState::Running),
        (Some(PHASE_WRITING), false, ReleaseState::Superseded),
        (None, false, ReleaseState::Running),
    ] {
        let mut store = running();
        let lock = lock(&mut store, phase);
        let stop = stop_web(&store);
        assert_eq!(write(&mut store, stop).is_ok(), may_write, "{phase:?}");

        apply_write(
            &mut store,
            &Write::RemoveObject {
                kind: Kind::Config,
                id: lock,
            },
        )
        .unwrap();
        assert_eq!(states(&store), [state], "{phase:?}");
        let stop = stop_web(&store);
        assert_eq!(
            write(&mut store, stop).is_ok(),
            state.is_active(),
            "{phase:?}"
        );
    }
}

#[test]
fn the_holds_and_the_plan_of_a_release_end_with_it() {
    for ending in ["fails", "is superseded", "is removed"] {
        let mut store = running();
        let stop = stop_web(&store);
        write(&mut store, stop).unwrap();
        assert!(releases::owns_holds(
            &store,
            store.service(WEB).unwrap().hold.unwrap().token
        ));

        match ending {
            "fails" => end(&mut store, ReleaseState::Failed, Cleanup::default()),
            "is superseded" => {
                let lock = lock(&mut store, Some(PHASE_PLANNING));
                write(&mut store, submission(2, lock)).unwrap();
                assert_eq!(
                    states(&store),
                    [ReleaseState::Superseded, ReleaseState::Running]
                );
            }
            _ => drop(lock(&mut store, Some(PHASE_WRITING))),
        }
        assert_eq!(store.service(WEB).unwrap().hold, None, "{ending}");
        assert_eq!(store.release_plan("s").is_some(), ending == "is superseded");
    }
}

#[test]
fn the_last_step_updates_the_configs_that_older_clients_read() {
    let mut store = running();
    let history = create_config(
        &mut store,
        "h",
        json!({LABEL_STACK: "s", HISTORY.name: "1"}),
        "[]",
    );
    let labels = json!({LABEL_STACK: "s", ROLLBACK.name: "1", UNFINISHED.name: "true"});
    let record = create_config(
        &mut store,
        "r",
        labels,
        r#"{"Services":[{"Name":"web","Spec":1}]}"#,
    );
    let unused = create_config(&mut store, "u", json!({LABEL_STACK: "s"}), "x");

    let cleanup = Cleanup {
        result: Some("succeeded".to_owned()),
        record: RecordFate::Finish,
        rebased: vec![("web".to_owned(), "2".to_owned())],
        unused_files: vec![(Kind::Config, unused), (Kind::Secret, ObjectId(99))],
    };
    end(&mut store, ReleaseState::Succeeded, cleanup);

    let labels = |id| {
        FileSpec::read(&store.object(Kind::Config, id).unwrap().spec)
            .unwrap()
            .labels
    };
    assert_eq!(labels(history)[RESULT.name], "succeeded");
    assert!(!labels(record).contains_key(UNFINISHED.name));
    assert_eq!(
        store.object_with_data(Kind::Config, record).unwrap().data,
        br#"{"Services":[{"Name":"web","Spec":2}]}"#
    );
    assert!(store.object(Kind::Config, unused).is_none());
}

#[test]
fn a_failure_is_alerted_even_if_the_next_release_has_begun() {
    let mut store = running();
    end(&mut store, ReleaseState::Undone, Cleanup::default());
    let lock = lock(&mut store, Some(PHASE_PLANNING));
    write(&mut store, submission(2, lock)).unwrap();

    let alerts = releases::recent_failures(&store, WallTime(8));
    assert_eq!(alerts.len(), 1);
    assert!(alerts[0].message.ends_with("was undone: bad"), "{alerts:?}");
    assert_eq!(releases::recent_failures(&store, WallTime(u64::MAX)), []);
}

#[test]
fn only_the_record_of_a_removed_stack_is_forgotten() {
    let mut store = running();
    let later = WallTime(u64::MAX);
    end(&mut store, ReleaseState::Succeeded, Cleanup::default());
    assert_eq!(releases::obsolete_records(&store, later).count(), 0);

    apply_write(&mut store, &Write::RemoveService { id: WEB }).unwrap();
    assert_eq!(releases::obsolete_records(&store, WallTime(8)).count(), 0);
    let forget = releases::obsolete_records(&store, later).next().unwrap();
    apply_write(&mut store, &forget).unwrap();
    assert_eq!(store.stack("s"), None);
}
