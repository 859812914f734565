//! Signs of life on a link other than its messages: data on any of its streams.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Minimum time between two reports.
const REPORT_INTERVAL: Duration = Duration::from_millis(400);

/// Wakes the reader of a link when data has arrived. The link and each of its streams hold one reference.
#[derive(Debug, Default)]
pub(super) struct Activity {
    reported_at: Mutex<Option<Instant>>,
    notify: Notify,
}

impl Activity {
    /// Records that data has just arrived.
    pub(super) fn record(&self) {
        let mut reported_at = self.reported_at.lock();
        if reported_at.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL) {
            *reported_at = Some(Instant::now());
            self.notify.notify_one();
        }
    }

    /// Waits for the next report.
    pub(super) async fn reported(&self) {
        self.notify.notified().await;
    }
}
