//! A fair semaphore: it limits permits in total and per source, so that one client cannot starve the others. [`Quota`]
//! does the counting.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use shoal_quota::Quota;
use tokio::sync::oneshot;

pub use shoal_quota::{Limits, Source};

/// A semaphore with a limit for each source. Clones share the permits.
pub struct FairSemaphore<S: Source>(Arc<Mutex<State<S>>>);

struct State<S: Source> {
    quota: Quota<S>,
    /// The waiters, oldest first.
    waiters: VecDeque<Waiter<S>>,
}

struct Waiter<S: Source> {
    source: S,
    reply: oneshot::Sender<Permit<S>>,
}

/// One or more permits of a source, which are released on drop.
#[must_use = "the permit is released when this is dropped"]
pub struct Permit<S: Source> {
    semaphore: FairSemaphore<S>,
    source: S,
    amount: usize,
}

impl<S: Source> Clone for FairSemaphore<S> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<S: Source> fmt::Debug for FairSemaphore<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FairSemaphore")
            .field("used", &self.used())
            .finish_non_exhaustive()
    }
}

impl<S: Source> fmt::Debug for Permit<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Permit")
            .field("amount", &self.amount)
            .finish_non_exhaustive()
    }
}

impl<S: Source> FairSemaphore<S> {
    /// Creates a semaphore with all permits available.
    pub fn new(limits: Limits) -> Self {
        Self(Arc::new(Mutex::new(State {
            quota: Quota::new(limits),
            waiters: VecDeque::new(),
        })))
    }

    /// Acquires a permit without waiting; `None` if none is available to this source.
    pub fn try_acquire(&self, source: S) -> Option<Permit<S>> {
        self.try_acquire_many(source, 1)
    }

    /// Acquires `amount` permits without waiting, or none at all.
    pub fn try_acquire_many(&self, source: S, amount: usize) -> Option<Permit<S>> {
        if !self.state().quota.try_acquire(&source, amount) {
            return None;
        }
        Some(self.permit(source, amount))
    }

    /// Waits for a permit. Waiters are served in order, but one whose source is at its limit does not block the others.
    pub async fn acquire(&self, source: S) -> Permit<S> {
        let granted = {
            let mut state = self.state();
            if state.quota.try_acquire(&source, 1) {
                return self.permit(source, 1);
            }

            let (reply, granted) = oneshot::channel();
            state.waiters.push_back(Waiter { source, reply });
            granted
        };

        granted
            .await
            .expect("a waiter is removed only when it is granted a permit")
    }

    /// Returns the number of permits in use.
    pub fn used(&self) -> usize {
        self.state().quota.total()
    }

    /// Returns true if a source holds a permit.
    pub fn is_held_by(&self, source: &S) -> bool {
        self.state().quota.is_used_by(source)
    }

    /// Hands available permits to the waiters.
    fn grant(&self) {
        loop {
            let mut state = self.state();
            let State { quota, waiters } = &mut *state;
            waiters.retain(|waiter| !waiter.reply.is_closed());

            let Some(next) = waiters
                .iter()
                .position(|waiter| quota.try_acquire(&waiter.source, 1))
            else {
                return;
            };
            let Some(Waiter { source, reply }) = waiters.remove(next) else {
                return;
            };
            drop(state);

            // If the waiter was just cancelled, the permit is dropped here and goes to the next one.
            let _ = reply.send(self.permit(source, 1));
        }
    }

    /// Wraps an amount that was already acquired from the quota.
    fn permit(&self, source: S, amount: usize) -> Permit<S> {
        Permit {
            semaphore: self.clone(),
            source,
            amount,
        }
    }

    fn state(&self) -> MutexGuard<'_, State<S>> {
        self.0.lock()
    }
}

impl<S: Source> Drop for Permit<S> {
    fn drop(&mut self) {
        self.semaphore
            .state()
            .quota
            .release(&self.source, self.amount);
        self.semaphore.grant();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    const WAIT: Duration = Duration::from_secs(20);

    fn name(text: &str) -> String {
        text.to_owned()
    }

    /// Returns true if a task is still waiting after all other tasks have run.
    async fn waits<T>(task: &tokio::task::JoinHandle<T>) -> bool {
        for _ in 0..50 {
            tokio::task::yield_now().await;
        }
        !task.is_finished()
    }

    #[tokio::test]
    async fn a_source_at_its_limit_does_not_block_other_waiters() {
        let semaphore = FairSemaphore::new(Limits::new(4, 2));
        let mut held = vec![
            semaphore.acquire(name("slow")).await,
            semaphore.acquire(name("slow")).await,
        ];
        let further = tokio::spawn({
            let semaphore = semaphore.clone();
            async move { semaphore.acquire(name("slow")).await }
        });
        assert!(waits(&further).await);
        let other = timeout(WAIT, semaphore.acquire(name("good")))
            .await
            .expect("another source is served");
        held.pop();
        let further = timeout(WAIT, further).await.unwrap().unwrap();
        assert_eq!(semaphore.used(), 3);
        drop((held, further, other));
        assert_eq!(semaphore.used(), 0);
    }

    #[tokio::test]
    async fn waiters_get_permits_in_order() {
        let semaphore = FairSemaphore::new(Limits::new(1, 1));
        let held = semaphore.acquire(name("a")).await;
        let wait = |source: &str| {
            let semaphore = semaphore.clone();
            let source = name(source);
            tokio::spawn(async move { semaphore.acquire(source).await })
        };
        let [gives_up, second, third] = [wait("b"), wait("c"), wait("d")];
        assert!(waits(&third).await);
        gives_up.abort();
        assert!(gives_up.await.is_err());
        drop(held);
        let second = timeout(WAIT, second).await.unwrap().unwrap();
        assert!(waits(&third).await);
        drop(second);
        drop(timeout(WAIT, third).await.unwrap().unwrap());
        assert_eq!(semaphore.used(), 0);
    }
}
