//! Tests that reads return the fields that Docker's clients were seen to use, with the values that they expect.

use shoal_containers::log_capture::LogCapture;

use crate::tests::*;

fn keys(value: &Value) -> Vec<&str> {
    value
        .as_object()
        .unwrap()
        .keys()
        .map(String::as_str)
        .collect()
}

#[tokio::test]
async fn ping_version_and_info_describe_the_daemon() {
    let server = Server::start(FakeBackend::new());
    for method in [Method::GET, Method::HEAD] {
        let (parts, body) = server.send_for_parts(method.clone(), "/_ping", "").await;
        assert_eq!(parts.status, StatusCode::OK);
        for (name, want) in [
            ("api-version", "1.50"),
            ("ostype", "linux"),
            ("docker-experimental", "false"),
            ("swarm", "active/manager"),
        ] {
            assert_eq!(parts.headers[name], want);
        }
        assert_eq!(body.is_empty(), method == Method::HEAD);
    }
    let version = server.get("/v1.41/version").await;
    assert_eq!(version["Components"][0]["Details"]["ApiVersion"], "1.50");
    assert_eq!(version["Arch"], "amd64");
    let swarm = &server.get("/v1.50/info").await["Swarm"];
    assert_eq!(swarm["NodeID"], json!(ME));
    assert_eq!(swarm["LocalNodeState"], "active");
    assert_eq!(swarm["ControlAvailable"], true);
    assert_eq!(
        (&swarm["Nodes"], &swarm["Managers"]),
        (&json!(2), &json!(1))
    );
    assert_eq!(swarm["RemoteManagers"][0]["Addr"], "10.77.0.1:2377");
    let status = server.get("/shoal/status").await;
    let names = "Agree Cluster Leases LossesTolerated Node Nodes Notes Problems Quorum Services Voters Warnings";
    assert_eq!(keys(&status), names.split(' ').collect::<Vec<_>>());
    let reason = "web.3: no suitable node (1 node not ready)";
    let want = json!([{"ID": WEB, "Name": "web", "Running": 2, "Desired": 3, "Reason": reason}]);
    assert_eq!(status["Services"], want);

    let messages = |status: &Value| {
        Vec::from_iter(
            status["Problems"]
                .as_array()
                .unwrap()
                .iter()
                .map(|problem| problem["Message"].clone()),
        )
    };
    let of_service = format!("service web runs 2 of 3 tasks: {reason}");
    assert_eq!(messages(&status), [&*of_service]);
    assert_eq!(
        messages(&server.get("/shoal/status?all=1").await),
        [&*of_service, "on n2: its disk is full"]
    );
}

#[tokio::test]
async fn a_service_has_everything_its_user_wrote() {
    let server = Server::start(FakeBackend::new());
    let list = server.get("/services?status=true").await;
    assert_eq!(
        list[0]["ServiceStatus"],
        json!({"RunningTasks": 2, "DesiredTasks": 3, "CompletedTasks": 0})
    );
    for name in [
        "web".to_owned(),
        WEB.to_string(),
        WEB.to_string()[..25].to_owned(),
    ] {
        let service = server.get(&format!("/services/{name}")).await;
        assert_eq!(
            keys(&service),
            [
                "CreatedAt",
                "Endpoint",
                "ID",
                "Spec",
                "UpdatedAt",
                "Version"
            ]
        );
        // Swarm adds these fields when it stores a spec.
        let mut want: Value = serde_json::from_str(SPEC).unwrap();
        want["TaskTemplate"]["Runtime"] = json!("container");
        want["TaskTemplate"]["ForceUpdate"] = json!(0);
        want["TaskTemplate"]["ContainerSpec"]["Isolation"] = json!("default");
        assert_eq!(service["Spec"], want);
        assert_eq!(service["Endpoint"]["Ports"][0]["PublishedPort"], 8080);
        assert_eq!(service["Endpoint"]["Spec"]["Mode"], "vip");
        assert_eq!(service["Endpoint"].get("VirtualIPs"), None);
        assert_eq!(service["Version"]["Index"], 1);
        assert_eq!(service["CreatedAt"], "2026-11-23T01:51:42.500000000Z");
    }
    let filled = &server.get("/services/web?insertDefaults=true").await["Spec"];
    assert_eq!(filled["UpdateConfig"]["Monitor"], 5_000_000_000u64);
    assert_eq!(
        filled["UpdateConfig"]["MaxFailureRatio"].to_string(),
        "0",
        "Go's clients write no fraction either"
    );
    assert_eq!(filled["UpdateConfig"].get("Delay"), None);
    assert_eq!(
        filled["TaskTemplate"]["RestartPolicy"]["Delay"],
        5_000_000_000u64
    );
    assert_eq!(
        filled["TaskTemplate"]["ContainerSpec"]["StopGracePeriod"],
        10_000_000_000u64
    );
}

