//! A rate limiter: the token bucket, computed as virtual scheduling (ITU-T I.371), so that it needs no timer.

use std::time::Duration;

use shoal_protocol::Time;

/// Allows a burst of events, and then one for each refill interval.
#[derive(Debug)]
pub struct TokenBucket {
    burst: u32,
    refill: Duration,
    full_at: Time,
}

impl TokenBucket {
    /// Creates a full bucket of `burst` tokens that gains one token after each `refill`.
    pub fn new(burst: u32, refill: Duration) -> Self {
        Self {
            burst,
            refill,
            full_at: Time(0),
        }
    }

    /// Changes the capacity of the bucket.
    pub fn set_burst(&mut self, burst: u32) {
        self.burst = burst;
    }

    /// Takes a token. Returns false if there is none.
    pub fn take(&mut self, now: Time) -> bool {
        let allowed = self.ready_at() <= now;
        if allowed {
            self.full_at = self.full_at.max(now) + self.refill;
        }
        allowed
    }

    /// Returns a token to the bucket.
    pub fn refund(&mut self) {
        self.full_at = self.full_at - self.refill;
    }

    /// Returns when the next token is available.
    pub fn ready_at(&self) -> Time {
        // The bucket is empty `burst` intervals before it is full, and has its first token one interval after that.
        (self.full_at + self.refill) - self.refill * self.burst
    }

    /// Returns when the bucket is full again.
    pub fn full_at(&self) -> Time {
        self.full_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_followed_by_a_steady_rate_and_idle_time_saves_up_no_more() {
        let mut bucket = TokenBucket::new(3, Duration::from_secs(1));
        for (seconds, want) in [(0, 3), (0, 0), (1, 1), (3, 2), (60, 3)] {
            let now = Time(0) + Duration::from_secs(seconds);
            assert_eq!(
                (0..10).filter(|_| bucket.take(now)).count(),
                want,
                "after {seconds} s"
            );
        }
    }
}
