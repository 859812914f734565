//! The changes that a test made to a cluster, and the decision which failed calls they excuse. Pure.

use std::ops::Range;
use std::time::{Duration, Instant};

/// Upper bound on the time until the test has seen a change.
pub(crate) const SEEN_WITHIN: Duration = Duration::from_millis(500);

/// Upper bound on the time that a program takes to shut down. It refuses calls from the start of that time, but the
/// test sees only the end.
const SHUTDOWN_MAX: Duration = Duration::from_secs(2);

/// A change that calls may notice.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Change {
    /// A task of this service ended.
    Ended(String),
    /// A task of this service started. Its program may not listen yet.
    Began(String),
    /// This node or its daemon was killed. The daemon forwards its tasks' traffic.
    Killed(usize),
    /// The daemon of this node answers again.
    Started(usize),
    /// The cable of this node was cut.
    Cut(usize),
    /// The cable of this node was reconnected.
    Healed(usize),
}

impl Change {
    /// Returns how long after this change calls may still start and fail.
    fn grace(&self) -> Duration {
        match self {
            Self::Ended(_)
            | Self::Began(_)
            | Self::Killed(_)
            | Self::Started(_)
            | Self::Healed(_) => Duration::from_secs(1),
            // Until the other nodes have noticed.
            Self::Cut(_) => Duration::from_millis(2500),
        }
    }
}

/// A call of a service.
#[derive(Debug, Clone)]
pub(crate) struct Call {
    /// Node of the caller.
    pub(crate) from: usize,
    /// Nodes without whose daemons the call cannot begin.
    pub(crate) daemons: Vec<usize>,
    /// The service in whose task the call starts a program, if it does.
    pub(crate) inside: Option<String>,
    /// Name of the service that was called.
    pub(crate) service: String,
    pub(crate) began: Instant,
    pub(crate) ended: Instant,
}

/// All changes, in the order in which they were made.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    changes: Vec<(Instant, Change)>,
    recoveries: Vec<Range<Instant>>,
}

impl Ledger {
    pub(crate) fn record(&mut self, at: Instant, change: Change) {
        self.changes.push((at, change));
    }

    /// Records the period from a fault until the cluster was healthy again. A change in it excuses the calls that it
    /// concerns for the whole period.
    pub(crate) fn record_recovery(&mut self, period: Range<Instant>) {
        self.recoveries.push(period);
    }

    fn is_in_same_recovery(&self, call: &Call, change_at: Instant) -> bool {
        self.recoveries.iter().any(|period| {
            period.contains(&change_at) && period.start <= call.ended && call.began <= period.end
        })
    }

    /// Returns `None` if no change excuses a failed call. Otherwise returns how long after the change the call started,
    /// or zero if the call was open at the change.
    pub(crate) fn excuse(&self, call: &Call) -> Option<Duration> {
        let is_cut =
            |node: &usize| self.overlaps(call, &Change::Cut(*node), &Change::Healed(*node));
        let is_down =
            |node: &usize| self.overlaps(call, &Change::Killed(*node), &Change::Started(*node));
        if is_cut(&call.from)
            || call
                .daemons
                .iter()
                .any(|node| is_cut(node) || is_down(node))
        {
            return Some(Duration::ZERO);
        }
        let concerns = |change: &Change| match change {
            Change::Ended(service) | Change::Began(service) => {
                *service == call.service || call.inside.as_ref() == Some(service)
            }
            Change::Started(node) => call.daemons.contains(node),
            Change::Cut(_) | Change::Healed(_) | Change::Killed(_) => true,
        };
        let ahead = |change: &Change| {
            if matches!(change, Change::Ended(_)) {
                SHUTDOWN_MAX
            } else {
                SEEN_WITHIN
            }
        };
        let excuses = |(at, change): &&(Instant, Change)| {
            let is_recent = *at <= call.ended + ahead(change) && call.began <= *at + change.grace();
            concerns(change) && (is_recent || self.is_in_same_recovery(call, *at))
        };
        self.changes
            .iter()
            .filter(excuses)
            .map(|(at, _)| call.began.saturating_duration_since(*at))
            .min()
    }