#[tokio::test]
async fn a_job_reports_its_iteration_and_completions() {
    let fake = FakeBackend::new();
    {
        let mut store = fake.store.lock();
        let spec = SPEC.replace(
            r#""Replicated":{"Replicas":3}"#,
            r#""ReplicatedJob":{"TotalCompletions":5}"#,
        );
        service(&mut store, WEB, &spec, 2);
        let task = |id, index, desired, last_seen| SlotTask {
            id: TaskId(id),
            node: Some(ME),
            desired,
            created: WallTime(1),
            index,
            template: r#"{"ContainerSpec":{"Image":"lab/web:1"}}"#.to_owned().into(),
            last_seen,
            ..SlotTask::default()
        };
        let done = Some(TaskState::Complete);
        let slots = [
            vec![
                task(20, 2, TaskState::Shutdown, done),
                task(10, 1, TaskState::Shutdown, done),
            ],
            vec![
                task(21, 2, TaskState::Running, None),
                task(11, 1, TaskState::Shutdown, done),
            ],
        ];
        for (number, tasks) in (0u32..).zip(slots) {
            put(
                &mut store,
                Key::Slot(WEB, SlotName::Replica(number)),
                &value::Value::Slot(Slot::new(tasks)),
            );
        }
    }
    let server = Server::start(fake);
    let found = &server.get("/services?status=true").await[0];
    assert_eq!(found["JobStatus"]["JobIteration"]["Index"], 1);
    assert_eq!(found["JobStatus"]["LastExecution"], found["UpdatedAt"]);
    assert_eq!(
        found["Spec"]["Mode"]["ReplicatedJob"],
        json!({"MaxConcurrent": 1, "TotalCompletions": 5})
    );
    assert_eq!(found["ServiceStatus"]["CompletedTasks"], 1, "of this run");
    assert_eq!(found["ServiceStatus"]["DesiredTasks"], 1);
    let tasks =
        server.get("/tasks?filters=%7B%22service%22:%7B%22web%22:true%7D,%22_up-to-date%22:%7B%22true%22:true%7D%7D");
    let tasks = tasks.await;
    let reported: Vec<_> = tasks
        .as_array()
        .unwrap()
        .iter()
        .filter(|task| task["Slot"].as_u64() < Some(2))
        .collect();
    assert_eq!(
        reported
            .iter()
            .map(|task| &task["Slot"])
            .collect::<Vec<_>>(),
        [&json!(0), &json!(1)]
    );
    assert!(
        reported
            .iter()
            .all(|task| task["DesiredState"] == "complete" && task["JobIteration"]["Index"] == 1)
    );
    for (mode, count) in [("replicated-job", 1), ("replicated", 0), ("global-job", 0)] {
        let found = server
            .get(&format!(
                "/services?filters=%7B%22mode%22:%7B%22{mode}%22:true%7D%7D"
            ))
            .await;
        assert_eq!(found.as_array().unwrap().len(), count, "{mode}");
    }
}

#[tokio::test]
async fn a_failed_update_stays_visible_when_its_rollback_is_written() {
    let fake = FakeBackend::new();
    {
        let mut store = fake.store.lock();
        service(&mut store, WEB, SPEC, 2);
        let failed = Progress {
            index: 2,
            state: UpdateState::RollbackStarted,
            started: WallTime(5),
            completed: None,
            message: "task failed".to_owned(),
        };
        put(
            &mut store,
            Key::Progress(WEB),
            &value::Value::Progress(failed),
        );

        let mut restored = store.service(WEB).unwrap().clone();
        restored.index = 3;
        restored.rolled_back = true;
        put(
            &mut store,
            Key::Service(WEB),
            &value::Value::Service(restored),
        );
    }

    let found = Server::start(fake).get("/services/web").await;
    assert_eq!(found["Version"]["Index"], 3);
    assert_eq!(found["UpdateStatus"]["State"], "rollback_started");
}

