//! The redo journal of a standby copy, by which the copy is whole whenever either node dies.
//!
//! A round is stored beside the copy's files, and changes them only after it was committed:
//!
//! | step | on the disk | after a crash |
//! | --- | --- | --- |
//! | receive | segments in `incoming/` | dropped |
//! | prepare, for all volumes | `incoming/marker.json`, the file system synced | dropped |
//! | commit | the first copy's marker names the round | the other copies follow |
//! | queue | `incoming/` becomes `journal/N/` | applied |
//! | apply | each segment is unpacked, synced, removed | the first one left is unpacked again |

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use shoal_images::archive::unpack_volume;
use shoal_images::fs::{is_corrupt, read_json, remove_tree, write_json};

use super::marker::{self, Marker, home};
use super::space::Guarded;
use crate::moves::copy::describe;

const INCOMING: &str = "incoming";
const JOURNAL: &str = "journal";
const PREPARED: &str = "marker.json";

/// Upper bound on the rounds that wait for the readers of a copy. Further rounds fail.
const QUEUED_MAX: usize = 10_000;

/// Begins a round for the copy with the files `data`.
pub(super) fn begin(data: &Path) -> io::Result<()> {
    let home = home(data)?;
    if numbered(&home.join(JOURNAL))?.len() >= QUEUED_MAX {
        return Err(io::Error::other(format!(
            "a task has mounted the copy for {QUEUED_MAX} rounds; stop it"
        )));
    }
    abort(data)?;
    fs::create_dir_all(home.join(JOURNAL))?;
    fs::create_dir(home.join(INCOMING))
}

/// Drops a round that was not committed. [`recover`] has to come first.
pub(super) fn abort(data: &Path) -> io::Result<()> {
    remove_tree(&home(data)?.join(INCOMING))
}

/// Stores a compressed segment of the incoming round.
pub(super) fn append(data: &Path, segment: &mut dyn Read) -> io::Result<()> {
    let file = File::create_new(next_number(&home(data)?.join(INCOMING))?)?;
    io::copy(segment, &mut Guarded::new(file, data)).map(drop)
}

/// Makes the incoming round durable, with the marker that the copy gets if it is committed.
pub(super) fn prepare(data: &Path, marker: Marker) -> io::Result<()> {
    write_json(&home(data)?.join(INCOMING).join(PREPARED), &marker)?;
    sync(data)
}

/// Commits a round that all its copies have prepared.
pub(super) fn commit(data: &Path, marker: Marker) -> io::Result<()> {
    let home = home(data)?;
    fs::metadata(home.join(INCOMING).join(PREPARED))?; // a user may have removed the copy meanwhile
    marker::write(data, marker)?;
    fs::rename(home.join(INCOMING), next_number(&home.join(JOURNAL))?)?;
    File::open(home.join(JOURNAL))?.sync_all()?;
    File::open(home)?.sync_all()
}

/// Completes a commit that was interrupted. `committed` are the rounds that the markers of this node's copies name.
pub(super) fn recover(data: &Path, committed: &BTreeSet<u64>) -> io::Result<()> {
    match read_json::<Marker>(&home(data)?.join(INCOMING).join(PREPARED)) {
        Ok(Some(marker))
            if marker
                .copy
                .is_some_and(|copy| committed.contains(&copy.round)) =>
        {
            commit(data, marker)
        }
        Err(error) if !is_corrupt(&error) => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Returns true if the files of a copy are those of its last round.
pub(super) fn is_applied(data: &Path) -> io::Result<bool> {
    Ok(numbered(&home(data)?.join(JOURNAL))?.is_empty())
}

/// Applies the committed rounds with [`unpack`] or [`unpack_into_reserve`]. No container may use the copy.
pub(super) fn apply(
    data: &Path,
    unpack: fn(&mut dyn Read, &Path) -> io::Result<()>,
) -> io::Result<()> {
    for (_, round) in numbered(&home(data)?.join(JOURNAL))? {
        for (_, segment) in numbered(&round)? {
            unpack(&mut File::open(&segment)?, data)?;
            sync(data)?;
            // A segment can be repeated, but not once the next one has begun.
            fs::remove_file(segment)?;
            File::open(&round)?.sync_all()?;
        }
        remove_tree(&round)?;
    }
    Ok(())
}

/// Drops all rounds of a copy that has no marker any more.
pub(super) fn clear(data: &Path) -> io::Result<()> {
    abort(data)?;
    remove_tree(&home(data)?.join(JOURNAL))
}

/// Unpacks a compressed segment into the files of a copy.
pub(super) fn unpack(segment: &mut dyn Read, data: &Path) -> io::Result<()> {
    let archive = Guarded::new(zstd::Decoder::new(segment)?, data);
    unpack_volume(archive, data, false).map_err(|error| io::Error::other(describe(&error)))
}

/// Like [`unpack`], but may use the space that is left to tasks: for a copy that becomes a task's volume.
pub(super) fn unpack_into_reserve(segment: &mut dyn Read, data: &Path) -> io::Result<()> {
    unpack_volume(zstd::Decoder::new(segment)?, data, false)
        .map_err(|error| io::Error::other(describe(&error)))
}

/// Waits until the file system of a volume has all its writes on the disk.
pub(super) fn sync(data: &Path) -> io::Result<()> {
    Ok(rustix::fs::syncfs(File::open(data)?)?)
}

/// Lists the entries of a directory whose names are numbers, in their order.
fn numbered(directory: &Path) -> io::Result<BTreeSet<(u64, PathBuf)>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        entries => entries?.collect::<io::Result<_>>()?,
    };
    Ok(entries
        .iter()
        .filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path())))
        .collect())
}

fn next_number(directory: &Path) -> io::Result<PathBuf> {
    Ok(directory.join(
        numbered(directory)?
            .last()
            .map_or(0, |(number, _)| number + 1)
            .to_string(),
    ))
}
