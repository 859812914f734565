use serde_json::{Value, json};
use shoal_protocol::ServiceId;
use shoal_protocol::write::Write;

use super::*;
use crate::core::catalog::write_rules::tests::apply_write;
use crate::storage::images::ServiceImages;

const FILE_BYTES: usize = 100_000;

fn create(store: &mut Store, kind: Kind, id: u128, label: &str, data: Vec<u8>) {
    let spec = json!({"Name": format!("f{id}"), "Labels": {LABEL_STACK: "shop", label: "1"}});
    let write = Write::CreateObject {
        kind,
        id: ObjectId(id),
        spec: spec.to_string(),
        data,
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

/// Returns a stack whose files 1 and 2 belong to the revisions 11 and 12, 3 to a rollback, 4 to the service, 5 to a
/// failed deployment, 6 to the user, and 7 to a deployment in progress.
fn shop() -> Store {
    let mut store = Store::new();
    for id in 1..=5 {
        create(
            &mut store,
            Kind::Secret,
            id,
            SOURCE.name,
            vec![0; FILE_BYTES],
        );
    }
    create(&mut store, Kind::Secret, 6, "declared", vec![0; FILE_BYTES]);

    for (file, label) in [(1, REVISION), (2, REVISION), (3, ROLLBACK)] {
        let record = json!({"Services": [{"Name": "web", "Spec": spec(file)}, {"Spec": null}]});
        create(
            &mut store,
            Kind::Config,
            10 + file,
            label.name,
            record.to_string().into(),
        );
    }
    let service = Write::CreateService {
        id: ServiceId(1),
        spec: spec(4).to_string(),
        credentials: None,
    };
    apply_write(&mut store, &service).unwrap();

    create(&mut store, Kind::Config, 20, HISTORY.name, vec![0]);
    create(
        &mut store,
        Kind::Secret,
        7,
        SOURCE.name,
        vec![0; FILE_BYTES],
    );
    store
}

#[test]
fn leftovers_go_first_then_the_oldest_revisions_and_nothing_else() {
    let store = shop();
    for (files, want) in [
        (1, Some(vec![5])),
        (2, Some(vec![1, 5, 11])),
        (3, Some(vec![1, 2, 5, 11, 12])),
        (4, None),
    ] {
        let dropped = make_room(&store, files * FILE_BYTES);
        let ids = dropped.map(|files| Vec::from_iter(files.iter().map(|file| file.id.0)));
        assert_eq!(ids, want, "room for {files}");
    }
}

#[test]
fn images_of_a_rollback_are_needed_and_those_of_revisions_are_history() {
    let wanted = ServiceImages::from_store(&shop()).unwrap().references();
    assert_eq!(Vec::from_iter(wanted.needed), ["app:3", "app:4"]);
    assert_eq!(Vec::from_iter(wanted.in_history), ["app:1", "app:2"]);
}
