//! Observes where a new container listens, and how long that took. Its successor is expected to do the same.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use shoal_protocol::Time;
use shoal_protocol::value::Startup;

/// The shortest interval between two scans. It grows with the container's age.
const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Time after which the ports of a container are no longer scanned.
const OBSERVED_FOR: Duration = Duration::from_mins(10);

/// Upper bound on the ports in a report. The lowest are kept.
const PORTS_MAX: usize = 64;

/// The scans of one container's listening sockets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Scans {
    /// True for a task whose successor may wait for its ports.
    pub(super) is_enabled: bool,
    /// The time at which this daemon first saw the container run.
    started: Time,
    /// `None` while a scan is outstanding, and after the last one.
    due: Option<Time>,
    /// What the last scan has found, under this daemon or an earlier one.
    pub(super) found: Option<Startup>,
}

impl Scans {
    pub(super) fn begin(&mut self, now: Time) {
        self.started = now;
        self.due = Some(now);
    }

    pub(super) fn due(&self) -> Option<Time> {
        self.due.filter(|_| self.is_enabled)
    }

    /// Returns true if a scan is due, which then counts as outstanding.
    pub(super) fn take_due(&mut self, now: Time) -> bool {
        self.is_enabled && self.due.take_if(|due| *due <= now).is_some()
    }

    /// Records the result of the outstanding scan.
    pub(super) fn record(&mut self, listeners: &[SocketAddr], now: Time) {
        let age = now.since(self.started);
        self.due = (age < OBSERVED_FOR).then(|| now + INTERVAL_MIN.max(age / 8));

        let reachable = listeners
            .iter()
            .filter(|address| !address.ip().is_loopback());
        let ports = BTreeSet::from_iter(reachable.map(SocketAddr::port));
        let ports = BTreeSet::from_iter(ports.into_iter().take(PORTS_MAX));

        let seconds = match &self.found {
            Some(found) if ports.is_subset(&found.ports) => found.seconds,
            Some(_) | None => age.min(OBSERVED_FOR).as_secs() as u32,
        };
        self.found = Some(Startup { ports, seconds });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_start_is_measured_with_few_scans_and_without_loopback_ports() {
        let mut scans = Scans {
            is_enabled: true,
            ..Scans::default()
        };
        scans.begin(Time(0));

        let mut count = 0;
        while let Some(now) = scans.due() {
            assert!(scans.take_due(now) && !scans.take_due(now));
            let listeners = ["127.0.0.1:9000", "[::]:80"].map(|text| text.parse().unwrap());
            scans.record(&listeners[..if now < Time(120_000) { 1 } else { 2 }], now);
            count += 1;
        }

        let found = scans.found.unwrap();
        assert_eq!(found.ports, [80].into());
        assert!((120..=135).contains(&found.seconds), "{found:?}");
        assert!(count < 50, "{count}");
    }
}
