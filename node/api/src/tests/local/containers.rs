//! Tests of listing and inspecting containers, and of their execs and logs.

use super::*;

#[tokio::test]
async fn containers_are_listed_as_docker_lists_them() {
    let server = server();
    let running = server.get("/v1.41/containers/json").await;
    assert_eq!(running.as_array().unwrap().len(), 1);
    let one = &running[0];
    let name = format!("/web.2.{}", TaskId(10_000_002));
    assert_eq!(
        (&one["Id"], &one["Names"][0]),
        (&json!("2".repeat(64)), &json!(name))
    );
    assert_eq!(
        (&one["State"], &one["Status"]),
        (&json!("running"), &json!("Up 5 seconds (healthy)"))
    );
    assert_eq!(
        (&one["Command"], &one["Created"]),
        (&json!("sh -c 'sleep 1'"), &json!(1_795_398_714))
    );
    assert_eq!(
        one["Ports"],
        json!([
            {"IP": "0.0.0.0", "PrivatePort": 80, "PublicPort": 8080, "Type": "tcp"},
            {"PrivatePort": 90, "Type": "tcp"},
        ])
    );
    assert_eq!(
        one["NetworkSettings"]["Networks"]["bridge"],
        Value::Null,
        "its neighbours cannot reach that address"
    );
    let place = &one["NetworkSettings"]["Networks"]["skynet"];
    assert_eq!(
        (&place["IPAddress"], &place["GlobalIPv6Address"]),
        (&json!("10.0.1.2"), &json!("fd00:1::a00:102"))
    );
    assert_eq!(
        (&one["SizeRw"], &one["Mounts"][0]["Name"]),
        (&Value::Null, &json!("data"))
    );
    let all = server.get("/containers/json?all=1&size=1").await;
    let status: Vec<_> = all
        .as_array()
        .unwrap()
        .iter()
        .map(|one| one["Status"].as_str().unwrap())
        .collect();
    assert_eq!(
        status,
        [
            "Created",
            "Up 5 seconds (healthy)",
            "Exited (137) About a minute ago"
        ]
    );
    assert_eq!(
        (&all[0]["SizeRw"], &all[0]["SizeRootFs"]),
        (&json!(4096), &json!(4196))
    );
}

#[tokio::test]
async fn container_listings_are_filtered() {
    let server = server();
    for (query, want) in [
        ("limit=2", &["3", "2"][..]),
        ("limit=-1", &["2"]),
        ("filters={%22status%22:[%22exited%22]}", &["1"]),
        (
            "filters={%22status%22:[%22exited%22,%22created%22]}",
            &["3", "1"],
        ),
        ("all=1&filters={%22exited%22:[%22137%22]}", &["1"]),
        ("all=1&filters={%22exited%22:[%220%22]}", &[]),
        ("all=1&filters={%22name%22:[%22web.3%22]}", &["3"]),
        ("all=1&filters={%22name%22:[%22^/web.3%22]}", &["3"]),
        ("all=1&filters={%22id%22:[%2233%22]}", &["3"]),
        (
            "filters={%22label%22:[%22com.docker.swarm.service.name=web%22]}",
            &["2"],
        ),
        (
            "filters={%22label%22:[%22com.docker.swarm.service.name=other%22]}",
            &[],
        ),
        ("filters={%22ancestor%22:[%22lab/web:1%22]}", &["2"]),
        ("filters={%22ancestor%22:[%22lab/web:2%22]}", &[]),
        ("filters={%22ancestor%22:[%22nosuch%22]}", &[]),
        ("filters={%22is-task%22:[%22true%22]}", &["2"]),
        ("filters={%22is-task%22:[%22false%22]}", &[]),
        (
            "filters={%22network%22:[%22skynet%22],%22volume%22:[%22/d%22],%22health%22:[%22healthy%22]}",
            &["2"],
        ),
        ("filters={%22network%22:[%22other%22]}", &[]),
        (
            "all=1&filters={%22since%22:[%22111%22],%22before%22:[%22333%22]}",
            &["2"],
        ),
    ] {
        let query = query
            .replace('{', "%7B")
            .replace('}', "%7D")
            .replace('[', "%5B")
            .replace(']', "%5D")
            .replace('^', "%5E");
        let found = server.get(&format!("/containers/json?{query}")).await;
        let ids: Vec<_> = found
            .as_array()
            .unwrap()
            .iter()
            .map(|one| &one["Id"].as_str().unwrap()[..1])
            .collect();
        assert_eq!(ids, want, "{query}");
    }
    for (filter, status, message) in [
        (
            "%22status%22:%5B%22idle%22%5D",
            400,
            "invalid filter 'status=idle'",
        ),
        (
            "%22publish%22:%5B%22x%22%5D",
            400,
            "invalid filter 'publish'",
        ),
    ] {
        let path = format!("/containers/json?filters=%7B{filter}%7D");
        assert_eq!(
            server.expect_error(Method::GET, &path, "").await,
            (status, message.to_owned())
        );
    }
}

