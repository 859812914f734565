//! Checks that this version reads what released versions stored and sent, from the files in `tests/released/`.
//!
//! What they offered to programs needs a running cluster: `e2e/membership/released.rs`.

use std::collections::BTreeSet;
use std::fs;
use std::io::Read;

use anyhow::{Context, Result, bail, ensure};
use sha2::{Digest, Sha256};
use shoal_identity::Backup;
use shoal_images::ImageStore;
use shoal_node::disk;
use shoal_protocol::value::Value;
use shoal_protocol::{Key, Record};
use shoal_tests::lab::IMAGE;
use shoal_tests::released::since_0_4::PULLED_IMAGE;
use shoal_tests::released::{Contents, PASSPHRASE, Release, formats};

/// Commits that count as released, with what they lack.
const RELEASED: [(&str, &[&str]); 9] = [
    ("c7ddfca", &["formats.txt", "backup"]),
    ("147022e", &[]),
    ("f75c736", &[]),
    ("e5d2c45", &[]),
    ("984fa14", &[]),
    ("5a561b2", &[]),
    ("ed8bd14", &[]),
    ("06991b0", &[]),
    ("22c19f4", &[]),
];

const FILES: [&str; 5] = [
    "n1.tar.gz",
    "n2.tar.gz",
    "stored.txt",
    "formats.txt",
    "backup",
];

/// The files that only the record of the previous release has.
const PREVIOUS_FILES: [&str; 2] = ["surface.txt", "handshakes.txt"];

fn releases() -> Result<Vec<Release>> {
    let releases = Release::all()?;
    for (commit, lacks) in RELEASED {
        let release = releases.iter().find(|release| release.commit() == commit);
        let release = release.with_context(|| format!("tests/released/{commit} is gone"))?;
        let previous = PREVIOUS_FILES.iter().filter(|_| release.is_previous());
        for file in FILES
            .iter()
            .chain(previous)
            .filter(|file| !lacks.contains(file))
        {
            ensure!(
                release.dir.join(file).is_file(),
                "tests/released/{commit} has no {file}"
            );
        }
    }
    Ok(releases)
}

/// Returns the names of the objects in `records`. Fails if one of the records cannot be read.
fn names(records: &[Record]) -> Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for record in records {
        let value = Value::from_record(record).with_context(|| format!("{:?}", record.key))?;
        let spec = match &value {
            Some(Value::Service(service)) => Some(("/services", service.spec.as_str())),
            Some(Value::Object(object)) => match record.key {
                Key::Object(shoal_protocol::Kind::Secret, _) => {
                    Some(("/secrets", object.head.spec.as_str()))
                }
                Key::Object(shoal_protocol::Kind::Config, _) => {
                    Some(("/configs", object.head.spec.as_str()))
                }
                _ => None,
            },
            _ => None,
        };
        if let Some((path, spec)) = spec {
            let spec: serde_json::Value = serde_json::from_str(spec)?;
            names.insert(format!(
                "{path} {}",
                spec["Name"].as_str().context("spec has no name")?
            ));
        }
    }
    Ok(names)
}

/// Returns the names of the services, secrets and configs that users had stored.
fn stored(release: &Release) -> Result<BTreeSet<String>> {
    let lines = release.lines("stored.txt")?;
    let objects = lines.iter().filter_map(|line| line.split_once(" ID "));
    let kinds = ["/services ", "/secrets ", "/configs "];
    Ok(objects
        .map(|(name, _)| name.to_owned())
        .filter(|name| kinds.iter().any(|kind| name.starts_with(kind)))
        .collect())
}

#[test]
fn data_directories_and_backups_of_released_versions_open_whole() -> Result<()> {
    for release in releases()? {
        let commit = release.commit();
        let wanted = stored(&release)?;
        ensure!(wanted.len() > 10, "{commit} stored only {wanted:?}");
        for index in [1, 2] {
            let dir = tempfile::tempdir()?;
            release.unpack(index, dir.path())?;
            let (_disk, loaded) =
                disk::open(dir.path()).with_context(|| format!("{commit}, node {index}"))?;
            let found =
                names(&loaded.records).with_context(|| format!("{commit}, node {index}"))?;
            ensure!(
                found == wanted,
                "{commit}, node {index}: {found:?} instead of {wanted:?}"
            );
            ensure!(
                loaded.identity.is_some() && loaded.cluster.is_some(),
                "{commit}, node {index} has no membership"
            );
        }
        let backup = release.dir.join("backup");
        if backup.exists() {
            let backup = Backup::open(&fs::read(backup)?, PASSPHRASE.as_bytes())?;
            ensure!(
                names(&backup.records)? == wanted,
                "the backup of {commit} lacks objects"
            );
        }
    }
    Ok(())
}

