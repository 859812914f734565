//! Reads the results of a container's health checks. The container's supervisor runs the checks and stores the results.

use std::io;
use std::time::Duration;

use shoal_control::task::health::{HealthStatus, Policy};

use crate::driver::HealthReport;
use crate::embedded::bundle::{BundleDir, HealthRecord};

/// Number of times that the results are read between two checks, with bounds on the pause between two reads.
const LOOKS: u32 = 8;
const LOOK_MIN: Duration = Duration::from_millis(20);
const LOOK_MAX: Duration = Duration::from_secs(1);

/// Waits until the health status of a container differs from `known`, and returns the new one.
pub async fn next(directory: &BundleDir, policy: &Policy, known: Option<HealthStatus>) -> io::Result<HealthReport> {
    let pause = (policy.interval.min(policy.start_interval) / LOOKS).clamp(LOOK_MIN, LOOK_MAX);
    loop {
        let HealthRecord { status, output, .. } = directory.health()?;
        if known != Some(status) {
            return Ok(HealthReport { status, output });
        }
        tokio::time::sleep(pause).await;
    }
}