#[tokio::test]
async fn the_status_of_an_update_is_that_of_the_present_spec() {
    let fake = FakeBackend::new();
    {
        let mut store = fake.store.lock();
        service(&mut store, WEB, SPEC, 2);
        let progress = |index| {
            value::Value::Progress(Progress {
                index,
                state: UpdateState::Paused,
                started: WallTime(5),
                completed: None,
                message: "task failed".to_owned(),
            })
        };
        put(&mut store, Key::Progress(WEB), &progress(2));
    }
    let server = Server::start(fake);
    let found = server.get("/services/web").await;
    assert_eq!(found["UpdateStatus"]["State"], "paused");
    assert_eq!(found["UpdateStatus"]["Message"], "task failed");
    assert_eq!(found["PreviousSpec"]["Name"], "web");
    assert_eq!(
        server.get("/shoal/status").await["Notes"],
        json!(["service web: task failed"])
    );
    service(&mut server.fake.store.lock(), WEB, SPEC, 3);
    assert_eq!(
        server.get("/services/web").await["UpdateStatus"],
        Value::Null
    );
    assert_eq!(server.get("/shoal/status").await["Notes"], json!([]));
    {
        let mut store = server.fake.store.lock();
        let scaled = ServiceObject {
            update: Some(2),
            ..store.service(WEB).unwrap().clone()
        };
        put(
            &mut store,
            Key::Service(WEB),
            &value::Value::Service(scaled),
        );
    }
    assert_eq!(
        server.get("/services/web").await["UpdateStatus"]["State"],
        "paused",
        "it is the same update"
    );
}

#[tokio::test]
async fn tasks_report_their_node_or_why_they_are_pending() {
    let server = Server::start(FakeBackend::new());
    let tasks = server
        .get("/tasks?filters=%7B%22service%22:%7B%22web%22:true%7D%7D")
        .await;
    let task = &tasks[0];
    assert_eq!((&task["Slot"], &task["NodeID"]), (&json!(1), &json!(ME)));
    assert_eq!(task["Spec"]["ContainerSpec"]["Image"], "lab/web:1");
    assert_eq!(task["Status"]["State"], "running");
    assert_eq!(task["Status"]["ContainerStatus"]["PID"], 7);
    assert_eq!(
        task["Status"]["Timestamp"],
        "2026-11-23T01:51:44.000000000Z"
    );
    assert_eq!(task["DesiredState"], "running");
    assert_eq!(tasks[2]["Status"]["State"], "pending");
    assert_eq!(
        tasks[2]["Status"]["Err"],
        "no suitable node (1 node not ready)"
    );
    let id = task["ID"].as_str().unwrap();
    assert_eq!(server.get(&format!("/tasks/{id}")).await["ID"], *id);
    let of_node = server
        .get("/tasks?filters=%7B%22node%22:%7B%22n2%22:true%7D%7D")
        .await;
    assert_eq!(
        (of_node.as_array().unwrap().len(), &of_node[0]["Slot"]),
        (1, &json!(2))
    );
    let none = server
        .get("/tasks?filters=%7B%22service%22:%7B%22nosuch%22:true%7D%7D")
        .await;
    assert_eq!(none, json!([]));
}

#[tokio::test]
async fn tasks_of_an_older_spec_are_not_up_to_date_unless_only_the_number_changed() {
    let server = Server::start(FakeBackend::new());
    let path = "/tasks?filters=%7B%22_up-to-date%22:%7B%22true%22:true%7D%7D";
    assert_eq!(server.get(path).await.as_array().unwrap().len(), 3);
    let scaled = SPEC.replace("\"Replicas\":3", "\"Replicas\":5");
    service(&mut server.fake.store.lock(), WEB, &scaled, 2);
    assert_eq!(server.get(path).await.as_array().unwrap().len(), 3);
    let updated = SPEC.replace("lab/web:1", "lab/web:2");
    service(&mut server.fake.store.lock(), WEB, &updated, 3);
    assert_eq!(server.get(path).await, json!([]));
}

#[tokio::test]
async fn the_tasks_of_a_lost_node_are_orphaned() {
    let server = Server::start(FakeBackend {
        other_state: NodeState::Down,
        ..FakeBackend::new()
    });
    let tasks = server.get("/tasks").await;
    assert_eq!(tasks[1]["Status"]["State"], "orphaned");
    let list = server.get("/services?status=true").await;
    assert_eq!(list[0]["ServiceStatus"]["RunningTasks"], 1);
    let nodes = server.get("/nodes").await;
    assert_eq!(nodes[1]["Status"]["State"], "down");
}

