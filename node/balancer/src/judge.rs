//! Judges a new task by comparing its responses with those of the old version. Does no I/O.
//!
//! Only a difference counts. A database that is down, or a URL that has always been broken, fails both versions alike.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::time::Duration;

use crate::evidence::{Outcome, Sample, Tally, Visit};

/// Time after which a request during an update counts as failed, although its response may still arrive.
pub const SLOW_RESPONSE: Duration = Duration::from_secs(5);

/// Time for which a task must respond worse than the old version before it fails.
const WORSE_FOR: Duration = Duration::from_secs(10);

/// Number of consecutive probes that must agree, unless the task responds successfully.
const PROBES_MIN: u32 = 3;

/// Number of requests that each version must have received before visitors' requests can decide the verdict.
const REQUESTS_MIN: u64 = 3;

/// Failures count if they affect at least this many clients, or this many paths.
const CLIENTS_MIN: usize = 2;
const PATHS_MIN: usize = 3;

/// Maximum number of failed visits that are kept to count their clients and paths.
const FAILED_VISITS_MAX: usize = 64;

/// The verdict on a new task. If the ports of a task have different verdicts, the greatest one counts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// It responds no worse than the old version.
    Passed,
    /// It has not responded successfully yet, for this reason.
    Waiting(String),
    /// It keeps responding worse, in this way.
    Failed(String),
}

/// The evidence on one task. Each `now` is the time since its check began.
#[derive(Debug)]
pub struct Judge {
    verdict: Option<Verdict>,
    /// True if the site was failing before the task started. This is the baseline if no old task is left.
    was_site_failing: bool,
    /// The number of consecutive probes that both versions have failed.
    shared_failures: u32,
    /// The consecutive probes that only this task has failed: the time of the first, and their number.
    own_failures: Option<(Duration, u32)>,
    doubt: Option<Doubt>,
}

/// The visits since the task began to fail nearly all of them.
#[derive(Debug)]
struct Doubt {
    since: Duration,
    own: Tally,
    old: Tally,
    failed_visits: BTreeSet<Visit>,
}

impl Judge {
    pub fn new(was_site_failing: bool) -> Self {
        Self {
            verdict: None,
            was_site_failing,
            shared_failures: 0,
            own_failures: None,
            doubt: None,
        }
    }

    pub fn verdict(&self) -> Option<&Verdict> {
        self.verdict.as_ref()
    }

    /// Returns true while the old version needs visitors' requests as a baseline.
    pub fn is_in_doubt(&self) -> bool {
        self.doubt.is_some()
    }

    /// Records the outcome of a probe of `path`. `old` is the outcome of the same probe on an old task, if any.
    pub fn on_probe<E: Copy + Display>(
        &mut self,
        path: &str,
        own: Outcome<E>,
        old: Option<Outcome<E>>,
        now: Duration,
    ) {
        let has_passed = self.verdict == Some(Verdict::Passed);
        let is_worse = match old {
            Some(old) => own.severity() > old.severity(),
            // With nothing to compare with, the new version is blamed only if it has never passed and the site worked
            // before it. Otherwise the cause may be a dependency.
            None if has_passed || self.was_site_failing => false,
            None => own.is_failure(),
        };

        if !is_worse {
            self.own_failures = None;
            self.shared_failures += 1;
            // One good response is enough. A failure that is not its fault must repeat before the task passes.
            if !own.is_failure() || self.shared_failures >= PROBES_MIN {
                self.verdict = Some(Verdict::Passed);
            }
            return;
        }

        self.shared_failures = 0;
        let (since, count) = self.own_failures.get_or_insert((now, 0));
        *count += 1;
        let cause = match old {
            Some(old) => format!("GET {path} gets {own}, and {old} from the old version"),
            None => format!("GET {path} gets {own}"),
        };

        // A task that may still be starting gets no visitors yet, so it has until the update times out.
        let is_lasting = *count >= PROBES_MIN && now - *since >= WORSE_FOR;
        if is_lasting && (has_passed || !own.may_be_starting()) {
            self.verdict = Some(Verdict::Failed(cause));
        } else if !has_passed {
            self.verdict = Some(Verdict::Waiting(cause));
        }
    }

    /// Records the task's visits since the last call, and the requests of the old tasks in the same period.
    pub fn on_visits<E: Display>(&mut self, sample: Sample<E>, old: Tally, now: Duration) {
        let doubt = match &mut self.doubt {
            Some(doubt) => {
                doubt.old.served += old.served;
                doubt.old.failed += old.failed;
                doubt
            }
            None if sample.failed.is_empty() => return,
            // The old tasks may have served their requests just before a dependency failed, so those do not count.
            None => self.doubt.insert(Doubt::new(now)),
        };

        doubt.own.served += sample.served.len() as u64;
        doubt.own.failed += sample.failed.len() as u64;
        if doubt.failed_visits.len() < FAILED_VISITS_MAX {
            doubt.failed_visits.extend(sample.failed);
        }

        // The doubt ends if the task serves enough visitors, or if the old version fails them too. An old version
        // without requests keeps it open, so that its tasks are recalled from reserve for a comparison.
        if !is_nearly_all(doubt.own.failed, doubt.own)
            || !is_nearly_all(doubt.old.served, doubt.old)
        {
            self.doubt = None;
        } else if let Some(outcome) = sample.last_failure
            && doubt.is_conclusive(now)
        {
            self.verdict = Some(Verdict::Failed(format!(
                "nearly all of its visitors get {outcome}, while the old version serves them"
            )));
        }
    }
}

