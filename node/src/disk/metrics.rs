//! Commit metrics of the store, and the warning about a slow disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

/// Duration of commits and number of failed ones. Clones share the values.
#[derive(Debug, Clone)]
pub struct DiskMetrics {
    seconds: Histogram,
    errors: Counter,
    /// Milliseconds that the last commit took.
    last_ms: Arc<AtomicU64>,
}

/// Commit latency at or above which operators are warned. Leases last for three seconds.
const SLOW_COMMIT: Duration = Duration::from_secs(1);

impl Default for DiskMetrics {
    fn default() -> Self {
        // From 0.5 ms to 4 s.
        Self {
            seconds: Histogram::new(exponential_buckets(0.000_5, 2.0, 14)),
            errors: Counter::default(),
            last_ms: Arc::default(),
        }
    }
}

impl DiskMetrics {
    /// Registers the metrics for export.
    pub fn register(&self, registry: &mut Registry) {
        let help = "Time to commit a transaction to disk";
        registry.register("shoal_disk_commit_seconds", help, self.seconds.clone());
        let help = "Transactions that failed to commit to disk";
        registry.register("shoal_disk_commit_errors", help, self.errors.clone());
    }

    /// Returns the message for operators if the disk is slow.
    pub fn slow_disk_warning(&self) -> Option<String> {
        let took = Duration::from_millis(self.last_ms.load(Ordering::Relaxed));
        if took < SLOW_COMMIT {
            return None;
        }

        Some(format!(
            "this node's disk is slow: its last write took {:.1} s, which delays every change to the cluster",
            took.as_secs_f64()
        ))
    }

    pub(super) fn record_commit(&self, took: Duration, succeeded: bool) {
        let millis = u64::try_from(took.as_millis()).unwrap_or(u64::MAX);
        self.last_ms.store(millis, Ordering::Relaxed);

        if succeeded {
            self.seconds.observe(took.as_secs_f64());
        } else {
            self.errors.inc();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_disk_causes_a_warning_until_it_is_fast_again() {
        let metrics = DiskMetrics::default();
        assert_eq!(metrics.slow_disk_warning(), None);
        metrics.record_commit(Duration::from_millis(1600), true);
        assert!(metrics.slow_disk_warning().unwrap().contains("took 1.6 s"));
        metrics.record_commit(Duration::from_millis(5), true);
        assert_eq!(metrics.slow_disk_warning(), None);
    }
}
