//! Evaluates health checks: decides when the next check is due, and whether the container is healthy.
//!
//! This module runs nothing. The owner of the container (a supervisor, a fake or a simulated host) asks when a check is
//! due and reports its result. Docker Engine does the same by itself. Source: moby, `daemon/health.go`.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_protocol::Time;
use shoal_protocol::spec::Healthcheck;

/// Docker's defaults. Source: moby, `daemon/health.go`.
const INTERVAL: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(30);
const START_INTERVAL: Duration = Duration::from_secs(5);
const RETRIES: u64 = 3;

/// Shortest time between two checks, even if an image asks for less: each check costs CPU outside of the container's
/// limits.
const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Shell for `CMD-SHELL` checks. The `SHELL` of an image only applies to its build. Source: moby, `getShell`.
const SHELL: [&str; 2] = ["/bin/sh", "-c"];

/// Upper bound on the stored output of a check in bytes. Source: moby, `maxOutputLen`.
pub const OUTPUT_BYTES_MAX: usize = 4096;

/// The health of a container. It changes between healthy and unhealthy, and never returns to starting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HealthStatus {
    /// No check has succeeded yet, and too few have failed to call the container unhealthy.
    Starting,
    /// A check has succeeded, and since then fewer checks have failed in a row than the policy has retries.
    Healthy,
    /// As many checks failed in a row as the policy has retries.
    Unhealthy,
}

/// A health check with all defaults filled in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// Binary with its arguments; never empty.
    pub command: Vec<String>,
    /// Time from the end of one check to the start of the next.
    pub interval: Duration,
    /// Time after which a check is killed and counts as failed.
    pub timeout: Duration,
    /// Time after the container's start during which failures do not count, until the first success.
    pub start_period: Duration,
    /// Interval that is used during the start period.
    pub start_interval: Duration,
    /// Number of failures in a row that make a container unhealthy; at least 1.
    pub retries: u64,
}

impl Policy {
    /// Fills in what the service's check leaves open, from the image's check and then with Docker's defaults. Returns
    /// `None` if there is no check: none is set, it is `NONE`, or it is of a kind that Docker does not know either.
    pub fn resolve(wanted: Option<&Healthcheck>, image: Option<&Healthcheck>) -> Option<Self> {
        let empty = Healthcheck::default();
        let wanted = wanted.unwrap_or(&empty);
        let image = image.unwrap_or(&empty);

        let test = if wanted.test.is_empty() {
            &image.test
        } else {
            &wanted.test
        };
        let command = parse_command(test)?;
        let retries = [wanted.retries, image.retries]
            .into_iter()
            .find(|retries| *retries > 0);

        Some(Self {
            command,
            interval: first_set(wanted.interval, image.interval, INTERVAL),
            timeout: first_set(wanted.timeout, image.timeout, TIMEOUT),
            start_period: first_set(wanted.start_period, image.start_period, Duration::ZERO),
            start_interval: first_set(wanted.start_interval, image.start_interval, START_INTERVAL),
            retries: retries.unwrap_or(RETRIES),
        })
    }
}

/// Returns the command that the `test` of a health check runs, or `None` if it runs none.
fn parse_command(test: &[String]) -> Option<Vec<String>> {
    let (kind, arguments) = test.split_first()?;
    if arguments.is_empty() {
        return None;
    }

    match kind.as_str() {
        "CMD" => Some(arguments.to_vec()),
        "CMD-SHELL" => {
            let mut command = Vec::from(SHELL.map(str::to_owned));
            command.extend_from_slice(arguments);
            Some(command)
        }
        _ => None,
    }
}

/// Returns the service's duration, or else the image's, or else the default. The first two are in nanoseconds, and 0
/// means unset.
fn first_set(wanted: u64, image: u64, default: Duration) -> Duration {
    match (wanted, image) {
        (0, 0) => default,
        (0, nanos) | (nanos, _) => Duration::from_nanos(nanos),
    }
}

/// The results of the checks since a container was started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checks {
    status: HealthStatus,
    failures: u64,
    started: Time,
    due: Time,
}

impl Checks {
    /// Returns the state of a container that was just started.
    pub fn new(policy: &Policy, started: Time) -> Self {
        let mut checks = Self {
            status: HealthStatus::Starting,
            failures: 0,
            started,
            due: started,
        };
        checks.due = started + checks.interval(policy, started);
        checks
    }

    /// Returns the health of the container.
    pub fn status(&self) -> HealthStatus {
        self.status
    }

    /// Returns the number of failed checks since the last success, not counting those in the start period.
    pub fn failures(&self) -> u64 {
        self.failures
    }

    /// Returns when the next check is due.
    pub fn due(&self) -> Time {
        self.due
    }

    /// Records the result of a check that began at `began`. The caller reports a timeout as a failure.
    pub fn record_result(&mut self, policy: &Policy, began: Time, succeeded: bool, now: Time) {
        if succeeded {
            self.failures = 0;
            self.status = HealthStatus::Healthy;
        } else if !self.is_in_start_period(policy, began) {
            self.failures = self.failures.saturating_add(1);
            if self.failures >= policy.retries {
                self.status = HealthStatus::Unhealthy;
            }
        }

        self.due = now + self.interval(policy, now).max(INTERVAL_MIN);
    }

