//! The thread pool that proxies TCP connections, with one thread per CPU.
//!
//! Each forwarder is one thread with its own runtime, and a connection to a local task stays on its forwarder.
//! Forwarding therefore needs no wake-ups or locks across threads, and does not starve the rest of the daemon, as the
//! kernel shares the CPUs between them. Only one forwarder accepts the connections of a port, and hands each to the
//! forwarder that has the fewest. If all forwarders accepted, each new connection would wake all of them, and one
//! forwarder could end up with all long-lived connections while the others are idle.
//!
//! Forwarders never preempt other threads, so on a busy machine data may wait a few milliseconds.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use tokio::runtime::Handle;
use tracing::debug;

use crate::dedicated_runtime::DedicatedRuntime;

/// Maximum number of forwarders, regardless of the number of CPUs.
const FORWARDERS_MAX: usize = 16;

/// The threads on which TCP connections are accepted, and forwarded if they need no tunnel. They exit when the last
/// clone is dropped. Open ports and connections each hold a clone.
#[derive(Debug, Clone)]
pub struct Forwarders {
    forwarders: Arc<[Forwarder]>,
}

#[derive(Debug)]
struct Forwarder {
    runtime: Handle,
    _thread: Option<DedicatedRuntime>,
    connections: Arc<AtomicUsize>,
}

/// Counts a connection towards a forwarder's load until it is dropped.
pub(super) struct LoadGuard(Arc<AtomicUsize>);

impl Forwarders {
    /// Starts one thread per CPU.
    pub fn start() -> io::Result<Self> {
        Self::with_threads(Self::default_count(), None)
    }

    pub(super) fn default_count() -> usize {
        thread::available_parallelism()
            .map_or(1, usize::from)
            .min(FORWARDERS_MAX)
    }

    /// Starts threads that have this time slice, or the kernel's default.
    pub(super) fn with_threads(count: usize, time_slice: Option<Duration>) -> io::Result<Self> {
        let forwarders = (0..count)
            .map(|number| Forwarder::start(number, time_slice))
            .collect::<io::Result<_>>()?;
        Ok(Self { forwarders })
    }

    /// Returns forwarders that use the caller's runtime instead of threads.
    #[cfg(test)]
    pub fn on_current_runtime() -> Self {
        Self {
            forwarders: [Forwarder::new(Handle::current())].into(),
        }
    }

    /// Returns the runtimes of all forwarders.
    pub(super) fn runtimes(&self) -> Vec<Handle> {
        self.forwarders
            .iter()
            .map(|forwarder| forwarder.runtime.clone())
            .collect()
    }

    /// Returns the runtime that accepts the connections of a port.
    pub(super) fn acceptor(&self, port: u16) -> &Handle {
        &self.for_port(port).runtime
    }

    /// Spawns the future that `forward` returns, which forwards a connection of a port, on one of the forwarders.
    ///
    /// The accepting forwarder is preferred because it needs no wake-up. The least loaded one is chosen if the acceptor
    /// has over 25% more connections.
    pub(super) fn spawn<F>(&self, port: u16, forward: impl FnOnce(LoadGuard) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let acceptor = self.for_port(port);
        let least = self
            .forwarders
            .iter()
            .min_by_key(|forwarder| forwarder.count())
            .unwrap_or(acceptor);
        let forwarder = if acceptor.count() * 4 <= least.count() * 5 {
            acceptor
        } else {
            least
        };

        forwarder.connections.fetch_add(1, Ordering::Relaxed);
        forwarder
            .runtime
            .spawn(forward(LoadGuard(forwarder.connections.clone())));
    }

    /// Returns the forwarder that accepts for a port. Ports are spread over the forwarders by their numbers.
    fn for_port(&self, port: u16) -> &Forwarder {
        &self.forwarders[usize::from(port) % self.forwarders.len()]
    }
}

impl Forwarder {
    fn new(runtime: Handle) -> Self {
        Self {
            runtime,
            _thread: None,
            connections: Arc::default(),
        }
    }

    /// Starts a forwarder on a thread of its own.
    fn start(number: usize, time_slice: Option<Duration>) -> io::Result<Self> {
        let thread = DedicatedRuntime::start(format!("ingress-{number}"))?;
        thread.runtime().spawn(async move {
            if let Err(error) = set_sched_batch(time_slice) {
                debug!(%error, "failed to set SCHED_BATCH for a thread that forwards connections");
            }
        });

        let runtime = thread.runtime().clone();
        Ok(Self {
            _thread: Some(thread),
            ..Self::new(runtime)
        })
    }

    fn count(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }
}

