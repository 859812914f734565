//! Enforces the limit on a container's writable layer, so that one container cannot fill the node's disk.
//!
//! Only its own files count, not its volumes or its output. File systems enforce such a limit only if they were created
//! and mounted with quotas, so the files are measured periodically, as Kubernetes does for ephemeral storage. A
//! container can exceed the limit by what it writes between two measurements, and by deleted files that it keeps open.

use std::fs;
use std::future;
use std::time::{Duration, Instant};

use shoal_fs::remove_tree;
use shoal_protocol::text::units::bytes_size;

use super::lifecycle::kill;
use crate::driver::DriverError;
use crate::driver::volumes::tree_bytes;
use crate::embedded::bundle::{Bundle, BundleDir, KILLED_CODE, ProcessState};
use crate::embedded::error::blocking;

/// Shortest interval between two measurements.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The interval is at least this multiple of the last measurement's duration, which bounds the load.
const INTERVAL_FACTOR: u32 = 50;

/// Returns once a container's files use more than `limit_bytes`. Never returns if that is 0.
pub async fn exceeded(directory: &BundleDir, limit_bytes: u64) {
    if limit_bytes == 0 {
        return future::pending().await;
    }

    let mut last_duration = Duration::ZERO;
    loop {
        tokio::time::sleep(INTERVAL_MIN.max(last_duration * INTERVAL_FACTOR)).await;

        let files = directory.path("upper");
        let started = Instant::now();
        let measured = blocking("failed to measure the files of a container", move || {
            tree_bytes(&files)
        });
        match measured.await {
            Ok(bytes) if bytes > limit_bytes => return,
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(?error, "failed to measure a writable layer; retrying later")
            }
        }
        last_duration = started.elapsed();
    }
}

/// Kills a container, empties its writable layer, and records why. Exited containers are kept for their logs, so their
/// layers would otherwise add up to more than the limit.
pub async fn enforce(
    directory: &BundleDir,
    bundle: &Bundle,
    state: &ProcessState,
    limit_bytes: u64,
) -> Result<(), DriverError> {
    tracing::debug!(task = %bundle.plan.task, limit_bytes, "container exceeded its write limit; killing it");
    kill(bundle, state).await?;

    let directory = directory.clone();
    let limit = bytes_size(limit_bytes);
    let reason = format!(
        "wrote more than {limit} outside of its volumes: mount one, or raise container-write-limit"
    );
    blocking("failed to remove the files of a container", move || {
        let files = directory.path("upper");
        let removed = remove_tree(&files).and_then(|()| fs::create_dir(&files));
        directory.write_exit(KILLED_CODE, &reason).and(removed)
    })
    .await
}
