//! Sends the changes of a volume and unpacks them at the receiver. Needs root, as unpacking does.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown, symlink};
use std::path::PathBuf;
use std::time::{Instant, UNIX_EPOCH};

use rustix::fs::{CWD, FallocateFlags, XattrFlags, setxattr};
use rustix::io::Errno;
use shoal_fs::remove_tree;
use shoal_images::archive::pack;

use super::*;

pub(super) mod interleaving;
mod tracking;

struct Pair {
    directory: tempfile::TempDir,
    snapshot: Snapshot,
}

impl Pair {
    fn new() -> Self {
        Self::within(&std::env::temp_dir())
    }

    fn within(parent: &Path) -> Self {
        let pair = Self {
            directory: tempfile::tempdir_in(parent).unwrap(),
            snapshot: Snapshot::default(),
        };
        fs::create_dir(pair.from("")).unwrap();
        fs::create_dir(pair.to("")).unwrap();
        pair
    }

    fn from(&self, name: &str) -> PathBuf {
        self.directory.path().join("from").join(name)
    }

    fn to(&self, name: &str) -> PathBuf {
        self.directory.path().join("to").join(name)
    }

    /// Sends the changes. Returns the size of the archive in bytes.
    fn send(&mut self) -> usize {
        let mut archive = Vec::new();
        self.snapshot = pack_changes(&self.from(""), &self.snapshot, &mut archive).unwrap();
        unpack_volume(&*archive, &self.to(""), true).unwrap();
        assert_eq!(describe(&self.to("")), describe(&self.from("")));
        archive.len()
    }

    /// Verifies the receiver's files in samples of this size, and returns the first that is wrong.
    fn mismatch(&self, bytes: u64) -> Option<String> {
        let mut cursor = Cursor::default();
        let mut samples =
            (0..=(4 << 20) / bytes).map(|_| Sample::take(&self.snapshot, &mut cursor, bytes));
        samples.find_map(|sample| sample.find_mismatch(&self.to("")).unwrap())
    }

    /// Waits until later changes show in the times of a file, and of all older ones.
    fn settle(&self, name: &str) {
        let newest = fs::metadata(self.from(name)).unwrap();
        let newest = Duration::new(newest.ctime().cast_unsigned(), 0) + Duration::from_secs(1);
        while UNIX_EPOCH.elapsed().unwrap() < newest + SETTLE_TIME {
            std::thread::park_timeout(SETTLE_TIME / 10);
        }
    }
}

/// Describes the files below a directory, without the properties that differ in any copy.
fn describe(directory: &Path) -> BTreeMap<PathBuf, String> {
    let mut found = BTreeMap::new();
    let mut remaining = vec![directory.to_owned()];
    while let Some(path) = remaining.pop() {
        let status = fs::symlink_metadata(&path).unwrap();
        let content = match status.file_type() {
            kind if kind.is_dir() => {
                remaining.extend(
                    fs::read_dir(&path)
                        .unwrap()
                        .map(|entry| entry.unwrap().path()),
                );
                String::new()
            }
            kind if kind.is_symlink() => fs::read_link(&path).unwrap().display().to_string(),
            kind if kind.is_file() => format!(
                "{:x}",
                xxhash_rust::xxh3::xxh3_128(&fs::read(&path).unwrap())
            ),
            _ => status.rdev().to_string(),
        };
        let links = if status.is_file() { status.nlink() } else { 0 };
        let mode = status.mode();
        let owner = (status.uid(), status.gid());
        let time = (status.mtime(), status.mtime_nsec());
        let time = if status.is_file() || status.is_dir() {
            time
        } else {
            (0, 0)
        };
        let text = format!(
            "{mode:o} {owner:?} {links} {time:?} {} {content}",
            status.len().min(u64::from(!status.is_dir()) * u64::MAX)
        );
        found.insert(path.strip_prefix(directory).unwrap().to_owned(), text);
    }
    found
}

