//! Decides whether a silent link is kept, dialled again or closed.
//!
//! While the peer's kernel acknowledges the keep-alives, the path works and its daemon is only *busy*. A new connection
//! would not help then: the handshakes of all its peers would keep it silent for so long that they close those, too.

use std::time::Duration;

/// Time without received data after which a link is closed and dialled again, unless the owner sets a longer one.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(4);

/// The same for a busy peer.
const BUSY_SILENCE_MAX: Duration = Duration::from_secs(20);

/// Upper bound on the grace period that the owner can set. By then TCP hardly retransmits any more.
const GRACE_PERIOD_MAX: Duration = Duration::from_secs(60);

/// Silence after which even a busy peer is dialled, because the acknowledgements may come from a proxy on the path.
const BUSY_REDIAL_AFTER: Duration = Duration::from_secs(10);

/// Silence is measured in steps of this length. It exceeds the interval of keep-alives, so no step elapses on a healthy
/// link.
pub(super) const SILENCE_STEP: Duration = Duration::from_millis(1334);

/// A step that overruns by more than this is not counted: this node was stalled and may have unread data.
const STEP_OVERRUN_MAX: Duration = Duration::from_millis(500);

/// A link that received data within this time is considered to work.
pub(super) const HEALTHY_SILENCE_MAX: Duration = Duration::from_millis(2500);

/// The grace period that the transport's owner gives a silent peer.
#[derive(Debug, Clone, Copy, Default)]
pub struct GracePeriod {
    /// The silence after which the link is closed. The transport clamps it to between 4 s and a minute.
    pub timeout: Duration,
    /// True if the peer has failed or left. It then gets no extra time for being busy, so that its tunnels end.
    pub is_gone: bool,
}

impl GracePeriod {
    /// Returns the timeout within the transport's bounds.
    pub(super) fn limit(self) -> Duration {
        self.timeout.clamp(SILENCE_MAX, GRACE_PERIOD_MAX)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Wait,
    /// Keep the link until another connection works.
    Redial,
    Close,
}

/// The time since a link last received data.
#[derive(Debug, Default)]
pub(super) struct Silence {
    counted: Duration,
    /// True once acknowledgements were missing. Even if they resume, the peer's retransmissions have backed off.
    had_outage: bool,
}

impl Silence {
    /// Records a read that timed out after `waited`.
    pub(super) fn step(
        &mut self,
        waited: Duration,
        is_acknowledged: bool,
        grace_period: GracePeriod,
    ) -> Verdict {
        if waited < SILENCE_STEP + STEP_OVERRUN_MAX {
            self.counted += SILENCE_STEP;
            self.had_outage |= !is_acknowledged;
        }

        let timeout = grace_period.limit();
        let is_busy = !self.had_outage && !grace_period.is_gone;
        let (redial_after, close_after) = if is_busy {
            (BUSY_REDIAL_AFTER, timeout.max(BUSY_SILENCE_MAX))
        } else {
            (HEALTHY_SILENCE_MAX, timeout)
        };

        if self.counted >= close_after {
            Verdict::Close
        } else if self.counted > redial_after && close_after > SILENCE_MAX {
            Verdict::Redial
        } else {
            Verdict::Wait
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_peer_gets_more_time_than_a_broken_path() {
        let lan = GracePeriod::default();
        let far = GracePeriod {
            timeout: Duration::from_secs(15),
            ..lan
        };
        for (name, grace_period, unacknowledged, redial_at, close_at) in [
            ("a cut cable", lan, 2..99, None, 3),
            ("an outage of a far link", far, 2..99, Some(2), 12),
            ("acknowledgements return alone", far, 1..2, Some(2), 12),
            ("busy", lan, 0..0, Some(8), 15),
            ("busy and far", far, 0..0, Some(8), 15),
            ("busy, then cut", lan, 6..99, None, 6),
            (
                "declared failed",
                GracePeriod {
                    is_gone: true,
                    ..lan
                },
                0..0,
                None,
                3,
            ),
            (
                "an endless grace period",
                GracePeriod {
                    timeout: Duration::MAX,
                    ..lan
                },
                0..0,
                Some(8),
                45,
            ),
        ] {
            let first = |verdict| {
                let mut silence = Silence::default();
                (1..99).find(|step| {
                    silence.step(SILENCE_STEP, !unacknowledged.contains(step), grace_period)
                        == verdict
                })
            };
            assert_eq!(
                (first(Verdict::Redial), first(Verdict::Close)),
                (redial_at, Some(close_at)),
                "{name}"
            );
        }
    }

    #[test]
    fn a_local_stall_does_not_count_as_silence() {
        for (waited_ms, want_ms) in [
            (1334, 1334),
            (1833, 1334),
            (1834, 0),
            (4000, 0),
            (60_000, 0),
        ] {
            let mut silence = Silence::default();
            silence.step(
                Duration::from_millis(waited_ms),
                false,
                GracePeriod::default(),
            );
            assert_eq!(
                silence.counted,
                Duration::from_millis(want_ms),
                "{waited_ms}"
            );
        }
    }
}
