//! Needs root, as unpacking layers does.

use std::assert_matches;

use flate2::Compression;
use flate2::write::GzEncoder;
use std::io::Write;

use super::*;
use crate::info::RemovedImage;
use crate::testing::TestImage;

fn layer(name: &str, content: &str) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_ustar();
    header.set_size(content.len() as u64);
    header.set_mode(0o644);
    builder
        .append_data(&mut header, name, content.as_bytes())
        .unwrap();
    builder.into_inner().unwrap()
}

fn image(reference: &str, content: &str) -> Vec<u8> {
    TestImage::from_layer(reference, &layer("file", content))
        .unwrap()
        .archive
}

/// Copies an archive member by member, with changes; `None` leaves a member out.
fn rewritten(archive: &[u8], change: impl Fn(&str, Vec<u8>) -> Option<Vec<u8>>) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for entry in tar::Archive::new(archive).entries().unwrap() {
        let mut entry = entry.unwrap();
        let name = entry.path().unwrap().display().to_string();
        let mut header = entry.header().clone();
        let mut bytes = Vec::new();
        entry.read_to_end(&mut bytes).unwrap();
        if let Some(bytes) = change(&name, bytes) {
            header.set_size(bytes.len() as u64);
            builder
                .append_data(&mut header, name, bytes.as_slice())
                .unwrap();
        }
    }
    builder.into_inner().unwrap()
}

fn gzipped(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

struct Fixture {
    directory: tempfile::TempDir,
    store: ImageStore,
}

impl Fixture {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let store = ImageStore::open(directory.path(), &BTreeSet::new()).unwrap();
        Self { directory, store }
    }

    fn load(&self, archive: &[u8]) -> Result<Vec<String>, ImageError> {
        let mut input = self.store.temp_file().unwrap();
        input.file.write_all(archive).unwrap();
        io::Seek::rewind(&mut input.file).unwrap();
        self.store.load(input)
    }

    fn remove(&self, image: &str) -> Result<RemovedImage, ImageError> {
        self.remove_unless_used(image, &ContainerUsage::default(), false)
    }

    fn remove_unless_used(
        &self,
        image: &str,
        uses: &ContainerUsage,
        force: bool,
    ) -> Result<RemovedImage, ImageError> {
        let change_lock = Arc::clone(&self.store.change_lock).blocking_lock_owned();
        let (removed, trash) = self.store.remove(image, uses, force, &change_lock)?;
        trash.delete();
        Ok(removed)
    }

    fn names(&self, directory: &str) -> Vec<String> {
        let entries = fs::read_dir(self.directory.path().join(directory)).unwrap();
        entries
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect()
    }

    fn reopened(self) -> Self {
        let store = ImageStore::open(self.directory.path(), &BTreeSet::new()).unwrap();
        Self {
            directory: self.directory,
            store,
        }
    }
}

#[test]
#[ignore = "needs root"]
fn docker_and_oci_archives_load_with_any_compression() {
    let whole = image("shoal-test/a:1", "one");
    let docker = rewritten(&whole, |name, bytes| {
        (name != "index.json" && name != "oci-layout").then_some(bytes)
    });
    let oci = rewritten(&whole, |name, bytes| {
        (name != "manifest.json").then_some(bytes)
    });
    for (name, archive) in [("docker-save", &docker), ("oci", &oci), ("both", &whole)] {
        for bytes in [
            archive.clone(),
            gzipped(archive),
            zstd::encode_all(&**archive, 1).unwrap(),
        ] {
            let fixture = Fixture::new();
            assert_eq!(fixture.load(&bytes).unwrap(), ["shoal-test/a:1"], "{name}");
            let found = fixture.store.find("docker.io/shoal-test/a:1").unwrap();
            assert_eq!(
                fs::read_to_string(found.layers[0].join("file")).unwrap(),
                "one",
                "{name}"
            );
            assert_eq!(fixture.names("images/tmp"), [""; 0], "{name}");
            let listed = &fixture.store.list()[0];
            assert_eq!(
                (listed.tags.as_slice(), listed.id.as_str()),
                (&["shoal-test/a:1".to_owned()][..], found.id.as_str())
            );
            assert_eq!(
                fixture.reopened().store.find(&found.id).unwrap(),
                found,
                "{name}"
            );
        }
    }
}

