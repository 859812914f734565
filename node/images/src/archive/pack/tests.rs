//! Sends the changes of a volume and unpacks them at the receiver. Needs root, as unpacking does.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::PathBuf;
use std::time::UNIX_EPOCH;

use rustix::fs::{XattrFlags, setxattr};

use super::*;
use crate::archive::unpack::unpack_volume;
use crate::fs::remove_tree;

struct Pair {
    directory: tempfile::TempDir,
    snapshot: Snapshot,
}

impl Pair {
    fn new() -> Self {
        let pair = Self {
            directory: tempfile::tempdir().unwrap(),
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

    /// Waits until later changes show in the times of all files.
    fn settle(&self) {
        let newest = fs::metadata(self.from("")).unwrap();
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
        let links = if status.is_dir() { 0 } else { status.nlink() };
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
    pair.settle();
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

    let late = FrozenChanges::capture(&pair.from(""), &base, Instant::now(), None, io::sink());
    assert_eq!(
        late.err().map(|error| error.kind()),
        Some(io::ErrorKind::TimedOut)
    );
    let mut archive = Vec::new();
    let deadline = Instant::now() + Duration::from_secs(600);
    FrozenChanges::capture(&pair.from(""), &base, deadline, None, &mut archive)
        .unwrap()
        .finish()
        .unwrap();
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
    assert_eq!(find_changed(&pair.from(""), since, deadline).unwrap(), None);
    while fs::metadata(pair.from("deep/file"))
        .unwrap()
        .modified()
        .unwrap()
        <= since
    {
        fs::write(pair.from("deep/file"), "b").unwrap();
    }
    assert_eq!(
        find_changed(&pair.from(""), since, deadline)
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
    let base = Snapshot::default();
    let packer = Packer::new(
        open(volume.path()).unwrap(),
        Some(&base),
        TarWriter::new(io::sink(), Vec::new()),
    );
    assert!(
        packer
            .run()
            .is_err_and(|error| error.to_string().contains("with holes, the files"))
    );
}

#[test]
fn a_file_that_changes_while_it_is_read_keeps_the_archive_whole() {
    let directory = tempfile::tempdir().unwrap();
    let file = File::create_new(directory.path().join("file")).unwrap();
    file.write_at(b"some", 0).unwrap();
    let mut reader = FixedSizeReader {
        file: File::open(directory.path().join("file")).unwrap(),
        offset: 0,
        size: 10,
    };
    let mut read = Vec::new();
    reader.read_to_end(&mut read).unwrap();
    assert_eq!(read, b"some\0\0\0\0\0\0");
}

#[test]
fn patch_blocks_are_decoded_and_bounded() {
    let chunk = [&7_u64.to_le_bytes()[..], &2_u32.to_le_bytes(), b"ab"].concat();
    assert_eq!(
        read_patch_block(&mut &chunk[..]).unwrap(),
        Some((7, b"ab".to_vec()))
    );
    assert_eq!(read_patch_block(&mut &[][..]).unwrap(), None);
    assert!(read_patch_block(&mut &chunk[..13]).is_err());
    let endless = [&7_u64.to_le_bytes()[..], &u32::MAX.to_le_bytes()].concat();
    assert!(read_patch_block(&mut &endless[..]).is_err());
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
fn a_large_file_without_changes_sends_keepalives() {
    let pair = Pair::new();
    File::create(pair.from("disk"))
        .unwrap()
        .set_len(2 * KEEPALIVE_BYTES)
        .unwrap();
    let mut out = Flushes(0);
    pack_changes(&pair.from(""), &pair.snapshot, &mut out).unwrap();
    assert!(out.0 >= 2, "{} times", out.0);
}
