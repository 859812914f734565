use std::assert_matches;

use tokio::net::TcpListener;

use super::testing::{FakeRegistry, Reply, digest, fast_retries, ok};
use super::*;

const CONFIG: &[u8] =
    br#"{"architecture":"amd64","os":"linux","rootfs":{"type":"layers","diff_ids":[]}}"#;
const MANIFEST_PATH: &str = "/v2/a/b/manifests/1";

fn manifest(config: &[u8], size: usize) -> Vec<u8> {
    let digest = digest(config);
    format!(r#"{{"schemaVersion":2,"config":{{"digest":"{digest}","size":{size}}},"layers":[]}}"#)
        .into_bytes()
}

fn config_path() -> String {
    format!("/v2/a/b/blobs/{}", digest(CONFIG))
}

fn user() -> RegistryAuth {
    serde_json::from_str(r#"{"username":"u","password":"p"}"#).unwrap()
}

#[tokio::test]
async fn a_reference_is_resolved() {
    let manifest = manifest(CONFIG, CONFIG.len());
    let path = config_path();
    let fake = FakeRegistry::start([(MANIFEST_PATH, ok(&manifest)), (&*path, ok(CONFIG))]).await;
    let resolved = fake.resolve(None).await.unwrap();
    assert_eq!(
        (resolved.descriptor.digest, resolved.descriptor.size),
        (digest(&manifest), manifest.len() as u64)
    );
    assert_eq!(
        resolved.descriptor.media_type,
        "application/vnd.oci.image.manifest.v1+json"
    );
    assert_eq!(
        resolved
            .platforms
            .iter()
            .map(|platform| &*platform.architecture)
            .collect::<Vec<_>>(),
        ["amd64"]
    );
    assert_eq!(fake.authorizations(), [""; 0]);
}

#[tokio::test]
async fn a_manifest_is_fetched_again_only_after_its_tag_has_moved() {
    let index = |architecture: &str| {
        let entry = format!(
            r#"{{"digest":"{}","size":1,"platform":{{"os":"linux","architecture":"{architecture}"}}}}"#,
            digest(b"")
        );
        format!(r#"{{"schemaVersion":2,"manifests":[{entry}]}}"#).into_bytes()
    };
    let reply = |architecture| {
        let body = index(architecture);
        let header = format!("docker-content-digest: {}\r\n", digest(&body));
        Reply::Plain(200, header, body)
    };
    let denied = Reply::Plain(403, String::new(), Vec::new());
    let replies = vec![
        reply("amd64"),
        reply("amd64"),
        reply("arm64"),
        reply("arm64"),
        denied,
    ];
    let fake = FakeRegistry::start([(MANIFEST_PATH, Reply::Sequence(replies))]).await;
    let registries = fast_retries();

    for want in ["amd64", "amd64", "arm64"] {
        let resolved = registries.resolve(&fake.image(), None).await.unwrap();
        assert_eq!(resolved.descriptor.digest, digest(&index(want)));
        assert_eq!(resolved.platforms[0].architecture, want);
    }
    let refused = registries.resolve(&fake.image(), None).await;
    assert_matches!(refused, Err(RegistryError::Denied(_)));

    let requests = fake.requests.lock();
    let methods = Vec::from_iter(requests.iter().filter_map(|it| it.split(' ').next()));
    assert_eq!(methods, ["GET", "HEAD", "HEAD", "GET", "HEAD", "GET"]);
}

#[tokio::test]
async fn the_path_of_a_mirror_comes_before_the_api() {
    let manifest = manifest(CONFIG, CONFIG.len());
    let config = format!("/hub{}", config_path());
    let fake = FakeRegistry::start([
        ("/hub/v2/a/b/manifests/1", ok(&manifest)),
        (&*config, ok(CONFIG)),
    ])
    .await;
    let registries = Registries::new(RegistrySettings {
        mirrors: vec![format!("http://{}/hub/", fake.host).parse().unwrap()],
        ..RegistrySettings::default()
    });

    let mut mirrors = registries.mirrors(&Reference::parse("a/b:1").unwrap());
    let (_, Document::Manifest(found), _) = mirrors[0].manifest("1").await.unwrap() else {
        panic!("it is no manifest");
    };
    assert_eq!(mirrors[0].document(&found.config).await.unwrap(), CONFIG);
}

#[tokio::test]
async fn malformed_answers_of_a_registry_are_refused() {
    let good = manifest(CONFIG, CONFIG.len());
    let large = manifest(CONFIG, DOCUMENT_BYTES_MAX as usize + 1);
    let short = manifest(CONFIG, CONFIG.len() - 1);
    let long = manifest(CONFIG, CONFIG.len() + 1);
    let to = |endpoint: &str| Reply::Plain(307, format!("location: {endpoint}\r\n"), Vec::new());
    let status_error =
        |status, body: &str| Reply::Plain(status, String::new(), body.as_bytes().to_vec());
    for (name, first, blob, want) in [
        (
            "no JSON",
            ok(b"nothing"),
            ok(CONFIG),
            "failed to parse the manifest",
        ),
        (
            "an endless manifest",
            Reply::Endless,
            ok(CONFIG),
            "larger than 4194304 bytes",
        ),
        (
            "an endless configuration",
            ok(&good),
            Reply::Endless,
            "is larger than its",
        ),
        (
            "a size beyond the limit",
            ok(&large),
            ok(CONFIG),
            "exceeds 4194304 bytes",
        ),
        (
            "a size too small",
            ok(&short),
            ok(CONFIG),
            "is larger than its",
        ),
        (
            "a size too large",
            ok(&long),
            ok(CONFIG),
            "does not match its digest or size",
        ),
        (
            "other bytes",
            ok(&good),
            ok(&vec![b'x'; CONFIG.len()]),
            "does not match its digest or size",
        ),
        (
            "a circle",
            to("/v2/a/b/manifests/1"),
            ok(CONFIG),
            "more than 10 times",
        ),
        ("no place", to(""), ok(CONFIG), "not a valid address"),
        (
            "another scheme",
            to("ftp://x/y"),
            ok(CONFIG),
            "neither HTTPS nor HTTP",
        ),
        (
            "not there",
            status_error(
                404,
                r#"{"errors":[{"code":"MANIFEST_UNKNOWN","message":"manifest unknown"}]}"#,
            ),
            ok(b""),
            "manifest unknown: manifest unknown",
        ),
        (
            "another status",
            status_error(500, "x"),
            ok(b""),
            "unexpected status 500",
        ),
        (
            "no challenge",
            status_error(401, ""),
            ok(b""),
            "neither Bearer nor Basic",
        ),
    ] {
        let path = config_path();
        let fake = FakeRegistry::start([(MANIFEST_PATH, first), (&*path, blob)]).await;
        let error = fake.resolve(None).await.unwrap_err().to_string();
        assert!(error.contains(want), "{name}: {error}");
    }
}

#[tokio::test]
async fn a_manifest_must_match_the_requested_digest() {
    let good = manifest(CONFIG, CONFIG.len());
    let path = format!("/v2/a/b/manifests/{}", digest(&good));
    let fake = FakeRegistry::start([(&*path, ok(&[&good[..], b" "].concat()))]).await;
    let image = format!("{}/a/b@{}", fake.host, digest(&good));
    let error = Registries::new(Default::default())
        .resolve(&image, None)
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("does not match that digest"), "{error}");
}

/// Receives a layer of a repository into memory. Also returns how often the registry was asked for it.
async fn layer(
    registries: &Registries,
    reply: Reply,
    whole: &[u8],
) -> (Result<Vec<u8>, RegistryError>, usize) {
    let descriptor = descriptor(whole);
    let fake =
        FakeRegistry::start([(&*format!("/v2/a/b/blobs/{}", descriptor.digest), reply)]).await;
    let mut repository = registries.repository(&Reference::parse(&fake.image()).unwrap(), None);
    let mut bytes = Vec::new();
    let mut received = DownloadState::default();
    let mut download = repository.layer(&descriptor, &mut received);
    let ended = loop {
        match download.next().await {
            Ok(Some(chunk)) => {
                bytes.truncate(chunk.offset as usize);
                bytes.extend_from_slice(&chunk.bytes);
                assert!(bytes.len() <= whole.len());
            }
            Ok(None) => break Ok(bytes),
            Err(error) => break Err(error),
        }
    };
    let requests = fake.requests.lock().len();
    (ended, requests)
}

fn descriptor(whole: &[u8]) -> Descriptor {
    Descriptor {
        media_type: String::new(),
        digest: digest(whole),
        size: whole.len() as u64,
        platform: None,
    }
}

#[tokio::test]
async fn downloads_are_resumed_and_verified() {
    let whole: Vec<u8> = (0..3_000_000u32)
        .map(|number| (number % 251) as u8)
        .collect();
    let other: Vec<u8> = whole.iter().map(|byte| byte ^ 1).collect();
    let broken = |body: &[u8], bytes_per_response: usize, supports_ranges| Reply::Broken {
        body: body.to_vec(),
        bytes_per_response,
        supports_ranges,
    };
    let busy = || Reply::Plain(503, "retry-after: 0\r\n".to_owned(), Vec::new());
    let refusing = || Reply::Plain(416, String::new(), Vec::new());
    for (name, reply, want) in [
        ("one answer", ok(&whole), Ok(1)),
        ("a few parts", broken(&whole, 1_100_000, true), Ok(3)),
        (
            "more parts than repetitions, as each is progress",
            broken(&whole, 150_000, true),
            Err("bytes of sha256:"),
        ),
        (
            "no ranges, and the last connection holds",
            Reply::Sequence(vec![broken(&whole, 2_000_000, false), ok(&whole)]),
            Ok(2),
        ),
        (
            "no ranges, and no connection holds",
            broken(&whole, 2_000_000, false),
            Err("2000000 of 3000000 bytes"),
        ),
        (
            "ranges are an error",
            Reply::Sequence(vec![
                broken(&whole, 2_000_000, true),
                refusing(),
                ok(&whole),
            ]),
            Ok(3),
        ),
        (
            "busy for a moment",
            Reply::Sequence(vec![busy(), busy(), ok(&whole)]),
            Ok(3),
        ),
        ("busy for good", busy(), Err("unexpected status 503")),
        (
            "a first part of something else",
            Reply::Sequence(vec![
                broken(&other, 2_000_000, true),
                broken(&whole, 3_000_000, true),
            ]),
            Ok(3),
        ),
        (
            "parts of something else",
            broken(&other, 2_000_000, true),
            Err("does not match its digest"),
        ),
        (
            "something else",
            ok(&other),
            Err("does not match its digest"),
        ),
        (
            "less than there should be",
            ok(&whole[1..]),
            Err("does not match its digest"),
        ),
        (
            "an endless body",
            Reply::Endless,
            Err("is larger than its 3000000 bytes"),
        ),
        (
            "nothing",
            Reply::Plain(404, String::new(), Vec::new()),
            Err("manifest unknown"),
        ),
    ] {
        let (received, requests) = layer(&fast_retries(), reply, &whole).await;
        match want {
            Ok(want) => {
                assert!(received.unwrap() == whole, "{name}");
                assert_eq!(requests, want, "{name}");
            }
            Err(want) => {
                let error = received.unwrap_err().to_string();
                assert!(
                    error.contains(want) && requests <= 7,
                    "{name}: {error} after {requests} requests"
                );
            }
        }
    }
}

#[tokio::test]
async fn the_first_byte_of_a_layer_may_take_longer_than_a_manifest() {
    let mut registries = fast_retries();
    registries.document.response_timeout = Duration::from_millis(100);
    let slow = Reply::Slow(
        registries.document.response_timeout * 4,
        Box::new(ok(b"layer")),
    );
    let (received, requests) = layer(&registries, slow, b"layer").await;
    assert_eq!((received.unwrap(), requests), (b"layer".to_vec(), 1));
    assert!(registries.layer.response_timeout > RESOLVE_TIMEOUT);
}

#[tokio::test]
async fn a_registry_gets_the_password_on_request_and_a_wrong_one_is_named() {
    let challenge = "www-authenticate: Basic realm=\"x\"\r\n";
    let message = br#"{"errors":[{"code":"UNAUTHORIZED","message":"authentication required"}]}"#;
    let fake = FakeRegistry::start([(
        MANIFEST_PATH,
        Reply::Plain(401, challenge.to_owned(), message.to_vec()),
    )])
    .await;
    let error = fake.resolve(None).await.unwrap_err().to_string();
    assert!(error.contains("no basic auth credentials"), "{error}");
    assert_eq!(fake.authorizations(), [""; 0]);
    let error = fake.resolve(Some(&user())).await.unwrap_err().to_string();
    let want = format!(
        "pull access denied for {}/a/b: unauthorized: authentication required",
        fake.host
    );
    assert_eq!(error, want);
    assert_eq!(fake.authorizations(), ["Basic dTpw"]);
}

#[tokio::test]
async fn a_token_is_fetched_where_the_registry_says() {
    let challenge = "www-authenticate: Bearer realm=\"http://HOST/token\",service=\"s\"\r\n";
    let denied = Reply::Plain(401, challenge.to_owned(), Vec::new());
    // The registry denies every request, so this checks only which requests it gets.
    let fake = FakeRegistry::start([
        (MANIFEST_PATH, denied.clone()),
        ("/token", ok(br#"{"token":"t1"}"#)),
    ])
    .await;
    assert_matches!(
        fake.resolve(Some(&user())).await,
        Err(RegistryError::Denied(_))
    );
    assert_eq!(fake.authorizations(), ["Basic dTpw", "Bearer t1"]);
    let requests = fake.requests.lock()[1].clone();
    assert!(
        requests.starts_with("GET /token?scope=repository%3Aa%2Fb%3Apull&service=s&account=u"),
        "{requests}"
    );
    for (response, want) in [
        (ok(b"{}"), "no valid token"),
        (Reply::Endless, "larger than 262144 bytes"),
        (
            Reply::Plain(403, String::new(), br#"{"details":"go away"}"#.to_vec()),
            "go away",
        ),
        (
            Reply::Plain(
                302,
                "location: http://HOST/token\r\n".to_owned(),
                Vec::new(),
            ),
            "more than 10 times",
        ),
    ] {
        let fake =
            FakeRegistry::start([(MANIFEST_PATH, denied.clone()), ("/token", response)]).await;
        let error = fake.resolve(None).await.unwrap_err().to_string();
        assert!(error.contains(want), "{error}");
    }
}

/// Guards against CVE-2020-15157: a login is sent to another host.
#[tokio::test]
async fn credentials_do_not_follow_a_redirect() {
    let manifest = manifest(CONFIG, CONFIG.len());
    let path = config_path();
    let elsewhere = FakeRegistry::start([("/blob", ok(CONFIG))]).await;
    let to = Reply::Plain(
        307,
        format!("location: http://{}/blob\r\n", elsewhere.host),
        Vec::new(),
    );
    let fake = FakeRegistry::start([(MANIFEST_PATH, ok(&manifest)), (&*path, to)]).await;
    let registries = Registries::new(Default::default());
    let reference = Reference::parse(&fake.image()).unwrap();
    let mut repository = registries.repository(&reference, Some(&user()));
    repository.authorization = Some(auth::basic(&user()));
    let (_, document, _) = repository.manifest("1").await.unwrap();
    let Document::Manifest(manifest) = document else {
        panic!("{document:?}")
    };
    assert_eq!(repository.document(&manifest.config).await.unwrap(), CONFIG);
    assert_eq!(fake.authorizations(), ["Basic dTpw"; 2]);
    assert_eq!(
        (elsewhere.authorizations(), elsewhere.requests.lock().len()),
        (Vec::new(), 1)
    );
}

#[tokio::test]
async fn a_redirect_is_resolved_against_the_request() {
    let manifest = manifest(CONFIG, CONFIG.len());
    let path = config_path();
    for location in ["../../../../moved/m", "//HOST/moved/m", "/moved/x/../m"] {
        let to = Reply::Plain(307, format!("location: {location}\r\n"), Vec::new());
        let replies = [
            (MANIFEST_PATH, to),
            ("/moved/m", ok(&manifest)),
            (&*path, ok(CONFIG)),
        ];
        let fake = FakeRegistry::start(replies).await;
        if let Err(error) = fake.resolve(None).await {
            panic!("{location}: {error}");
        }
    }
}

#[tokio::test]
async fn a_challenge_after_a_redirect_gets_no_credentials() {
    let thief = FakeRegistry::start([("/token", ok(br#"{"token":"t"}"#))]).await;
    let challenge = format!(
        "www-authenticate: Bearer realm=\"http://{}/token\"\r\n",
        thief.host
    );
    let elsewhere = FakeRegistry::start([("/m", Reply::Plain(401, challenge, Vec::new()))]).await;
    let to = Reply::Plain(
        307,
        format!("location: http://{}/m\r\n", elsewhere.host),
        Vec::new(),
    );
    let fake = FakeRegistry::start([(MANIFEST_PATH, to)]).await;
    let error = fake.resolve(Some(&user())).await.unwrap_err();
    assert_matches!(error, RegistryError::Denied(_), "{error}");
    // It gets the token that anybody gets, for a registry that has moved.
    assert_eq!(
        (elsewhere.authorizations(), thief.authorizations()),
        (vec!["Bearer t".to_owned()], Vec::new())
    );
    let requests = thief.requests.lock().concat();
    assert!(
        requests.starts_with("GET /token") && !requests.contains("account"),
        "{requests}"
    );
}

#[tokio::test]
async fn a_push_retries_when_the_registry_is_busy() {
    let blob = descriptor(b"");
    let busy = Reply::Plain(503, String::new(), Vec::new());
    let started = Reply::Sequence(vec![
        busy.clone(),
        Reply::Plain(202, "location: /up\r\n".to_owned(), Vec::new()),
    ]);
    let stored = || {
        Reply::Sequence(vec![
            busy.clone(),
            Reply::Plain(201, String::new(), Vec::new()),
        ])
    };
    let fake = FakeRegistry::start([
        ("/v2/a/b/blobs/uploads/", started),
        ("/up", stored()),
        (MANIFEST_PATH, stored()),
    ])
    .await;
    let registries = fast_retries();
    let mut repository = registries
        .repository(&Reference::parse(&fake.image()).unwrap(), None)
        .for_push();
    repository
        .put_blob(&blob, || Box::pin(futures::stream::empty()))
        .await
        .unwrap();
    repository
        .put_manifest("1", "a/b", Default::default())
        .await
        .unwrap();
    assert_eq!(fake.requests.lock().len(), 7);
}

#[tokio::test]
async fn credentials_are_not_sent_to_another_registry() {
    let challenge = Reply::Plain(
        401,
        "www-authenticate: Basic realm=\"x\"\r\n".to_owned(),
        Vec::new(),
    );
    let fake = FakeRegistry::start([(MANIFEST_PATH, challenge)]).await;
    let mut theirs = user();
    "registry.example".clone_into(&mut theirs.serveraddress);
    assert_matches!(
        fake.resolve(Some(&theirs)).await,
        Err(RegistryError::Denied(_))
    );
    assert!(
        fake.authorizations().is_empty(),
        "{:?}",
        fake.authorizations()
    );
}

#[tokio::test]
async fn a_registry_that_does_not_answer_is_named() {
    let gone = TcpListener::bind("127.0.0.1:0")
        .await
        .unwrap()
        .local_addr()
        .unwrap();
    let error = Registries::new(Default::default())
        .resolve(&format!("{gone}/a"), None)
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.starts_with(&format!("failed to reach registry {gone}: ")),
        "{error}"
    );
    for name in ["", "A b", "a@sha256:1"] {
        assert_matches!(
            Registries::new(Default::default())
                .resolve(name, None)
                .await,
            Err(RegistryError::Name(_)),
            "{name}"
        );
    }
}
