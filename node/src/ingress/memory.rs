//! Releases memory to the system after a load peak. glibc keeps freed pages unless they are at the end of a heap.

use std::sync::Arc;
use std::time::Duration;

use super::Shared;

/// Interval at which the load is read.
const INTERVAL: Duration = Duration::from_secs(3);
/// The lowest peak after which releasing memory is worthwhile.
const PEAK_MIN: usize = 128;

/// The highest load since memory was last released.
#[derive(Default)]
pub(super) struct Peak(usize);

impl Peak {
    /// Records the number of open requests or tunnels. Returns true once that has fallen to a quarter of the peak.
    pub(super) fn is_over(&mut self, load: usize) -> bool {
        self.0 = self.0.max(load);
        let is_over = self.0 >= PEAK_MIN && load <= self.0 / 4;
        if is_over {
            tracing::debug!(peak = self.0, load, "releasing memory after a load peak");
            self.0 = load;
        }
        is_over
    }
}

/// Watches the tunnels that the daemon serves.
pub(super) async fn release_after_peaks(shared: Arc<Shared>) {
    let mut peak = Peak::default();
    loop {
        tokio::time::sleep(INTERVAL).await;
        if peak.is_over(shared.tunnels_in_use()) {
            tokio::task::spawn_blocking(release);
        }
    }
}

pub(super) fn release() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call has no preconditions, and takes the allocator's locks itself.
    unsafe {
        libc::malloc_trim(0);
    }
}
