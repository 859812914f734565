//! Needs root, as unpacking layers does.

use std::collections::BTreeSet;
use std::fs;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use serde_json::{Value, json};

use super::*;
use crate::archive::stream::TarStream;
use crate::manifest::platform_architecture;
use crate::registry::testing::{FakeRegistry, Reply, digest, fast_retries, ok};

mod docker_parity;

struct Fixture {
    directory: tempfile::TempDir,
    images: Arc<ImageStore>,
    puller: Arc<Puller>,
}

impl Fixture {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let images = Arc::new(ImageStore::open(directory.path(), &BTreeSet::new()).unwrap());
        let mut puller = Arc::into_inner(Puller::new(images.clone(), Default::default())).unwrap();
        puller.registries = Arc::new(fast_retries());
        let puller = Arc::new(puller);
        Self {
            directory,
            images,
            puller,
        }
    }

    /// Returns true if there are no images and no unpacked layers.
    fn is_empty(&self) -> bool {
        let layers = fs::read_dir(self.directory.path().join("layers"))
            .unwrap()
            .count();
        layers == 0 && self.images.list().is_empty()
    }
}

fn layer(content: &str) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_ustar();
    header.set_size(content.len() as u64);
    header.set_mode(0o644);
    builder
        .append_data(&mut header, "file", content.as_bytes())
        .unwrap();
    builder.into_inner().unwrap()
}

/// A test image: its manifest, and the responses of a registry that has it.
struct Image {
    manifest: Vec<u8>,
    replies: Vec<(String, Reply)>,
}

fn descriptor(bytes: &[u8]) -> Value {
    json!({"mediaType": "", "digest": digest(bytes), "size": bytes.len()})
}

fn image(layers: &[&[u8]], env: &str) -> Image {
    let diff_ids: Vec<String> = layers.iter().map(|layer| digest(layer)).collect();
    with_diff_ids(layers, env, &diff_ids)
}

fn with_diff_ids(layers: &[&[u8]], env: &str, diff_ids: &[String]) -> Image {
    let config = json!({"architecture": platform_architecture(), "os": "linux", "config": {"Env": [env]},
        "rootfs": {"type": "layers", "diff_ids": diff_ids}});
    let config = config.to_string().into_bytes();
    let named: Vec<Value> = layers.iter().map(|layer| descriptor(layer)).collect();
    let manifest = json!({"schemaVersion": 2, "config": descriptor(&config), "layers": named})
        .to_string()
        .into_bytes();
    let blobs = layers.iter().copied().chain([&*config]);
    let replies = blobs
        .map(|blob| (format!("/v2/a/b/blobs/{}", digest(blob)), ok(blob)))
        .collect();
    Image { manifest, replies }
}

async fn serve(images: &[(&str, &Image)], more: Vec<(String, Reply)>) -> FakeRegistry {
    let manifests = images.iter().flat_map(|(tag, image)| {
        let names = [(*tag).to_owned(), digest(&image.manifest)];
        let named = names.map(|name| (format!("/v2/a/b/manifests/{name}"), ok(&image.manifest)));
        named.into_iter().chain(image.replies.clone())
    });
    let all: Vec<(String, Reply)> = manifests.chain(more).collect();
    FakeRegistry::start(
        all.iter()
            .map(|(path, reply)| (path.as_str(), reply.clone())),
    )
    .await
}

fn count(fake: &FakeRegistry, what: &str) -> usize {
    fake.requests
        .lock()
        .iter()
        .filter(|request| request.contains(what))
        .count()
}