#[test]
#[ignore = "needs root"]
fn a_volume_survives_packing_and_unpacking() {
    let mut pair = Pair::new();
    fs::create_dir_all(pair.from("deep/down")).unwrap();
    fs::write(pair.from("deep/down/file"), "content").unwrap();
    fs::write(pair.from(".wh.file"), "no whiteout").unwrap();
    fs::set_permissions(pair.from(".wh.file"), fs::Permissions::from_mode(0o4711)).unwrap();
    chown(pair.from("deep"), Some(1234), Some(5678)).unwrap();
    fs::hard_link(pair.from("deep/down/file"), pair.from("deep/again")).unwrap();
    symlink("/etc/passwd", pair.from("link")).unwrap();
    symlink("..", pair.from("up")).unwrap();
    fs::write(pair.from(&"n".repeat(250)), "a long name").unwrap();
    fs::write(
        pair.from("")
            .join(std::ffi::OsStr::from_bytes(b"not \xff text")),
        "x",
    )
    .unwrap();
    setxattr(
        pair.from("link").parent().unwrap(),
        "user.kind",
        b"test",
        XattrFlags::empty(),
    )
    .unwrap();
    rustix::fs::mknodat(
        CWD,
        pair.from("null"),
        FileType::CharacterDevice,
        Mode::RUSR,
        rustix::fs::makedev(1, 3),
    )
    .unwrap();
    rustix::fs::mknodat(CWD, pair.from("pipe"), FileType::Fifo, Mode::RUSR, 0).unwrap();
    let hole = File::create(pair.from("hole")).unwrap();
    hole.set_len(100 << 20).unwrap();
    hole.write_at(b"x", 50 << 20).unwrap();
    let bytes = pair.send();
    assert!(bytes < 1 << 20, "{bytes} bytes for little more than a hole");
    assert!(
        fs::metadata(pair.to("hole")).unwrap().blocks() * 512 < 1 << 20,
        "the hole is filled"
    );
    let mut value = [0; 8];
    assert_eq!(
        rustix::fs::getxattr(pair.to(""), "user.kind", &mut value[..]),
        Ok(4)
    );
    rustix::fs::removexattr(pair.from(""), "user.kind").unwrap();
    pair.send();
    assert_eq!(
        rustix::fs::getxattr(pair.to(""), "user.kind", &mut value[..]),
        Err(Errno::NODATA)
    );
    assert_eq!(
        fs::read_dir(pair.directory.path()).unwrap().count(),
        2,
        "something was made outside"
    );

    let mut archive = Vec::new();
    pack(&pair.from(""), &mut archive).unwrap();
    remove_tree(&pair.to("")).unwrap();
    fs::create_dir(pair.to("")).unwrap();
    unpack_volume(&*archive, &pair.to(""), false).unwrap();
    assert_eq!(
        describe(&pair.to("")),
        describe(&pair.from("")),
        "from an archive for people"
    );
}