    /// Returns whether the start period applies at `time`. It ends early with the first success.
    fn is_in_start_period(&self, policy: &Policy, time: Time) -> bool {
        self.status == HealthStatus::Starting && time.since(self.started) < policy.start_period
    }

    fn interval(&self, policy: &Policy, now: Time) -> Duration {
        if self.is_in_start_period(policy, now) {
            policy.start_interval
        } else {
            policy.interval
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use HealthStatus::{Healthy, Starting, Unhealthy};

    fn texts(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|text| (*text).to_owned()).collect()
    }

    fn check(test: &[&str], interval_secs: u64, retries: u64) -> Healthcheck {
        Healthcheck {
            test: texts(test),
            interval: interval_secs * 1_000_000_000,
            retries,
            ..Healthcheck::default()
        }
    }

    #[test]
    fn unset_values_of_a_check_are_the_images_or_dockers() {
        let of = |wanted: &[&str], image: &[&str]| {
            Policy::resolve(Some(&check(wanted, 0, 0)), Some(&check(image, 0, 0)))
                .map(|policy| policy.command)
        };
        assert_eq!(
            of(&["CMD", "a", "b c"], &["CMD", "x"]),
            Some(texts(&["a", "b c"]))
        );
        assert_eq!(
            of(&[], &["CMD-SHELL", "x y"]),
            Some(texts(&["/bin/sh", "-c", "x y"]))
        );
        for (wanted, image) in [
            (&["NONE"][..], &["CMD", "x"][..]),
            (&[], &["NONE"]),
            (&[], &[]),
            (&[], &["CMD"]),
            (&[], &["WHAT", "x"]),
        ] {
            assert_eq!(of(wanted, image), None, "{wanted:?} over {image:?}");
        }
        let image = check(&["CMD-SHELL", "x"], 7, 2);
        let got = Policy::resolve(Some(&check(&[], 5, 0)), Some(&image)).unwrap();
        let want = Policy {
            command: texts(&["/bin/sh", "-c", "x"]),
            interval: Duration::from_secs(5),
            timeout: TIMEOUT,
            start_period: Duration::ZERO,
            start_interval: START_INTERVAL,
            retries: 2,
        };
        assert_eq!(got, want);
        let defaults = Policy::resolve(None, Some(&check(&["CMD", "x"], 0, 0))).unwrap();
        assert_eq!((defaults.interval, defaults.retries), (INTERVAL, RETRIES));
        assert_eq!(Policy::resolve(None, None), None);
    }

    #[test]
    fn checks_are_at_least_a_second_apart() {
        let check = Healthcheck {
            start_period: 5_000_000_000,
            start_interval: 1,
            ..check(&["CMD", "x"], 0, 0)
        };
        let policy = Policy::resolve(
            None,
            Some(&Healthcheck {
                interval: 1,
                ..check
            }),
        )
        .unwrap();
        let mut checks = Checks::new(&policy, Time(1000));
        assert_eq!(checks.due(), Time(1000), "the first one is due at once");
        for (now, succeeded) in [(1000, false), (2500, true)] {
            checks.record_result(&policy, Time(now), succeeded, Time(now));
            assert_eq!(checks.due(), Time(now + 1000));
        }
    }

    /// Each step has the start of a check in seconds and whether it succeeds, then the expected status and the time at
    /// which the next check is due. A check takes one second.
    #[test]
    fn results_determine_the_status_and_the_next_check() {
        let secs = |secs: u64| Time(secs * 1000);
        let policy = |start_period: u64| Policy {
            command: texts(&["x"]),
            interval: Duration::from_secs(10),
            timeout: Duration::from_secs(5),
            start_period: Duration::from_secs(start_period),
            start_interval: Duration::from_secs(2),
            retries: 2,
        };
        for (name, start_period, first, steps) in [
            (
                "without a start period",
                0,
                110,
                vec![(110, true, Healthy, 121), (121, false, Healthy, 132)],
            ),
            (
                "failures in a row count",
                0,
                110,
                vec![
                    (110, false, Starting, 121),
                    (121, false, Unhealthy, 132),
                    (132, true, Healthy, 143),
                ],
            ),
            (
                "a success forgets failures",
                0,
                110,
                vec![
                    (110, false, Starting, 121),
                    (121, true, Healthy, 132),
                    (132, false, Healthy, 143),
                ],
            ),
            (
                "the start period forgives",
                5,
                102,
                vec![
                    (102, false, Starting, 105),
                    (105, false, Starting, 116),
                    (116, false, Unhealthy, 127),
                ],
            ),
            (
                "until the first success",
                30,
                102,
                vec![
                    (102, true, Healthy, 113),
                    (113, false, Healthy, 124),
                    (124, false, Unhealthy, 135),
                ],
            ),
        ] {
            let policy = policy(start_period);
            let mut checks = Checks::new(&policy, secs(100));
            assert_eq!(checks.due(), secs(first), "{name}");
            for (began, succeeded, status, due) in steps {
                checks.record_result(&policy, secs(began), succeeded, secs(began + 1));
                assert_eq!(
                    (checks.status(), checks.due()),
                    (status, secs(due)),
                    "{name}: at {began}"
                );
            }
        }
    }
}
