//! A dedicated thread with a single-threaded tokio runtime.
//!
//! Tasks that wake each other every few packets are fastest on one thread, because a cross-thread wake-up costs more
//! than their work. They also cannot starve the daemon's other tasks, since the kernel schedules the threads.

use std::io;
use std::thread;

use tokio::runtime::{Builder, Handle};
use tokio_util::sync::{CancellationToken, DropGuard};

/// A thread that runs only the tasks that are spawned on [`DedicatedRuntime::runtime`]. Dropping this stops the thread
/// and cancels its tasks.
#[derive(Debug)]
pub struct DedicatedRuntime {
    runtime: Handle,
    _running: DropGuard,
}

impl DedicatedRuntime {
    /// Starts a thread. The system shows the first 15 bytes of its name.
    pub fn start(name: String) -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();

        let stop = CancellationToken::new();
        let running = stop.clone().drop_guard();
        thread::Builder::new()
            .name(name)
            .spawn(move || runtime.block_on(stop.cancelled()))?;

        Ok(Self {
            runtime: handle,
            _running: running,
        })
    }

    /// Returns the runtime of this thread.
    pub fn runtime(&self) -> &Handle {
        &self.runtime
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn tasks_run_on_the_thread_and_end_with_it() {
        let own = DedicatedRuntime::start("own".to_owned()).unwrap();
        let name = own
            .runtime()
            .spawn(async { thread::current().name().map(str::to_owned) });
        assert_eq!(name.await.unwrap().as_deref(), Some("own"));
        let endless = own.runtime().spawn(std::future::pending::<()>());
        drop(own);
        assert!(endless.await.unwrap_err().is_cancelled());
    }
}
