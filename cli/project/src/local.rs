//! Reads the sources of bind mounts on the client's machine, and packs them as tar archives.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use shoal_protocol::object::DATA_BYTES_LIMIT;
use shoal_protocol::spec::sent_files::{ENTRIES_MAX, UNPACKED_BYTES_MAX};
use shoal_protocol::text::units::bytes_size;

/// Upper bounds on a source that is sent as a secret for each file.
pub(crate) const SETTINGS_FILES_MAX: usize = 100;
pub(crate) const SETTINGS_BYTES_MAX: u64 = 2 << 20;
/// Entries that only version control and file managers need.
const IGNORED: [&str; 5] = [".git", ".gitignore", ".gitkeep", ".keep", ".DS_Store"];

/// A file, directory or symbolic link of a source.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Entry {
    /// Path within the source; empty for the source itself.
    pub name: String,
    pub kind: EntryKind,
    /// Permission bits.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// The modification time in seconds since the Unix epoch.
    pub modified: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum EntryKind {
    #[default]
    Directory,
    /// A file with its content.
    Loaded(Vec<u8>),
    /// A file of a source that is too large for secrets, with its path and its size in bytes.
    OnDisk(PathBuf, u64),
    /// A symbolic link that does not resolve to a file of the source, with its target.
    Link(PathBuf),
}

/// Lists a source, parents first and without the paths in `excluded`. The list is empty if the source is missing.
pub(crate) fn scan(source: &str, excluded: &BTreeSet<&str>) -> io::Result<Vec<Entry>> {
    let root = match fs::canonicalize(source) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        root => root?,
    };

    let mut entries = walk(&root, source, excluded)?;
    if entries.is_empty() {
        return Err(io::Error::other("it is neither a file nor a directory"));
    }

    entries.sort_by(|a, b| a.name.cmp(&b.name));
    load_small_files(&mut entries)?;
    Ok(entries)
}

/// Lists the entries at and below `root`, which is the canonical path of `source`.
fn walk(root: &Path, source: &str, excluded: &BTreeSet<&str>) -> io::Result<Vec<Entry>> {
    let mut entries = Vec::new();
    let mut pending = vec![String::new()];
    while let Some(name) = pending.pop() {
        let Some(entry) = inspect(root, name)? else {
            continue;
        };

        if entry.kind == EntryKind::Directory {
            for child in fs::read_dir(root.join(&entry.name))? {
                let child = child?.file_name().into_string();
                let child = child
                    .map_err(|name| io::Error::other(format!("the name {name:?} is not UTF-8")))?;

                let name = join(&entry.name, &child);
                if !IGNORED.contains(&&*child) && !excluded.contains(&*join(source, &name)) {
                    pending.push(name);
                }
                if entries.len() + pending.len() > ENTRIES_MAX {
                    return Err(too_large());
                }
            }
        }
        entries.push(entry);
    }
    Ok(entries)
}

/// Reads the files that can become secrets into memory. Fails if the source is too large, or a file is unreadable.
fn load_small_files(entries: &mut [Entry]) -> io::Result<()> {
    let mut file_count = 0;
    let mut total_bytes: u64 = 0;
    for entry in entries.iter() {
        if let EntryKind::OnDisk(_, bytes) = entry.kind {
            file_count += 1;
            total_bytes = total_bytes.saturating_add(bytes);
        }
    }
    if total_bytes > UNPACKED_BYTES_MAX {
        return Err(too_large());
    }

    let is_small = file_count <= SETTINGS_FILES_MAX && total_bytes <= SETTINGS_BYTES_MAX;
    for entry in entries {
        let EntryKind::OnDisk(path, bytes) = &entry.kind else {
            continue;
        };

        // Large files are opened too, so that an unreadable one is found before anything is changed.
        let file = fs::File::open(path)?;
        if is_small && *bytes < DATA_BYTES_LIMIT as u64 {
            let mut data = Vec::new();
            file.take(DATA_BYTES_LIMIT as u64).read_to_end(&mut data)?;
            entry.kind = EntryKind::Loaded(data);
        }
    }
    Ok(())
}

fn too_large() -> io::Error {
    io::Error::other(format!(
        "it has more than {ENTRIES_MAX} files or {}",
        bytes_size(UNPACKED_BYTES_MAX)
    ))
}

