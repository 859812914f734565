//! Estimates the pause of a volume on a file system without reflinks, where each busy file is read in full.

use std::fs::File;
use std::hint::black_box;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant, UNIX_EPOCH};

use shoal_images::archive::pack::{open_beneath, read_padded};
use shoal_protocol::docker_api::PauseEstimate;

use super::scope::Scope;
use super::snapshot::Secret;
use super::{BLOCK_BYTES, READ_BLOCKS, change_time, open_file, open_root, reader_threads, split};

/// A file counts as busy if it has changed within this time. PostgreSQL writes its tables at least this often.
const BUSY_WITHIN: Duration = Duration::from_mins(5);

/// Smaller files are ignored: few of those that were written recently are still being written during a pause.
const LARGE_BYTES_MIN: u64 = 32 << 20;

/// Time limit of the search for busy files, for which a user is waiting. The rest of the volume is ignored.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(2);

/// Finds the large busy files, and measures how long it takes to compare a part of one.
pub(crate) fn estimate_pause(volume: &Path) -> io::Result<PauseEstimate> {
    let since = UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .saturating_sub(BUSY_WITHIN);

    let mut busy_bytes = 0;
    let mut example = None;
    let searched =
        Scope::everything().find(volume, Instant::now() + SEARCH_TIME_MAX, |path, status| {
            let bytes = (status.st_blocks * 512).min(status.st_size).cast_unsigned();
            if bytes >= LARGE_BYTES_MIN && change_time(status) > since {
                busy_bytes += bytes;
                example = Some(path.to_owned());
            }
            false
        });
    if let Err(error) = searched
        && error.kind() != io::ErrorKind::TimedOut
    {
        return Err(error);
    }

    let Some((parent, name)) = example.as_deref().map(split) else {
        return Ok(PauseEstimate::default());
    };
    let Some((file, _)) = open_file(&open_beneath(&open_root(volume)?, parent)?, name)? else {
        return Ok(PauseEstimate::default());
    };

    // The first read fills the page cache, as the pass before a pause does.
    let elapsed = time_to_hash(&file)?.min(time_to_hash(&file)?);
    let parts = busy_bytes as f64 / LARGE_BYTES_MIN as f64;
    let pause = elapsed.mul_f64(parts / reader_threads() as f64);
    Ok(PauseEstimate {
        busy_bytes,
        pause_ms: pause.as_millis() as u64,
    })
}

fn time_to_hash(file: &File) -> io::Result<Duration> {
    let secret = Secret::default();
    let mut buffer = vec![0; READ_BLOCKS * BLOCK_BYTES];

    let started = Instant::now();
    for offset in (0..LARGE_BYTES_MIN).step_by(buffer.len()) {
        let bytes = read_padded(file, offset..LARGE_BYTES_MIN, &mut buffer)?;
        black_box(secret.hash(bytes));
    }
    Ok(started.elapsed())
}
