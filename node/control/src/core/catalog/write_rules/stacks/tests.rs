use serde_json::json;
use shoal_protocol::spec::LABEL_STACK;
use shoal_protocol::stack::{ReleaseProgress, Request, Snapshot};
use shoal_protocol::write::handover::HoldStep;
use shoal_protocol::write::stack::{Advance, Effect, End, RecordFate};
use shoal_protocol::write::{CredentialsChange, Write};
use shoal_protocol::{Kind, NodeId, ObjectId, ServiceId, WallTime};

use super::super::tests::{apply_write, cluster};
use super::*;
use crate::scheduling::releases;

const WEB: ServiceId = ServiceId(1);

fn write(store: &mut Store, change: StackChange) -> Result<u64, String> {
    let (name, change) = ("s".to_owned(), Box::new(change));
    apply_write(store, &Write::Stack { name, change })
}

fn request(id: u64, services: &[&str]) -> Request {
    let services = services.iter().map(|name| (*name).to_owned()).collect();
    Request {
        id,
        services,
        changes: "update web".to_owned(),
        ..Request::default()
    }
}

fn submission(store: &Store, request: Request) -> StackChange {
    StackChange::Submit(Submit {
        version: store.stack("s").map_or(0, |record| record.version),
        request,
        plan: vec![1],
        rollback: Some(vec![2]),
        is_unproven: true,
        ..Submit::default()
    })
}

fn submit(store: &mut Store, request: Request) -> Result<u64, String> {
    let change = submission(store, request);
    write(store, change)
}

