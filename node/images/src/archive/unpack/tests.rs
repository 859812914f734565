//! Archives as builders write them, with the trees that Docker Engine makes of them, and as an attacker would write
//! them. Needs root, as unpacking does.

use std::assert_matches;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};

use rustix::fs::{major, minor};
use tar::Header;

use super::*;
use crate::archive::tar_split::assemble;

mod trees;

const BYTES_MAX: u64 = 1 << 20;

/// An entry of an archive, owned by root and from 1970 unless a test says otherwise.
#[derive(Clone)]
struct Item {
    kind: EntryType,
    path: Vec<u8>,
    link: Vec<u8>,
    content: Vec<u8>,
    mode: u32,
    owner: (u64, u64),
    mtime: u64,
    device: (u32, u32),
    records: Vec<(String, Vec<u8>)>,
}

impl Item {
    fn new(kind: EntryType, path: impl AsRef<[u8]>, mode: u32) -> Self {
        let path = path.as_ref().to_vec();
        let link = Vec::new();
        let content = Vec::new();
        let records = Vec::new();
        Self {
            kind,
            path,
            link,
            content,
            mode,
            owner: (0, 0),
            mtime: 0,
            device: (0, 0),
            records,
        }
    }

    fn mode(self, mode: u32) -> Self {
        Self { mode, ..self }
    }

    fn owner(self, uid: u64, gid: u64) -> Self {
        Self {
            owner: (uid, gid),
            ..self
        }
    }

    fn mtime(self, mtime: u64) -> Self {
        Self { mtime, ..self }
    }

    fn record(mut self, key: &str, value: impl AsRef<[u8]>) -> Self {
        self.records.push((key.to_owned(), value.as_ref().to_vec()));
        self
    }
}

fn dir(path: impl AsRef<[u8]>) -> Item {
    Item::new(EntryType::Directory, path, 0o755)
}

fn file(path: impl AsRef<[u8]>, content: &str) -> Item {
    Item {
        content: content.as_bytes().to_vec(),
        ..Item::new(EntryType::Regular, path, 0o644)
    }
}

fn symlink(path: &str, target: &str) -> Item {
    Item {
        link: target.as_bytes().to_vec(),
        ..Item::new(EntryType::Symlink, path, 0o777)
    }
}

fn link(path: &str, target: &str) -> Item {
    Item {
        link: target.as_bytes().to_vec(),
        ..Item::new(EntryType::Link, path, 0o644)
    }
}

fn device(kind: EntryType, path: &str, major: u32, minor: u32) -> Item {
    Item {
        device: (major, minor),
        ..Item::new(kind, path, 0o666)
    }
}

/// Builds an archive, even with entries that the library's own builder refuses.
fn archive(items: &[Item]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for item in items {
        let mut records = item.records.clone();
        let mut header = Header::new_ustar();
        for (key, text, place) in [("path", &item.path, 0), ("linkpath", &item.link, 157)] {
            let length = text.len().min(100);
            header.as_mut_bytes()[place..place + length].copy_from_slice(&text[..length]);
            if text.len() > 100 {
                records.push((key.to_owned(), text.clone()));
            }
        }
        builder
            .append_pax_extensions(records.iter().map(|(key, value)| (&**key, &**value)))
            .unwrap();
        header.set_entry_type(item.kind);
        header.set_size(item.content.len() as u64);
        header.set_mode(item.mode);
        header.set_uid(item.owner.0);
        header.set_gid(item.owner.1);
        header.set_mtime(item.mtime);
        header.set_device_major(item.device.0).unwrap();
        header.set_device_minor(item.device.1).unwrap();
        header.set_cksum();
        builder.append(&header, &*item.content).unwrap();
    }
    builder.into_inner().unwrap()
}

/// Unpacks a layer beside a file that must not be touched, and lists its tree.
fn unpacked(archive: &[u8]) -> Result<Vec<String>, String> {
    let outside = tempfile::tempdir().unwrap();
    let target = outside.path().join("layer");
    fs::create_dir(&target).unwrap();
    fs::write(outside.path().join("victim"), "untouched").unwrap();
    let result = unpack(archive, &target, io::sink(), BYTES_MAX);
    assert_eq!(
        fs::read_to_string(outside.path().join("victim")).unwrap(),
        "untouched"
    );
    assert_eq!(
        fs::metadata(outside.path().join("victim")).unwrap().nlink(),
        1
    );
    assert_eq!(
        fs::read_dir(outside.path()).unwrap().count(),
        2,
        "something was created outside"
    );
    let mut lines = Vec::new();
    result.map_err(|error| error.to_string())?;
    list(&target, &target, &mut lines);
    lines.sort();
    Ok(lines)
}

