//! Compares pulls with those of Docker Engine, for the quirks of real registries.
//!
//! Each row is a registry on this machine. Without `SHOAL_TEST_DOCKER_HOST`, which `scripts/test docker` sets, the
//! results of this node are compared with the written ones alone.

use std::fs::File;
use std::os::fd::AsFd;
use std::path::Path;
use std::thread;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::process::Command;

use super::*;

/// What a registry sends, and what becomes of the image.
struct Row {
    name: &'static str,
    replies: Vec<(String, Reply)>,
    want: Want,
}

enum Want {
    Succeeds,
    /// Parts of the errors of this node and of the engine.
    Errors(&'static str, &'static str),
    /// This node gets the image. The engine may not, for this reason.
    SucceedsHere(&'static str),
}
use Want::{Errors, Succeeds, SucceedsHere};

const MANIFEST: &str = "/v2/a/b/manifests/1";

#[test]
#[ignore = "needs root"]
fn pulls_have_the_same_results_as_with_docker() {
    let engine = std::env::var("SHOAL_TEST_DOCKER_HOST").ok();
    // The registries are on a loopback interface that the engine reaches, too. Threads that are started from this one
    // are in the same namespace.
    let work = thread::spawn(move || {
        if let Some(engine) = &engine {
            let directory = Path::new(engine.trim_start_matches("unix://"))
                .parent()
                .unwrap();
            let holder = fs::read_to_string(directory.join("engine.pid")).unwrap();
            let network = File::open(format!(
                "/proc/{}/ns/net",
                holder.split(' ').next().unwrap()
            ))
            .unwrap();
            move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
        }
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let all = async {
            futures::future::join_all(
                rows()
                    .into_iter()
                    .map(|row| compare(row, engine.as_deref())),
            )
            .await
        };
        runtime
            .block_on(all)
            .into_iter()
            .flatten()
            .collect::<Vec<String>>()
    });
    let differences = work.join().unwrap();
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

/// Pulls an image with this node, and with the engine if there is one. Returns what is not as it should be.
async fn compare(row: Row, engine: Option<&str>) -> Vec<String> {
    let start = async || {
        FakeRegistry::start(
            row.replies
                .iter()
                .map(|(path, reply)| (path.as_str(), reply.clone())),
        )
        .await
    };
    let fake = start().await;
    let fixture = Fixture::new();
    let own = fixture
        .puller
        .pull(&fake.image(), None)
        .await
        .map_err(|error| error.to_string());
    let mut differences = Vec::new();
    let mut check = |who: &str, got: &Result<(), String>, part: Option<&str>| {
        let is_right = match (got, part) {
            (Ok(()), None) => true,
            (Err(error), Some(part)) => error.contains(part),
            _ => false,
        };
        if !is_right {
            differences.push(format!("{}: {who} gets {got:?}, not {part:?}", row.name));
        }
    };
    let (here, there) = match row.want {
        Succeeds | SucceedsHere(_) => (None, None),
        Errors(here, there) => (Some(here), Some(there)),
    };
    check("this node", &own, here);
    if let Some(engine) = engine {
        let fake = start().await;
        let docker = async |arguments: &[&str]| {
            let ended = Command::new("docker")
                .args(["--host", engine])
                .args(arguments)
                .output()
                .await
                .unwrap();
            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
            if ended.status.success() {
                Ok(text(&ended.stdout))
            } else {
                Err(text(&ended.stderr))
            }
        };
        let pulled = docker(&["pull", "--quiet", &fake.image()]).await;
        match row.want {
            SucceedsHere(reason) if pulled.is_err() => {
                eprintln!("{}: not with this engine ({reason})", row.name)
            }
            _ => check("Docker Engine", &pulled.clone().map(drop), there),
        }
        if pulled.is_ok() {
            let id = docker(&["image", "inspect", "--format", "{{.Id}}", &fake.image()]).await;
            let own_id = fixture.images.list().first().map(|image| image.id.clone());
            if own.is_ok() && id.as_ref().ok() != own_id.as_ref() {
                differences.push(format!(
                    "{}: the images are {id:?} and {own_id:?}",
                    row.name
                ));
            }
            docker(&["image", "rm", &fake.image()]).await.unwrap();
        }
    }
    differences
}

/// An image with one layer, whose manifest can be changed.
struct Sample {
    layer: Vec<u8>,
    config: Vec<u8>,
    manifest: Value,
    manifest_type: &'static str,
}

const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";

impl Sample {
    fn new(content: &str) -> Self {
        let layer = layer(&content.repeat(4000 / content.len()));
        let config = json!({"architecture": platform_architecture(), "os": "linux", "config": {},
            "rootfs": {"type": "layers", "diff_ids": [digest(&layer)]}});
        let config = config.to_string().into_bytes();
        let typed = |bytes: &[u8], kind: &str| json!({"mediaType": kind, "digest": digest(bytes), "size": bytes.len()});
        let manifest = json!({"schemaVersion": 2, "mediaType": OCI_MANIFEST,
            "config": typed(&config, "application/vnd.oci.image.config.v1+json"),
            "layers": [typed(&layer, "application/vnd.oci.image.layer.v1.tar")]});
        Self {
            layer,
            config,
            manifest,
            manifest_type: OCI_MANIFEST,
        }
    }

    /// Describes the image as Docker did before there was a common standard.
    fn docker_schema(mut self, config_type: &str) -> Self {
        self.manifest["mediaType"] = DOCKER_MANIFEST.into();
        self.manifest["config"]["mediaType"] = config_type.into();
        self.manifest["layers"][0]["mediaType"] =
            "application/vnd.docker.image.rootfs.diff.tar.gzip".into();
        self.manifest_type = DOCKER_MANIFEST;
        self
    }

    fn layer_path(&self) -> String {
        format!("/v2/a/b/blobs/{}", digest(&self.layer))
    }

    /// Returns the responses of a registry that has the image. Those in `others` come first.
    fn replies(&self, others: Vec<(String, Reply)>) -> Vec<(String, Reply)> {
        let manifest = self.manifest.to_string().into_bytes();
        let own = [
            ("/v2/".to_owned(), ok(b"{}")),
            (MANIFEST.to_owned(), typed(self.manifest_type, &manifest)),
            (
                format!("/v2/a/b/manifests/{}", digest(&manifest)),
                typed(self.manifest_type, &manifest),
            ),
            (
                format!("/v2/a/b/blobs/{}", digest(&self.config)),
                ok(&self.config),
            ),
            (self.layer_path(), ok(&self.layer)),
        ];
        own.into_iter().chain(others).collect()
    }

    /// Returns the responses of a registry that has the image below indexes.
    fn nested(&self, indexes: usize, platform: &str) -> Vec<(String, Reply)> {
        let mut replies = self.replies(Vec::new());
        let mut kind = self.manifest_type;
        let mut bytes = self.manifest.to_string().into_bytes();
        for _ in 0..indexes {
            let entry = json!({"mediaType": kind, "digest": digest(&bytes), "size": bytes.len(),
                "platform": {"os": "linux", "architecture": platform}});
            let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [entry]});
            (kind, bytes) = (OCI_INDEX, index.to_string().into_bytes());
            replies.push((
                format!("/v2/a/b/manifests/{}", digest(&bytes)),
                typed(kind, &bytes),
            ));
        }
        replies.push((MANIFEST.to_owned(), typed(kind, &bytes)));
        replies
    }
}