fn step(store: &Store, state: ReleaseState, effect: Effect) -> StackChange {
    StackChange::Advance(Advance {
        last_step: store.stack("s").unwrap().last_step,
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

fn advance(store: &mut Store, effect: Effect) {
    let step = step(store, ReleaseState::Running, effect);
    write(store, step).unwrap();
}

fn stop_web() -> Effect {
    Effect::Hold(vec![WEB], HoldStep::Stop)
}

fn end(store: &mut Store, state: ReleaseState) {
    let end = End {
        fate: RecordFate::Finish,
        rollback: None,
        revision: Some(vec![3]),
    };
    let last = step(store, state, Effect::End(end));
    write(store, last).unwrap();
}

fn create_service(store: &mut Store, id: ServiceId, stack: &str, container: serde_json::Value) {
    let spec = json!({"Name": format!("{stack}_web"), "Labels": {LABEL_STACK: stack}, "TaskTemplate": {"ContainerSpec": container}});
    apply_write(
        store,
        &Write::CreateService {
            id,
            spec: spec.to_string(),
            credentials: None,
        },
    )
    .unwrap();
}

/// Returns a cluster with the service `s_web`, and a running release 1 of its stack.
fn running() -> Store {
    let mut store = cluster();
    store
        .put(
            Key::LEVEL,
            Default::default(),
            NodeId(1),
            Some(&Value::Level(Level::CURRENT)),
        )
        .unwrap();
    create_service(&mut store, WEB, "s", json!({"Image": "a"}));
    submit(&mut store, request(1, &[])).unwrap();
    store
}

/// Returns the number and the state of each entry.
fn history(store: &Store) -> Vec<(u64, &'static str)> {
    let entries = stacks::record(store, "s").history.into_iter();
    entries
        .map(|entry| (entry.revision, entry.progress.state.name()))
        .collect()
}

#[test]
fn a_command_that_is_not_submitted_is_only_a_fact_in_the_history() {
    let mut store = running();
    let (stop, next) = (
        step(&store, ReleaseState::Running, stop_web()),
        submission(&store, request(4, &[])),
    );
    for id in [2, 3] {
        write(&mut store, StackChange::Begin(request(id, &[]))).unwrap();
    }
    write(
        &mut store,
        StackChange::Abandon {
            id: 3,
            cause: String::new(),
        },
    )
    .unwrap();
    assert_eq!(
        history(&store),
        [(1, "running"), (2, "begun"), (3, "abandoned")]
    );

    assert!(submit(&mut store, request(3, &[])).is_err());
    assert!(write(&mut store.clone(), next).is_ok());
    assert!(write(&mut store, stop).is_ok());
}

#[test]
fn a_submission_conflicts_only_with_a_step_that_has_an_effect() {
    for (effect, is_accepted) in [(Effect::None, true), (stop_web(), false)] {
        let mut store = running();
        let next = submission(&store, request(2, &[]));
        advance(&mut store, effect);
        assert_eq!(write(&mut store, next).is_ok(), is_accepted);
    }
}

#[test]
fn a_write_that_is_sent_again_has_no_second_effect() {
    let mut store = running();
    let stop = step(&store, ReleaseState::Running, stop_web());
    write(&mut store, stop.clone()).unwrap();
    assert_eq!(
        write(&mut store, stop),
        Err(WriteError::OutOfSequence.to_string())
    );

    submit(&mut store, request(1, &[])).unwrap();
    assert_eq!(history(&store), [(1, "running")]);
    assert!(store.service(WEB).unwrap().hold.is_some());
}

#[test]
fn a_slow_command_does_not_overwrite_one_that_began_later() {
    for (slow, fast, is_accepted) in [
        (&[][..], &[][..], false),
        (&["a"], &[], false),
        (&[], &["a"], false),
        (&["a"], &["b"], true),
    ] {
        let mut store = running();
        write(&mut store, StackChange::Begin(request(2, slow))).unwrap();
        submit(&mut store, request(3, fast)).unwrap();
        assert_eq!(
            submit(&mut store, request(2, slow)).is_ok(),
            is_accepted,
            "{slow:?}, {fast:?}"
        );
    }
}

#[test]
fn a_slow_command_without_changes_is_refused_only_while_the_later_release_runs() {
    for has_ended in [false, true] {
        let mut store = running();
        let slow = Request {
            changes: String::new(),
            ..request(2, &[])
        };
        write(&mut store, StackChange::Begin(slow.clone())).unwrap();
        submit(&mut store, request(3, &[])).unwrap();
        if has_ended {
            end(&mut store, ReleaseState::Succeeded);
        }

        assert_eq!(submit(&mut store, slow).is_ok(), has_ended);
    }
}

#[test]
fn the_holds_and_the_plan_of_a_release_end_with_it() {
    for is_superseded in [false, true] {
        let mut store = running();
        advance(&mut store, stop_web());
        assert!(releases::owns_holds(
            &store,
            store.service(WEB).unwrap().hold.unwrap().token
        ));

        if is_superseded {
            submit(&mut store, request(2, &[])).unwrap();
            assert_eq!(history(&store), [(1, "superseded"), (2, "running")]);
        } else {
            end(&mut store, ReleaseState::Failed);
        }
        assert_eq!(store.service(WEB).unwrap().hold, None);
        assert_eq!(store.stack_part("s", Part::Plan).is_some(), is_superseded);
    }
}

#[test]
fn a_release_without_changes_takes_no_number() {
    let mut store = running();
    end(&mut store, ReleaseState::Succeeded);
    submit(
        &mut store,
        Request {
            changes: String::new(),
            ..request(2, &[])
        },
    )
    .unwrap();
    end(&mut store, ReleaseState::Succeeded);
    submit(&mut store, request(3, &[])).unwrap();
    assert_eq!(
        history(&store),
        [(1, "succeeded"), (0, "succeeded"), (2, "running")]
    );
}

#[test]
fn failed_builds_displace_no_stored_revision() {
    let mut store = running();
    end(&mut store, ReleaseState::Succeeded);
    for id in 2..=12 {
        submit(&mut store, request(id, &[])).unwrap();
        end(&mut store, ReleaseState::Succeeded);
    }
    for id in 13..100 {
        write(&mut store, StackChange::Begin(request(id, &[]))).unwrap();
    }

    let stack = stacks::read(&store, "s");
    assert_eq!(stack.record.history.len(), 50);
    assert!(
        stack.parts.into_keys().eq([Part::Rollback]
            .into_iter()
            .chain((3..=12).map(Part::Revision)))
    );
    assert_eq!(store.stack_part("s", Part::Revision(2)), None);
}

#[test]
fn a_removal_takes_the_history_along_and_fails_for_an_object_that_others_use() {
    for is_shared in [false, true] {
        let mut store = running();
        let spec = json!({"Name": "page", "Labels": {LABEL_STACK: "s"}}).to_string();
        let (kind, id) = (Kind::Config, ObjectId(7));
        apply_write(
            &mut store,
            &Write::CreateObject {
                kind,
                id,
                spec,
                data: vec![0],
                key_generation: 0,
            },
        )
        .unwrap();
        if is_shared {
            let config =
                json!({"File": {"Name": "page"}, "ConfigID": id.to_string(), "ConfigName": "page"});
            create_service(
                &mut store,
                ServiceId(2),
                "other",
                json!({"Image": "a", "Configs": [config]}),
            );
        }

        submit(
            &mut store,
            Request {
                command: Command::Remove,
                ..request(2, &[])
            },
        )
        .unwrap();
        advance(&mut store, Effect::Remove(vec![WEB]));
        assert!(store.stack("s").unwrap().pruned.contains("s_web"));
        advance(&mut store, Effect::RemoveObjects(vec![(kind, id)]));
        end(&mut store, ReleaseState::Succeeded);

        let result = if is_shared { "failed" } else { "succeeded" };
        assert_eq!(history(&store), [(0, "superseded"), (0, result)]);
        assert_eq!(store.object(kind, id).is_some(), is_shared);
        assert_eq!(store.stack_part("s", Part::Rollback), None);
    }
}

#[test]
fn a_stack_that_dockers_client_has_removed_begins_again_and_is_forgotten() {
    let mut store = running();
    let later = WallTime(u64::MAX);
    end(&mut store, ReleaseState::Succeeded);
    assert_eq!(releases::upkeep(&store, later).count(), 0);
    apply_write(&mut store, &Write::RemoveService { id: WEB }).unwrap();
    assert!(stacks::read(&store, "s").parts.is_empty());

    let mut again = store.clone();
    write(&mut again, StackChange::Begin(request(2, &[]))).unwrap();
    assert_eq!(history(&again), [(0, "succeeded"), (1, "begun")]);
    assert_eq!(again.stack_part("s", Part::Revision(1)), None);

    assert_eq!(releases::upkeep(&store, WallTime(8)).count(), 0);
    let forget = releases::upkeep(&store, later).next().unwrap();
    apply_write(&mut store, &forget).unwrap();
    assert_eq!(
        (store.stack("s"), store.stack_part("s", Part::Revision(1))),
        (None, None)
    );
}

#[test]
fn a_failure_is_alerted_even_if_the_next_release_has_begun() {
    let mut store = running();
    end(&mut store, ReleaseState::Undone);
    submit(&mut store, request(2, &[])).unwrap();

    let alerts = releases::recent_failures(&store, WallTime(8));
    assert_eq!(alerts.len(), 1);
    assert!(alerts[0].message.ends_with("was undone: bad"), "{alerts:?}");
    assert_eq!(releases::recent_failures(&store, WallTime(u64::MAX)), []);
}

#[test]
fn a_version_that_was_undone_is_no_target_for_the_rollback_of_its_service() {
    for (state, is_target) in [
        (ReleaseState::Running, true),
        (ReleaseState::Undoing, false),
    ] {
        let mut store = running();
        let mut spec = store.service_spec(WEB).unwrap().clone();
        spec.task_template.container_spec.image = "b".to_owned();
        let update = Write::UpdateService {
            id: WEB,
            version: store.service(WEB).unwrap().index,
            spec: spec.to_json(),
            rollback: false,
            credentials: CredentialsChange::Keep,
        };
        let version = apply_write(&mut store, &update).unwrap();
        let verdict = step(&store, state, Effect::None);
        write(&mut store, verdict).unwrap();

        let rollback = step(&store, state, Effect::Rollback { id: WEB, version });
        write(&mut store, rollback).unwrap();

        assert_eq!(
            store
                .service_spec(WEB)
                .unwrap()
                .task_template
                .container_spec
                .image,
            "a"
        );
        assert_eq!(
            store.service(WEB).unwrap().previous_spec.is_some(),
            is_target
        );
    }
}