/// Returns an archive as `docker save` writes it, with names of members that a builder chose.
fn saved(reference: &str, config: &str, layer: &str, compress: fn(&[u8]) -> Vec<u8>) -> Vec<u8> {
    let content = self::layer("file", "one");
    let diff_id = hex::encode(Sha256::digest(&content));
    let described =
        format!(r#"{{"os":"linux","rootfs":{{"type":"layers","diff_ids":["sha256:{diff_id}"]}}}}"#);
    let config = config.replace("{id}", &hex::encode(Sha256::digest(&described)));
    let manifest =
        serde_json::json!([{"Config": config, "RepoTags": [reference], "Layers": [layer]}])
            .to_string();
    let mut builder = tar::Builder::new(Vec::new());
    for (name, bytes) in [
        (&*config, described.as_bytes()),
        (layer, &compress(&content)),
        ("manifest.json", manifest.as_bytes()),
    ] {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        let field = &mut header.as_old_mut().name;
        let name = name.as_bytes();
        field[..name.len()].copy_from_slice(name);
        header.set_cksum();
        builder.append(&header, bytes).unwrap();
    }
    builder.into_inner().unwrap()
}

#[test]
#[ignore = "needs root"]
fn archives_of_all_builders_are_loaded() {
    let plain: fn(&[u8]) -> Vec<u8> = <[u8]>::to_vec;
    for (name, config, layer, compress) in [
        ("docker save, Nix", "{id}.json", "f00d/layer.tar", plain),
        (
            "docker save since version 25",
            "blobs/sha256/{id}",
            "blobs/sha256/f00d",
            gzipped,
        ),
        ("buildah, skopeo", "{id}.json", "f00d.tar", plain),
        ("Kaniko, ko, crane", "sha256:{id}", "f00d.tar.gz", gzipped),
        ("jib", "config.json", "f00d.tar.gz", gzipped),
        (
            "skopeo --dest-compress-format zstd",
            "{id}.json",
            "f00d.tar",
            |bytes| zstd::encode_all(bytes, 1).unwrap(),
        ),
        (
            "docker save, edited",
            &format!("{}.json", "f00d".repeat(16)),
            "f00d/layer.tar",
            plain,
        ),
        (
            "tar of a directory",
            "./{id}.json",
            "./f00d/layer.tar",
            plain,
        ),
        (
            "tar with absolute names",
            "/{id}.json",
            "/f00d/layer.tar",
            plain,
        ),
    ] {
        let fixture = Fixture::new();
        let loaded = fixture.load(&saved("shoal-test/a:1", config, layer, compress));
        assert_eq!(loaded.unwrap(), ["shoal-test/a:1"], "{name}");
        let found = fixture.store.find("shoal-test/a:1").unwrap();
        assert_eq!(
            fs::read_to_string(found.layers[0].join("file")).unwrap(),
            "one",
            "{name}"
        );
    }
}

#[test]
#[ignore = "needs root"]
fn an_image_with_a_wrong_digest_is_refused_and_leaves_nothing() {
    let whole = image("shoal-test/a:1", "one");
    let flipped = |what: fn(&[u8]) -> bool| {
        rewritten(&whole, |name, mut bytes| {
            if name.starts_with("blobs/") && what(&bytes) {
                let last = bytes
                    .iter()
                    .rposition(|byte| *byte == b'e' || *byte == b'}')
                    .unwrap();
                bytes[last] ^= 1;
            }
            Some(bytes)
        })
    };
    for (name, archive) in [
        ("layer", flipped(|bytes| bytes.starts_with(b"file"))),
        (
            "configuration",
            flipped(|bytes| {
                bytes.starts_with(b"{") && bytes.windows(6).any(|window| window == b"rootfs")
            }),
        ),
        ("half", whole[..whole.len() / 3].to_vec()),
        ("nothing", Vec::new()),
        ("an archive of something else", layer("file", "one")),
        ("a compressed bomb of nothing", gzipped(&vec![0; 1 << 20])),
    ] {
        let fixture = Fixture::new();
        let result = fixture.load(&archive);
        assert_matches!(result, Err(ImageError::Invalid(_)), "{name}: {result:?}");
        assert_eq!(
            (
                fixture.store.list(),
                fixture.names("layers"),
                fixture.names("images/tmp")
            ),
            (vec![], vec![], vec![]),
            "{name}"
        );
    }
}

#[test]
#[ignore = "needs root"]
fn shared_layers_are_removed_with_their_last_image() {
    let fixture = Fixture::new();
    fixture.load(&image("shoal-test/a:1", "one")).unwrap();
    fixture.load(&image("shoal-test/b:1", "one")).unwrap();
    assert_eq!(
        fixture.store.list().len(),
        1,
        "the same content is one image with two names"
    );
    assert_eq!(fixture.names("layers").len(), 2, "a directory and its size");

    fixture.load(&image("shoal-test/a:1", "two")).unwrap();
    let listed: BTreeSet<Vec<String>> = fixture
        .store
        .list()
        .into_iter()
        .map(|image| image.tags)
        .collect();
    let want = [
        vec!["shoal-test/a:1".to_owned()],
        vec!["shoal-test/b:1".to_owned()],
    ];
    assert_eq!(
        listed,
        BTreeSet::from(want),
        "a name leads to what was loaded last"
    );

    fixture.remove("shoal-test/b:1").unwrap();
    assert_eq!(fixture.names("layers").len(), 2);
    assert_matches!(
        fixture.remove("shoal-test/b:1"),
        Err(ImageError::Missing(_))
    );
    let id = fixture.store.find("shoal-test/a:1").unwrap().id;
    let removed = fixture.remove(&id[7..20]).unwrap();
    assert_eq!(
        removed,
        RemovedImage {
            untagged: vec!["shoal-test/a:1".to_owned()],
            deleted: Some(id)
        }
    );
    assert_eq!(
        (
            fixture.names("layers"),
            fixture.names("images/blobs/sha256")
        ),
        (vec![], vec![])
    );
}

#[test]
#[ignore = "needs root"]
fn containers_keep_their_image_while_they_run_and_their_layers_always() {
    let fixture = Fixture::new();
    fixture.load(&image("shoal-test/a:1", "one")).unwrap();
    let Image { id, layers, .. } = fixture.store.find("shoal-test/a:1").unwrap();
    let uses = |is_running| ContainerUsage {
        images: BTreeMap::from([(id.clone(), is_running)]),
        layers: layers.iter().cloned().collect(),
    };
    for (is_running, force) in [(true, false), (true, true), (false, false)] {
        let refused = fixture.remove_unless_used("shoal-test/a:1", &uses(is_running), force);
        assert_matches!(
            refused,
            Err(ImageError::InUse(_)),
            "{is_running} {force}: {refused:?}"
        );
        assert_eq!(
            fixture.store.list()[0].tags,
            ["shoal-test/a:1"],
            "it keeps its name"
        );
    }
    let removed = fixture
        .remove_unless_used("shoal-test/a:1", &uses(false), true)
        .unwrap();
    assert_eq!((removed.deleted, fixture.store.list().len()), (Some(id), 0));
    assert_eq!(fs::read_to_string(layers[0].join("file")).unwrap(), "one");
    let layer = format!(
        "sha256:{}",
        layers[0].file_name().unwrap().to_str().unwrap()
    );
    let pins = [
        fixture.store.pin(&layer).unwrap(),
        fixture.store.pin(&layer).unwrap(),
    ];
    for (pins, left) in [(Some(pins), 2), (None, 0)] {
        fixture.load(&image("shoal-test/b:1", "two")).unwrap();
        fixture.remove("shoal-test/b:1").unwrap();
        assert_eq!(
            fixture.names("layers").len(),
            left,
            "they go once neither a container nor a pull needs them"
        );
        drop(pins);
    }
    assert!(fixture.store.pin(&layer).is_none());
}

#[test]
#[ignore = "needs root"]
fn opening_removes_what_a_crash_left() {
    let fixture = Fixture::new();
    fixture.load(&image("shoal-test/a:1", "one")).unwrap();
    let layers = fixture.directory.path().join("layers");
    fs::create_dir_all(layers.join("partial-7/deep")).unwrap();
    fs::create_dir_all(layers.join("ab".repeat(32))).unwrap();
    fs::write(fixture.directory.path().join("images/tmp/incoming-3"), "x").unwrap();
    fs::write(fixture.directory.path().join("images/blobs/sha256/cd"), "x").unwrap();
    let fixture = fixture.reopened();
    assert_eq!(
        (
            fixture.names("layers").len(),
            fixture.names("images/tmp").len()
        ),
        (2, 0)
    );
    assert_eq!(fixture.names("images/blobs/sha256").len(), 1);
    assert!(fixture.store.find("shoal-test/a:1").is_ok());
}
