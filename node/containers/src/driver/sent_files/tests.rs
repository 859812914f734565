use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

use flate2::Compression;
use flate2::write::GzEncoder;
use shoal_protocol::spec::sent_files::MOUNT_POINT_MODE;
use tar::{EntryType, Header};

use super::*;

/// Packs entries that are written as `directory/`, `file=content`, `link>target` or `mount-point!`.
fn archive(entries: &str) -> Vec<u8> {
    let mut builder = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
    for entry in entries.split_whitespace() {
        let at = entry.find(['=', '>', '!']).unwrap_or(entry.len());
        let (path, rest) = entry.split_at(at);
        let mut header = Header::new_gnu();
        header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
        header.set_uid(rustix::process::geteuid().as_raw().into());
        header.set_gid(rustix::process::getegid().as_raw().into());
        header.set_mode(if rest == "!" { MOUNT_POINT_MODE } else { 0o755 });
        let content = rest.strip_prefix('=');
        header.set_size(content.unwrap_or_default().len() as u64);
        if let Some(target) = rest.strip_prefix('>') {
            header.set_entry_type(EntryType::Symlink);
            header.set_link_name(target).unwrap();
        } else if content.is_none() {
            header.set_entry_type(EntryType::Directory);
        }
        header.set_cksum();
        let content = content.unwrap_or_default().as_bytes();
        builder.append(&header, content).unwrap();
    }
    builder.into_inner().unwrap().finish().unwrap()
}

/// Lists a directory in the same notation, without hidden files.
fn listing(root: &Path, directory: &Path) -> Vec<String> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let name = path.strip_prefix(root).unwrap().to_str().unwrap();
        if let Ok(target) = fs::read_link(&path) {
            found.push(format!("{name}>{}", target.display()));
        } else if path.is_dir() {
            found.push(format!("{name}/"));
            found.extend(listing(root, &path));
        } else if !name.starts_with('.') {
            found.push(format!("{name}={}", fs::read_to_string(&path).unwrap()));
        }
    }
    found.sort();
    found
}

#[test]
fn a_merge_applies_the_users_edits_and_loses_nothing_that_a_program_wrote() {
    // The first archive, what a program does then, the second archive, and the result.
    for (first, script, second, want) in [
        ("a=1 b=1", "printf own >c", "a=2 b=1", "a=2 b=1 c=own"),
        ("a=1 b=1", "printf own >b", "a=2 b=1", "a=2 b=own"),
        ("a=1 b=1", "rm b", "a=2 b=1", "a=2"),
        ("a=1", "printf own >a", "a=2", "a.shoal-old.1=own a=2"),
        ("a=1", "printf own >b", "b=2", "b.shoal-old.1=own b=2"),
        (
            "a=1",
            "printf own >a; rm .shoal-sent",
            "a=1",
            "a.shoal-old.1=own a=1",
        ),
        ("a=1", "printf 2 >a; touch b", "a=2 b=2", "a=2 b=2"),
        ("a=1 b=1", "printf 12 >b", "", "b=12"),
        ("d/ d/a=1 e/ e/a=1", "printf own >d/b", "", "d/ d/b=own"),
        ("d/ d/a=1", "rm -r d", "d/ d/a=2", "d/ d/a=2"),
        ("a=1 d/ d/a=1", "", "a/ a/b=2 d=2", "a/ a/b=2 d=2"),
        ("l>a m>a", "", "l>b", "l>b"),
        ("d/ d/a=1", "", "d! e!", "d/ d/a=1 e/"),
    ] {
        let volume = tempfile::tempdir().unwrap();
        let root = volume.path();
        merge::into_volume(&archive(&format!("./ {first}")), root).unwrap();
        let mut program = std::process::Command::new("sh");
        program.args(["-ec", script]).current_dir(root);
        assert!(program.status().unwrap().success());
        merge::into_volume(&archive(&format!("./ {second}")), root).unwrap();
        let got = listing(root, root).join(" ");
        assert_eq!(got, want, "{first}; {script}; {second}");
    }
}

#[test]
fn a_withdrawal_leaves_what_programs_wrote() {
    let volume = tempfile::tempdir().unwrap();
    let root = volume.path();
    fs::write(root.join("a"), "own").unwrap();
    merge::into_volume(&archive("./ a=1 b=1 c=1 d/ d/e=1"), root).unwrap();
    fs::write(root.join("c"), "changed").unwrap();

    merge::withdraw(root).unwrap();
    assert_eq!(listing(root, root), ["a=own", "c=changed"]);
    assert!(!root.join(".shoal-sent").exists());
}

#[test]
fn files_that_an_earlier_version_sent_are_not_withdrawn() {
    let volume = tempfile::tempdir().unwrap();
    let root = volume.path();
    fs::create_dir(root.join("d")).unwrap();
    fs::write(
        root.join(".shoal-sent"),
        r#"{".":"directory","d":"directory"}"#,
    )
    .unwrap();

    merge::withdraw(root).unwrap();
    assert_eq!(listing(root, root), ["d/"]);
}

