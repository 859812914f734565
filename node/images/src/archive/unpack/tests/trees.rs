//! Trees as Docker's engines make them, with overlay2 or with containerd's store. Neither takes a whiteout that follows
//! an entry of its name: there the standard says what is hidden.

use std::process::{Command, Stdio};

use shoal_fs::remove_tree;

use super::*;

#[test]
#[ignore = "needs root"]
fn paths_resolve_as_inside_a_container() {
    let long = ["d".repeat(200), "e".repeat(200), "f".repeat(255)].join("/");
    let long_lines = [
        format!("{} 755 directory", "d".repeat(200)),
        format!("{} 755 directory", &long[..401]),
        format!("{long} 644 \"x\""),
    ];
    check(&[
        (
            "absolute, as Nix writes them",
            vec![dir("/nix"), file("/nix/hello", "x")],
            &["nix 755 directory", "nix/hello 644 \"x\""],
        ),
        (
            "the root itself, as Kaniko writes it",
            vec![dir("/").mode(0o700).owner(5, 5), file("a", "x")],
            &["a 644 \"x\""],
        ),
        (
            "a file that is the root",
            vec![file("/", "x"), file("a", "x")],
            &["a 644 \"x\""],
        ),
        (
            "with dots and slashes",
            vec![dir("./"), dir(".//a/./"), file("a//b/../c", "x")],
            &["a 755 directory", "a/c 644 \"x\""],
        ),
        (
            "above the root",
            vec![file("../../victim", "x"), file("/../b", "x")],
            &["b 644 \"x\"", "victim 644 \"x\""],
        ),
        (
            "bytes",
            vec![file(b"caf\xe9", "x"), file("new\nline", "x")],
            &["caf\\xe9 644 \"x\"", "new\\nline 644 \"x\""],
        ),
        (
            "long",
            vec![file(&long, "x")],
            &long_lines.each_ref().map(|line| &**line),
        ),
    ]);
}

/// Guards against CVE-2021-32760, CVE-2021-41089, CVE-2025-47290: unpacking changes files of the host.
#[test]
#[ignore = "needs root"]
fn symlinks_resolve_within_the_root_of_the_layer() {
    check(&[
        (
            "a link",
            vec![dir("usr"), symlink("lib", "usr"), file("lib/x", "x")],
            &["lib 777 -> usr", "usr 755 directory", "usr/x 644 \"x\""],
        ),
        (
            "an absolute link",
            vec![
                dir("usr"),
                symlink("lib", "/usr"),
                file("lib/x", "x"),
                file("lib/.wh.y", ""),
            ],
            &[
                "lib 777 -> /usr",
                "usr 755 directory",
                "usr/x 644 \"x\"",
                "usr/y 0 whiteout",
            ],
        ),
        (
            "a link to what is not there yet",
            vec![
                symlink("lib", "/usr/./lib64"),
                symlink("usr", "../real"),
                file("lib/x", "x"),
            ],
            &[
                "lib 777 -> /usr/./lib64",
                "real 755 directory",
                "real/lib64 755 directory",
                "real/lib64/x 644 \"x\"",
                "usr 777 -> ../real",
            ],
        ),
        (
            "a link upwards",
            vec![symlink("a", "../.."), file("a/victim", "x")],
            &["a 777 -> ../..", "victim 644 \"x\""],
        ),
        (
            "a link that another one replaced",
            vec![
                dir("x"),
                dir("y"),
                symlink("a", "x"),
                file("a/1", ""),
                symlink("a", "y"),
                file("a/2", ""),
            ],
            &[
                "a 777 -> y",
                "x 755 directory",
                "x/1 644 \"\"",
                "y 755 directory",
                "y/2 644 \"\"",
            ],
        ),
        (
            "a hard link through a link",
            vec![
                file("usr/x", "x"),
                symlink("lib", "/usr"),
                link("a", "/lib/x"),
            ],
            &[
                "a 644 \"x\"",
                "lib 777 -> /usr",
                "usr 755 directory",
                "usr/x 644 \"x\"",
            ],
        ),
        (
            "a hard link to a link, whose mode and target stay",
            vec![symlink("a", "/victim"), link("b", "a").owner(7, 8)],
            &["a 777 -> /victim of 7:8", "b 777 -> /victim of 7:8"],
        ),
    ]);
}

