use serde_json::{Value, json};
use shoal_protocol::stack::{Entry, ReleaseState};
use shoal_protocol::value::Value as Stored;
use shoal_protocol::write::Write;
use shoal_protocol::{Key, NodeId, ServiceId};

use super::*;
use crate::core::catalog::write_rules::tests::apply_write;
use crate::storage::images::ServiceImages;

const FILE_BYTES: usize = 100_000;

fn create(store: &mut Store, id: u128, label: &str) {
    let spec = json!({"Name": format!("f{id}"), "Labels": {LABEL_STACK: "shop", label: "1"}});
    let write = Write::CreateObject {
        kind: Kind::Secret,
        id: ObjectId(id),
        spec: spec.to_string(),
        data: vec![0; FILE_BYTES],
        key_generation: 1,
    };
    apply_write(store, &write).unwrap();
}

fn spec(file: u128) -> Value {
    let id = ObjectId(file).to_string();
    let secret = json!({"File": {"Name": "f"}, "SecretID": id, "SecretName": format!("f{file}")});
    let container = json!({"Image": format!("app:{file}"), "Secrets": [secret]});
    json!({"Name": "web", "TaskTemplate": {"ContainerSpec": container}})
}

/// Returns a stack whose files 1 and 2 belong to the revisions 1 and 2, 3 to a rollback, 4 to the service, 5 to a
/// failed deployment, 6 to the user, and 7 to a deployment in progress.
fn shop() -> Store {
    let mut store = Store::new();
    for id in 1..=5 {
        create(&mut store, id, SOURCE.name);
    }
    create(&mut store, 6, "declared");

    let service = Write::CreateService {
        id: ServiceId(1),
        spec: spec(4).to_string(),
        credentials: None,
    };
    apply_write(&mut store, &service).unwrap();

    let read = |file| ServiceSpec::read(&spec(file).to_string()).unwrap();
    let member = Member {
        previous: Some(read(3)),
        ..Member::default()
    };
    let mut parts = vec![(Part::Rollback, part::encode(&[member]))];
    let mut record = StackRecord {
        name: "shop".to_owned(),
        ..StackRecord::default()
    };
    for revision in [1, 2] {
        let mut entry = Entry {
            revision,
            began: store.last_index() + 1,
            closed: revision,
            ..Entry::default()
        };
        entry.progress.state = ReleaseState::Succeeded;
        record.history.push(entry);
        parts.push((
            Part::Revision(revision),
            part::encode(&[SavedService::new(
                String::new(),
                read(revision.into()),
                false,
            )]),
        ));
    }

    let parts = parts.into_iter().map(|(part, bytes)| {
        (
            Key::stack_part("shop", part),
            Stored::StackPart(bytes.into()),
        )
    });
    for (key, value) in parts.chain([(Key::stack("shop"), Stored::Stack(record))]) {
        store
            .put(key, Default::default(), NodeId(1), Some(&value))
            .unwrap();
    }
    create(&mut store, 7, SOURCE.name);
    store
}

#[test]
fn leftovers_go_first_then_the_oldest_revisions_and_nothing_else() {
    let store = shop();
    for (files, want) in [
        (1, Some((vec![5], vec![]))),
        (2, Some((vec![5, 1], vec![1]))),
        (3, Some((vec![5, 1, 2], vec![1, 2]))),
        (4, None),
    ] {
        let dropped = make_room(&store, files * FILE_BYTES);
        let ids = dropped.map(|Dropped { files, revisions }| {
            (
                Vec::from_iter(files.iter().map(|(_, id)| id.0)),
                Vec::from_iter(revisions.iter().map(|(_, number)| *number)),
            )
        });
        assert_eq!(ids, want, "room for {files}");
    }
}

#[test]
fn images_of_a_rollback_are_needed_and_those_of_revisions_are_history() {
    let wanted = ServiceImages::from_store(&shop()).unwrap().references();
    assert_eq!(Vec::from_iter(wanted.needed), ["app:3", "app:4"]);
    assert_eq!(Vec::from_iter(wanted.in_history), ["app:1", "app:2"]);
}
