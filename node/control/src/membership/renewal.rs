//! Certificate renewal: decides when a node requests its next certificate, and from which manager.
//!
//! A certificate is usually renewed because it will expire. It is renewed at once if its content is outdated, because
//! the node was promoted or demoted, or if it expires too late, because a clock was wrong when it was issued.
//! Renewal starts long before a certificate expires, so a cluster may be without managers for weeks. Time, the
//! reachable managers and randomness are arguments; the daemon issues and stores the certificates.
//!
//! Managers issue their own certificates. A node presents a new certificate on its existing links.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use shoal_protocol::{NodeId, Now, Time, WallTime};

use crate::limits::backoff;

/// Maximum time before expiry at which a certificate is renewed. One with a short lifetime is renewed in the last third
/// of it.
pub const RENEW_BEFORE: Duration = Duration::from_hours(30 * 24);

/// Time between two checks of the wall clock, which may be set at any time.
const CHECK_EVERY: Duration = Duration::from_secs(600);

/// Backoff after the first failure; it doubles up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_secs(60);

/// Upper bound on the backoff, to which up to a quarter of jitter is added.
const BACKOFF_MAX: Duration = Duration::from_hours(1);

/// Backoff after the first failure to replace an outdated certificate; it doubles up to [`BACKOFF_MIN`].
const OUTDATED_BACKOFF_MIN: Duration = Duration::from_secs(1);

/// Retry interval while no manager can be reached. This is normal after a start, before the links are up.
const NO_MANAGER_RETRY: Duration = Duration::from_secs(10);

/// Tolerated difference between the clocks of the node that issued a certificate and of the node that has it.
const SKEW: Duration = Duration::from_hours(1);

/// Smallest jump of the wall clock that counts as a step.
const CLOCK_STEP: Duration = Duration::from_secs(60);

/// The expiry of a certificate, and the lifetime that the cluster gives to new ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    /// Expiry of the certificate.
    pub expires: WallTime,
    /// Lifetime of a certificate that is issued now.
    pub lifetime: Duration,
}

impl Validity {
    /// Returns whether the certificate should be renewed: it expires soon, or it expires later than a new one would,
    /// which means that its issuer's clock was ahead.
    pub fn is_renewal_due(self, now: WallTime) -> bool {
        let left = Duration::from_nanos(self.expires.0.saturating_sub(now.0));
        left <= (self.lifetime / 3).min(RENEW_BEFORE) || left > self.lifetime + SKEW
    }
}

/// Returns whether a new certificate may replace the current one. An expired one is accepted only if it expires later
/// than the current one: this node's clock may be ahead, so that all certificates look expired.
pub fn may_replace(new: WallTime, present: WallTime, now: WallTime) -> bool {
    new > now.min(present)
}

/// The source of the next certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// This node signs the certificate itself: it is a manager and has the root's key.
    Local,
    /// A connected manager signs the certificate.
    Manager(NodeId),
}

/// The state machine that renews one node's certificate.
#[derive(Debug)]
pub struct Renewal {
    random: StdRng,
    valid: Validity,
    next: Time,
    /// The time of the last call of [`Renewal::observe`], on both clocks.
    clocks: Now,
    failures: u32,
    /// Source of the last attempt, unless that succeeded.
    last_source: Option<Source>,
    is_in_flight: bool,
    /// True if the content of the current certificate is outdated, for example because the node has another role now.
    outdated: bool,
}

impl Renewal {
    /// Starts with the current certificate, which may have expired.
    pub fn new(valid: Validity, seed: u64, now: Now) -> Self {
        Self {
            random: StdRng::seed_from_u64(seed),
            valid,
            next: now.time,
            clocks: now,
            failures: 0,
            last_source: None,
            is_in_flight: false,
            outdated: false,
        }
    }