#[test]
fn images_of_released_versions_open_whole() -> Result<()> {
    for release in releases()? {
        for index in [1, 2] {
            check_images(&release, index)
                .with_context(|| format!("{}, node {index}", release.commit()))?;
        }
    }
    Ok(())
}

fn check_images(release: &Release, index: usize) -> Result<()> {
    let dir = tempfile::tempdir()?;
    release.unpack(index, dir.path())?;
    let store = ImageStore::open(dir.path(), &BTreeSet::new())?;

    if release.contents() >= Contents::LoadedImage {
        check_blobs(&store, IMAGE)?;
    } else {
        ensure!(store.details(IMAGE).is_err(), "it has an image after all");
    }
    if release.contents() >= Contents::Since0_4 && index == 1 {
        check_blobs(&store, PULLED_IMAGE)?;
        check_manifest(&store, PULLED_IMAGE)?;
    }
    Ok(())
}

/// Saves an image, and fails unless its configuration and each layer come out with their digests.
fn check_blobs(store: &ImageStore, image: &str) -> Result<()> {
    let mut saved = Vec::new();
    store.write_archive(&store.export(&[image.to_owned()])?, &mut saved)?;
    let mut digests = BTreeSet::new();
    for entry in tar::Archive::new(saved.as_slice()).entries()? {
        let mut bytes = Vec::new();
        entry?.read_to_end(&mut bytes)?;
        digests.insert(digest(&bytes));
    }

    let details = store.details(image)?;
    ensure!(
        digests.contains(&details.info.id),
        "the configuration of {image} has changed"
    );
    ensure!(!details.layers.is_empty(), "{image} has no layer");
    for (layer, _) in &details.layers {
        ensure!(digests.contains(layer), "{layer} of {image} has changed");
    }
    Ok(())
}

/// Fails unless other nodes could get the registry's manifest of an image from this store.
fn check_manifest(store: &ImageStore, image: &str) -> Result<()> {
    let references = store.details(image)?.info.digests;
    let pinned = references.first().and_then(|name| name.split_once('@'));
    let (_, wanted) = pinned.with_context(|| format!("{image} has no digest"))?;

    let documents = store.documents(wanted).unwrap_or_default();
    ensure!(
        documents
            .iter()
            .any(|text| digest(text.as_bytes()) == wanted),
        "the manifest of {image} is gone"
    );
    Ok(())
}

fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(bytes)))
}

#[test]
fn messages_and_records_of_released_versions_are_read_and_written_as_before() -> Result<()> {
    for release in releases()? {
        let path = release.dir.join("formats.txt");
        let text = if path.exists() {
            fs::read_to_string(&path)?
        } else {
            continue;
        };
        ensure!(
            text.lines().count() > 30,
            "{} has too few lines",
            path.display()
        );
        for line in text.lines() {
            formats::check(line)
                .with_context(|| format!("{}: {line}\n{}", path.display(), ADVICE))?;
        }
    }
    Ok(())
}

const ADVICE: &str = "the data directories of that version are opened: see 'Keep versions compatible' in \
                      docs/contributing.md for how a type may grow";

/// So that the checks above cannot pass without looking.
#[test]
fn a_changed_byte_is_noticed() -> Result<()> {
    let release = releases()?
        .into_iter()
        .find(|release| release.commit() == "147022e")
        .context("no 147022e")?;
    let text = fs::read_to_string(release.dir.join("formats.txt"))?;
    let record = text
        .lines()
        .rfind(|line| line.starts_with("record "))
        .context("no record")?;
    formats::check(record)?;
    let (start, last) = record.split_at(record.len() - 2);
    let changed = format!("{start}{:02x}", u8::from_str_radix(last, 16)? ^ 1);
    if formats::check(&changed).is_ok() {
        bail!("the record was changed unnoticed");
    }
    Ok(())
}
