//! Conformance tests for the resource usage of a container.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use super::{CALL_TIMEOUT, Suite, with_timeout};

/// Interval between two readings of the CPU time.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Suite<'_> {
    pub(super) async fn stats(&self) -> anyhow::Result<()> {
        let mut plan = self.plan("echo up; while :; do :; done");
        plan.limits.memory_bytes = 64 << 20;
        let running = self.start(&plan).await?;
        self.wait_for_line(&plan, "up").await?;
        let first = with_timeout(self.driver.stats(plan.task)).await?;
        ensure!(
            first.id == running.container_id && !first.read.is_empty(),
            "{first:?}"
        );
        let memory = &first.memory_stats;
        ensure!(
            memory.limit == Some(64 << 20) && memory.used().is_some_and(|used| used > 0),
            "{memory:?}"
        );
        ensure!(
            first.pids_stats.current == Some(1),
            "{:?}",
            first.pids_stats
        );
        ensure!(
            first
                .networks
                .as_ref()
                .is_some_and(|networks| !networks.is_empty()),
            "{:?}",
            first.networks
        );
        let total = first.cpu_stats.cpu_usage.total_usage;
        let started = Instant::now();
        while with_timeout(self.driver.stats(plan.task))
            .await?
            .cpu_stats
            .cpu_usage
            .total_usage
            <= total
        {
            ensure!(
                started.elapsed() < CALL_TIMEOUT,
                "it works, and no CPU time passes: {total}"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.remove(&plan).await?;
        let nothing = with_timeout(self.driver.stats(plan.task)).await;
        nothing
            .err()
            .context("what was removed uses something")
            .map(drop)
    }
}
