//! An instant that threads share without a lock.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::Instant;

/// An instant that can be set to any time at or after its initial value.
#[derive(Debug)]
pub(crate) struct AtomicInstant {
    base: Instant,
    offset_ns: AtomicU64,
}

impl AtomicInstant {
    pub(crate) fn new(base: Instant) -> Self {
        Self {
            base,
            offset_ns: AtomicU64::new(0),
        }
    }

    pub(crate) fn get(&self) -> Instant {
        self.base + Duration::from_nanos(self.offset_ns.load(Relaxed))
    }

    pub(crate) fn set(&self, instant: Instant) {
        let offset_ns = u64::try_from((instant - self.base).as_nanos()).unwrap_or(u64::MAX);
        self.offset_ns.store(offset_ns, Relaxed);
    }
}
