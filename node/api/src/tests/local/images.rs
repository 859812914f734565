//! Tests of registries and pulls, and of the events and filters of images.

use super::*;

#[tokio::test]
async fn registry_queries_use_the_callers_credentials() {
    let server = server();
    let auth =
        base64::engine::general_purpose::URL_SAFE.encode(r#"{"username":"u","password":"p"}"#);
    let path = "/v1.50/distribution/reg:5000/web:1/json";
    let (status, body) = server.send_with_auth(&auth, Method::GET, path, "").await;
    assert_eq!(status, StatusCode::OK);
    let want = json!({"Descriptor": {"mediaType": "m", "digest": "sha256:aa", "size": 7},
        "Platforms": [{"architecture": "amd64", "os": "linux"}]});
    assert_eq!(serde_json::from_slice::<Value>(&body).unwrap(), want);
    for (image, status, message) in [
        (
            "reg:5000/web:1",
            401,
            "unauthorized: authentication required",
        ),
        ("nosuch", 404, "manifest unknown: manifest unknown"),
    ] {
        let path = format!("/distribution/{image}/json");
        assert_eq!(
            server.expect_error(Method::GET, &path, "").await,
            (status, message.to_owned())
        );
    }
}

#[tokio::test]
async fn a_login_is_checked_and_never_echoed() {
    let server = server();
    let good =
        r#"{"username":"u","password":"p","email":"","serveraddress":"https://reg:5000/v2/"}"#;
    let (status, body) = server.send(Method::POST, "/v1.50/auth", good).await;
    let want = json!({"Status": "Login Succeeded", "IdentityToken": ""});
    assert_eq!(
        (status, serde_json::from_slice::<Value>(&body).unwrap()),
        (StatusCode::OK, want)
    );
    for (body, status, want) in [
        (
            good.replace("\"u\"", "\"hidden\""),
            401,
            "unauthorized: authentication required",
        ),
        (
            r#"{"username":["hidden"]}"#.to_owned(),
            400,
            "invalid JSON: expected an object with username, password",
        ),
        (
            "\"hidden\"".to_owned(),
            400,
            "invalid JSON: expected an object with username, password",
        ),
    ] {
        let (got, message) = server.expect_error(Method::POST, "/auth", body).await;
        assert!(
            got == status && message.starts_with(want) && !message.contains("hidden"),
            "{message}"
        );
    }
}

#[tokio::test]
async fn a_pull_without_a_tag_pulls_all_tags_until_one_fails() {
    let auth =
        base64::engine::general_purpose::URL_SAFE.encode(r#"{"username":"u","password":"p"}"#);
    let (_, body) = server()
        .send_with_auth(&auth, Method::POST, "/images/create?fromImage=web", "")
        .await;
    let lines: Vec<Value> = serde_json::Deserializer::from_slice(&body)
        .into_iter()
        .collect::<Result<_, _>>()
        .unwrap();
    let has_started = lines
        .iter()
        .filter(|line| line["status"] == "Pulling from library/web");
    assert_eq!(
        has_started.map(|line| &line["id"]).collect::<Vec<_>>(),
        ["1", "broken"]
    );
    assert!(lines.last().unwrap()["error"].is_string(), "{lines:?}");
}

#[tokio::test]
async fn changes_of_images_and_volumes_are_events() {
    let server = server();
    let auth =
        base64::engine::general_purpose::URL_SAFE.encode(r#"{"username":"u","password":"p"}"#);
    for (method, path, body) in [
        (Method::POST, "/images/create?fromImage=lab/web&tag=1", ""),
        (
            Method::POST,
            "/images/create?fromImage=lab/web&tag=broken",
            "",
        ),
        (Method::POST, "/images/load", "archive"),
        (Method::DELETE, "/images/sha256:7e", ""),
        (Method::DELETE, "/images/sha256:6d", ""),
        (Method::POST, "/volumes/create", r#"{"Name":"new"}"#),
        (Method::DELETE, "/volumes/idle", ""),
        (Method::DELETE, "/volumes/data", ""),
    ] {
        server.send_with_auth(&auth, method, path, body).await;
    }
    let events = server.fake.events.subscribe().history;
    let reported: Vec<_> = events
        .iter()
        .map(|event| format!("{} {} {}", event.kind, event.action, event.id))
        .collect();
    let want = [
        "image pull lab/web:1",
        "image load sha256:6d",
        "image untag sha256:7e",
        "image delete sha256:7e",
        "volume create new",
        "volume destroy idle",
    ];
    assert_eq!(reported, want);
}

#[tokio::test]
async fn images_are_filtered_by_before_and_since() {
    let server = server();
    let count = async |key: &str, other: &str| {
        let filters = format!("%7B%22{key}%22:%5B%22{other}%22%5D%7D");
        server
            .get(&format!("/images/json?filters={filters}"))
            .await
            .as_array()
            .unwrap()
            .len()
    };
    // The one image that is listed is as old as `lab/web:1`, and older than `lab/web:2`.
    assert_eq!(
        (
            count("before", "lab/web:1").await,
            count("before", "lab/web:2").await
        ),
        (0, 1)
    );
    assert_eq!(
        (
            count("since", "lab/web:1").await,
            count("since", "lab/web:2").await
        ),
        (0, 0)
    );
}

#[tokio::test]
async fn a_pull_streams_its_progress() {
    let server = server();
    let auth =
        base64::engine::general_purpose::URL_SAFE.encode(r#"{"username":"u","password":"p"}"#);
    let layer =
        |status: &str| json!({"status": status, "id": "aabbccddeeff", "progressDetail": {}});
    let first = json!({"status": "Pulling from web", "id": "2"});
    for (tag, last) in [
        (
            "2",
            vec![
                layer("Pull complete"),
                json!({"status": "Digest: sha256:aa"}),
                json!({"status": "Status: Image is up to date for reg:5000/web:2"}),
            ],
        ),
        (
            "broken",
            vec![
                json!({"errorDetail": {"message": "no space left on device: /data (free up space there)"},
                "error": "no space left on device: /data (free up space there)"}),
            ],
        ),
    ] {
        let path = format!("/v1.50/images/create?fromImage=reg%3A5000%2Fweb&tag={tag}");
        let (status, body) = server.send_with_auth(&auth, Method::POST, &path, "").await;
        let lines: Vec<Value> = serde_json::Deserializer::from_slice(&body)
            .into_iter()
            .collect::<Result<_, _>>()
            .unwrap();
        assert_eq!(
            (status, &lines[0]["status"]),
            (StatusCode::OK, &first["status"])
        );
        assert_eq!(
            (&lines[1]["progressDetail"]["current"], &lines[2]),
            (&json!(3), &layer("Download complete"))
        );
        assert_eq!(lines[3..], last, "{tag}");
    }
    let refused = server
        .expect_error(
            Method::POST,
            "/images/create?fromImage=reg%3A5000%2Fweb&tag=1",
            "",
        )
        .await;
    assert_eq!(
        refused,
        (
            404,
            "No such image: reg:5000/web:1 on n1: no basic auth credentials".to_owned()
        )
    );
}