#[tokio::test]
async fn tasks_of_a_removed_node_say_its_name_and_do_not_run() {
    let server = Server::start(FakeBackend::new());
    let running = async || {
        server.get("/services?status=true").await[0]["ServiceStatus"]["RunningTasks"].as_u64()
    };
    let before = running().await;
    {
        let mut store = server.fake.store.lock();
        store
            .put(
                Key::Node(OTHER),
                Stamp {
                    lineage: 0,
                    epoch: 1,
                    seq: 9,
                },
                ME,
                None,
            )
            .unwrap();
        // Twice, because the first call only notes what does not count any more.
        (0..2).for_each(|_| drop(store.prune_reports(ME)));
    }
    assert_eq!(
        server.send(Method::GET, "/nodes/n2", "").await.0,
        StatusCode::NOT_FOUND
    );
    let task = &server.get("/tasks").await[1];
    assert_eq!(
        (&task["NodeHostname"], &task["Status"]["State"]),
        (&json!("n2"), &json!("orphaned"))
    );
    assert!(running().await < before);
}

#[tokio::test]
async fn nodes_are_shown_as_docker_shows_them() {
    let server = Server::start(FakeBackend::new());
    let nodes = server.get("/nodes").await;
    assert_eq!(
        nodes[0]["ManagerStatus"],
        json!({"Leader": true, "Reachability": "reachable", "Addr": "10.77.0.1:2377"})
    );
    assert_eq!(
        keys(&nodes[1]),
        [
            "CreatedAt",
            "Description",
            "ID",
            "Spec",
            "Status",
            "UpdatedAt",
            "Version"
        ]
    );
    assert_eq!(nodes[1]["Description"]["Hostname"], "n2");
    assert_eq!(
        nodes[1]["Description"]["Resources"]["NanoCPUs"],
        2_000_000_000u64
    );
    assert_eq!(
        nodes[1]["Status"],
        json!({"State": "ready", "Addr": "10.77.0.1"})
    );
    assert_eq!(nodes[1]["Spec"]["Role"], "worker");
    for (filter, count) in [
        ("role%22:%7B%22worker", 1),
        ("name%22:%7B%22n1", 1),
        ("node.label%22:%7B%22zone=a", 2),
        ("id%22:%7B%22x", 0),
    ] {
        let found = server
            .get(&format!("/nodes?filters=%7B%22{filter}%22:true%7D%7D"))
            .await;
        assert_eq!(found.as_array().unwrap().len(), count, "{filter}");
    }
}

#[tokio::test]
async fn workers_read_but_do_not_see_tokens() {
    let server = Server::start(FakeBackend {
        role: Role::Worker,
        ..FakeBackend::new()
    });
    assert_eq!(server.get("/services").await[0]["Spec"]["Name"], "web");
    let (status, message) = server.expect_error(Method::GET, "/swarm", "").await;
    assert_eq!(status, 503);
    assert!(
        message.starts_with("This node is not a swarm manager. Worker nodes can't be used"),
        "{message}"
    );
    assert_eq!(
        server.get("/info").await["Swarm"]["ControlAvailable"],
        false
    );
}

#[tokio::test]
async fn a_node_outside_any_cluster_says_so() {
    let server = Server::start(FakeBackend {
        in_cluster: false,
        ..FakeBackend::new()
    });
    for path in ["/nodes", "/services", "/tasks", "/swarm"] {
        let (status, message) = server.expect_error(Method::GET, path, "").await;
        assert_eq!(status, 503);
        assert!(
            message.starts_with("This node is not a swarm manager. Use \"docker swarm init\""),
            "{message}"
        );
    }
    assert_eq!(
        server.get("/info").await["Swarm"]["LocalNodeState"],
        "inactive"
    );
}

