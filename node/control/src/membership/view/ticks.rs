//! The timer of the failure detector: schedules ticks, and infers from their lateness whether this node is overloaded
//! (local health).
//!
//! Wakeups are the main cost of an idle daemon, so a node ticks slowly while it is *idle*: nothing has happened for a
//! while, and its ticks are on time.

use std::time::Duration;

use shoal_protocol::Time;

use super::PING_EVERY;

/// Tick interval of an active node. An idle one ticks only as often as it pings.
pub const TICK_EVERY: Duration = Duration::from_millis(100);

/// Time without activity after which a node is idle.
const IDLE_AFTER: Duration = Duration::from_secs(3);

/// Delay of a tick above which this node stops trusting its own observations.
const LATE_MAX: Duration = Duration::from_millis(150);

/// After a late tick, a node distrusts its observations for the delay plus this margin, since queued responses have to
/// be read first.
const DISTRUST_MARGIN: Duration = Duration::from_millis(300);

/// Accumulated delay of ticks above which this node stops trusting its own observations, although no single tick was
/// very late. It is short of CPU then, and other nodes may be too.
const OVERLOAD_LAG: Duration = Duration::from_millis(500);

/// Upper bound on the accumulated delay, so that an overload is forgotten within five seconds.
const LAG_MAX: Duration = Duration::from_secs(1);

/// The accumulated delay decays by the elapsed time divided by this number.
const LAG_DECAY_DIVISOR: u32 = 10;

/// The past ticks and the next one.
#[derive(Debug)]
pub(super) struct Ticks {
    last: Time,
    due: Time,
    idle_from: Time,
    distrust_until: Time,
    /// Accumulated delay of recent ticks; see [`LAG_DECAY_DIVISOR`].
    lag: Duration,
}

impl Ticks {
    pub(super) fn new(now: Time) -> Self {
        let due = now + TICK_EVERY;
        let idle_from = now + IDLE_AFTER;
        Self {
            last: now,
            due,
            idle_from,
            distrust_until: Time(0),
            lag: Duration::ZERO,
        }
    }

    /// Returns the time of the last tick.
    pub(super) fn last(&self) -> Time {
        self.last
    }

    /// Returns the time of the next tick.
    pub(super) fn due(&self) -> Time {
        self.due
    }

    /// Returns the time from a tick at `now` to the next one.
    pub(super) fn period(&self, now: Time) -> Duration {
        if now < self.idle_from {
            TICK_EVERY
        } else {
            PING_EVERY
        }
    }

    /// Records activity, which ends or postpones the idle state.
    pub(super) fn record_activity(&mut self, now: Time) {
        self.idle_from = now + IDLE_AFTER;
        self.due = self.due.min(now + TICK_EVERY);
    }

    /// Records a tick, and returns how late it was.
    pub(super) fn tick(&mut self, now: Time) -> Duration {
        let delay = now.since(self.due);
        let remembered = self
            .lag
            .saturating_sub(now.since(self.last) / LAG_DECAY_DIVISOR);
        // Each delay is capped, so that one long stall does not count as an overload. `distrust_until` covers a stall.
        self.lag = (remembered + delay.min(LATE_MAX)).min(LAG_MAX);
        self.last = now;
        self.due = now + self.period(now);

        if delay > LATE_MAX {
            self.distrust_until = self.distrust_until.max(now + delay + DISTRUST_MARGIN);
        }
        // An overload can only be measured with frequent ticks.
        if delay > TICK_EVERY / LAG_DECAY_DIVISOR {
            self.record_activity(now);
        }
        delay
    }

    /// Returns whether no recent tick was very late, and the next one is not very late either.
    pub(super) fn are_on_time(&self, now: Time) -> bool {
        now.since(self.due) <= LATE_MAX && self.distrust_until <= now
    }

    /// Returns whether the accumulated delay shows that this node is short of CPU.
    pub(super) fn show_overload(&self) -> bool {
        self.lag > OVERLOAD_LAG
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ticks on time until `until`, and returns the time to the next tick in milliseconds.
    fn run(ticks: &mut Ticks, until: u64) -> u64 {
        while ticks.due() <= Time(until) {
            ticks.tick(ticks.due());
        }
        ticks.due().0 - ticks.last().0
    }

    #[test]
    fn a_node_ticks_slowly_until_something_happens() {
        let mut ticks = Ticks::new(Time(0));
        assert_eq!((run(&mut ticks, 2900), run(&mut ticks, 5000)), (100, 500));
        ticks.record_activity(Time(5020));
        assert_eq!(ticks.due(), Time(5120));
        assert_eq!(
            ticks.tick(Time(5120)),
            Duration::ZERO,
            "the shortened wait is no delay"
        );
        assert_eq!((run(&mut ticks, 8000), run(&mut ticks, 9000)), (100, 500));
    }

    #[test]
    fn a_late_tick_ends_the_idle_state() {
        for (late_ms, period_ms, is_on_time) in [(2, 500, true), (40, 100, true), (200, 100, false)]
        {
            let mut ticks = Ticks::new(Time(0));
            run(&mut ticks, 5000);
            let now = Time(5500 + late_ms);
            ticks.tick(now);
            assert_eq!(
                (run(&mut ticks, now.0), ticks.are_on_time(now)),
                (period_ms, is_on_time),
                "{late_ms}"
            );
        }
    }
}
