//! Reads the monotonic clock and the wall clock for `Control`, which has no clock of its own.

use std::time::{SystemTime, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};
use shoal_protocol::{Now, Time, WallTime};

/// Returns the current time: from the monotonic clock, which includes suspended time, and from the wall clock.
pub fn now() -> Now {
    let since_boot = clock_gettime(ClockId::Boottime);
    let seconds = u64::try_from(since_boot.tv_sec).unwrap_or(0);
    let nanos = u64::try_from(since_boot.tv_nsec).unwrap_or(0);
    let wall = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();

    Now {
        time: Time(seconds * 1000 + nanos / 1_000_000),
        wall: WallTime(u64::try_from(wall.as_nanos()).unwrap_or(u64::MAX)),
    }
}
