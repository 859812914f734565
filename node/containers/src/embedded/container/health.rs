//! Reads the results of a container's health checks. The container's supervisor runs the checks and stores the results.

use std::io;
use std::time::Duration;

use shoal_control::task::health::{HealthStatus, Policy};

use crate::driver::HealthReport;
use crate::embedded::bundle::{BundleDir, HealthRecord};

/// Number of polls between two checks, and the bounds on the polling interval.
const POLLS_PER_CHECK: u32 = 8;
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(20);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// Waits until the health status of a container differs from `known`, and returns the new one.
pub async fn next_change(
    directory: &BundleDir,
    policy: &Policy,
    known: Option<HealthStatus>,
) -> io::Result<HealthReport> {
    let poll_interval = (policy.interval.min(policy.start_interval) / POLLS_PER_CHECK)
        .clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX);

    loop {
        let HealthRecord {
            status,
            output,
            mut log,
            ..
        } = directory.health()?;
        if known != Some(status) {
            // No check has led to this status, but the last one says why it lasts.
            let last = log.pop().filter(|_| status == HealthStatus::Starting);
            let output = last.map_or(output, |check| check.output);
            return Ok(HealthReport { status, output });
        }
        tokio::time::sleep(poll_interval).await;
    }
}