/// Adds a line for each file: its path, mode, what it is, and its owner if that is not root.
fn list(root: &Path, directory: &Path, lines: &mut Vec<String>) {
    for found in fs::read_dir(directory).unwrap() {
        let path = found.unwrap().path();
        let status = fs::symlink_metadata(&path).unwrap();
        let kind = status.file_type();
        let device = (major(status.rdev()), minor(status.rdev()));
        let what = if kind.is_dir() {
            list(root, &path, lines);
            let mut value = [0; 8];
            let opaque = rustix::fs::lgetxattr(&path, "trusted.overlay.opaque", &mut value);
            if opaque.is_ok_and(|_| value[0] == b'y') {
                "opaque directory".to_owned()
            } else {
                "directory".to_owned()
            }
        } else if kind.is_symlink() {
            format!("-> {}", fs::read_link(&path).unwrap().display())
        } else if kind.is_file() {
            format!("{:?}", String::from_utf8(fs::read(&path).unwrap()).unwrap())
        } else if kind.is_char_device() && device == (0, 0) {
            "whiteout".to_owned()
        } else if kind.is_fifo() {
            "FIFO".to_owned()
        } else {
            format!(
                "{} {}:{}",
                if kind.is_block_device() {
                    "block"
                } else {
                    "char"
                },
                device.0,
                device.1
            )
        };
        let owner = if status.uid() + status.gid() == 0 {
            String::new()
        } else {
            format!(" of {}:{}", status.uid(), status.gid())
        };
        let path = path
            .strip_prefix(root)
            .unwrap()
            .as_os_str()
            .as_bytes()
            .escape_ascii()
            .to_string();
        lines.push(format!(
            "{path} {:o} {what}{owner}",
            status.permissions().mode() & 0o7777
        ));
    }
}

#[test]
#[ignore = "needs root"]
fn layers_that_docker_refuses_are_refused_with_a_reason() {
    for (name, items, want) in [
        (
            "below a file",
            vec![file("a", "x"), file("a/b", "x")],
            "below a, which is not a directory",
        ),
        (
            "through links in a circle",
            vec![symlink("a", "b"), symlink("b", "a"), file("a/x", "x")],
            "not a directory",
        ),
        (
            "a hard link before its file",
            vec![link("a", "b"), file("b", "x")],
            "a, to b, which does not precede the link",
        ),
        (
            "a hard link to a lower layer",
            vec![link("a", "lower/file")],
            "to lower/file, which does not precede the link",
        ),
        (
            "a hard link to a directory",
            vec![dir("b"), link("a", "b")],
            "to b, which is a directory",
        ),
        (
            "a hard link to the root",
            vec![link("a", "/")],
            "which is the root",
        ),
        (
            "a name that is too long",
            vec![file("a".repeat(256), "")],
            "File name too long",
        ),
        (
            "a socket",
            vec![Item::new(EntryType::new(b's'), "a", 0o644)],
            "unknown type",
        ),
        (
            "an owner beyond 32 bits",
            vec![file("a", "").record("uid", "4294967296")],
            "beyond 32 bits",
        ),
        (
            "a path with a zero byte",
            vec![file("a", "").record("path", "a\0b")],
            "zero byte",
        ),
    ] {
        let got = unpacked(&archive(&items));
        assert!(
            got.as_ref().is_err_and(|error| error.contains(want)),
            "{name}: {got:?}"
        );
    }
}

