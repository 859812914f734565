//! Finds what tasks have written to a volume of sent files, by comparing its files with the record of the last merge.
//!
//! Only names and content count. Many images change owners and modes at each start, and would do so on any node.

use std::io::{self, Read};
use std::path::Path;

use super::directory::Directory;
use super::merge::{self, Entry, Listing, RECORD, ROOT};

/// Upper bounds on the files that [`is_unwritten`] reads each time. A larger volume is assumed to hold data.
const COMPARED_ENTRIES_MAX: usize = 256;
const COMPARED_BYTES_MAX: u64 = 1 << 20;
/// Upper bound on its record, which has less than this for each entry unless the paths are very long.
const COMPARED_RECORD_BYTES_MAX: i64 = 512 * COMPARED_ENTRIES_MAX as i64;

/// The start of a file in which a zero byte shows that it is no text. Source: git, `FIRST_FEW_BYTES`.
const TEXT_PROBE_BYTES: u64 = 8000;

/// Upper bound on the result of [`conflicts`]. Further paths are left out.
const CONFLICTS_MAX: usize = 5;

/// Returns true if the directory of a volume is known to hold exactly the files that were sent.
pub fn is_unwritten(path: &Path) -> bool {
    has_only_sent_files(path).unwrap_or_else(|error| {
        tracing::debug!(path = %path.display(), %error, "failed to read a volume, so it is assumed to hold data");
        false
    })
}

/// Returns the paths at which the merge of an archive would meet a task's write. Changes nothing.
pub fn conflicts(archive: &[u8], path: &Path) -> io::Result<Vec<String>> {
    let root = Directory::open(path)?;
    let (old, _) = merge::read_record(&root)?;
    let new = merge::list(archive)?;

    // A checkout without the directory's files looks like the deletion of all of them, and tasks may depend on those.
    let is_file = |entry: &Entry| matches!(entry, Entry::File { .. });
    let loses_all_files = !new.values().any(is_file) && !has_only_sent_files(path)?;

    let removed = old.keys().filter(|path| !new.contains_key(*path));
    let removed = removed.filter(|path| !merge::is_below_mount_point(path, &new));
    let mut conflicts = Vec::new();
    for path in new.keys().chain(removed) {
        let (before, after) = (old.get(path), new.get(path));
        if before == after || path == ROOT {
            continue;
        }

        let is_lost = loses_all_files && before.is_some_and(is_file);
        let is_in_use = before.is_some_and(is_file) && may_have_journal(&root, path, &old)?;
        if is_lost || is_in_use || is_written(&root, path, before, after)? {
            conflicts.push(path.clone());
        }
        if conflicts.len() == CONFLICTS_MAX {
            break;
        }
    }
    Ok(conflicts)
}

/// Reports whether a path has content that is in neither archive, and that is in the way of the edit.
fn is_written(
    root: &Directory,
    path: &str,
    before: Option<&Entry>,
    after: Option<&Entry>,
) -> io::Result<bool> {
    let Some((parent, name)) = merge::find_parent(root, path)? else {
        return Ok(false);
    };
    let Some(status) = parent.status(name)? else {
        return Ok(false);
    };

    match (after.or(before), parent.directory(name)?) {
        (Some(Entry::MountPoint), _) | (Some(Entry::Directory), Some(_)) => Ok(false),
        // A directory that was sent makes way for a file once its own files are removed.
        (_, Some(directory)) => Ok(before != Some(&Entry::Directory) && !directory.is_empty()?),
        (_, None) => {
            let sent = before.into_iter().chain(after);
            Ok(!merge::is_expendable(&parent, name, &status, sent)?)
        }
    }
}

/// Reports whether a file is binary, and tasks have added files beside it. A database keeps its latest writes in a
/// journal there, so its own file is unchanged, and would be corrupt if only that were replaced.
fn may_have_journal(root: &Directory, path: &str, sent: &Listing) -> io::Result<bool> {
    let Some((parent, name)) = merge::find_parent(root, path)? else {
        return Ok(false);
    };
    let mut start = Vec::new();
    if let Some(file) = parent.file(name)? {
        file.take(TEXT_PROBE_BYTES).read_to_end(&mut start)?;
    }
    if !start.contains(&0) {
        return Ok(false);
    }

    let directory = Path::new(path).parent();
    let known = sent
        .keys()
        .map(String::as_str)
        .filter(|other| *other != ROOT)
        .chain([RECORD]);
    let beside = known
        .filter(|other| Path::new(other).parent() == directory)
        .count();
    Ok(parent.count(beside + 1)? > beside)
}

fn has_only_sent_files(path: &Path) -> io::Result<bool> {
    let root = Directory::open(path)?;
    let record = root.status(RECORD)?;
    if record.is_none_or(|status| status.st_size > COMPARED_RECORD_BYTES_MAX) {
        return Ok(false);
    }

    let (mut sent, _) = merge::read_record(&root)?;
    sent.remove(ROOT);
    if !is_small(&sent) {
        return Ok(false);
    }

    // If each sent entry is there, and no directory has more than those, then nothing was added.
    let limit = sent.len() + 2;
    let mut found = root.count(limit)?;
    for (path, entry) in &sent {
        let Some((parent, name)) = merge::find_parent(&root, path)? else {
            return Ok(false);
        };
        let is_unchanged = match (entry, parent.directory(name)?) {
            (Entry::Directory | Entry::MountPoint, Some(directory)) => {
                found += directory.count(limit)?;
                true
            }
            (Entry::MountPoint, None) => parent.status(name)?.is_some_and(|file| file.st_size == 0),
            (Entry::Directory | Entry::File { .. } | Entry::Link { .. }, _) => {
                merge::has_content(&parent, name, entry)?
            }
        };
        if !is_unchanged {
            return Ok(false);
        }
    }

    // The record is the one entry that was not sent.
    Ok(found == sent.len() + 1)
}

fn is_small(sent: &Listing) -> bool {
    let mut total_bytes: u64 = 0;
    for entry in sent.values() {
        if let Entry::File { bytes, .. } = entry {
            total_bytes = total_bytes.saturating_add(*bytes);
        }
    }
    sent.len() <= COMPARED_ENTRIES_MAX && total_bytes <= COMPARED_BYTES_MAX
}
