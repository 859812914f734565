use serde_json::{Value as Json, json};
use shoal_protocol::object::Object;
use shoal_protocol::value::Value;
use shoal_protocol::write::Write;
use shoal_protocol::write::stack::StackChange;
use shoal_protocol::{Level, NodeId, ServiceId};
use shoal_release::StackState;

use super::*;
use crate::core::catalog::write_rules::tests::apply_write;
use crate::state::stacks;

fn put(store: &mut Store, key: Key, value: Value) {
    store
        .put(key, Default::default(), NodeId(1), Some(&value))
        .unwrap();
}

fn config(store: &mut Store, mut labels: Json, data: &Json) {
    labels[LABEL_STACK] = "s".into();
    let index = store.last_index() + 1;
    let name = format!("config{index}");
    let spec = json!({"Name": name, "Labels": labels}).to_string();
    let head = ObjectHead {
        index,
        name,
        spec,
        created: WallTime(0),
        updated: WallTime(0),
        key_generation: 0,
    };
    put(
        store,
        Key::Object(Kind::Config, ObjectId(index.into())),
        Value::Object(Object {
            head,
            data: data.to_string().into(),
        }),
    );
}

fn spec(image: &str) -> Json {
    json!({"Name": "web", "Labels": {LABEL_STACK: "s"}, "TaskTemplate": {"ContainerSpec": {"Image": image}}})
}

fn specs(image: &str) -> Json {
    json!({"Services": [{"Name": "web", "Spec": spec(image)}]})
}

/// Returns a stack with a good revision, an undone one, and a third whose client has reported this result.
fn stack(result: &str, mut rollback_labels: Json) -> Store {
    let mut store = Store::new();
    put(&mut store, Key::LEVEL, Value::Level(Level::CURRENT));
    let create = Write::CreateService {
        id: ServiceId(1),
        spec: spec("v3").to_string(),
        credentials: None,
    };
    apply_write(&mut store, &create).unwrap();

    let entries = json!([
        {"Revision": 1, "CreatedAt": "2027-01-05 21:28:18 +0000 UTC", "Author": "ada", "Result": "succeeded", "Commit": "c0ffee"},
        {"Revision": 2, "Result": "unhealthy", "Detail": "undone: it was bad"},
        {"Revision": 3, "Expected": [{"Name": "web", "Index": 0}], "Routes": {"shop.test": 200}},
    ]);
    config(&mut store, json!({HISTORY: "3", RESULT: result}), &entries);
    config(&mut store, json!({REVISION: "1"}), &specs("v1"));
    rollback_labels[ROLLBACK] = "2".into();
    config(&mut store, rollback_labels, &specs("v1"));
    store
}

fn migrate(store: &mut Store) -> StackState {
    apply_write(
        store,
        &Write::Stack {
            name: "s".to_owned(),
            change: Box::new(StackChange::Migrate),
        },
    )
    .unwrap();
    assert!(names(store).is_empty() && store.objects(Kind::Config).count() == 0);
    StackState::of(&stacks::read(store, "s")).unwrap()
}

#[test]
fn the_history_and_the_revisions_read_the_same_before_and_after_the_migration() {
    let mut store = stack("succeeded", json!({}));
    let before = stacks::read(&store, "s");
    let state = migrate(&mut store);
    assert_eq!(stacks::read(&store, "s"), before);

    let [first, second, _] = &state.history[..] else {
        panic!("{:?}", state.history);
    };
    assert_eq!(
        (&*first.request.author, &*first.request.commit),
        ("ada", "c0ffee")
    );
    assert!(first.started.to_string().starts_with("2027-01-05T21:28:18"));
    assert_eq!(
        (second.progress.state, &*second.progress.cause),
        (ReleaseState::Undone, "it was bad")
    );

    let images = state
        .revisions
        .iter()
        .map(|(number, saved)| (*number, &*saved[0].spec.task_template.container_spec.image));
    assert_eq!(Vec::from_iter(images), [(1, "v1"), (3, "v3")]);
    assert_eq!(
        (state.rollback.len(), state.routes["shop.test"]),
        (1, Some(200))
    );
}

#[test]
fn a_deployment_without_a_good_result_stays_unproven() {
    for (result, want, unproven) in [
        ("detached", ReleaseState::Succeeded, 0),
        ("rejected", ReleaseState::Failed, 1),
    ] {
        let state = migrate(&mut stack(result, json!({UNFINISHED: "true"})));
        assert_eq!(
            (state.history[2].progress.state, state.unproven.len()),
            (want, unproven),
            "{result}"
        );
    }
}

#[test]
fn a_running_release_ends_and_leaves_its_undo_to_the_next_command() {
    let mut store = stack("unfinished", json!({UNFINISHED: "true"}));
    let current = previous::Release {
        id: 7,
        revision: 3,
        ..previous::Release::default()
    };
    put(
        &mut store,
        previous::key("s"),
        Value::PreviousStack(previous::Record {
            name: "s".to_owned(),
            current,
            ..Default::default()
        }),
    );
    put(
        &mut store,
        Key::stack_part("s", Part::Plan),
        Value::StackPart(vec![1].into()),
    );
    assert_eq!(
        stacks::record(&store, "s").running().unwrap().progress.wait,
        STALLED
    );

    let state = migrate(&mut store);
    assert_eq!(
        (state.history[2].progress.state, state.unproven.len()),
        (ReleaseState::Failed, 1)
    );
    assert_eq!(store.stack_part("s", Part::Plan), None);
}

#[test]
fn a_failed_build_stays_the_latest_command() {
    let state = migrate(&mut stack("succeeded", json!({REFUSED: "true"})));
    let latest = state
        .history
        .iter()
        .max_by_key(|entry| entry.last_index())
        .unwrap();
    assert_eq!(
        (latest.revision, latest.progress.state),
        (0, ReleaseState::Abandoned)
    );
}

#[test]
fn the_first_command_migrates_its_stack() {
    let mut store = stack("succeeded", json!({}));
    let change = Box::new(StackChange::Begin(Request::default()));
    apply_write(
        &mut store,
        &Write::Stack {
            name: "s".to_owned(),
            change,
        },
    )
    .unwrap();
    assert_eq!(store.stack("s").unwrap().history[3].revision, 4);
}

#[test]
fn a_client_of_the_previous_version_cannot_lock_a_stack() {
    let spec =
        json!({"Name": "s.deploy-lock", "Labels": {previous::LOCK_LABEL: "ada"}}).to_string();
    let lock = Write::CreateObject {
        kind: Kind::Config,
        id: ObjectId(1),
        spec,
        data: vec![0],
        key_generation: 0,
    };
    assert_eq!(
        apply_write(&mut Store::new(), &lock),
        Err(previous::REFUSAL.to_owned())
    );
}
