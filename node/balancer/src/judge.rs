//! Judges a new task by its responses on the check path of its route. Does no I/O.
//!
//! Only a good response passes a task. Once it has passed, it fails only for what the old version does better, so an
//! outage of its database during the watch causes no rollback.

use std::fmt::{self, Display};
use std::time::Duration;

/// Time after which a probe counts as failed.
pub const SLOW_RESPONSE: Duration = Duration::from_secs(5);

/// Time for which a task must respond worse than the old version before it fails.
const WORSE_FOR: Duration = Duration::from_secs(10);

/// Number of consecutive probes that must agree on that.
const PROBES_MIN: u32 = 3;

/// The outcome of a probe. `E` is the reason for a missing response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome<E> {
    Status(u16),
    Silent(E),
}

impl<E: Copy> Outcome<E> {
    /// Returns true for a server error, and if there was no response.
    pub fn is_failure(self) -> bool {
        !matches!(self, Self::Status(..500))
    }

    /// Returns true if a new version passes with this outcome, given that of the `old` one. A path that the user has
    /// chosen must succeed. The root may refuse strangers or not exist, unless the old version served it.
    pub fn is_good(self, old: Option<Self>, is_path_chosen: bool) -> bool {
        match (self, old) {
            (Self::Status(..400), _) => true,
            _ if is_path_chosen || self.is_failure() => false,
            // A site that has lost its host name, its index or its files.
            (Self::Status(400 | 403 | 404), Some(Self::Status(..=399))) => false,
            (Self::Status(400 | 404), Some(Self::Status(401 | 403))) => false,
            _ => true,
        }
    }

    /// Returns true for the failures that are typical of a server that is still starting.
    fn may_be_starting(self) -> bool {
        matches!(self, Self::Status(502..=504) | Self::Silent(_))
    }
}

impl<E: Display> Display for Outcome<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Status(status) => write!(f, "status {status}"),
            Self::Silent(error) => write!(f, "no response ({error})"),
        }
    }
}

/// The verdict on a new task. If the ports of a task have different verdicts, the greatest one counts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// It has responded well.
    Passed,
    /// It has not responded well yet, for this reason.
    Waiting(String),
    /// It keeps responding worse than the old version, in this way.
    Failed(String),
}

/// The probes of one task. Each `now` is the time since its check began.
#[derive(Debug)]
pub struct Judge {
    path: String,
    is_path_chosen: bool,
    verdict: Option<Verdict>,
    /// The consecutive probes that only this task has failed: the time of the first, and their number.
    own_failures: Option<(Duration, u32)>,
}

impl Judge {
    pub fn new(path: String, is_path_chosen: bool) -> Self {
        Self {
            path,
            is_path_chosen,
            verdict: None,
            own_failures: None,
        }
    }

    pub fn verdict(&self) -> Option<&Verdict> {
        self.verdict.as_ref()
    }

    /// Returns true if the task has passed, and nothing has been held against it since.
    pub fn is_satisfied(&self) -> bool {
        self.verdict == Some(Verdict::Passed) && self.own_failures.is_none()
    }

    /// Records the outcome of a probe. `old` is the outcome of the same probe on an old task, if any.
    pub fn on_probe<E: Copy + Display>(
        &mut self,
        own: Outcome<E>,
        old: Option<Outcome<E>>,
        now: Duration,
    ) {
        if own.is_good(old, self.is_path_chosen) {
            self.own_failures = None;
            self.verdict = Some(Verdict::Passed);
            return;
        }

        let has_passed = self.verdict == Some(Verdict::Passed);
        let is_to_blame = match old {
            // A task that may still be starting gets no visitors yet, so it has until the update times out.
            _ if !has_passed && own.may_be_starting() => false,
            Some(old) => !old.is_failure(),
            None => !has_passed,
        };
        let (since, count) = self.own_failures.unwrap_or((now, 0));
        self.own_failures = is_to_blame.then_some((since, count + 1));

        let cause = match old {
            Some(old) => format!(
                "GET {} gets {own}, and {old} from the old version",
                self.path
            ),
            None => format!("GET {} gets {own}", self.path),
        };
        if is_to_blame && count + 1 >= PROBES_MIN && now - since >= WORSE_FOR {
            self.verdict = Some(Verdict::Failed(cause));
        } else if !has_passed {
            self.verdict = Some(Verdict::Waiting(cause));
        }
    }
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
    fn after_probes(runs: &[(u32, Outcome, Option<Outcome>)]) -> &'static str {
        let mut judge = Judge::new("/".to_owned(), false);
        let mut now = Duration::ZERO;
        for &(count, own, old) in runs {
            for _ in 0..count {
                judge.on_probe(own, old, now);
                now += Duration::from_secs(1);
            }
        }

        match judge.verdict().unwrap() {
            Verdict::Passed => "passed",
            Verdict::Waiting(_) => "waiting",
            Verdict::Failed(_) => "failed",
        }
    }

    #[test]
    fn a_server_error_is_never_good_and_a_refusal_only_if_it_is_no_regression() {
        for (own, old, is_path_chosen, want) in [
            (302, 200, true, true),
            (500, 500, false, false),
            (403, 200, false, false),
            (404, 401, false, false),
            (403, 403, false, true),
            (404, 404, false, true),
            (404, 404, true, false),
            (401, 200, false, true),
            (429, 200, false, true),
        ] {
            let is_good = Outcome::Status(own).is_good(Some(Outcome::Status(old)), is_path_chosen);
            assert_eq!(is_good, want, "{old} to {own}");
        }
    }

    #[test]
    fn only_a_good_response_passes_and_only_a_lasting_fault_of_its_own_fails() {
        let cases: [(&[_], &str); 11] = [
            (&[(1, OK, None)], "passed"),
            (&[(10, ERROR, Some(OK))], "waiting"),
            (&[(11, ERROR, Some(OK))], "failed"),
            (&[(11, ERROR, None)], "failed"),
            (&[(80, BUSY, Some(OK)), (1, ERROR, Some(OK))], "waiting"),
            (&[(80, HUNG, Some(OK)), (1, OK, None)], "passed"),
            (&[(1, OK, None), (11, HUNG, Some(OK))], "failed"),
            // The database is down, goes down, or comes back.
            (&[(60, ERROR, Some(BUSY))], "waiting"),
            (&[(1, OK, None), (60, ERROR, Some(ERROR))], "passed"),
            (&[(1, OK, None), (60, ERROR, None)], "passed"),
            (
                &[(9, ERROR, Some(ERROR)), (5, ERROR, Some(OK)), (1, OK, None)],
                "passed",
            ),
        ];
        for (runs, want) in cases {
            assert_eq!(after_probes(runs), want, "{runs:?}");
        }
    }
}
