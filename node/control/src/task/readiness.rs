//! Decides whether a task accepts connections on the ports of its routes or of its predecessor, and explains why not.
//!
//! A task is never stopped because it does not listen. No timeout would suit every application, and a wrong label can
//! be corrected while the task runs.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use shoal_protocol::Time;
use shoal_protocol::docker_api::TaskBlocker;

/// Time after which it is a problem that a task listens only on other ports or addresses.
const ELSEWHERE_GRACE: Duration = Duration::from_secs(5);

/// Time after which it is a problem that a task listens on no port at all.
pub(crate) const NOWHERE_GRACE: Duration = Duration::from_secs(60);

/// Upper bound on the addresses that a diagnosis names.
const ADDRESSES_MAX: usize = 4;

/// The result of trying to connect to a port for a while.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PortState {
    /// It accepted a connection.
    Open,
    /// It did not. The container listens on these addresses.
    Closed(Vec<SocketAddr>),
}

/// The ports on which a task without routes and without a health check is expected to listen.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExpectedPorts {
    /// The ports; empty if the task is ready once it has started.
    pub ports: BTreeSet<u16>,
    /// True if listening on another port will not do.
    pub are_exact: bool,
    /// The time that the task may take.
    pub timeout: Duration,
    /// True if it is overdue after that time. Otherwise it then counts as ready.
    pub are_required: bool,
}

/// The probes of one task's ports. A port that has accepted a connection once is not probed again.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Readiness {
    /// The ports of its routes; `None` until they are known.
    ports: Option<BTreeSet<u16>>,
    expected: ExpectedPorts,
    open: BTreeSet<u16>,
    /// The port whose probe is outstanding.
    probed: Option<u16>,
    closed_since: Option<Time>,
    diagnosis: Option<String>,
}

impl Readiness {
    pub(super) fn set_ports(&mut self, ports: &BTreeSet<u16>) {
        if self.ports.as_ref() != Some(ports) {
            self.ports = Some(ports.clone());
            self.closed_since = None;
            self.diagnosis = None;
        }
    }

    /// Sets the expected ports, unless the task has routes, whose ports take precedence.
    pub(super) fn expect(&mut self, expected: ExpectedPorts) {
        let has_no_routes = self.ports.as_ref().is_some_and(BTreeSet::is_empty);
        self.expected = if has_no_routes {
            expected
        } else {
            ExpectedPorts::default()
        };
    }

    /// Returns a port that has not accepted a connection yet.
    pub(super) fn pending_port(&self) -> Option<u16> {
        let mut ports = self.ports.as_ref()?.union(&self.expected.ports).copied();
        ports.find(|port| !self.open.contains(port))
    }

    pub(super) fn is_ready(&self) -> bool {
        self.ports.is_some() && self.pending_port().is_none()
    }

    /// Returns why a port that is overdue accepts no connections.
    pub(super) fn diagnosis(&self) -> Option<&str> {
        self.pending_port().and(self.diagnosis.as_deref())
    }

    /// Returns the port to probe now, whose probe then counts as outstanding.
    pub(super) fn next_probe(&mut self) -> Option<u16> {
        if self.probed.is_some() {
            return None;
        }
        self.probed = self.pending_port();
        self.probed
    }

    /// Records the result of the outstanding probe.
    pub(super) fn record(&mut self, state: PortState, now: Time) {
        let Some(port) = self.probed.take() else {
            return;
        };
        // The labels may have changed meanwhile.
        if self.pending_port() != Some(port) {
            return;
        }

        match state {
            PortState::Open => {
                self.open.insert(port);
                self.diagnosis = None;
            }
            PortState::Closed(listeners) => {
                let waited = now.since(*self.closed_since.get_or_insert(now));
                if self.expected.ports.contains(&port) {
                    self.on_expected_closed(port, &listeners, waited);
                } else {
                    self.diagnosis = diagnose(port, &listeners, waited);
                }
            }
        }
    }

    fn on_expected_closed(&mut self, port: u16, listeners: &[SocketAddr], waited: Duration) {
        let expected = &self.expected;
        // The predecessor's ports come from such a list, and not from a connection, which tries only one address.
        let listens = listeners.iter().any(|address| {
            !address.ip().is_loopback() && (address.port() == port || !expected.are_exact)
        });
        let is_late = waited >= expected.timeout;
        let listens_elsewhere = !listeners.is_empty() && waited >= ELSEWHERE_GRACE;

        if listens || (is_late && !expected.are_required) {
            self.open.insert(port);
        } else if is_late || listens_elsewhere && expected.are_required {
            self.diagnosis = Some(format!(
                "{}{}, but its predecessor listened on port {port}",
                TaskBlocker::NotListening,
                describe(listeners)
            ));
        }
    }
}

