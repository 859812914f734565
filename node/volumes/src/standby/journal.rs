//! The redo journal of a standby copy, which keeps the copy consistent whenever either node crashes.
//!
//! A replication cycle is stored next to the copy's files, and changes them only after it has been committed:
//!
//! | step | on the disk | after a crash |
//! | --- | --- | --- |
//! | receive | segments in `incoming/` | dropped |
//! | prepare, for all volumes | `incoming/marker.json`, the file system synced | dropped |
//! | commit | the first copy's marker names the cycle | the other copies follow |
//! | queue | `incoming/` becomes `journal/N/` | applied |
//! | apply | each segment is unpacked, synced, removed | the first remaining one is unpacked again |
//!
//! A *rebased* cycle was computed from the files as they actually are. Its commit therefore drops the cycles that were
//! not applied, and repairs any damage.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use shoal_fs::{is_corrupt, read_json, remove_tree, write_json};

use crate::error::Context;
use crate::marker::{self, Marker, home};
use crate::space::Guarded;
use crate::{delta, sync_file_system};

const INCOMING: &str = "incoming";
const JOURNAL: &str = "journal";
const PREPARED: &str = "marker.json";
const REBASED: &str = "rebased";

/// The file with the reason why a copy is damaged. It is next to the journal if the copy's files are wrong, and in the
/// directory of a cycle if that cycle cannot be applied.
const DAMAGE: &str = "damage";

/// Maximum number of cycles that wait for the readers of a copy. Further cycles fail.
const QUEUED_MAX: usize = 10_000;

/// Begins a cycle for the copy whose files are in `data`.
pub(super) fn begin(data: &Path) -> io::Result<()> {
    let home = home(data)?;
    if numbered(&home.join(JOURNAL))?.len() >= QUEUED_MAX {
        return Err(io::Error::other(format!(
            "a task has kept the copy mounted for {QUEUED_MAX} replication cycles; stop the task"
        )));
    }

    abort(data)?;
    for directory in [JOURNAL, INCOMING].map(|name| home.join(name)) {
        fs::create_dir_all(&directory).context("create", &directory)?;
    }
    Ok(())
}

/// Marks the incoming cycle as rebased. No cycle may be applied between the scan of the files and the end of this one.
pub(super) fn rebase(data: &Path) -> io::Result<()> {
    let path = home(data)?.join(INCOMING).join(REBASED);
    fs::write(&path, "").context("create", &path)
}

/// Drops a cycle that was not committed. Call [`recover`] first.
pub(super) fn abort(data: &Path) -> io::Result<()> {
    remove(&home(data)?.join(INCOMING))
}

/// Drops all but the first `segments` segments of the incoming cycle.
pub(super) fn truncate(data: &Path, segments: usize) -> io::Result<()> {
    let all = numbered(&home(data)?.join(INCOMING))?;
    for (_, segment) in all.iter().skip(segments) {
        remove(segment)?;
    }
    Ok(())
}

/// Returns true if a cycle has begun, and has been neither committed nor dropped.
pub(super) fn has_incoming(data: &Path) -> bool {
    home(data).is_ok_and(|home| home.join(INCOMING).exists())
}

/// Stores a compressed segment of the incoming cycle.
pub(super) fn append(data: &Path, segment: &mut dyn Read) -> io::Result<()> {
    let path = next_number(&home(data)?.join(INCOMING))?;
    let file = File::create_new(&path).context("create", &path)?;
    io::copy(segment, &mut Guarded::new(file, data)).map(drop)
}

/// Makes the incoming cycle durable, along with the marker that the copy gets if the cycle is committed.
pub(super) fn prepare(data: &Path, marker: Marker) -> io::Result<()> {
    let path = home(data)?.join(INCOMING).join(PREPARED);
    write_json(&path, &marker).context("write", &path)?;
    sync_file_system(data)
}

/// Commits a cycle that all of its copies have prepared.
pub(super) fn commit(data: &Path, marker: Marker) -> io::Result<()> {
    let home = home(data)?;
    let incoming = home.join(INCOMING);
    let journal = home.join(JOURNAL);

    // A user may have removed the copy meanwhile.
    fs::metadata(incoming.join(PREPARED)).context("commit", &incoming)?;
    marker::write(data, marker)?;

    if fs::exists(incoming.join(REBASED)).context("commit", &incoming)? {
        for (_, cycle) in numbered(&journal)? {
            remove(&cycle)?;
        }
        remove(&home.join(DAMAGE))?;
        sync_directory(&journal)?;
    }

    fs::rename(&incoming, next_number(&journal)?).context("commit", &incoming)?;
    sync_directory(&journal)?;
    sync_directory(home)
}