/// Lets other threads finish their time slice when bytes arrive for this one, instead of preempting them
/// (`SCHED_BATCH`, sched(7)). On busy CPUs a task then writes more before its data is read, so each wake-up moves more
/// bytes. Kernels before 6.12 ignore `time_slice`.
fn set_sched_batch(time_slice: Option<Duration>) -> io::Result<()> {
    let attributes = libc::sched_attr {
        size: size_of::<libc::sched_attr>() as u32,
        sched_policy: libc::SCHED_BATCH.cast_unsigned(),
        sched_flags: 0,
        // The call also sets the nice value, which the administrator may have chosen.
        sched_nice: rustix::process::getpriority_process(None)?,
        sched_priority: 0,
        sched_runtime: time_slice.map_or(0, |slice| slice.as_nanos() as u64),
        sched_deadline: 0,
        sched_period: 0,
    };

    // SAFETY: the attributes outlive the call, which affects only the calling thread.
    if unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

impl Drop for LoadGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Spawns a connection. Returns its load guard and the name of the thread that runs it.
    async fn placed(forwarders: &Forwarders, port: u16) -> (LoadGuard, Option<String>) {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        forwarders.spawn(port, |load| async move {
            let _ = sender.send((load, thread::current().name().map(str::to_owned)));
        });
        receiver.await.unwrap()
    }

    #[tokio::test]
    async fn connections_are_shared_out_evenly() {
        let forwarders = Forwarders {
            forwarders: (0..3).map(|_| Forwarder::new(Handle::current())).collect(),
        };
        let counts =
            || -> Vec<usize> { forwarders.forwarders.iter().map(Forwarder::count).collect() };
        let first = placed(&forwarders, 8081).await;
        assert_eq!(
            counts(),
            [0, 0, 1],
            "the acceptor's own forwarder, where all are alike"
        );
        let _second = (
            placed(&forwarders, 8081).await,
            placed(&forwarders, 8081).await,
        );
        assert_eq!(counts(), [1, 1, 1]);
        drop(first);
        let mut many = Vec::new();
        for _ in 0..30 {
            many.push(placed(&forwarders, 8080).await);
        }
        let of_many = counts();
        assert_eq!(of_many.iter().sum::<usize>(), 32);
        assert!(
            of_many.iter().all(|count| (9..=13).contains(count)),
            "{of_many:?}"
        );
        drop(many);
        assert_eq!(counts(), [1, 1, 0]);
        let _other = placed(&forwarders, 8080).await;
        assert_eq!(
            counts(),
            [1, 1, 1],
            "the forwarder that has none, though others have but one"
        );
    }

    #[tokio::test]
    async fn connections_run_on_their_assigned_thread() {
        let forwarders = Forwarders::start().unwrap();
        let mut held = Vec::new();
        for number in 0..forwarders.forwarders.len() {
            let port = u16::try_from(number).unwrap();
            let (load, thread) = placed(&forwarders, port).await;
            assert_eq!(thread, Some(format!("ingress-{number}")));
            held.push(load);
        }
        drop(held.pop());
        let last = forwarders.forwarders.len() - 1;
        let (_place, thread) = placed(&forwarders, 0).await;
        assert_eq!(
            thread,
            Some(format!("ingress-{last}")),
            "the forwarder that has none, not the acceptor's"
        );
    }

    #[tokio::test]
    async fn each_forwarder_is_a_thread_with_batch_scheduling() {
        let forwarders = Forwarders::start().unwrap();
        for (number, forwarder) in forwarders.forwarders.iter().enumerate() {
            let asked = forwarder.runtime.spawn(async {
                // SAFETY: the call takes no pointer and concerns the calling thread alone.
                let policy = unsafe { libc::sched_getscheduler(0) };
                (thread::current().name().map(str::to_owned), policy)
            });
            assert_eq!(
                asked.await.unwrap(),
                (Some(format!("ingress-{number}")), libc::SCHED_BATCH)
            );
        }
    }

    #[test]
    fn a_thread_gets_its_time_slice_and_keeps_its_nice_value() {
        let scheduled = thread::spawn(|| {
            rustix::process::setpriority_process(None, 19).unwrap();
            set_sched_batch(Some(Duration::from_micros(300))).unwrap();

            // SAFETY: the structure consists only of integers.
            let mut attributes: libc::sched_attr = unsafe { std::mem::zeroed() };
            let size = size_of::<libc::sched_attr>();
            // SAFETY: the call writes at most `size` bytes.
            let result =
                unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, size, 0) };
            assert_eq!(result, 0);
            attributes
        });

        let attributes = scheduled.join().unwrap();
        assert_eq!(attributes.sched_nice, 19);
        // Kernels before 6.12 report no time slice.
        assert!([300_000, 0].contains(&attributes.sched_runtime));
    }
}