#[test]
#[ignore = "needs root"]
fn a_layer_cannot_be_endless() {
    let target = tempfile::tempdir().unwrap();
    let big = "x".repeat(BYTES_MAX as usize);
    let got = unpack(
        archive(&[file("a", &big)]).as_slice(),
        target.path(),
        io::sink(),
        BYTES_MAX,
    )
    .unwrap_err();
    assert!(got.to_string().contains("exceeds"), "{got}");
    let mut endless = archive(&[file("a", "x")]);
    endless.truncate(1024);
    let got = unpack(
        endless.as_slice().chain(std::io::repeat(0)),
        target.path(),
        io::sink(),
        BYTES_MAX,
    )
    .unwrap_err();
    assert!(got.to_string().contains("exceeds"), "{got}");
    let size = (BYTES_MAX + 1).to_string();
    let holes = file("holes", "")
        .record("GNU.sparse.map", "0,0")
        .record("GNU.sparse.size", size);
    let got = unpack(
        archive(&[holes]).as_slice(),
        target.path(),
        io::sink(),
        BYTES_MAX,
    )
    .unwrap_err();
    assert!(
        got.to_string().contains("exceeds"),
        "holes count as well: {got}"
    );
}

/// Implicit directories cost an archive few bytes, but each takes an inode.
#[test]
fn directories_without_entries_are_counted_too() {
    let target = tempfile::tempdir().unwrap();
    let mut unpacker = Unpacker::new(ArchiveKind::Layer, open(target.path()).unwrap(), BYTES_MAX);
    unpacker.entries = ENTRIES_MAX - 3;
    unpacker.parent(b"a/b").unwrap();
    let got = unpacker.parent(b"a/c/d").unwrap_err();
    assert!(got.to_string().contains("more than"), "{got}");
}

#[test]
fn a_damaged_archive_is_refused() {
    let whole = archive(&[file("a", "some content"), file("b", "more")]);
    for (name, bytes) in [
        ("garbage", vec![7; 4096]),
        ("cut short", whole[..520].to_vec()),
        ("cut in the header", whole[..100].to_vec()),
    ] {
        let target = tempfile::tempdir().unwrap();
        let result = unpack(bytes.as_slice(), target.path(), io::sink(), BYTES_MAX);
        assert_matches!(result, Err(ImageError::Invalid(_)), "{name}: {result:?}");
    }
}

#[test]
#[ignore = "needs root"]
fn the_digest_covers_what_follows_the_last_entry() {
    let mut bytes = archive(&[file("a", "x")]);
    bytes.extend(b"garbage that Docker ignores");
    let target = tempfile::tempdir().unwrap();
    let got = unpack(bytes.as_slice(), target.path(), io::sink(), BYTES_MAX).unwrap();
    assert_eq!(
        got,
        Unpacked {
            diff_id: hex::encode(Sha256::digest(&bytes)),
            bytes: bytes.len() as u64
        }
    );
}

#[test]
#[ignore = "needs root"]
fn tar_split_rebuilds_the_same_archive_or_fails() {
    let again = |bytes: &[u8], change: fn(&Path)| {
        let target = tempfile::tempdir().unwrap();
        let mut tar_split = Vec::new();
        let mut out = Vec::new();
        let diff_id = format!(
            "sha256:{}",
            unpack(bytes, target.path(), &mut tar_split, BYTES_MAX)
                .unwrap()
                .diff_id
        );
        change(target.path());
        assemble(&*tar_split, target.path(), &diff_id, &mut out)
            .map(|()| (out, tar_split.len()))
            .ok()
    };
    let noise: String = (0..2000)
        .map(|number: u32| hex::encode(Sha256::digest(number.to_le_bytes())))
        .collect();
    let mut bytes = archive(&[
        dir("usr/lib"),
        symlink("lib", "/usr/lib"),
        file("./lib/noise", &noise).record("SCHILY.xattr.user.a", "b"),
        file("empty", ""),
        file("zeros", &"\0".repeat(300_000)),
        file("usr/.wh.gone", "content of a whiteout"),
    ]);
    bytes.extend(b"garbage that Docker ignores");
    let (out, recipe_bytes) = again(&bytes, |_| {}).unwrap();
    assert!(
        out == bytes && recipe_bytes < 1000,
        "a recipe of {recipe_bytes} bytes"
    );
    assert_eq!(
        again(&bytes, |tree| fs::write(
            tree.join("usr/lib/noise"),
            "other"
        )
        .unwrap()),
        None
    );
    assert_eq!(
        again(&archive(&[file("a", "first"), file("a", "later")]), |_| {}),
        None
    );
    assert_eq!(
        again(
            &archive(&[file("a", "x"), symlink("a", "/etc/passwd")]),
            |_| {}
        ),
        None
    );
}
