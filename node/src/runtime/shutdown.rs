//! Graceful shutdown on SIGTERM or SIGINT: drains the node if that is configured, lets requests finish, and tells the
//! peers of the restart.

use std::time::Duration;

use anyhow::Context;
use shoal_control::membership::drain::DrainOutcome;
use shoal_network::systemd;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::membership::CLEANUP_TIMEOUT;
use super::{Daemon, FLUSH_TIMEOUT};

/// Upper bound on the time for the shutdown itself, which is announced to the service manager.
const STOP_TIMEOUT: Duration = Duration::from_secs(25);

/// Interval at which the restart is announced while requests finish. A second after the last announcement, peers would
/// mistake a response to their pings for this node's return.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(200);

/// The signals that stop the daemon.
pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    pub(super) fn new() -> anyhow::Result<Self> {
        Ok(Self {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
        })
    }

    pub(super) async fn terminate(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

fn listen(kind: SignalKind) -> anyhow::Result<Signal> {
    signal(kind).context("failed to listen for signals")
}

/// Tells the service manager that the daemon is stopping, and may need `limit` for it. Its own timeout may be shorter.
fn notify_stopping(limit: Duration) {
    let micros = limit.as_micros();
    let _ = systemd::notify(&format!("STOPPING=1\nEXTEND_TIMEOUT_USEC={micros}"));
}

impl Daemon {
    /// Starts a graceful shutdown. Returns true if the daemon has to wait for a drain or for containers to stop.
    pub(super) fn start_shutdown(&mut self) -> bool {
        if self.leave.is_stopping_containers() {
            tracing::info!(
                "shutting down: waiting for this node's containers to stop; send a second signal to exit immediately"
            );
            notify_stopping(CLEANUP_TIMEOUT);
            self.is_shutting_down = true;
            return true;
        }

        let Some(member) = &mut self.member else {
            return false;
        };
        if !self.config.drain_on_exit {
            return false;
        }

        let wait = Duration::from_secs(self.config.drain_timeout);
        member.ingress.announce_shutdown();
        member.start_drain(wait);
        tracing::info!(
            ?wait,
            "shutting down: draining this node first; send a second signal to exit immediately"
        );
        notify_stopping(wait + STOP_TIMEOUT);
        self.is_shutting_down = true;
        true
    }

    /// Starts the task handover and the final replication cycles. Returns true if the daemon has to wait for them.
    pub(super) fn start_last_round(&mut self) -> bool {
        self.is_shutting_down = true;
        let member = self.member.as_ref();
        self.last_round = member
            .map(|member| super::last_round::spawn(member, self.event_loop.clone(), &self.config));
        self.last_round.is_some()
    }

    /// Returns true once the node is drained or the wait for that is over, and logs the outcome.
    pub(super) fn is_ready_to_exit(&self) -> bool {
        let Some(member) = &self.member else {
            return !self.leave.is_stopping_containers();
        };

        match member.drain_outcome() {
            None => return false,
            Some(DrainOutcome::Empty) => tracing::info!("no task is left on this node"),
            Some(DrainOutcome::NoOtherNode) => {
                tracing::warn!("no other node accepts tasks; this node's tasks keep running")
            }
            Some(DrainOutcome::TimedOut(tasks)) => {
                tracing::warn!(
                    tasks,
                    "failed to drain this node within --drain-timeout; its remaining tasks keep running"
                );
            }
        }
        true
    }

    /// Leaves the listening sockets to the service manager, and serves in-flight requests until they finish, time out,
    /// or another signal arrives.
    pub(super) async fn finish_requests(&mut self, signals: &mut Signals) {
        let Some(member) = &mut self.member else {
            return;
        };
        systemd::keep_sockets();

        let ingress = member.ingress.clone();
        let mut finished = std::pin::pin!(ingress.shut_down());
        let mut announcements = tokio::time::interval(ANNOUNCE_INTERVAL);
        loop {
            tokio::select! {
                () = &mut finished => return,
                () = signals.terminate() => return,
                _ = announcements.tick() => member.announce_leave(true),
                event = member.next() => {
                    if member.handle_input(event).is_err() {
                        return;
                    }
                }
            }
            member.perform_actions().await;
        }
    }

    /// Tells the other nodes that this one restarts, and gives the messages time to be sent.
    pub(super) async fn announce_restart(&mut self) {
        if let Some(member) = &mut self.member {
            member.announce_leave(true);
            member.perform_actions().await;
            // Nothing confirms that the messages were sent, so the member keeps running for a fixed time.
            let _ = tokio::time::timeout(FLUSH_TIMEOUT, member.run_until_cancelled()).await;
            member.close().await;
        }
    }
}
