//! Bounds the packet queue of a stream by delay.
//!
//! A size limit that suits a fast link holds seconds of data on a slow one. TCP in containers then adapts its timers to
//! that delay, and takes as long to recover from each loss after the traffic has moved to another path.

use std::collections::VecDeque;
use std::time::Duration;

use shoal_protocol::Time;

/// Age of the oldest packet above which large packets are dropped. It covers a retransmission on a long-distance link.
const DELAY_MAX: Duration = Duration::from_millis(500);

/// Bytes that may wait indefinitely, as they do while the link is being opened.
const BYTES_MIN: usize = 128 << 10;

/// Size up to which packets are always admitted: acknowledgements, small requests and signals.
const SMALL_BYTES: usize = 512;

/// The arrival times and sizes of the packets in a queue.
#[derive(Debug, Default)]
pub struct Backlog(VecDeque<(Time, usize)>);

impl Backlog {
    /// Returns whether a packet may be queued. The last `waiting` admitted packets are still in the queue.
    pub fn admit(&mut self, bytes: usize, waiting: usize, now: Time) -> bool {
        self.0.drain(..self.0.len().saturating_sub(waiting));

        let is_late = self
            .0
            .front()
            .is_some_and(|(since, _)| now.since(*since) > DELAY_MAX);
        if is_late
            && bytes > SMALL_BYTES
            && self.0.iter().map(|(_, bytes)| bytes).sum::<usize>() > BYTES_MIN
        {
            return false;
        }

        self.0.push_back((now, bytes));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_packets_are_dropped_while_much_has_waited_long() {
        let mut backlog = Backlog::default();
        for (name, bytes, waiting, now, want) in [
            ("empty", 60_000, 0, 0, true),
            ("early", 60_000, 1, 400, true),
            ("late, but little", 60_000, 2, 600, true),
            ("late and much", 60_000, 3, 600, false),
            ("small", 100, 3, 600, true),
            ("the oldest has left", 60_000, 3, 600, true),
        ] {
            assert_eq!(backlog.admit(bytes, waiting, Time(now)), want, "{name}");
        }
    }
}