    /// Describes when tasks of the called service ended next to the call.
    pub(crate) fn nearest(&self, call: &Call) -> String {
        let ended = self
            .changes
            .iter()
            .filter(|(_, change)| *change == Change::Ended(call.service.clone()));
        let before = ended
            .clone()
            .rfind(|(at, _)| *at <= call.began)
            .map(|(at, _)| call.began - *at);
        let after = ended
            .clone()
            .find(|(at, _)| *at > call.began)
            .map(|(at, _)| *at - call.began);
        let text = |after: Option<Duration>| {
            after.map_or_else(|| "never".to_owned(), |after| format!("{after:.1?}"))
        };
        format!(
            "a task had ended {} before it began, the next one {} after",
            text(before),
            text(after)
        )
    }

    /// Returns true if any part of the call lies between a change `first` and the next change `last`.
    fn overlaps(&self, call: &Call, first: &Change, last: &Change) -> bool {
        let mut since = None;
        for (at, change) in &self.changes {
            if change == first {
                since = Some(*at);
            } else if change == last
                && since
                    .take()
                    .is_some_and(|since| since <= call.ended && call.began <= *at)
            {
                return true;
            }
        }
        since.is_some_and(|since| since <= call.ended)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recent_change_excuses_a_failed_call() {
        let origin = Instant::now();
        let at = |ms| origin + Duration::from_millis(ms);
        let mut ledger = Ledger::default();
        ledger.record(at(3_000), Change::Ended("web".to_owned()));
        ledger.record(at(10_000), Change::Cut(2));
        ledger.record(at(20_000), Change::Healed(2));
        for (name, from, service, began, ended, want) in [
            ("before all", 1, "web", 0, 400, None),
            ("while it ends", 1, "web", 1_100, 1_200, Some(0)),
            ("under way", 1, "web", 2_900, 3_100, Some(0)),
            ("just after", 1, "web", 3_700, 3_800, Some(700)),
            ("too late", 1, "web", 4_001, 4_100, None),
            ("another service", 1, "db", 3_100, 3_200, None),
            ("a cable", 1, "db", 12_400, 12_500, Some(2_400)),
            ("a cable, too late", 1, "db", 12_600, 12_700, None),
            ("from a node without one", 2, "db", 15_000, 15_100, Some(0)),
            (
                "from a node that has one again",
                2,
                "db",
                21_100,
                21_200,
                None,
            ),
        ] {
            let call = Call {
                from,
                daemons: vec![],
                inside: None,
                service: service.to_owned(),
                began: at(began),
                ended: at(ended),
            };
            assert_eq!(
                ledger.excuse(&call),
                want.map(Duration::from_millis),
                "{name}"
            );
        }
    }

    #[test]
    fn a_recovery_excuses_only_calls_that_its_changes_concern() {
        let origin = Instant::now();
        let at = |seconds| origin + Duration::from_secs(seconds);
        let mut ledger = Ledger::default();
        ledger.record(at(20), Change::Ended("web".to_owned()));
        ledger.record_recovery(at(10)..at(30));

        for (name, service, began, is_excused) in [
            ("before", "web", 9, false),
            ("during", "web", 29, true),
            ("another service", "db", 29, false),
            ("after", "web", 31, false),
        ] {
            let call = Call {
                from: 1,
                daemons: vec![],
                inside: None,
                service: service.to_owned(),
                began: at(began),
                ended: at(began),
            };
            assert_eq!(ledger.excuse(&call).is_some(), is_excused, "{name}");
        }
    }

    #[test]
    fn a_daemon_that_is_down_excuses_only_calls_that_need_it() {
        let origin = Instant::now();
        let at = |ms| origin + Duration::from_millis(ms);
        let mut ledger = Ledger::default();
        ledger.record(at(1_000), Change::Killed(2));
        ledger.record(at(5_000), Change::Started(2));
        for (name, daemons, began, want) in [
            ("while it is down", vec![1, 2], 4_000, Some(0)),
            ("another daemon", vec![1], 4_000, None),
            ("just after its start", vec![2], 5_500, Some(500)),
            ("just after another's start", vec![1], 5_500, None),
            ("too late", vec![2], 6_100, None),
        ] {
            let service = "web".to_owned();
            let began = at(began);
            let call = Call {
                from: 1,
                daemons,
                inside: None,
                service,
                began,
                ended: began,
            };
            assert_eq!(
                ledger.excuse(&call),
                want.map(Duration::from_millis),
                "{name}"
            );
        }
    }
}