#[test]
#[ignore = "needs root"]
fn later_entries_replace_earlier_ones() {
    check(&[
        (
            "a directory by a file",
            vec![dir("a"), file("a/b/c", "x"), file("a", "y")],
            &["a 644 \"y\""],
        ),
        (
            "a directory with files by a link, as for a merged /usr",
            vec![
                dir("usr/bin"),
                dir("bin"),
                file("bin/sh", "x"),
                symlink("bin", "usr/bin"),
                file("bin/ls", "x"),
            ],
            &[
                "bin 777 -> usr/bin",
                "usr 755 directory",
                "usr/bin 755 directory",
                "usr/bin/ls 644 \"x\"",
            ],
        ),
        (
            "a link by a directory",
            vec![symlink("a", "../victim"), dir("a"), file("a/x", "y")],
            &["a 755 directory", "a/x 644 \"y\""],
        ),
        (
            "a link by a file",
            vec![symlink("a", "../victim"), file("a", "y")],
            &["a 644 \"y\""],
        ),
        (
            "a directory by itself",
            vec![file("a/x", ""), dir("a").mode(0o700)],
            &["a 700 directory", "a/x 644 \"\""],
        ),
        (
            "a file by a device",
            vec![file("a", "x"), device(EntryType::Char, "a", 1, 3)],
            &["a 666 char 1:3"],
        ),
    ]);
}

#[test]
#[ignore = "needs root"]
fn whiteouts_become_those_of_overlayfs() {
    check(&[
        (
            "of a file, in a directory without an entry",
            vec![file("gone/.wh.file", "")],
            &["gone 755 directory", "gone/file 0 whiteout"],
        ),
        (
            "of a directory's content, first",
            vec![
                file("a/.wh..wh..opq", ""),
                dir("a").mode(0o700),
                file("a/x", ""),
            ],
            &["a 700 opaque directory", "a/x 644 \"\""],
        ),
        (
            "of a directory's content, last",
            vec![dir("a"), file("a/x", ""), file("a/.wh..wh..opq", "")],
            &["a 755 opaque directory", "a/x 644 \"\""],
        ),
        (
            "before a directory of that name",
            vec![file(".wh.a", ""), dir("a")],
            &["a 755 directory"],
        ),
        (
            "after a directory of that name",
            vec![dir("a"), file(".wh.a", "")],
            &["a 755 opaque directory"],
        ),
        (
            "before a file of that name",
            vec![file(".wh.a", ""), file("a", "x")],
            &["a 644 \"x\""],
        ),
        (
            "after a file of that name",
            vec![file("a", "x"), file(".wh.a", "")],
            &["a 644 \"x\""],
        ),
        (
            "as a device, as overlayfs has it",
            vec![device(EntryType::Char, "a", 0, 0).mode(0)],
            &["a 0 whiteout"],
        ),
        (
            "of nothing",
            vec![
                file(".wh.", ""),
                file(".wh..", ""),
                file(".wh...", ""),
                file(".wh..wh.plnk", ""),
            ],
            &[],
        ),
        (
            "that is bookkeeping of aufs",
            vec![
                dir(".wh..wh.plnk"),
                file(".wh..wh.plnk/1.2", "x"),
                link("a", ".wh..wh.plnk/1.2"),
            ],
            &[
                ".wh..wh.plnk 755 directory",
                ".wh..wh.plnk/1.2 644 \"x\"",
                "a 644 \"x\"",
            ],
        ),
    ]);
}