#[test]
fn an_edited_file_keeps_the_mode_that_a_program_gave_it() {
    let volume = tempfile::tempdir().unwrap();
    let file = volume.path().join("a");
    merge::into_volume(&archive("./ a=1"), volume.path()).unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
    merge::into_volume(&archive("./ a=2"), volume.path()).unwrap();
    assert_eq!(fs::metadata(file).unwrap().mode() & 0o777, 0o600);
}

#[test]
fn nothing_outside_of_the_volume_is_changed() {
    let parent = tempfile::tempdir().unwrap();
    let [volume, outside] = ["volume", "outside"].map(|name| parent.path().join(name));
    fs::create_dir(&volume).unwrap();
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("a"), "1").unwrap();
    fs::write(outside.join("b"), "1").unwrap();

    merge::into_volume(&archive("./ d/ d/a=1 d/b=1"), &volume).unwrap();
    shoal_fs::remove_tree(&volume.join("d")).unwrap();
    symlink("../outside", volume.join("d")).unwrap();
    merge::into_volume(&archive("./ d/ d/a=2"), &volume).unwrap();
    assert_eq!(fs::read_to_string(volume.join("d/a")).unwrap(), "2");

    for entries in ["./ ../outside/a=3", "./ /a=3", "./ a=3 a=4", "a>/"] {
        let error = merge::into_volume(&archive(entries), &volume).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{entries}");
    }
    assert_eq!(listing(&outside, &outside), ["a=1", "b=1"]);
}

#[test]
fn a_copy_is_a_directory_or_a_file_and_goes_with_its_task() {
    let data_dir = tempfile::tempdir().unwrap();
    let of = |task: u128| {
        let copies = data_dir.path().join(COPIES_DIRECTORY);
        copies.join(TaskId(task).to_string()).join("0")
    };
    let directory = make_copy(&archive("./ a=1"), &of(1)).unwrap();
    let file = make_copy(&archive("a=2"), &of(2)).unwrap();
    assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
    assert_eq!(fs::read_to_string(&file).unwrap(), "2");

    clear(data_dir.path(), &[TaskId(2)].into());
    assert!(!directory.exists() && file.exists());
}

/// Returns a volume into which these entries were merged, after a program has run the script in it.
fn volume_after(entries: &str, script: &str) -> tempfile::TempDir {
    let volume = tempfile::tempdir().unwrap();
    merge::into_volume(&archive(&format!(". {entries}")), volume.path()).unwrap();
    let mut shell = std::process::Command::new("sh");
    let status = shell.args(["-c", script]).current_dir(&volume).status();
    assert!(status.unwrap().success(), "{script}");
    volume
}

#[test]
fn a_volume_is_unwritten_while_it_has_exactly_the_files_that_were_sent() {
    for (script, want) in [
        ("true", true),
        ("chmod 600 a; touch d/b", true),
        ("printf own >c; rm c", true),
        ("printf 2 >a", false),
        ("printf own >>d/b", false),
        ("touch d/c", false),
        ("touch inner/c", false),
        ("mkdir e", false),
        ("rm a", false),
        ("mv a c", false),
        ("ln -sf d link", false),
        ("rm .shoal-sent", false),
    ] {
        let volume = volume_after("a=1 d/ d/b=1 link>a inner!", script);
        assert_eq!(is_unwritten(volume.path()), want, "{script}");
    }

    let many = Vec::from_iter((0..300).map(|number| format!("f{number}=1")));
    assert!(!is_unwritten(volume_after(&many.join(" "), "true").path()));
}

#[test]
fn an_edit_conflicts_only_with_a_write_to_the_same_file() {
    // The first archive, what a program does then, the second archive, and the conflicts.
    for (first, script, second, want) in [
        ("a=1 b=1", "printf own >c", "a=2", ""),
        ("a=1 b=1", "printf own >b", "a=2 b=1", ""),
        ("a=1 b=1", "printf 2 >a", "a=2 b=1", ""),
        ("a=1 b=1", "rm a", "a=2 b=1", ""),
        ("a=1 b=1", "printf own >a", "a=2 b=1", "a"),
        ("a=1 b=1", "printf own >b", "a=1", "b"),
        ("a=1", "printf own >b", "a=1 b=2", "b"),
        ("a=1", "mkdir b; touch b/c", "a=1 b=2", "b"),
        ("a=1 d/ d/b=1", "touch d/c", "a=1", ""),
        ("a=1", "printf own >a; rm .shoal-sent", "a=1", "a"),
        ("db=\x001", "true", "db=\x002", ""),
        ("db=\x001", "printf own >db-wal", "db=\x002", "db"),
        ("d/ d/db=\x001", "printf own >c", "d/ d/db=\x002", ""),
        ("a=1 b=1", "true", "", ""),
        ("a=1 b=1", "printf own >c", "", "a b"),
    ] {
        let volume = volume_after(first, script);
        let before = listing(volume.path(), volume.path());
        let found = conflicts(&archive(&format!(". {second}")), volume.path()).unwrap();
        assert_eq!(found.join(" "), want, "{first}; {script}; {second}");
        assert_eq!(listing(volume.path(), volume.path()), before);
    }
}