    /// Records the time, the lifetime of new certificates, and whether the current certificate is outdated. An outdated
    /// certificate is renewed at once. If the wall clock was stepped, the expiry is checked at once.
    pub fn observe(&mut self, outdated: bool, lifetime: Duration, now: Now) {
        if (outdated && !self.outdated) || has_clock_stepped(self.clocks, now) {
            self.next = now.time;
            self.failures = 0;
        }

        self.outdated = outdated;
        self.valid.lifetime = lifetime;
        self.clocks = now;
    }

    /// Returns the source to request a certificate from, if a renewal is due. [`Renewal::renewed`] or
    /// [`Renewal::failed`] has to follow. `can_sign` is true if this node may sign its own certificate; it may not
    /// give itself another role.
    pub fn poll(
        &mut self,
        managers: &BTreeSet<NodeId>,
        can_sign: bool,
        now: Now,
    ) -> Option<Source> {
        if self.is_in_flight || now.time < self.next {
            return None;
        }
        if !self.outdated && !self.valid.is_renewal_due(now.wall) {
            self.next = now.time + CHECK_EVERY;
            return None;
        }

        let Some(source) = self.choose(managers, can_sign) else {
            let delay = if self.outdated {
                OUTDATED_BACKOFF_MIN
            } else {
                NO_MANAGER_RETRY
            };
            self.next = now.time + delay;
            return None;
        };

        self.last_source = Some(source);
        self.is_in_flight = true;
        Some(source)
    }

    /// Records that a new certificate is in use, which expires at `expires`. If its content is already outdated,
    /// [`Renewal::observe`] has to be called again.
    pub fn renewed(&mut self, expires: WallTime, now: Now) {
        self.valid.expires = expires;
        self.outdated = false;
        if self.valid.is_renewal_due(now.wall) {
            // The issuer's clock differs from this node's, so back off and ask another manager.
            tracing::debug!(%expires, "the new certificate is already due for renewal; backing off");
            return self.failed(now.time);
        }

        self.failures = 0;
        self.last_source = None;
        self.is_in_flight = false;
        self.next = now.time + CHECK_EVERY;
    }

    /// Records that the last attempt failed. The next one uses another source, if there is one.
    pub fn failed(&mut self, now: Time) {
        let (min, max) = if self.outdated {
            (OUTDATED_BACKOFF_MIN, BACKOFF_MIN)
        } else {
            (BACKOFF_MIN, BACKOFF_MAX)
        };
        let delay = backoff::exponential(min, max, self.failures);

        self.failures = self.failures.saturating_add(1);
        self.is_in_flight = false;
        self.next = now + delay + (delay / 4).mul_f64(self.random.random());
    }

    /// Returns when [`Renewal::poll`] is due; `None` while a request is in progress.
    pub fn poll_timeout(&self) -> Option<Time> {
        (!self.is_in_flight).then_some(self.next)
    }

    /// Chooses who signs the new certificate, preferring a source other than that of the last failed attempt.
    fn choose(&mut self, managers: &BTreeSet<NodeId>, can_sign: bool) -> Option<Source> {
        if can_sign && self.last_source != Some(Source::Local) {
            return Some(Source::Local);
        }

        let all: Vec<Source> = managers.iter().copied().map(Source::Manager).collect();
        let others: Vec<Source> = all
            .iter()
            .copied()
            .filter(|source| Some(*source) != self.last_source)
            .collect();
        let pool = if others.is_empty() { all } else { others };

        match pool.len() {
            0 => can_sign.then_some(Source::Local),
            count => pool.get(self.random.random_range(0..count)).copied(),
        }
    }
}

