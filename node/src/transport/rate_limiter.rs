//! Rate limiter for join attempts, per source address. Pure: time is an argument.
//!
//! An IPv6 /64 counts as one address, because a host usually controls the whole prefix.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use shoal_control::limits::token_bucket::TokenBucket;
use shoal_control::network::connections::client_key;
use shoal_protocol::Time;

/// Number of attempts that an address may make in a burst.
const BURST: u32 = 20;

/// Time after which an address gets one more attempt.
const REFILL: Duration = Duration::from_secs(1);

/// Maximum number of tracked addresses. Beyond that, the fullest bucket is evicted. An attacker with very many
/// addresses then gets more attempts, but cannot keep others from joining.
const ADDRESSES_MAX: usize = 1024;

/// A rate limiter with one token bucket for each source address.
#[derive(Debug, Default)]
pub(super) struct RateLimiter {
    buckets: BTreeMap<IpAddr, TokenBucket>,
    /// The time of the first attempt, which is the origin of the buckets' clock.
    origin: Option<Instant>,
}

impl RateLimiter {
    /// Counts an attempt and returns true if it is allowed.
    pub(super) fn allow(&mut self, source: IpAddr, now: Instant) -> bool {
        let source = client_key(source);
        let now = Time(0) + now.duration_since(*self.origin.get_or_insert(now));
        if self.buckets.len() >= ADDRESSES_MAX && !self.buckets.contains_key(&source) {
            self.evict_fullest();
        }

        self.buckets
            .entry(source)
            .or_insert_with(|| TokenBucket::new(BURST, REFILL))
            .take(now)
    }

    fn evict_fullest(&mut self) {
        let fullest = self
            .buckets
            .iter()
            .min_by_key(|(_, bucket)| bucket.full_at());
        if let Some((&address, _)) = fullest {
            self.buckets.remove(&address);
        }
    }

    /// Refunds an attempt that turned out to be legitimate.
    pub(super) fn refund(&mut self, source: IpAddr) {
        if let Some(bucket) = self.buckets.get_mut(&client_key(source)) {
            bucket.refund();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_allowed_and_then_one_a_second() {
        let source = [10, 0, 0, 1].into();
        let other = [10, 0, 0, 2].into();
        let start = Instant::now();
        let mut limiter = RateLimiter::default();
        let allowed = (0..100).filter(|_| limiter.allow(source, start)).count();
        assert_eq!(allowed, BURST as usize);
        assert!(limiter.allow(other, start));
        assert!(!limiter.allow(source, start + REFILL / 2));
        assert!(limiter.allow(source, start + REFILL));
        assert!(!limiter.allow(source, start + REFILL));
        limiter.refund(source);
        assert!(limiter.allow(source, start + REFILL));
    }

    #[test]
    fn an_attacker_with_many_addresses_keeps_no_node_from_joining() {
        let start = Instant::now();
        let mut limiter = RateLimiter::default();
        let in_one_network =
            |host: u64| IpAddr::V6((0x2001_0db8_u128 << 96 | u128::from(host)).into());
        assert_eq!(
            (0..100)
                .filter(|host| limiter.allow(in_one_network(*host), start))
                .count(),
            BURST as usize
        );
        for address in 0..5000u32 {
            limiter.allow(IpAddr::V4(address.into()), start);
        }
        assert_eq!(limiter.buckets.len(), ADDRESSES_MAX);
        assert!(limiter.allow([10, 0, 0, 1].into(), start));
        assert!(
            !limiter.allow(in_one_network(1), start),
            "a used burst is remembered"
        );
    }
}
