use std::assert_matches;
use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};

use tar::{EntryType, Header};
use tempfile::TempDir;

use super::*;

/// A machine with a file of its own, `secret`, beside the root of a container that has links towards it.
fn host() -> (TempDir, Root) {
    let host = tempfile::tempdir().unwrap();
    let rootfs = host.path().join("rootfs");
    fs::create_dir_all(rootfs.join("srv/site/empty")).unwrap();
    fs::write(rootfs.join("srv/site/a.txt"), "inside").unwrap();
    fs::write(host.path().join("secret"), "outside").unwrap();
    for (target, link) in [
        ("srv/site", "site"),
        ("../../..", "srv/up"),
        ("/site/gone", "srv/site/dangling"),
    ] {
        symlink(target, rootfs.join(link)).unwrap();
    }
    symlink(host.path(), rootfs.join("machine")).unwrap();
    symlink("round", rootfs.join("round")).unwrap();
    let root = Root::open(host.path()).unwrap();
    (host, root)
}

fn names(root: &Root, path: &str) -> Vec<String> {
    let mut archive = Vec::new();
    write(root, path, &mut archive).unwrap();
    let mut archive = tar::Archive::new(&archive[..]);
    archive
        .entries()
        .unwrap()
        .map(|entry| String::from_utf8_lossy(&entry.unwrap().path_bytes()).into_owned())
        .collect()
}

/// Unpacks entries, each a name and what it is: a directory (`/`), a link (`->TARGET`) or the content of a file.
fn unpack(
    root: &Root,
    below: &str,
    entries: &[(&str, &str)],
    keeps_kinds: bool,
) -> Result<(), ImageError> {
    let mut archive = tar::Builder::new(Vec::new());
    for (name, what) in entries {
        let (kind, content) = match what.strip_prefix("->") {
            Some(_) => (EntryType::Symlink, ""),
            None if *what == "/" => (EntryType::Directory, ""),
            None => (EntryType::Regular, *what),
        };
        let mut header = Header::new_gnu();
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        header
            .set_link_name_literal(what.strip_prefix("->").unwrap_or_default())
            .unwrap();
        header.set_entry_type(kind);
        header.set_size(content.len() as u64);
        header.set_mode(0o750);
        header.set_cksum();
        archive.append(&header, content.as_bytes()).unwrap();
    }
    let owner = Some((rustix::process::geteuid(), rustix::process::getegid()));
    let destination = Destination {
        directory: below.into(),
        owner,
        no_overwrite_dir_non_dir: keeps_kinds,
    };
    unpack_copy(
        &archive.into_inner().unwrap()[..],
        root.resolve("/", DIRECTORY).unwrap(),
        destination,
    )
}

#[test]
fn archive_entries_start_with_the_base_name() {
    let (host, root) = host();
    for (path, want) in [
        ("/srv/site/a.txt", &["a.txt"][..]),
        ("site/a.txt", &["a.txt"]),
        ("/site", &["site"]),
        (
            "/site/",
            &["site/", "site/a.txt", "site/dangling", "site/empty/"],
        ),
        ("/srv/site/.", &["./", "./a.txt", "./dangling", "./empty/"]),
    ] {
        assert_eq!(names(&root, path), want, "{path}");
    }
    assert_eq!(names(&root, "/")[..3], ["/", "/machine", "/round"]);
    let long = "n".repeat(200);
    symlink(&long, host.path().join("rootfs/srv/site/empty").join(&long)).unwrap();
    assert_eq!(
        names(&root, "/site/empty/."),
        ["./".to_owned(), format!("./{long}")]
    );
}

#[test]
fn a_symlink_target_is_resolved_inside_the_container() {
    let (_machine, root) = host();
    let target =
        |path: &str| status(&root, path).map(|status| status.map(|status| status.link_target));
    for (path, want) in [
        ("/site", "/srv/site"),
        ("/site/", ""),
        ("/srv/up", "/"),
        ("/site/dangling", "/srv/site/gone"),
        ("/", ""),
    ] {
        assert_eq!(target(path).unwrap().as_deref(), Some(want), "{path}");
    }
    for path in ["/round", "/site/a.txt/", "/site/a.txt/b", "/a\0b"] {
        assert_matches!(target(path), Err(DriverError::Invalid(_)), "{path}");
    }
}

#[test]
fn no_link_leads_to_files_of_the_machine() {
    let (host, root) = host();
    for path in ["/../secret", "/srv/up/secret", "/machine/secret"] {
        assert_eq!(status(&root, path).unwrap(), None, "{path}");
        assert!(write(&root, path, io::sink()).is_err(), "{path}");
    }
    let out = format!("->{}", host.path().display());
    for entries in [
        &[("../../../secret", "x")][..],
        &[("up/secret", "x")],
        &[("out", &out), ("out/secret", "x")],
    ] {
        unpack(&root, "/srv", entries, true).unwrap();
        assert_eq!(
            fs::read_to_string(host.path().join("secret")).unwrap(),
            "outside",
            "{entries:?}"
        );
    }
}

#[test]
fn copying_in_keeps_existing_files() {
    let (host, root) = host();
    let site = host.path().join("rootfs/srv/site");
    unpack(
        &root,
        "/site",
        &[("./", "/"), ("new/b", "b"), (".wh.a.txt", "kept")],
        true,
    )
    .unwrap();
    for (name, want) in [("a.txt", "inside"), ("new/b", "b"), (".wh.a.txt", "kept")] {
        assert_eq!(fs::read_to_string(site.join(name)).unwrap(), want);
    }
    assert_ne!(
        site.metadata().unwrap().mode() & 0o777,
        0o750,
        "the directory itself stays as it is"
    );
}

#[test]
fn a_directory_and_a_file_replace_each_other_only_if_that_is_allowed() {
    let (host, root) = host();
    for (entry, want) in [
        (("a.txt", "/"), "cannot overwrite non-directory"),
        (("empty", "x"), "cannot overwrite directory"),
    ] {
        let refusal = unpack(&root, "/site", &[entry], true)
            .unwrap_err()
            .to_string();
        assert!(refusal.starts_with(want), "{refusal}");
        unpack(&root, "/site", &[entry], false).unwrap();
        assert_eq!(
            host.path().join("rootfs/site").join(entry.0).is_dir(),
            entry.1 == "/"
        );
    }
}
