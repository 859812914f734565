//! The wall clock, for timestamps in files and logs.

use std::time::UNIX_EPOCH;

use shoal_protocol::WallTime;

pub fn wall_now() -> WallTime {
    WallTime(u64::try_from(UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos()).unwrap_or(u64::MAX))
}
