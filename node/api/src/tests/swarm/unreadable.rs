//! Tests that objects whose records another version wrote are listed as unreadable and can be removed.

use crate::tests::*;

#[tokio::test]
async fn unreadable_objects_are_shown_and_can_be_removed() {
    let server = Server::start(FakeBackend::new());
    let keys = [Key::Service(WEB), Key::Node(OTHER)];
    for key in keys {
        let mut store = server.fake.store.lock();
        let mut record = store.record(&key).unwrap();
        (record.schema, record.stamp.seq) = (value::SCHEMA + 1, 99);
        store.merge(&record);
    }
    let service = server.get("/services?status=true").await[0].clone();
    assert_eq!(
        (&service["ID"], &service["Spec"]["Name"]),
        (&json!(WEB), &json!(WEB))
    );
    assert_eq!(service["ServiceStatus"]["RunningTasks"], 2, "{service}");
    let message = service["UpdateStatus"]["Message"].as_str().unwrap();
    assert!(
        message.contains("cannot read the service's record: schema 2 is not known"),
        "{message}"
    );
    let tasks = server
        .get(&format!(
            "/tasks?filters=%7B%22service%22:%7B%22{WEB}%22:true%7D%7D"
        ))
        .await;
    assert_eq!(tasks.as_array().unwrap().len(), 3);
    let node = server.get(&format!("/nodes/{OTHER}")).await;
    assert_eq!(
        (
            &node["Description"]["Hostname"],
            &node["Spec"]["Availability"]
        ),
        (&json!("n2"), &json!("pause"))
    );
    for path in [format!("/services/{WEB}"), "/nodes/n2".to_owned()] {
        assert_ne!(
            server.send(Method::DELETE, &path, "").await.0,
            StatusCode::NOT_FOUND,
            "{path}"
        );
    }
    let removed = [
        Write::RemoveService { id: WEB },
        Write::RemoveNode {
            id: OTHER,
            force: false,
        },
    ];
    assert_eq!(*server.fake.writes.lock(), removed);
}