#[test]
fn only_what_changed_is_sent_again() {
    let mut pair = Pair::new();
    let big: Vec<u8> = (0..8 * BLOCK_BYTES)
        .map(|number| (number / 100) as u8)
        .collect();
    for name in ["big", "still", "shrinks", "grows"] {
        fs::write(pair.from(name), &big).unwrap();
    }
    fs::create_dir(pair.from("directory")).unwrap();
    fs::write(pair.from("directory/file"), "x").unwrap();
    fs::write(pair.from("gone"), "x").unwrap();
    pair.settle("");
    assert!(pair.send() > 4 * big.len());
    let little = pair.send();
    assert!(little < 16 << 10, "{little} bytes though nothing changed");

    File::options()
        .write(true)
        .open(pair.from("big"))
        .unwrap()
        .write_at(b"!", 3 * BLOCK_BYTES as u64 + 7)
        .unwrap();
    File::options()
        .write(true)
        .open(pair.from("shrinks"))
        .unwrap()
        .set_len(1000)
        .unwrap();
    File::options()
        .write(true)
        .open(pair.from("grows"))
        .unwrap()
        .set_len(9 * BLOCK_BYTES as u64 + 1)
        .unwrap();
    fs::remove_file(pair.from("gone")).unwrap();
    fs::rename(pair.from("directory"), pair.from("renamed")).unwrap();
    symlink("still", pair.from("directory")).unwrap();
    let bytes = pair.send();
    assert!(
        (BLOCK_BYTES..4 * BLOCK_BYTES).contains(&bytes),
        "{bytes} bytes for one block and three short pieces"
    );

    fs::remove_file(pair.from("big")).unwrap();
    fs::create_dir(pair.from("big")).unwrap();
    remove_tree(&pair.from("renamed")).unwrap();
    fs::write(pair.from("renamed"), "a file by now").unwrap();
    fs::hard_link(pair.from("still"), pair.from("other name")).unwrap();
    pair.send();
    fs::remove_file(pair.from("other name")).unwrap();
    fs::write(pair.from("other name"), "a file of its own").unwrap();
    fs::write(pair.from("still"), "short").unwrap();
    pair.send();
}

#[test]
fn a_receiver_can_tell_what_it_has() {
    let mut pair = Pair::new();
    fs::write(pair.from("big"), vec![1; 9 << 20]).unwrap();
    fs::hard_link(pair.from("big"), pair.from("link")).unwrap();
    pair.send();
    let mut encoded = Vec::new();
    pack_changes(&pair.to(""), &Snapshot::default(), io::sink())
        .unwrap()
        .encode(&mut encoded)
        .unwrap();
    assert!(
        Snapshot::decode(&encoded[..encoded.len() - 1]).is_err(),
        "truncated"
    );
    assert!(Snapshot::decode(io::repeat(0xff)).is_err(), "endless");
    let base = Snapshot::decode(&*encoded).unwrap();
    File::options()
        .write(true)
        .open(pair.from("link"))
        .unwrap()
        .write_at(b"!", (8 << 20) + 5)
        .unwrap();

    let volume = pair.from("");
    let freeze = |pause: Duration| {
        let mut archive = Vec::new();
        let purpose = Purpose::Frozen(Instant::now() + pause);
        let mut packer = Packer::new(&volume, base.clone(), purpose, None, &mut archive)?;
        packer.capture(Scope::everything())?;
        packer.finish().map(|_| archive)
    };
    assert_eq!(
        freeze(Duration::ZERO).unwrap_err().kind(),
        io::ErrorKind::TimedOut
    );
    let archive = freeze(Duration::from_secs(600)).unwrap();
    assert!(
        archive.len() < 2 * BLOCK_BYTES,
        "{} bytes for one block",
        archive.len()
    );
    unpack_volume(&*archive, &pair.to(""), false).unwrap();
    assert_eq!(describe(&pair.to("")), describe(&pair.from("")));
}

#[test]
fn a_change_during_a_pause_is_found() {
    let pair = Pair::new();
    fs::create_dir(pair.from("deep")).unwrap();
    fs::write(pair.from("deep/file"), "a").unwrap();
    let since = std::time::SystemTime::now();
    let deadline = std::time::Instant::now() + Duration::from_secs(600);
    assert_eq!(
        Scope::everything()
            .find_changed(&pair.from(""), since, deadline)
            .unwrap(),
        None
    );
    while fs::metadata(pair.from("deep/file"))
        .unwrap()
        .modified()
        .unwrap()
        <= since
    {
        fs::write(pair.from("deep/file"), "b").unwrap();
    }
    assert_eq!(
        Scope::everything()
            .find_changed(&pair.from(""), since, deadline)
            .unwrap()
            .as_deref(),
        Some("./deep/file")
    );
}

