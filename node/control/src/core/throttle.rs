//! Spaces out work that looks at the whole replicated state, so that it takes a small part of a node's time however
//! often the state changes. The first change after a quiet moment never waits.

use std::time::Duration;

use shoal_protocol::Time;

/// Number of records for each millisecond of a pause. Looking at that many takes 0.03 to 0.13 ms.
const RECORDS_PER_MS: usize = 128;

/// The pause after such work.
#[derive(Debug, Default)]
pub(super) struct Pace {
    until: Time,
}

impl Pace {
    /// Begins a pause after a look at this many records.
    pub(super) fn rest(&mut self, records: usize, now: Time) {
        self.until = now + Duration::from_millis((records / RECORDS_PER_MS) as u64);
    }

    /// Returns the time at which the pause ends.
    pub(super) fn until(&self) -> Time {
        self.until
    }
}
