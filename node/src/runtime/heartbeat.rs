//! Pings systemd's watchdog from the event loop, so that a daemon that hangs is restarted. Source: sd_notify(3).

use std::time::Duration;

use shoal_network::systemd;
use shoal_protocol::Time;

/// Time without a heartbeat after which systemd restarts the daemon, unless the unit sets `WatchdogSec`.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

/// Number of heartbeats within the timeout.
const BEATS_PER_TIMEOUT: u32 = 6;

/// The schedule of the heartbeats.
pub(super) struct Heartbeat {
    timeout: Duration,
    /// `None` if no service manager has started the daemon.
    next: Option<Time>,
}

impl Heartbeat {
    pub(super) fn new(now: Time) -> Self {
        let configured = std::env::var("WATCHDOG_USEC").ok();
        let timeout = configured
            .and_then(|micros| micros.parse().ok())
            .map_or(DEFAULT_TIMEOUT, Duration::from_micros);
        Self {
            timeout,
            next: systemd::is_supervised().then(|| now + timeout / BEATS_PER_TIMEOUT),
        }
    }

    /// Returns the time of the next heartbeat.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.next
    }

    /// Sends a heartbeat if one is due.
    ///
    /// The daemon arms the watchdog itself. With `WatchdogSec` in the unit, systemd would keep killing an earlier
    /// version after a downgrade.
    pub(super) fn send_if_due(&mut self, now: Time) {
        if self.next.is_none_or(|next| now < next) {
            return;
        }
        self.next = Some(now + self.timeout / BEATS_PER_TIMEOUT);

        let micros = self.timeout.as_micros();
        if let Err(error) = systemd::notify(&format!("WATCHDOG_USEC={micros}\nWATCHDOG=1")) {
            tracing::warn!(%error, "failed to send a heartbeat to the service manager");
        }
    }
}