#[test]
#[ignore = "needs root"]
fn devices_modes_and_owners_are_preserved() {
    check(&[
        (
            "devices, also outside of /dev",
            vec![
                device(EntryType::Char, "dev/console", 5, 1)
                    .mode(0o600)
                    .owner(0, 5),
                device(EntryType::Char, "jail/dev/null", 1, 3),
                device(EntryType::Block, "sda", 8, 0).mode(0o660),
                Item::new(EntryType::Fifo, "fifo", 0o622),
            ],
            &[
                "dev 755 directory",
                "dev/console 600 char 5:1 of 0:5",
                "fifo 622 FIFO",
                "jail 755 directory",
                "jail/dev 755 directory",
                "jail/dev/null 666 char 1:3",
                "sda 660 block 8:0",
            ],
        ),
        (
            "special bits",
            vec![
                file("su", "").mode(0o4755).owner(1, 2),
                dir("tmp").mode(0o1777),
                dir("group").mode(0o2775),
            ],
            &[
                "group 2775 directory",
                "su 4755 \"\" of 1:2",
                "tmp 1777 directory",
            ],
        ),
        (
            "those of the last hard link",
            vec![
                file("a", "x").mode(0o4755),
                link("b", "a").mode(0o600).owner(7, 8),
            ],
            &["a 600 \"x\" of 7:8", "b 600 \"x\" of 7:8"],
        ),
        (
            "large owners",
            vec![file("a", "").record("uid", "1000700000")],
            &["a 644 \"\" of 1000700000:0"],
        ),
    ]);
}

fn check(rows: &[(&str, Vec<Item>, &[&str])]) {
    for (name, items, want) in rows {
        let got = unpacked(&archive(items));
        assert_eq!(
            got.as_deref(),
            Ok(&want
                .iter()
                .map(|line| (*line).to_owned())
                .collect::<Vec<_>>()[..]),
            "{name}"
        );
    }
}

#[test]
fn archives_without_entries_are_empty_trees() {
    for (name, bytes) in [
        ("no bytes", vec![]),
        ("one block", vec![0; 512]),
        ("two blocks", vec![0; 1024]),
    ] {
        assert_eq!(unpacked(&bytes), Ok(vec![]), "{name}");
    }
}

#[test]
#[ignore = "needs root"]
fn times_are_those_that_docker_can_set() {
    let target = tempfile::tempdir().unwrap();
    let items = [
        dir("a").mtime(1_000_000),
        file("a/late", "").record("mtime", "5.25"),
        symlink("link", "a").mtime(2_000_000),
        Item::new(EntryType::Fifo, "fifo", 0o644).mtime(77),
        file("before", "").record("mtime", "-5.5"),
        file("after", "").record("mtime", "99999999999"),
    ];
    unpack(
        archive(&items).as_slice(),
        target.path(),
        io::sink(),
        BYTES_MAX,
    )
    .unwrap();
    for (name, seconds, nanos) in [
        ("a", 1_000_000, 0),
        ("a/late", 5, 250_000_000),
        ("link", 2_000_000, 0),
        ("fifo", 77, 0),
        ("before", 0, 0),
        ("after", 0, 0),
    ] {
        let status = fs::symlink_metadata(target.path().join(name)).unwrap();
        assert_eq!(
            (status.mtime(), status.mtime_nsec()),
            (seconds, nanos),
            "{name}"
        );
    }
}

