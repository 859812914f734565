//! Throttles full scans of the replicated state, so that they take a small share of a node's time however often the
//! state changes. The first change after an idle period is never delayed.

use std::time::Duration;

use shoal_protocol::Time;

/// Number of scanned records per millisecond of delay. Scanning that many takes 0.03 to 0.13 ms.
const RECORDS_PER_MS: usize = 128;

/// The earliest time of the next full scan.
#[derive(Debug, Default)]
pub(super) struct Throttle {
    until: Time,
}

impl Throttle {
    /// Delays the next full scan in proportion to the records scanned.
    pub(super) fn delay_after_scan(&mut self, records: usize, now: Time) {
        self.until = now + Duration::from_millis((records / RECORDS_PER_MS) as u64);
    }

    /// Returns the time at which the delay ends.
    pub(super) fn until(&self) -> Time {
        self.until
    }
}