impl Doubt {
    fn new(now: Duration) -> Self {
        Self {
            since: now,
            own: Tally::default(),
            old: Tally::default(),
            failed_visits: BTreeSet::new(),
        }
    }

    fn is_conclusive(&self, now: Duration) -> bool {
        let clients: BTreeSet<_> = self
            .failed_visits
            .iter()
            .map(|visit| visit.client)
            .collect();
        let paths: BTreeSet<_> = self.failed_visits.iter().map(|visit| visit.path).collect();

        // The last condition keeps one client that repeats one broken URL from failing an update.
        now - self.since >= WORSE_FOR
            && self.own.failed >= REQUESTS_MIN
            && self.old.served >= REQUESTS_MIN
            && (clients.len() >= CLIENTS_MIN || paths.len() >= PATHS_MIN)
    }
}

/// Returns whether `part` is at least four fifths of all requests.
fn is_nearly_all(part: u64, all: Tally) -> bool {
    5 * part >= 4 * (all.served + all.failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    type Outcome = super::Outcome<&'static str>;

    const OK: Outcome = Outcome::Status(200);
    const ERROR: Outcome = Outcome::Status(500);
    const BUSY: Outcome = Outcome::Status(503);
    const HUNG: Outcome = Outcome::Silent("timeout");

    /// Returns the kind of verdict after runs of probes, one a second.
    fn after_probes(was_failing: bool, runs: &[(u32, Outcome, Option<Outcome>)]) -> &'static str {
        let mut judge = Judge::new(was_failing);
        let mut now = Duration::ZERO;
        for &(count, own, old) in runs {
            for _ in 0..count {
                judge.on_probe("/", own, old, now);
                now += Duration::from_secs(1);
            }
        }

        match judge.verdict() {
            None => "none",
            Some(Verdict::Passed) => "passed",
            Some(Verdict::Waiting(_)) => "waiting",
            Some(Verdict::Failed(_)) => "failed",
        }
    }

    #[test]
    fn probes_fail_a_task_only_for_what_the_old_version_does_better() {
        let cases: [(&[_], &str); 15] = [
            (&[(1, OK, None)], "passed"),
            (&[(1, Outcome::Status(404), None)], "passed"),
            (
                &[(1, Outcome::Status(404), Some(Outcome::Status(404)))],
                "passed",
            ),
            (&[(1, Outcome::Status(401), Some(OK))], "passed"),
            (&[(11, Outcome::Status(404), Some(OK))], "failed"),
            (&[(10, ERROR, Some(OK))], "waiting"),
            (&[(11, ERROR, Some(OK))], "failed"),
            (&[(80, BUSY, Some(OK))], "waiting"),
            (&[(80, HUNG, Some(OK)), (1, OK, None)], "passed"),
            (&[(80, HUNG, Some(ERROR))], "waiting"),
            (&[(1, OK, None), (11, HUNG, Some(OK))], "failed"),
            // The database is down, goes down, or comes back.
            (&[(2, ERROR, Some(ERROR))], "none"),
            (&[(60, ERROR, Some(ERROR))], "passed"),
            (&[(1, OK, None), (60, ERROR, None)], "passed"),
            (
                &[(9, ERROR, Some(ERROR)), (5, ERROR, Some(OK)), (1, OK, None)],
                "passed",
            ),
        ];
        for (runs, want) in cases {
            assert_eq!(after_probes(false, runs), want, "{runs:?}");
        }
    }

    #[test]
    fn without_an_old_task_the_site_before_the_update_is_the_measure() {
        assert_eq!(after_probes(false, &[(11, ERROR, None)]), "failed");
        assert_eq!(after_probes(true, &[(11, ERROR, None)]), "passed");
    }

    /// Returns whether a task fails that has these visits, as client and path, in each of 30 seconds.
    fn fails(served: &[(u8, &str)], failed: &[(u8, &str)], old: Tally) -> bool {
        let visits = |all: &[(u8, &str)]| {
            let visit = |&(client, path): &(u8, &str)| Visit::new([10, 0, 0, client].into(), path);
            all.iter().map(visit).collect()
        };

        let mut judge = Judge::new(false);
        for second in 0..30 {
            let sample = Sample {
                served: visits(served),
                failed: visits(failed),
                last_failure: Some(ERROR),
            };
            judge.on_visits(sample, old, Duration::from_secs(second));
        }
        matches!(judge.verdict(), Some(Verdict::Failed(_)))
    }

    #[test]
    fn visitors_fail_a_task_unless_one_url_or_a_dependency_is_to_blame() {
        let tally = |served, failed| Tally { served, failed };
        let pages = [(1, "/a"), (1, "/b"), (1, "/c")];

        assert!(fails(&[], &pages, tally(3, 0)));
        assert!(fails(&[], &[(1, "/a"), (2, "/a")], tally(3, 0)));
        assert!(
            !fails(&[], &[(1, "/a")], tally(100, 0)),
            "one client and URL"
        );
        assert!(!fails(&[], &pages, tally(1, 3)), "both versions fail");
        assert!(!fails(&[], &pages, tally(0, 0)), "nothing to compare with");
        assert!(
            !fails(&[(2, "/"), (3, "/")], &pages, tally(3, 0)),
            "others are served"
        );
    }
}