#[test]
fn a_huge_sparse_file_is_refused_by_name() {
    let volume = tempfile::tempdir().unwrap();
    fs::File::create(volume.path().join("holes"))
        .unwrap()
        .set_len(3 << 40)
        .unwrap();
    let mut packer = Packer::new(
        volume.path(),
        Snapshot::default(),
        Purpose::Live,
        None,
        io::sink(),
    )
    .unwrap();
    let error = packer.capture(Scope::everything()).unwrap_err().to_string();
    assert!(error.contains("/holes: this file brings"), "{error}");
}

#[test]
fn samples_find_each_kind_of_damage() {
    type Damage = fn(PathBuf) -> io::Result<()>;
    let cases: [(&str, Damage, &str); 6] = [
        (
            "deep/big",
            |path| {
                File::options()
                    .write(true)
                    .open(path)?
                    .write_all_at(b"!", 900_000)
            },
            "./deep/big",
        ),
        ("deep/big", |path| fs::write(path, "short"), "./deep/big"),
        ("deep/big", fs::remove_file, "./deep/big"),
        ("deep/more", |path| fs::write(path, ""), "./deep"),
        (
            "deep",
            |path| fs::set_permissions(path, fs::Permissions::from_mode(0o701)),
            "./deep",
        ),
        (
            "link",
            |path| fs::remove_file(&path).and_then(|()| symlink("other", path)),
            "./link",
        ),
    ];
    for (name, damage, want) in cases {
        let mut pair = Pair::new();
        fs::create_dir(pair.from("deep")).unwrap();
        fs::write(pair.from("deep/big"), vec![1; 1 << 20]).unwrap();
        symlink("deep", pair.from("link")).unwrap();
        pair.send();
        assert_eq!(pair.mismatch(256 << 10), None);

        damage(pair.to(name)).unwrap();
        assert_eq!(pair.mismatch(256 << 10).as_deref(), Some(want));

        pair.snapshot = scan(&pair.to("")).unwrap();
        pair.send();
    }
}

/// An archive whose first write lets a writer change the volume.
struct Interrupted<F> {
    archive: Vec<u8>,
    change: Option<F>,
}

impl<F: FnOnce()> Write for Interrupted<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let Some(change) = self.change.take() {
            change();
        }
        self.archive.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn an_archive_unpacks_twice_although_a_file_was_renamed_after_its_patch() {
    let mut pair = Pair::new();
    fs::write(pair.from("file"), "old").unwrap();
    fs::create_dir(pair.from("later")).unwrap();
    pair.send();
    fs::write(pair.from("file"), "new").unwrap();

    let volume = pair.from("");
    let mut out = Interrupted {
        archive: Vec::new(),
        change: Some(|| {
            fs::hard_link(volume.join("file"), volume.join("later/one")).unwrap();
            fs::rename(volume.join("file"), volume.join("later/two")).unwrap();
        }),
    };
    let base = pair.snapshot.clone();
    let mut packer = Packer::new(&volume, base, Purpose::Live, None, &mut out).unwrap();
    packer.capture(Scope::everything()).unwrap();
    pair.snapshot = packer.finish().unwrap().snapshot;

    for _ in 0..2 {
        unpack_volume(&*out.archive, &pair.to(""), false).unwrap();
    }
    assert_eq!(fs::read(pair.to("later/two")).unwrap(), b"new");
    pair.send();
    assert!(!pair.to("file").exists());
}

/// Counts flushes.
struct Flushes(usize);

impl Write for Flushes {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0 += 1;
        Ok(())
    }
}

#[test]
fn a_move_that_finds_no_changes_sends_keepalives() {
    let mut pair = Pair::new();
    fs::write(pair.from("file"), "a").unwrap();
    pair.send();

    let volume = pair.from("");
    let mut out = Flushes(0);
    let mut packer = Packer::new(&volume, pair.snapshot, Purpose::Move, None, &mut out).unwrap();
    packer.keepalive_at = Instant::now();
    packer.capture(Scope::everything()).unwrap();
    drop(packer);
    assert_eq!(out.0, 1);
}