#[tokio::test]
async fn a_container_is_found_by_name_and_by_identifier() {
    let server = server();
    let name = format!("web.1.{}", TaskId(10_000_001));
    for wanted in [&name, &format!("%2F{name}"), "111", &"1".repeat(64)] {
        let found = server.get(&format!("/containers/{wanted}/json")).await;
        assert_eq!(found["Id"], "1".repeat(64), "{wanted}");
        assert_eq!(
            (&found["Path"], &found["Args"]),
            (&json!("sh"), &json!(["-c", "sleep 1"]))
        );
        let state = &found["State"];
        assert_eq!(
            (&state["Status"], &state["ExitCode"], &state["OOMKilled"]),
            (&json!("exited"), &json!(137), &json!(true))
        );
        assert_eq!(
            (&state["StartedAt"], &state["FinishedAt"]),
            (&json!(at(90).to_string()), &json!(at(70).to_string()))
        );
        assert_eq!(
            (&found["Config"]["Tty"], &found["Config"]["Env"]),
            (&json!(false), &json!(["A=1"]))
        );
        assert_eq!(
            (
                &found["HostConfig"]["Memory"],
                &found["Mounts"][0]["Source"]
            ),
            (&json!(33_554_432), &json!("/data/volumes/data/_data"))
        );
    }
    let running = server.get("/containers/222/json").await;
    let networks = running["NetworkSettings"]["Networks"].as_object().unwrap();
    assert_eq!(Vec::from_iter(networks.keys()), ["skynet"]);
    let check = json!({"Start": at(4).to_string(), "End": at(3).to_string(), "ExitCode": 0, "Output": "fine"});
    assert_eq!(
        running["State"]["Health"],
        json!({"Status": "healthy", "FailingStreak": 0, "Log": [check]})
    );
    assert_eq!(
        running["Config"]["ExposedPorts"],
        json!({"80/tcp": {}, "90/tcp": {}})
    );
    assert_eq!(running["NetworkSettings"]["Ports"]["90/tcp"], Value::Null);
    assert_eq!(
        running["NetworkSettings"]["Ports"]["80/tcp"][0]["HostPort"],
        "8080"
    );
    let never = server.get("/containers/333/json").await;
    assert_eq!(
        (&never["State"]["Status"], &never["State"]["StartedAt"]),
        (&json!("created"), &json!("0001-01-01T00:00:00Z"))
    );
    for path in [
        "/containers/nosuch/json",
        "/containers/nosuch/logs?stdout=1",
        "/containers/web/json",
    ] {
        let (status, message) = server.expect_error(Method::GET, path, "").await;
        assert!(
            status == 404 && message.starts_with("No such container: "),
            "{path}: {message}"
        );
    }
    for (method, path) in [
        (Method::GET, "/containers/111/attach/ws"),
        (Method::POST, "/containers/111/checkpoints"),
    ] {
        let (status, message) = server.expect_error(method, path, "").await;
        assert!(
            status == 501
                && message.starts_with("this operation on containers is not supported yet ("),
            "{path}: {message}"
        );
    }
}

#[tokio::test]
async fn an_exec_starts_once_and_needs_a_running_container() {
    let server = server();
    for (container, body, status, want) in [
        (
            "nosuch",
            r#"{"Cmd":["a"]}"#,
            404,
            "No such container: nosuch",
        ),
        ("111", r#"{"Cmd":["a"]}"#, 409, "is not running"),
        ("222", r#"{"Cmd":null}"#, 400, "No exec command specified"),
        (
            "222",
            r#"{"Cmd":["a"],"Privileged":true}"#,
            501,
            "exec --privileged is not supported",
        ),
    ] {
        let (got, message) = server
            .expect_error(Method::POST, &format!("/containers/{container}/exec"), body)
            .await;
        assert!(
            got == status && message.contains(want),
            "{body}: {got} {message}"
        );
    }
    let body = r#"{"Cmd":["a","b"],"Tty":true,"ConsoleSize":[3,4],"AttachStdin":true}"#;
    let (status, body) = server
        .send(Method::POST, "/containers/222/exec", body)
        .await;
    let created: Value = serde_json::from_slice(&body).unwrap();
    assert_eq!(status, StatusCode::CREATED, "{created}");
    let path = |what| format!("/exec/{}/{what}", created["Id"].as_str().unwrap());
    let reported = server.get(&path("json")).await;
    assert_eq!(
        (
            &reported["Running"],
            &reported["OpenStdin"],
            &reported["ExitCode"]
        ),
        (&json!(false), &json!(true), &Value::Null)
    );
    let (status, _) = server
        .expect_error(Method::POST, &path("resize?h=1&w=2"), "")
        .await;
    assert_eq!(status, 409, "it does not run");
    // The fake node cannot run programs.
    let (status, _) = server
        .expect_error(Method::POST, &path("start"), r#"{"Detach":true}"#)
        .await;
    assert_eq!(status, 404);
    assert_eq!(server.get(&path("json")).await["ExitCode"], 126);
    let (status, message) = server
        .expect_error(Method::POST, &path("start"), "{}")
        .await;
    assert!(
        status == 409 && message.ends_with("has already run"),
        "{message}"
    );
    let (status, message) = server
        .expect_error(Method::GET, "/exec/nosuch/json", "")
        .await;
    assert_eq!(
        (status, message.as_str()),
        (404, "No such exec instance: nosuch")
    );
}

#[tokio::test]
async fn container_logs_end_at_until() {
    let server = server();
    let (status, body) = server
        .send(Method::GET, "/containers/222/logs?stdout=1&stderr=1", "")
        .await;
    assert_eq!(
        (status, &body[..]),
        (
            StatusCode::OK,
            &b"\x01\0\0\0\0\0\0\x06hello\n\x02\0\0\0\0\0\0\x05oops\n"[..]
        )
    );
    let (_, body) = server
        .send(
            Method::GET,
            "/containers/222/logs?stderr=1&details=1&timestamps=1",
            "",
        )
        .await;
    assert_eq!(&body[8..], b"1970-01-01T00:00:00.000000000Z  oops\n");
    let (status, message) = server
        .expect_error(Method::GET, "/containers/222/logs", "")
        .await;
    assert_eq!(
        (status, message.as_str()),
        (400, "Bad parameters: you must choose at least one stream")
    );
    let (status, message) = server
        .expect_error(Method::GET, "/containers/222/logs?stdout=1&until=x", "")
        .await;
    assert_eq!(
        (status, message.as_str()),
        (400, "invalid value for until: x")
    );
}