/// Returns the entry for one path; `None` for a socket, pipe or device. A link is only followed to a file of the source
/// itself, so nothing is sent that a bind mount would not show.
fn inspect(root: &Path, name: String) -> io::Result<Option<Entry>> {
    let path = if name.is_empty() {
        root.to_owned()
    } else {
        root.join(&name)
    };
    let path = fs::canonicalize(&path)
        .ok()
        .filter(|real| real.starts_with(root) && real.is_file())
        .unwrap_or(path);

    let metadata = fs::symlink_metadata(&path)?;
    let kind = match metadata.file_type() {
        kind if kind.is_dir() => EntryKind::Directory,
        kind if kind.is_file() => EntryKind::OnDisk(path, metadata.len()),
        kind if kind.is_symlink() => EntryKind::Link(fs::read_link(path)?),
        _ => return Ok(None),
    };

    let modified = metadata.mtime().try_into().unwrap_or(0);
    Ok(Some(Entry {
        name,
        kind,
        mode: metadata.mode() & 0o777,
        uid: metadata.uid(),
        gid: metadata.gid(),
        modified,
    }))
}

/// Joins two paths, either of which may be empty.
pub fn join(directory: &str, name: &str) -> String {
    if directory.is_empty() || name.is_empty() {
        return format!("{directory}{name}");
    }
    format!("{}/{name}", directory.trim_end_matches('/'))
}

/// Writes entries as a tar archive, and returns the writer.
pub(crate) fn write_tar<W: Write>(entries: &[Entry], writer: W) -> io::Result<W> {
    let mut builder = tar::Builder::new(writer);
    for entry in entries {
        let name = if entry.name.is_empty() {
            "."
        } else {
            &entry.name
        };

        let mut header = tar::Header::new_gnu();
        header.set_mode(entry.mode);
        header.set_uid(entry.uid.into());
        header.set_gid(entry.gid.into());
        header.set_mtime(entry.modified);
        header.set_size(0);

        match &entry.kind {
            EntryKind::Directory => {
                header.set_entry_type(tar::EntryType::Directory);
                builder.append_data(&mut header, name, io::empty())?;
            }
            EntryKind::Loaded(data) => {
                header.set_size(data.len() as u64);
                builder.append_data(&mut header, name, &data[..])?;
            }
            EntryKind::OnDisk(path, bytes) => {
                header.set_size(*bytes);
                builder.append_data(&mut header, name, fs::File::open(path)?.take(*bytes))?;
                // The header already has the size from the scan, so a file that has changed size would arrive corrupt.
                if fs::metadata(path)?.len() != *bytes {
                    return Err(io::Error::other(format!(
                        "{name} is being written; stop the process that writes to it"
                    )));
                }
            }
            EntryKind::Link(target) => {
                header.set_entry_type(tar::EntryType::Symlink);
                builder.append_link(&mut header, name, target)?;
            }
        }
    }
    builder.into_inner()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_scan_reads_nothing_outside_of_its_source() {
        let dir = tempfile::tempdir().unwrap();
        let source = dir.path().join("conf");
        fs::create_dir_all(source.join("nested")).unwrap();
        for name in ["conf/a", "conf/.gitkeep", "conf/nested/b", "private"] {
            fs::write(dir.path().join(name), name).unwrap();
        }
        symlink("a", source.join("inside")).unwrap();
        symlink("../private", source.join("outside")).unwrap();
        let source = source.to_str().unwrap();
        let entries = scan(source, &[&*join(source, "nested")].into()).unwrap();
        let found: Vec<_> = entries
            .iter()
            .map(|entry| (&*entry.name, entry.kind.clone()))
            .collect();
        let file = EntryKind::Loaded(b"conf/a".to_vec());
        let link = EntryKind::Link("../private".into());
        assert_eq!(
            found,
            [
                ("", EntryKind::Directory),
                ("a", file.clone()),
                ("inside", file),
                ("outside", link)
            ]
        );
        assert_eq!(
            tar::Archive::new(&write_tar(&entries, Vec::new()).unwrap()[..])
                .entries()
                .unwrap()
                .count(),
            4
        );
        assert_eq!(
            scan(&join(source, "missing"), &BTreeSet::new()).unwrap(),
            []
        );
    }

    #[test]
    fn a_large_file_stays_on_disk_and_a_huge_one_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let scan_with = |bytes| {
            file.as_file().set_len(bytes).unwrap();
            scan(file.path().to_str().unwrap(), &BTreeSet::new())
        };
        assert_matches!(
            scan_with(DATA_BYTES_LIMIT as u64).unwrap()[0].kind,
            EntryKind::OnDisk(..)
        );
        assert!(scan_with(UNPACKED_BYTES_MAX + 1).is_err());
    }
}
