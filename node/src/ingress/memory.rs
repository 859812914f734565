//! Gives memory back to the system after a peak of load. glibc keeps freed pages unless they are at the end of a heap.

/// The least load whose memory is worth the effort.
const PEAK_MIN: usize = 128;

/// The highest load since memory was last given back.
#[derive(Default)]
pub(super) struct Peak(usize);

impl Peak {
    /// Takes a sample of the open requests and tunnels.
    pub(super) fn observe(&mut self, load: usize) {
        self.0 = self.0.max(load);
        if self.0 >= PEAK_MIN && load <= self.0 / 4 {
            tracing::debug!(peak = self.0, load, "giving memory back");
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