#[tokio::test]
async fn missing_objects_have_dockers_messages() {
    let server = Server::start(FakeBackend::new());
    for (method, path, status, message) in [
        (
            Method::GET,
            "/services/nosuch",
            404,
            "service nosuch not found",
        ),
        (Method::GET, "/services/we", 404, "service we not found"),
        (Method::GET, "/nodes/nosuch", 404, "node nosuch not found"),
        (
            Method::GET,
            "/nodes/000",
            400,
            "node 000 is ambiguous (2 matches found)",
        ),
        (Method::GET, "/nosuch", 404, "page not found"),
        (
            Method::GET,
            "/v1.99/info",
            400,
            "client version 1.99 is too new. Maximum supported API version is 1.50",
        ),
        (
            Method::PUT,
            "/networks",
            501,
            "this operation on networks is not supported yet (PUT /networks)",
        ),
        (
            Method::PUT,
            "/v1.41/secrets/x",
            501,
            "this operation on secrets is not supported yet (PUT /secrets/x)",
        ),
        (
            Method::GET,
            "/distribution/lab/web:1",
            501,
            "this registry query (GET /distribution/lab/web:1) is not supported yet",
        ),
        (
            Method::GET,
            "/services?filters=%7B%22colour%22:%7B%22red%22:true%7D%7D",
            400,
            "invalid filter 'colour'",
        ),
        (
            Method::DELETE,
            "/images/lab/web:1",
            404,
            "No such image: lab/web:1 on n1",
        ),
    ] {
        assert_eq!(
            server.expect_error(method, path, "").await,
            (status, message.to_owned()),
            "{path}"
        );
    }
}

#[tokio::test]
async fn metrics_reflect_the_cluster_state() {
    let server = Server::start(FakeBackend::new());
    server.get("/nodes").await;
    let (_, body) = server.send(Method::GET, "/metrics", "").await;
    let text = String::from_utf8(body.to_vec()).unwrap();
    for line in [
        "shoal_nodes{state=\"ready\"} 2",
        "shoal_tasks{state=\"running\"} 2",
        "shoal_tasks{state=\"pending\"} 1",
        &format!(
            "shoal_task_cpu_seconds_total{{service=\"web\",name=\"web.1\",task=\"{}\"}} 0.000001",
            TaskId(10_000_001)
        ),
        &format!(
            "shoal_task_memory_bytes{{service=\"web\",name=\"web.1\",task=\"{}\"}} 4000",
            TaskId(10_000_001)
        ),
        "shoal_leases_held 1",
        "shoal_quorum 1",
        "swarm_node_manager{} 1",
        "swarm_manager_nodes{state=\"ready\"} 2",
        "engine_daemon_engine_info{architecture=",
        "shoal_api_requests_total{method=\"GET\",status=\"200\"} 1",
    ] {
        assert!(text.contains(line), "{line}: {text}");
    }
}

#[tokio::test]
async fn a_request_is_found_in_the_log_by_its_number() {
    let logged = LogCapture::capture();
    let server = Server::start(FakeBackend::new());
    server.get("/v1.41/services?filters=%7B%7D").await;
    server.expect_error(Method::GET, "/nodes/nosuch", "").await;
    let lines = logged.lines();
    let answers: Vec<_> = lines
        .iter()
        .filter(|line| line["fields"]["message"] == "request served")
        .collect();
    for (response, id, path, status) in [
        (answers[0], 1, "/v1.41/services", 200),
        (answers[1], 2, "/nodes/nosuch", 404),
    ] {
        let span = &response["span"];
        assert_eq!(
            (&span["name"], &span["id"], &span["method"]),
            (&"request".into(), &id.into(), &"GET".into())
        );
        assert_eq!(
            (&span["path"], &response["fields"]["status"]),
            (&path.into(), &status.into()),
            "{response}"
        );
    }
}

#[tokio::test]
async fn replicas_default_to_one() {
    let server = Server::start(FakeBackend::new());
    for (mode, want) in [
        (
            r#"{"Replicated":{}}"#,
            json!({"Replicated": {"Replicas": 1}}),
        ),
        ("{}", json!({"Replicated": {"Replicas": 1}})),
        (
            r#"{"Replicated":{"Replicas":0}}"#,
            json!({"Replicated": {"Replicas": 0}}),
        ),
        (r#"{"Global":{}}"#, json!({"Global": {}})),
    ] {
        let spec = format!(
            r#"{{"Name":"one","TaskTemplate":{{"ContainerSpec":{{"Image":"x"}}}},"Mode":{mode}}}"#
        );
        service(&mut server.fake.store.lock(), ServiceId(77), &spec, 1);
        let shown = server.get("/services/one").await;
        assert_eq!(shown["Spec"]["Mode"], want, "{mode}");
    }
}
