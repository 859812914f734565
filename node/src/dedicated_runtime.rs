//! Threads that have a runtime to themselves.
//!
//! Tasks that wake each other often, once for every few packets, are fastest on one thread: waking another one costs
//! more than what they do. The daemon's other threads are not held up by them either, as the kernel divides the
//! processors between all.

use std::io;
use std::thread;

use tokio::runtime::{Builder, Handle};
use tokio_util::sync::{CancellationToken, DropGuard};

/// A thread that runs only the tasks that are spawned on [`OwnThread::runtime`]. It ends when this is dropped, and its
/// tasks with it.
#[derive(Debug)]
pub struct OwnThread {
    runtime: Handle,
    _running: DropGuard,
}

impl OwnThread {
    /// Starts a thread. The system shows the first 15 bytes of its name.
    pub fn start(name: String) -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let ended = CancellationToken::new();
        let running = ended.clone().drop_guard();
        thread::Builder::new().name(name).spawn(move || runtime.block_on(ended.cancelled()))?;
        Ok(Self { runtime: handle, _running: running })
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
        let own = OwnThread::start("own".to_owned()).unwrap();
        let name = own.runtime().spawn(async { thread::current().name().map(str::to_owned) });
        assert_eq!(name.await.unwrap().as_deref(), Some("own"));
        let endless = own.runtime().spawn(std::future::pending::<()>());
        drop(own);
        assert!(endless.await.unwrap_err().is_cancelled());
    }
}