#[test]
#[ignore = "needs root"]
fn only_harmless_xattrs_are_preserved() {
    // Its owner may do all, user 10 may read and write: 10 is a line end.
    let entry = |tag: u16, permissions: u16, id: u32| {
        [
            &tag.to_le_bytes()[..],
            &permissions.to_le_bytes(),
            &id.to_le_bytes(),
        ]
        .concat()
    };
    let all = u32::MAX;
    let of = |owner: u16, mask: u16| {
        let entries = [
            (1, owner, all),
            (2, 6, 10),
            (4, 4, all),
            (0x10, mask, all),
            (0x20, 4, all),
        ];
        [
            &2u32.to_le_bytes()[..],
            &entries
                .map(|(tag, permissions, id)| entry(tag, permissions, id))
                .concat(),
        ]
        .concat()
    };
    let capability = b"\x01\0\0\x02\0\x0a\0\0\0\0\0\0\0\0\0\0\0\0\0\0".to_vec();
    let acl = "system.posix_acl_access";
    let rows = [
        (
            "user",
            "user.kind",
            b"a\nb".to_vec(),
            Some(b"a\nb".to_vec()),
        ),
        (
            "capability",
            "security.capability",
            capability.clone(),
            Some(capability),
        ),
        ("acl", acl, of(7, 7), Some(of(6, 4))),
        (
            "steering",
            "trusted.overlay.redirect",
            b"/etc".to_vec(),
            None,
        ),
        ("label", "security.selinux", b"system_u".to_vec(), None),
        ("jail/null", acl, of(7, 7), Some(of(6, 4))),
        ("fifo", "user.kind", b"x".to_vec(), None),
        (
            "directory",
            "system.posix_acl_default",
            of(7, 7),
            Some(of(7, 7)),
        ),
    ];
    let target = tempfile::tempdir().unwrap();
    let items = rows.clone().map(|(name, attribute, value, _)| {
        let item = match name {
            "jail/null" => device(EntryType::Char, name, 1, 3).mode(0o644),
            "fifo" => Item::new(EntryType::Fifo, name, 0o644),
            "directory" => dir(name),
            _ => file(name, ""),
        };
        item.record(&format!("SCHILY.xattr.{attribute}"), value)
    });
    unpack(
        archive(&items).as_slice(),
        target.path(),
        io::sink(),
        BYTES_MAX,
    )
    .unwrap();
    for (name, attribute, _, want) in rows {
        let mut value = [0; 64];
        let got = rustix::fs::lgetxattr(target.path().join(name), attribute, &mut value);
        assert_eq!(
            got.ok().map(|count| value[..count].to_vec()),
            want,
            "{name}"
        );
    }
}

/// All forms in which GNU tar stores a file with holes.
#[test]
fn all_sparse_formats_are_unpacked() {
    let directory = tempfile::tempdir().unwrap();
    let from = directory.path().join("from");
    let to = directory.path().join("to");
    fs::create_dir_all(from.join("var")).unwrap();
    let mut content = vec![0; 900_000];
    // More pieces than the header has room for.
    for chunk in 0..40 {
        content[chunk * 20_000..][..5].copy_from_slice(b"piece");
    }
    content.extend(b"end");
    let holed = fs::File::create(from.join("var/lastlog")).unwrap();
    for (number, block) in content
        .chunks(4096)
        .enumerate()
        .filter(|(_, block)| block.iter().any(|byte| *byte != 0))
    {
        std::os::unix::fs::FileExt::write_all_at(&holed, block, number as u64 * 4096).unwrap();
    }
    for format in [
        "--format=gnu",
        "--sparse-version=0.0",
        "--sparse-version=0.1",
        "--sparse-version=1.0",
    ] {
        let mut tar = Command::new("tar");
        let format = if format == "--format=gnu" {
            format
        } else {
            "--format=posix"
        };
        tar.args(["--create", "--sparse", format, format, "--directory"])
            .arg(&from)
            .arg("var");
        let packed = tar
            .stderr(Stdio::inherit())
            .output()
            .expect("this test needs GNU tar");
        assert!(
            packed.status.success() && packed.stdout.len() < content.len() / 2,
            "{format}: no holes were found"
        );
        fs::create_dir(&to).unwrap();
        unpack(&*packed.stdout, &to, io::sink(), BYTES_MAX).unwrap();
        assert!(
            fs::read(to.join("var/lastlog")).unwrap() == content,
            "{format}: the content differs"
        );
        assert_eq!(fs::read_dir(to.join("var")).unwrap().count(), 1, "{format}");
        remove_tree(&to).unwrap();
    }
}
