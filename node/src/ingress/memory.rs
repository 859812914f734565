//! Releases memory to the system after a load peak. glibc keeps freed pages unless they are at the end of a heap.

/// The lowest peak after which releasing memory is worthwhile.
const PEAK_MIN: usize = 128;

/// The highest load since memory was last released.
#[derive(Default)]
pub(super) struct Peak(usize);

impl Peak {
    /// Records the number of open requests and tunnels. Releases memory once that has fallen to a quarter of the peak.
    pub(super) fn observe(&mut self, load: usize) {
        self.0 = self.0.max(load);
        if self.0 >= PEAK_MIN && load <= self.0 / 4 {
            tracing::debug!(peak = self.0, load, "releasing memory after a load peak");
            self.0 = load;
            tokio::task::spawn_blocking(trim);
        }
    }
}

fn trim() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call has no preconditions, and takes the allocator's locks itself.
    unsafe {
        libc::malloc_trim(0);
    }
}
