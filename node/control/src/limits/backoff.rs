//! Exponential backoff: the delay before a retry.

use std::time::Duration;

/// Returns `min` doubled once for each earlier retry, but at most `max`.
pub fn exponential(min: Duration, max: Duration, retries: u32) -> Duration {
    min.saturating_mul(2u32.saturating_pow(retries)).min(max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_up_to_the_maximum() {
        let delay = |retries| {
            exponential(Duration::from_millis(250), Duration::from_secs(5), retries).as_millis()
        };
        assert_eq!(
            [0, 1, 4, 5, 32, u32::MAX].map(delay),
            [250, 500, 4000, 5000, 5000, 5000]
        );
    }
}