fn describe(listeners: &[SocketAddr]) -> String {
    if listeners.is_empty() {
        return "no port".to_owned();
    }
    let shown = listeners
        .iter()
        .take(ADDRESSES_MAX)
        .map(ToString::to_string);
    Vec::from_iter(shown).join(", ")
}

/// Explains why `port` still accepts no connections, given the addresses on which the container listens. Returns `None`
/// during the grace period, as the task may just be starting.
fn diagnose(port: u16, listeners: &[SocketAddr], waited: Duration) -> Option<String> {
    let listens_on = TaskBlocker::NotListening;
    if listeners.is_empty() {
        let text = format!("{listens_on}no port; the label says {port}; see 'shoal service logs'");
        return (waited >= NOWHERE_GRACE).then_some(text);
    }
    if waited < ELSEWHERE_GRACE {
        return None;
    }

    let remedy = match listeners.iter().find(|address| address.port() == port) {
        Some(address) if is_wildcard(address) => {
            "check that it accepts IPv4 connections, and that no firewall blocks them"
        }
        Some(_) => "make it listen on 0.0.0.0",
        None if listeners.iter().any(is_wildcard) => "correct the label",
        None => "make it listen on 0.0.0.0, and correct the label",
    };

    Some(format!(
        "{listens_on}{}; the label says {port}; {remedy}",
        describe(listeners)
    ))
}

fn is_wildcard(address: &SocketAddr) -> bool {
    address.ip().is_unspecified()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expected_port_is_waited_for_as_strictly_as_the_update_demands() {
        for (are_exact, are_required, listener, seconds, is_ready, is_overdue) in [
            (false, false, "", 59, false, false),
            (false, false, "", 60, true, false),
            (false, true, "", 60, false, true),
            (false, true, "[::]:81", 1, true, false),
            (false, true, "127.0.0.1:80", 1, false, false),
            (false, true, "127.0.0.1:80", 5, false, true),
            (true, true, "[::]:81", 4, false, false),
            (true, true, "[::]:81", 5, false, true),
            (true, true, "", 59, false, false),
            (true, true, "[::]:80", 1, true, false),
            (true, true, "10.0.1.7:80", 1, true, false),
            (true, true, "[::1]:80", 60, false, true),
        ] {
            let mut readiness = Readiness::default();
            readiness.set_ports(&BTreeSet::new());
            readiness.expect(ExpectedPorts {
                ports: [80].into(),
                are_exact,
                timeout: NOWHERE_GRACE,
                are_required,
            });

            for (listeners, seconds) in [(vec![], 0), (Vec::from_iter(listener.parse()), seconds)] {
                assert_eq!(readiness.next_probe(), Some(80));
                readiness.record(PortState::Closed(listeners), Time(seconds * 1000));
            }
            assert_eq!(readiness.is_ready(), is_ready);
            assert_eq!(readiness.diagnosis().is_some(), is_overdue);
        }
    }

    #[test]
    fn a_port_that_is_overdue_is_explained() {
        for (listener, seconds, want) in [
            ("", 59, None),
            (
                "",
                60,
                Some("no port; the label says 80; see 'shoal service logs'"),
            ),
            ("[::]:81", 4, None),
            (
                "[::]:81",
                5,
                Some("[::]:81; the label says 80; correct the label"),
            ),
            (
                "127.0.0.1:80",
                10,
                Some("127.0.0.1:80; the label says 80; make it listen on 0.0.0.0"),
            ),
        ] {
            let listeners = Vec::from_iter(listener.parse::<SocketAddr>());
            let text = diagnose(80, &listeners, Duration::from_secs(seconds));
            assert_eq!(text, want.map(|want| format!("listens on {want}")));
        }
    }

    #[test]
    fn every_port_has_to_accept_and_a_result_for_a_former_label_does_not_count() {
        let mut readiness = Readiness::default();
        readiness.set_ports(&[79].into());
        assert_eq!(readiness.next_probe(), Some(79));
        readiness.set_ports(&[80, 81].into());
        assert_eq!(readiness.next_probe(), None);

        for next in [Some(80), Some(81), None] {
            assert!(!readiness.is_ready());
            readiness.record(PortState::Open, Time(0));
            assert_eq!(readiness.next_probe(), next);
        }
        assert!(readiness.is_ready());
    }
}