#[tokio::test]
#[ignore = "needs root"]
async fn concurrent_pulls_of_an_image_are_deduplicated() {
    let layer = layer("one");
    let first = image(&[&layer], "V=1");
    let second = image(&[&layer], "V=2");
    let fake = serve(&[("1", &first), ("2", &second)], Vec::new()).await;
    let fixture = Fixture::new();
    let name = fake.image();
    let pulls = (0..5).map(|_| fixture.puller.pull(&name, None));
    for pulled in futures::future::join_all(pulls).await {
        pulled.unwrap();
    }
    assert_eq!(count(&fake, "GET /v2/a/b/manifests/1 "), 1);
    assert_eq!(
        fixture
            .images
            .find(&name)
            .unwrap()
            .config
            .config
            .unwrap()
            .env
            .unwrap(),
        ["V=1"]
    );
    assert!(
        fixture
            .images
            .has(&format!("{}/a/b@{}", fake.host, digest(&first.manifest)))
    );

    // An image that is requested by digest gets no name, and layers that the node has are not received again.
    let pinned = format!("{}/a/b:2@{}", fake.host, digest(&second.manifest));
    fixture.puller.pull(&pinned, None).await.unwrap();
    assert!(fixture.images.has(&pinned) && !fixture.images.has(&format!("{}/a/b:2", fake.host)));
    assert_eq!(
        count(&fake, &format!("GET /v2/a/b/blobs/{}", digest(&layer))),
        1
    );
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_index_resolves_to_the_image_for_this_platform() {
    let image = image(&[&layer("one")], "V=1");
    let platform = |architecture: &str, manifest: &[u8]| {
        let mut entry = descriptor(manifest);
        entry["platform"] = json!({"os": "linux", "architecture": architecture});
        entry
    };
    let entries = [
        platform("s390x", b"elsewhere"),
        platform(platform_architecture(), &image.manifest),
    ];
    let index = json!({"schemaVersion": 2, "mediaType": "application/vnd.oci.image.index.v1+json",
        "manifests": entries})
    .to_string()
    .into_bytes();
    let pinned_path = format!("/v2/a/b/manifests/{}", digest(&index));
    let fake = serve(&[("own", &image)], vec![(pinned_path, ok(&index))]).await;
    let fixture = Fixture::new();
    let pinned = format!("{}/a/b@{}", fake.host, digest(&index));
    fixture.puller.pull(&pinned, None).await.unwrap();
    assert_eq!(
        fixture
            .images
            .find(&pinned)
            .unwrap()
            .config
            .config
            .unwrap()
            .env
            .unwrap(),
        ["V=1"]
    );

    let other = json!({"schemaVersion": 2, "manifests": [platform("s390x", b"x")]})
        .to_string()
        .into_bytes();
    let fake = FakeRegistry::start([("/v2/a/b/manifests/1", ok(&other))]).await;
    let error = Fixture::new()
        .puller
        .pull(&fake.image(), None)
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.starts_with("no matching manifest for linux/"),
        "{error}"
    );
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_failed_pull_leaves_no_image() {
    let one = layer("one");
    let two = layer("two");
    let good = image(&[&one, &two], "V=1");
    let lying = with_diff_ids(&[&one, &two], "V=1", &[digest(&one), digest(b"x")]);
    let fewer = with_diff_ids(&[&one, &two], "V=1", &[digest(&one)]);
    let path = format!("/v2/a/b/blobs/{}", digest(&two));
    for (name, image, more, want) in [
        (
            "a layer that is not there",
            &good,
            Some(Reply::Plain(404, String::new(), Vec::new())),
            "manifest unknown",
        ),
        (
            "a layer without end",
            &good,
            Some(Reply::Endless),
            "is larger than its",
        ),
        (
            "another layer",
            &good,
            Some(ok(&layer("2wo"))),
            "does not match its digest or size",
        ),
        (
            "other content than named",
            &lying,
            None,
            "does not match its digest",
        ),
        (
            "fewer layers than named",
            &fewer,
            None,
            "the image configuration lists 1 layers, but its manifest has 2",
        ),
    ] {
        let more = more
            .map(|reply| (path.clone(), reply))
            .into_iter()
            .collect();
        let fake = serve(&[("1", image)], more).await;
        let fixture = Fixture::new();
        let error = fixture
            .puller
            .pull(&fake.image(), None)
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains(want), "{name}: {error}");
        assert!(fixture.is_empty(), "{name}");
        // The failure is not remembered.
        assert!(
            fixture
                .puller
                .running
                .lock()
                .values()
                .all(|(_, pull)| pull.upgrade().is_none()),
            "{name}"
        );
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_failed_pull_resumes_its_downloads() {
    let one = layer("one");
    let two = layer(&"two".repeat(1000));
    let image = image(&[&one, &two], "V=1");
    let path = |layer: &[u8]| format!("/v2/a/b/blobs/{}", digest(layer));
    // The first pull fails in the middle of the second layer, as the registry then says that it has no such thing.
    let half = Reply::Broken {
        body: two.clone(),
        bytes_per_response: 2000,
        supports_ranges: true,
    };
    let replies = Reply::Sequence(vec![
        half.clone(),
        Reply::Plain(404, String::new(), Vec::new()),
        half,
        ok(&two),
    ]);
    let fake = serve(&[("1", &image)], vec![(path(&two), replies)]).await;
    let fixture = Fixture::new();
    let error = fixture
        .puller
        .pull(&fake.image(), None)
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("manifest unknown") && fixture.is_empty(),
        "{error}"
    );
    fixture.puller.pull(&fake.image(), None).await.unwrap();
    assert!(fixture.images.has(&fake.image()));
    assert_eq!(count(&fake, &path(&one)), 1);
    assert_eq!(
        fake.headers("range"),
        ["bytes=2000-", "bytes=2000-", "bytes=4000-"]
    );
    let left = fs::read_dir(fixture.directory.path().join("images/tmp"))
        .unwrap()
        .count();
    assert_eq!(left, 0, "what is unpacked is not kept");
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_image_that_cannot_be_unpacked_is_received_once() {
    let one = layer("one");
    let lying = with_diff_ids(&[&one], "V=1", &[digest(b"x")]);
    let good = image(&[&one], "V=1");
    let fake = serve(&[("1", &lying), ("2", &good)], Vec::new()).await;
    let fixture = Fixture::new();
    let mut errors = Vec::new();
    for _ in 0..3 {
        errors.push(
            fixture
                .puller
                .pull(&fake.image(), None)
                .await
                .unwrap_err()
                .to_string(),
        );
    }
    assert!(
        errors[0].contains("does not match its digest") && errors[1..] == [&*errors[0]; 2],
        "{errors:?}"
    );
    // An image that describes the same layer correctly is not affected.
    fixture
        .puller
        .pull(&format!("{}/a/b:2", fake.host), None)
        .await
        .unwrap();
    assert_eq!(
        count(&fake, &format!("GET /v2/a/b/blobs/{}", digest(&one))),
        1
    );
}

#[tokio::test]
#[ignore = "needs root"]
async fn pulls_of_images_that_share_a_layer_receive_it_once() {
    let shared = layer("shared");
    let one = layer("one");
    let two = layer("two");
    let first = image(&[&shared, &one], "V=1");
    let second = image(&[&shared, &two], "V=2");
    let fake = serve(&[("1", &first), ("2", &second)], Vec::new()).await;
    let fixture = Fixture::new();
    let names = ["1", "2"].map(|tag| format!("{}/a/b:{tag}", fake.host));
    for pulled in
        futures::future::join_all(names.iter().map(|name| fixture.puller.pull(name, None))).await
    {
        pulled.unwrap();
    }
    assert!(names.iter().all(|name| fixture.images.has(name)));
    assert_eq!(
        count(&fake, &format!("GET /v2/a/b/blobs/{}", digest(&shared))),
        1
    );
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_stalled_registry_does_not_block_others() {
    let day = std::time::Duration::from_hours(24);
    let paths: Vec<String> = (0..=PULL_LIMITS.total)
        .map(|tag| format!("/v2/a/b/manifests/{tag}"))
        .collect();
    let stalled = FakeRegistry::start(
        paths
            .iter()
            .map(|path| (path.as_str(), Reply::Slow(day, Box::new(Reply::Endless)))),
    )
    .await;
    let good = serve(&[("1", &image(&[&layer("one")], "V=1"))], Vec::new()).await;
    let fixture = Fixture::new();
    let names: Vec<String> = (0..=PULL_LIMITS.total)
        .map(|tag| format!("{}/a/b:{tag}", stalled.host))
        .collect();
    let waiting =
        futures::future::join_all(names.iter().map(|name| fixture.puller.pull(name, None)));
    let requests = async {
        while stalled.requests.lock().len() < PULL_LIMITS.per_source {
            tokio::task::yield_now().await;
        }
        fixture.puller.pull(&good.image(), None).await
    };
    tokio::select! {
        pulled = requests => pulled.unwrap(),
        _ = waiting => panic!("the registry that stalls has answered"),
    }
    assert_eq!(stalled.requests.lock().len(), PULL_LIMITS.per_source);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_pull_is_cancelled_with_its_last_caller() {
    let one = image(&[&layer("one")], "A=1");
    let stuck = with_diff_ids(&[&layer("two")], "B=1", &[digest(&layer("two"))]);
    let never = (
        format!("/v2/a/b/blobs/{}", digest(&layer("two"))),
        Reply::Slow(Duration::from_secs(600), Box::new(ok(&layer("two")))),
    );
    let fake = serve(&[("1", &one), ("2", &stuck)], vec![never]).await;
    let fixture = Fixture::new();
    let stuck_image = format!("{}/a/b:2", fake.host);
    let requested = async {
        while count(&fake, &digest(&layer("two"))) == 0 {
            tokio::task::yield_now().await;
        }
    };
    // Two callers wait for one pull. It continues while one of them is left.
    let first = tokio::spawn({
        let puller = fixture.puller.clone();
        let stuck_image = stuck_image.clone();
        async move { puller.pull(&stuck_image, None).await }
    });
    let mut second = Box::pin(fixture.puller.pull(&stuck_image, None));
    tokio::select! {
        _ = &mut second => panic!("the registry does not answer"),
        () = requested => {}
    }
    first.abort();
    assert!(first.await.unwrap_err().is_cancelled());
    assert_eq!(fixture.puller.permits.used(), 1);
    drop(second);
    let ended = async {
        while fixture.puller.permits.used() > 0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), ended)
        .await
        .expect("the pull has ended");
    fixture.puller.pull(&fake.image(), None).await.unwrap();
}

/// Nodes 1 and 2, which send these bytes for any layer.
struct FakePeers([Vec<u8>; 2]);

#[async_trait::async_trait]
impl LayerPeers for FakePeers {
    async fn peers_for(&self, _: &str) -> Vec<NodeId> {
        vec![NodeId(1), NodeId(2)]
    }

    async fn holders(&self, _: &str) -> Vec<NodeId> {
        Vec::new()
    }

    async fn documents(&self, _: NodeId, _: &str) -> Option<Vec<String>> {
        None
    }

    async fn layer(&self, node: NodeId, _: &str) -> Option<TarStream> {
        let bytes = Some(self.0[node.0 as usize - 1].clone()).filter(|bytes| !bytes.is_empty())?;
        Some(futures::stream::iter([Ok(bytes.into())]).boxed())
    }
}

/// One other node, which sends the image with the digest `sent` whichever it is asked for.
struct OnePeer {
    puller: Arc<Puller>,
    sent: String,
}

#[async_trait::async_trait]
impl LayerPeers for OnePeer {
    async fn peers_for(&self, _: &str) -> Vec<NodeId> {
        Vec::new()
    }

    async fn holders(&self, _: &str) -> Vec<NodeId> {
        vec![NodeId(1)]
    }

    async fn documents(&self, _: NodeId, _: &str) -> Option<Vec<String>> {
        self.puller.peer_exchange().send_documents(&self.sent).await
    }

    async fn layer(&self, _: NodeId, diff_id: &str) -> Option<TarStream> {
        self.puller.peer_exchange().send(diff_id, NodeId(2)).await
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_peer_sends_a_whole_image_but_cannot_substitute_another() {
    let (right, wrong) = (
        image(&[&layer("one")], "V=1"),
        image(&[&layer("two")], "V=2"),
    );
    let fake = serve(&[("1", &right), ("2", &wrong)], Vec::new()).await;
    let pin = |image: &Image| format!("{}@{}", fake.image(), digest(&image.manifest));
    let holder = Fixture::new();
    holder
        .puller
        .peer_exchange()
        .set_peers(Arc::new(FakePeers(Default::default())));
    for image in [&right, &wrong] {
        holder.puller.pull(&pin(image), None).await.unwrap();
    }
    let requests = count(&fake, "");

    for (sent, is_taken) in [(&right, true), (&wrong, false)] {
        let fixture = Fixture::new();
        let peer = OnePeer {
            puller: holder.puller.clone(),
            sent: digest(&sent.manifest),
        };
        fixture.puller.peer_exchange().set_peers(Arc::new(peer));
        let pulled = fixture.puller.start_from_peers(&pin(&right), None).1.await;
        assert_eq!(pulled.is_ok(), is_taken, "{pulled:?}");
        assert_eq!(fixture.images.find(&pin(&right)).is_ok(), is_taken);
        assert_eq!(fixture.is_empty(), !is_taken);
    }
    assert_eq!(count(&fake, ""), requests);
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_image_of_docker_hub_comes_from_the_first_mirror_that_has_it() {
    let empty = serve(&[], Vec::new()).await;
    let full = serve(&[("1", &image(&[&layer("one")], "V=1"))], Vec::new()).await;
    let url = |fake: &FakeRegistry| {
        format!(
            "http://{}",
            Reference::parse(&fake.image()).unwrap().registry()
        )
    };
    let settings = RegistrySettings {
        mirrors: vec![url(&empty).parse().unwrap(), url(&full).parse().unwrap()],
        ..RegistrySettings::default()
    };
    let fixture = Fixture::new();

    Puller::new(fixture.images.clone(), settings)
        .pull("a/b:1", None)
        .await
        .unwrap();

    assert_eq!(count(&empty, "/v2/a/b/manifests/1 "), 1);
    assert!(fixture.images.find("a/b:1").is_ok());
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_registry_sends_a_layer_only_if_no_node_sends_the_right_one() {
    let right = layer("one");
    let wrong = layer("two");
    let compressed = zstd::encode_all(&*right, 1).unwrap();
    for (sent, want) in [
        ([right.clone(), Vec::new()], 0),
        ([wrong.clone(), compressed], 0),
        ([Vec::new(), right[..600].to_vec()], 1),
        ([vec![0; 1 << 20], wrong], 1),
    ] {
        let fake = serve(&[("1", &image(&[&right], "V=1"))], Vec::new()).await;
        let fixture = Fixture::new();
        fixture
            .puller
            .peer_exchange()
            .set_peers(Arc::new(FakePeers(sent)));
        fixture.puller.pull(&fake.image(), None).await.unwrap();
        assert_eq!(
            count(&fake, &format!("GET /v2/a/b/blobs/{}", digest(&right))),
            want
        );
        let passed_on: Vec<Bytes> = fixture
            .puller
            .peer_exchange()
            .send(&digest(&right), NodeId(9))
            .await
            .unwrap()
            .try_collect()
            .await
            .unwrap();
        assert_eq!(zstd::decode_all(&*passed_on.concat()).unwrap(), right);
    }
}

#[tokio::test]
async fn layer_uploads_are_limited_for_each_peer() {
    let fixture = Fixture::new();
    let wanted = digest(b"a layer that is about to arrive");
    let sharing = fixture.puller.peer_exchange();
    sharing.set_peers(Arc::new(FakePeers(Default::default())));
    // A request that has a permit waits for the layer, and one without is answered at once.
    let mut waiting = Vec::new();
    for node in [1, 1, 1, 1, 1, 1, 2] {
        let mut request = Box::pin(sharing.send(&wanted, NodeId(node)));
        if futures::FutureExt::now_or_never(&mut request).is_none() {
            waiting.push((node, request));
        }
    }
    assert_eq!(
        waiting.iter().map(|(node, _)| *node).collect::<Vec<_>>(),
        [1, 1, 1, 1, 2]
    );
}

#[tokio::test]
#[ignore = "needs root"]
async fn pulling_again_adds_the_tar_split_that_version_0_1_lacked() {
    let base = layer("base");
    let top = layer("top");
    let fake = serve(
        &[
            ("1", &image(&[&base], "V=1")),
            ("2", &image(&[&base, &top], "V=2")),
        ],
        Vec::new(),
    )
    .await;
    let fixture = Fixture::new();
    let received = || count(&fake, &format!("GET /v2/a/b/blobs/{}", digest(&base)));
    fixture.puller.pull(&fake.image(), None).await.unwrap();
    fs::remove_file(
        fixture
            .directory
            .path()
            .join("images/recipes")
            .join(&digest(&base)[7..]),
    )
    .unwrap();
    let second = format!("{}/a/b:2", fake.host);
    fixture.puller.pull(&second, None).await.unwrap();
    let refusal = fixture
        .images
        .export(std::slice::from_ref(&second))
        .err()
        .unwrap()
        .to_string();
    assert!(
        received() == 1 && refusal.contains("pull or load it again"),
        "{refusal}"
    );
    fixture.puller.pull(&second, None).await.unwrap();
    assert!(received() == 2 && fixture.images.export(&[second]).is_ok());
}