/// Returns whether the wall clock was stepped between two moments.
fn has_clock_stepped(before: Now, now: Now) -> bool {
    let elapsed = now.time.since(before.time);
    let expected = before.wall.0.saturating_add(nanos(elapsed));
    now.wall.0.abs_diff(expected) > nanos(CLOCK_STEP)
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use Source::{Local, Manager};

    const DAY: u64 = 86_400;
    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    /// Returns the time after this number of days and seconds, on both clocks.
    fn at(days: u64, secs: u64) -> Now {
        let secs = days * DAY + secs;
        Now {
            time: Time(secs * 1000),
            wall: WallTime(secs * 1_000_000_000),
        }
    }

    const LIFETIME: Duration = Duration::from_secs(90 * DAY);

    fn renewal() -> Renewal {
        Renewal::new(valid(90), 7, at(0, 0))
    }

    fn valid(expires: u64) -> Validity {
        Validity {
            expires: at(expires, 0).wall,
            lifetime: LIFETIME,
        }
    }

    #[test]
    fn renewal_is_due_near_expiry_and_if_expiry_is_too_far_ahead() {
        let due = |lifetime: u64, left: u64| {
            let lifetime = Duration::from_secs(lifetime);
            Validity {
                expires: at(1, left).wall,
                lifetime,
            }
            .is_renewal_due(at(1, 0).wall)
        };
        for (lifetime, soonest, latest) in [
            (3600, 1200, 7200),
            (90 * DAY, 30 * DAY, 90 * DAY + 3600),
            (3650 * DAY, 30 * DAY, 3650 * DAY + 3600),
        ] {
            assert!(
                due(lifetime, 0) && due(lifetime, soonest) && !due(lifetime, soonest + 1),
                "{lifetime}"
            );
            assert!(
                !due(lifetime, latest) && due(lifetime, latest + 1),
                "{lifetime}: issued by a clock that was ahead"
            );
        }
        assert!(
            CHECK_EVERY * 2 <= Duration::from_secs(1200),
            "the shortest are looked at twice in that time"
        );
    }

    #[test]
    fn a_node_renews_its_certificate_in_the_last_thirty_days() {
        for (name, managers, can_sign, now, want) in [
            ("too early", &[A][..], false, at(59, DAY - 1), None),
            ("due", &[A], false, at(60, 0), Some(Manager(A))),
            ("nobody there", &[], false, at(60, 0), None),
            ("a manager asks itself", &[A], true, at(60, 0), Some(Local)),
            (
                "over, but a manager needs nobody",
                &[],
                true,
                at(200, 0),
                Some(Local),
            ),
        ] {
            let managers = managers.iter().copied().collect();
            assert_eq!(renewal().poll(&managers, can_sign, now), want, "{name}");
        }
    }

    #[test]
    fn a_clock_that_is_set_is_noticed_at_once() {
        let managers = BTreeSet::from([A]);
        // The certificate was issued on day 0 of the first clock, by which it is fine.
        for (name, to, want) in [
            ("ahead", at(70, 0).wall, Some(Manager(A))),
            (
                "behind, so that the certificate seems to be issued ahead",
                WallTime(0),
                Some(Manager(A)),
            ),
            ("a little", at(10, 30).wall, None),
        ] {
            let mut renewal = Renewal::new(valid(100), 7, at(10, 0));
            assert_eq!(renewal.poll(&managers, false, at(10, 0)), None);
            let now = Now {
                time: at(10, 1).time,
                wall: to,
            };
            renewal.observe(false, LIFETIME, now);
            assert_eq!(renewal.poll(&managers, false, now), want, "{name}");
        }
    }

    /// One of two managers has a wrong clock, so its certificates are due for renewal at once.
    #[test]
    fn a_skewed_certificate_is_renewed_by_another_manager_after_a_backoff() {
        let mut renewal = renewal();
        let managers = BTreeSet::from([A, B]);
        let mut now = at(60, 0);
        let Some(Manager(first)) = renewal.poll(&managers, false, now) else {
            panic!("it is due")
        };
        renewal.renewed(at(800, 0).wall, now);
        assert_eq!(renewal.poll(&managers, false, now), None);
        now = Now {
            time: renewal.poll_timeout().unwrap(),
            wall: now.wall,
        };
        assert!(now.time.since(at(60, 0).time) >= BACKOFF_MIN);
        let second = renewal.poll(&managers, false, now);
        assert!(
            second.is_some() && second != Some(Manager(first)),
            "{second:?}"
        );
        renewal.renewed(at(150, 0).wall, now);
        now.time = renewal.poll_timeout().unwrap();
        assert_eq!(
            renewal.poll(&managers, false, now),
            None,
            "this one is right"
        );
    }

    #[test]
    fn a_failure_switches_the_manager_and_backs_off_with_jitter() {
        let mut renewal = renewal();
        let managers = BTreeSet::from([A, B]);
        let mut now = at(60, 0);
        let mut last = None;
        let mut pauses = Vec::new();
        for _ in 0..20 {
            let source = renewal.poll(&managers, false, now).unwrap();
            assert_ne!(Some(source), last, "another one each time");
            assert_eq!(
                renewal.poll(&managers, false, now),
                None,
                "one attempt at a time"
            );
            assert_eq!(renewal.poll_timeout(), None);
            renewal.failed(now.time);
            let next = renewal.poll_timeout().unwrap();
            pauses.push(next.since(now.time));
            now = Now { time: next, ..now };
            last = Some(source);
        }
        assert!(pauses[0] >= BACKOFF_MIN && pauses[0] <= BACKOFF_MIN * 5 / 4);
        assert!(pauses.iter().all(|delay| *delay <= BACKOFF_MAX * 5 / 4));
        assert!(pauses[18] != pauses[19], "jitter: {pauses:?}");
        assert!(
            pauses.iter().sum::<Duration>() < RENEW_BEFORE,
            "many attempts fit in"
        );
        renewal.renewed(at(150, 0).wall, now);
        assert_eq!(renewal.poll(&managers, false, at(119, 0)), None);
        assert!(renewal.poll(&managers, false, at(120, 0)).is_some());
    }

    #[test]
    fn a_manager_that_cannot_sign_asks_others() {
        let mut renewal = renewal();
        let managers = BTreeSet::from([A]);
        assert_eq!(renewal.poll(&managers, true, at(60, 0)), Some(Local));
        renewal.failed(at(60, 0).time);
        assert_eq!(renewal.poll(&managers, true, at(60, 120)), Some(Manager(A)));
        renewal.failed(at(60, 120).time);
        assert_eq!(renewal.poll(&managers, true, at(61, 0)), Some(Local));
    }

    #[test]
    fn an_outdated_certificate_is_replaced_at_once() {
        let mut renewal = renewal();
        let managers = BTreeSet::from([A]);
        assert_eq!(renewal.poll(&managers, true, at(1, 0)), None);
        renewal.observe(true, LIFETIME, at(1, 1));
        assert_eq!(renewal.poll(&managers, false, at(1, 1)), Some(Manager(A)));
        renewal.failed(at(1, 1).time);
        assert_eq!(renewal.poll(&managers, false, at(1, 1)), None);
        assert_eq!(
            renewal.poll(&managers, false, at(1, 3)),
            Some(Manager(A)),
            "and soon again"
        );
        renewal.renewed(at(91, 0).wall, at(1, 3));
        renewal.observe(false, LIFETIME, at(1, 3));
        assert_eq!(renewal.poll(&managers, true, at(1, 60)), None);
    }

    #[test]
    fn a_certificate_that_is_outdated_again_is_replaced_at_once() {
        let mut renewal = renewal();
        let managers = BTreeSet::from([A]);
        renewal.observe(true, LIFETIME, at(1, 0));
        assert!(renewal.poll(&managers, true, at(1, 0)).is_some());
        // The required content changed while the certificate was being requested.
        renewal.renewed(at(91, 0).wall, at(1, 1));
        renewal.observe(true, LIFETIME, at(1, 1));
        assert!(renewal.poll(&managers, true, at(1, 1)).is_some());
    }
}