/// Completes an interrupted commit. `committed` holds the cycles that the markers of this node's copies name.
pub(super) fn recover(data: &Path, committed: &BTreeSet<u64>) -> io::Result<()> {
    let marker = match read_json::<Marker>(&home(data)?.join(INCOMING).join(PREPARED)) {
        Ok(Some(marker)) => marker,
        Ok(None) => return Ok(()),
        // The cycle was not fully prepared, so no copy has committed it.
        Err(error) if is_corrupt(&error) => return Ok(()),
        Err(error) => return Err(error),
    };

    if let Some(copy) = marker.copy
        && committed.contains(&copy.cycle)
    {
        commit(data, marker)?;
        tracing::debug!(copy = %data.display(), "completed the interrupted commit of a replication cycle");
    }
    Ok(())
}

/// Returns true if the files of a copy reflect its last cycle.
pub(super) fn is_applied(data: &Path) -> io::Result<bool> {
    Ok(numbered(&home(data)?.join(JOURNAL))?.is_empty())
}

/// Returns the reason why a copy differs from what its primary sent, or cannot be updated to match it.
pub(super) fn damage(data: &Path) -> io::Result<Option<String>> {
    let home = home(data)?;
    if let Some((_, next_cycle)) = numbered(&home.join(JOURNAL))?.pop_first()
        && let Some(reason) = read_damage(&next_cycle)?
    {
        return Ok(Some(reason));
    }
    read_damage(home)
}

fn read_damage(directory: &Path) -> io::Result<Option<String>> {
    let path = directory.join(DAMAGE);
    let reason = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        result => result.context("read", &path)?,
    };

    // On a full disk, the file may have been created without its content.
    if reason.is_empty() {
        return Ok(Some("see the node's log".to_owned()));
    }
    Ok(Some(String::from_utf8_lossy_owned(reason)))
}

/// Records that the files of a copy are wrong, until a rebased cycle is committed.
pub(super) fn mark_damaged(data: &Path, reason: &str) -> io::Result<()> {
    let path = home(data)?.join(DAMAGE);
    fs::write(&path, reason).context("write", &path)?;
    sync_directory(home(data)?)
}

/// Applies the committed cycles with [`unpack`] or [`unpack_into_reserve`]. No container may be using the copy. After a
/// failure, the copy has [`damage`] until another attempt succeeds.
pub(super) fn apply(
    data: &Path,
    unpack: fn(&mut dyn Read, &Path) -> io::Result<()>,
) -> io::Result<()> {
    for (_, cycle) in numbered(&home(data)?.join(JOURNAL))? {
        for (_, segment) in numbered(&cycle)? {
            if let Err(error) = unpack(&mut File::open(&segment).context("open", &segment)?, data) {
                // If this write fails too, the age of the copy still shows that the cycle is missing.
                let _ = fs::write(cycle.join(DAMAGE), error.to_string());
                return Err(error);
            }
            sync_file_system(data)?;

            // A segment can be applied twice, but not once the next one has been started.
            remove(&segment)?;
            sync_directory(&cycle)?;
        }
        remove(&cycle)?;
    }
    Ok(())
}

/// Drops all cycles of a copy that no longer has a marker.
pub(super) fn clear(data: &Path) -> io::Result<()> {
    let home = home(data)?;
    for name in [INCOMING, JOURNAL, DAMAGE] {
        remove(&home.join(name))?;
    }
    Ok(())
}

/// Unpacks a compressed segment into the files of a copy.
pub(super) fn unpack(segment: &mut dyn Read, data: &Path) -> io::Result<()> {
    let archive = Guarded::new(zstd::Decoder::new(segment)?, data);
    delta::unpack(archive, data, false)
}

/// Like [`unpack`], but may use the disk space that is reserved for tasks. For a copy that becomes a task's volume.
pub(super) fn unpack_into_reserve(segment: &mut dyn Read, data: &Path) -> io::Result<()> {
    delta::unpack(zstd::Decoder::new(segment)?, data, false)
}

fn remove(path: &Path) -> io::Result<()> {
    remove_tree(path).context("remove", path)
}

fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)
        .and_then(|directory| directory.sync_all())
        .context("sync", path)
}

/// Lists the entries of a directory whose names are numbers, in numerical order.
fn numbered(directory: &Path) -> io::Result<BTreeSet<(u64, PathBuf)>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        entries => entries
            .and_then(Iterator::collect)
            .context("list", directory)?,
    };
    Ok(entries
        .iter()
        .filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path())))
        .collect())
}

/// Returns the path of the next numbered entry in a directory.
fn next_number(directory: &Path) -> io::Result<PathBuf> {
    let next = numbered(directory)?
        .last()
        .map_or(0, |(number, _)| number + 1);
    Ok(directory.join(next.to_string()))
}
