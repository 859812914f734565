//! A minimal executor with its own timer, which runs the event loop on the main thread.
//!
//! If the loop were a tokio task, each message would wake two workers, and each tick would first wake one of them
//! twice. On its own thread, its ticks also stay on time while all workers are blocked.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Instant;

use tokio::runtime::Handle;

thread_local! {
    /// The earliest time for which the future of [`run`] waits.
    static NEXT_DEADLINE: Cell<Option<Instant>> = const { Cell::new(None) };
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Runs a future to completion. The tasks that it spawns, and its tokio I/O and timers, belong to `runtime`.
pub fn run<T>(runtime: &Handle, future: impl Future<Output = T>) -> T {
    let _entered = runtime.enter();
    let mut future = pin!(future);
    let waker = Waker::from(Arc::new(Unpark(thread::current())));

    loop {
        if let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return result;
        }
        match NEXT_DEADLINE.take() {
            Some(at) => thread::park_timeout(at.saturating_duration_since(Instant::now())),
            None => thread::park(),
        }
    }
}

/// Waits until a time. Only the future of [`run`] may await this, not a task that it spawns.
pub(crate) async fn sleep_until(at: Instant) {
    poll_fn(|_| {
        if at <= Instant::now() {
            return Poll::Ready(());
        }
        NEXT_DEADLINE.set(Some(NEXT_DEADLINE.get().map_or(at, |other| other.min(at))));
        Poll::Pending
    })
    .await;
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_earliest_timer_fires_while_the_only_worker_is_blocked() {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let (release, blocked) = std::sync::mpsc::channel();
        let after = |ms| sleep_until(Instant::now() + Duration::from_millis(ms));
        let answer = run(runtime.handle(), async {
            let task = tokio::spawn(async move { blocked.recv().unwrap() });
            tokio::select! {
                () = after(3_600_000) => unreachable!("this is the later alarm"),
                () = after(10) => release.send(7).unwrap(),
            }
            task.await.unwrap()
        });
        assert_eq!(answer, 7);
    }
}
