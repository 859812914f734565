//! Tests of exec in tasks on any node.

use crate::tests::*;

#[tokio::test]
async fn tasks_are_found_by_name_slot_and_id() {
    let fake = FakeBackend::new();
    {
        let mut store = fake.store.lock();
        service(
            &mut store,
            ServiceId(11),
            &SPEC.replace("\"web\"", "\"web.1\"").replace("8080", "8081"),
            1,
        );
        slot(
            &mut store,
            ServiceId(11),
            7,
            Some(ME),
            Some(TaskState::Failed),
        );
        let global = SlotTask {
            id: TaskId(5),
            node: Some(OTHER),
            desired: TaskState::Running,
            ..SlotTask::default()
        };
        let name = SlotName::Node(OTHER);
        put(
            &mut store,
            Key::Slot(ServiceId(11), name),
            &value::Value::Slot(Slot::new(vec![global])),
        );
    }
    let server = Server::start(fake);
    let first = TaskId(10_000_001);
    let second = TaskId(10_000_002);
    let failed = TaskId(11_000_007);
    for (name, want) in [
        (first.to_string(), Ok(first)),
        ("web.2".to_owned(), Ok(second)),
        (format!("web.2.{second}"), Ok(second)),
        (format!("web.2.{first}"), Err("not found")),
        ("web.1.7".to_owned(), Ok(failed)),
        ("web.1.n2".to_owned(), Ok(TaskId(5))),
        (format!("web.1.{OTHER}"), Ok(TaskId(5))),
        (
            "web".to_owned(),
            Err("is ambiguous (2 matches found): web.1, web.2"),
        ),
        // `web.1` names a slot of one service and is the name of another service.
        ("web.1".to_owned(), Ok(first)),
        ("web.9".to_owned(), Err("not found")),
        ("we".to_owned(), Err("not found")),
        (
            "c".repeat(12),
            Err("is ambiguous (3 matches found): web.1, web.2, web.1.7"),
        ),
        ("c".repeat(11), Err("not found")),
        (first.to_string()[..24].to_owned(), Err("is ambiguous")),
    ] {
        match want {
            Ok(task) => assert_eq!(
                server.get(&format!("/tasks/{name}")).await["ID"],
                task.to_string(),
                "{name}"
            ),
            Err(want) => {
                let (_, message) = server
                    .expect_error(Method::GET, &format!("/tasks/{name}"), "")
                    .await;
                assert!(message.contains(want), "{name}: {message}");
            }
        }
    }
}

#[tokio::test]
async fn exec_is_forwarded_to_the_tasks_node() {
    let server = Server::start(FakeBackend::new());
    let (status, _) = server
        .send(Method::POST, "/v1.41/tasks/web.2/exec", "{}")
        .await;
    assert_eq!(status, StatusCode::OK);
    let (status, _) = server
        .send(Method::GET, "/tasks/web.2/exec/ab/json", "")
        .await;
    assert_eq!(status, StatusCode::OK);
    assert_eq!(
        *server.fake.peer_requests.lock(),
        ["POST /tasks/web.2/exec", "GET /tasks/web.2/exec/ab/json"]
    );
    let (status, message) = server
        .expect_error(Method::POST, "/tasks/web.3/exec", "{}")
        .await;
    assert_eq!(
        (status, message.as_str()),
        (409, "task web.3 is not running: it is pending")
    );
    let (status, message) = server
        .expect_error(Method::GET, "/tasks/web.1/exec/ab/json", "")
        .await;
    assert_eq!(
        (status, message.as_str()),
        (404, "No such exec instance: ab")
    );
}

#[tokio::test]
async fn a_worker_reaches_its_own_tasks_alone() {
    let server = Server::start(FakeBackend {
        role: Role::Worker,
        ..FakeBackend::new()
    });
    for (method, path) in [
        (Method::POST, "/tasks/web.2/exec"),
        (Method::POST, "/tasks/web.2/exec/ab/start"),
    ] {
        let (status, message) = server.expect_error(method, path, "{}").await;
        assert_eq!(status, 403);
        assert!(
            message.starts_with("task web.2 is on node n2, and this node is a worker"),
            "{message}"
        );
    }
    assert!(server.fake.peer_requests.lock().is_empty());
    let (status, _) = server
        .expect_error(Method::POST, "/tasks/web.1/exec/ab/start", "{}")
        .await;
    assert_eq!(status, 404, "its own task is looked at");
}