fn typed(kind: &str, body: &[u8]) -> Reply {
    Reply::Plain(
        200,
        format!(
            "content-type: {kind}\r\nDOCKER-Content-digest: {}\r\n",
            digest(body)
        ),
        body.to_vec(),
    )
}

fn plain(status: u16, headers: &str, body: &str) -> Reply {
    Reply::Plain(status, headers.to_owned(), body.as_bytes().to_vec())
}

/// Returns the responses of a registry that demands a login by `challenge` before it shows anything.
fn with_auth(sample: &Sample, challenge: &str, token: Reply) -> Vec<(String, Reply)> {
    let refusal = || plain(401, &format!("Www-AUTHENTICATE: {challenge}\r\n"), "");
    let open = sample.replies(Vec::new());
    let shown = open.into_iter().map(|(path, reply)| {
        let reply = Reply::ForToken("Bearer t1".to_owned(), Box::new(refusal()), Box::new(reply));
        (path, reply)
    });
    shown
        .chain([
            ("/token".to_owned(), token),
            ("/other".to_owned(), plain(200, "", r#"{"token":"t1"}"#)),
        ])
        .collect()
}

fn row(name: &'static str, replies: Vec<(String, Reply)>, want: Want) -> Row {
    Row {
        name,
        replies,
        want,
    }
}

fn rows() -> Vec<Row> {
    [layers(), documents(), logins(), refusals()]
        .into_iter()
        .flatten()
        .collect()
}

/// Ways in which layers are delivered.
fn layers() -> Vec<Row> {
    let with = |name: &'static str, reply: &dyn Fn(&Sample) -> Vec<(String, Reply)>| {
        let one = Sample::new(name);
        let others = reply(&one);
        row(name, one.replies(others), Succeeds)
    };
    let alone = |name, reply: &dyn Fn(Vec<u8>) -> Reply| {
        with(name, &|one: &Sample| {
            vec![(one.layer_path(), reply(one.layer.clone()))]
        })
    };
    let broken = |body: Vec<u8>, supports_ranges| Reply::Broken {
        body,
        bytes_per_response: 3000,
        supports_ranges,
    };
    vec![
        with("a registry without peculiarities", &|_| Vec::new()),
        alone("a layer whose first byte is late", &|layer| {
            Reply::Slow(std::time::Duration::from_secs(1), Box::new(ok(&layer)))
        }),
        alone("connections that break off", &|layer| broken(layer, true)),
        alone("a broken connection and no ranges", &|layer| {
            Reply::Sequence(vec![broken(layer.clone(), false), ok(&layer)])
        }),
        alone("a layer in chunks", &|layer| {
            let bytes = layer.len();
            let text = String::from_utf8(layer).unwrap();
            let head = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nConnection: close\r\n\r\n";
            Reply::Raw(format!("{head}{bytes:x}\r\n{text}\r\n0\r\n\r\n"))
        }),
        alone("a layer without a length", &|layer| {
            Reply::Raw(format!(
                "HTTP/1.0 200 OK\r\n\r\n{}",
                String::from_utf8(layer).unwrap()
            ))
        }),
        alone("a registry that is busy for a moment", &|layer| {
            Reply::Sequence(vec![plain(503, "retry-after: 0\r\n", ""), ok(&layer)])
        }),
        with("a layer that is elsewhere", &|one| {
            let moved = plain(302, "LOCATION: http://HOST/blob\r\n", "");
            vec![
                (one.layer_path(), moved),
                ("/blob".to_owned(), ok(&one.layer)),
            ]
        }),
    ]
}

/// Types and kinds of manifests.
fn documents() -> Vec<Row> {
    let docker_schema = |name, kind| {
        row(
            name,
            Sample::new(name).docker_schema(kind).replies(Vec::new()),
            Succeeds,
        )
    };
    let name = "a layer that is marked as foreign";
    let mut foreign =
        Sample::new(name).docker_schema("application/vnd.docker.container.image.v1+json");
    foreign.manifest["layers"][0]["mediaType"] =
        "application/vnd.docker.image.rootfs.foreign.diff.tar.gzip".into();
    let nested = Sample::new("nested").nested(2, platform_architecture());
    vec![
        docker_schema(
            "a configuration that is a stream",
            "application/octet-stream",
        ),
        docker_schema("a configuration that is JSON", "application/json"),
        docker_schema("a configuration that is a web page", "text/html"),
        row(name, foreign.replies(Vec::new()), Succeeds),
        row(
            "an index",
            Sample::new("index").nested(1, platform_architecture()),
            Succeeds,
        ),
        row(
            "an index within an index",
            nested,
            SucceedsHere("Docker 20.10 reads one index alone"),
        ),
    ]
}

fn logins() -> Vec<Row> {
    let token = || plain(200, "", r#"{"token":"t1"}"#);
    let moved = plain(307, "location: http://HOST/other\r\n", "");
    let none = "no basic auth credentials";
    [
        (
            "a token server",
            r#"Bearer realm="http://HOST/token",service="s""#,
            token(),
            Succeeds,
        ),
        (
            "a token server that has moved",
            r#"Bearer realm="http://HOST/token",service="s""#,
            moved,
            Succeeds,
        ),
        (
            "an empty scope",
            r#"bearer realm="http://HOST/token",service="s",scope="""#,
            token(),
            Succeeds,
        ),
        (
            "a login that nobody has",
            r#"Basic realm="x""#,
            token(),
            Errors(none, none),
        ),
    ]
    .into_iter()
    .map(|(name, challenge, token, want)| {
        row(name, with_auth(&Sample::new(name), challenge, token), want)
    })
    .collect()
}

fn refusals() -> Vec<Row> {
    let layer = |name: &'static str, reply: &dyn Fn(Vec<u8>) -> Reply, want| {
        let one = Sample::new(name);
        row(
            name,
            one.replies(vec![(one.layer_path(), reply(one.layer.clone()))]),
            want,
        )
    };
    let manifest = |name, reply, want| row(name, vec![(MANIFEST.to_owned(), reply)], want);
    let error_body = |code: &str, text: &str| {
        format!(r#"{{"errors":[{{"code":"{code}","message":"{text}"}}]}}"#)
    };
    let chart = Sample::new("chart")
        .docker_schema("application/vnd.cncf.helm.config.v1+json")
        .replies(Vec::new());
    let old = json!({"schemaVersion": 1, "name": "a/b", "tag": "1", "fsLayers": [], "history": []})
        .to_string();
    let old = typed(
        "application/vnd.docker.distribution.manifest.v1+json",
        old.as_bytes(),
    );
    let unknown = "manifest unknown";
    let none = "no matching manifest for linux/";
    let limit = "toomanyrequests: You have reached your limit.";
    let full = plain(
        429,
        "retry-after: 3600\r\n",
        &error_body("TOOMANYREQUESTS", "You have reached your limit."),
    );
    let other = |mut layer: Vec<u8>| {
        layer[600] ^= 1;
        ok(&layer)
    };
    let gone = |_| plain(404, "", &error_body("BLOB_UNKNOWN", "blob unknown"));
    vec![
        row(
            "something that is no image",
            chart,
            Errors("it is not an image", "application/vnd.cncf.helm.config"),
        ),
        row(
            "an index without this platform",
            Sample::new("other").nested(1, "s390x"),
            Errors(none, none),
        ),
        manifest("a manifest of schema 1", old, Errors("schema 1", "Error")),
        manifest(
            "no such tag",
            plain(404, "", &error_body("MANIFEST_UNKNOWN", unknown)),
            Errors(unknown, unknown),
        ),
        manifest("a limit that is reached", full, Errors(limit, limit)),
        layer(
            "another layer",
            &other,
            Errors("match its digest", "verification failed for digest"),
        ),
        layer(
            "a layer that is gone",
            &gone,
            Errors("blob unknown", "unknown blob"),
        ),
    ]
}
