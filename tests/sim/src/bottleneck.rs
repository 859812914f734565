//! A line of limited rate with its queue. The simulator's uplinks and the links of real test clusters share it.

use std::time::Duration;

/// One direction of a line. Times count from any fixed moment.
#[derive(Debug, Clone, Copy, Default)]
pub struct Bottleneck {
    idle_from: Duration,
}

impl Bottleneck {
    /// Returns for how long a new packet would have to wait.
    pub fn backlog(&self, now: Duration) -> Duration {
        self.idle_from.saturating_sub(now)
    }

    /// Queues a packet, and returns when its last bit has left at `mbit` Mbit/s; `None` is no limit.
    pub fn enqueue(&mut self, bytes: usize, mbit: Option<f64>, now: Duration) -> Duration {
        let nanos = mbit.map_or(0.0, |mbit| bytes as f64 * 8e3 / mbit);
        self.idle_from = self.idle_from.max(now) + Duration::from_nanos(nanos as u64);
        self.idle_from
    }
}
