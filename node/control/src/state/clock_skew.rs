//! Measures clock skew between nodes, for the warnings of `shoal status`, for schedules and for ordering recoveries.
//!
//! Only schedules, certificate expiry and log timestamps depend on a wall clock. A node cannot know which clock is
//! right, so it follows the majority and reports those that differ.
//!
//! If the cluster is recovered from two nodes that cannot reach each other, the later recovery wins. A recovery
//! therefore takes its time from the clock that was last seen furthest ahead.

use std::collections::BTreeMap;

use shoal_protocol::peer::lease::VoterSet;
use shoal_protocol::time::human_duration;
use shoal_protocol::{NodeId, Now, Time, WallTime};

use crate::state::store::Store;

/// Smallest difference that causes a warning, in nanoseconds. A ping may wait for seconds on a busy machine.
const DIFFERENCE_MIN: i128 = 60_000_000_000;

/// The clocks of other nodes.
#[derive(Debug, Default)]
pub(crate) struct ClockSkew {
    /// Nanoseconds by which each connected node's clock was ahead of this node's in its last ping.
    ahead: BTreeMap<NodeId, i128>,
    /// The last offsets of nodes that have disconnected since this one started.
    gone: BTreeMap<NodeId, i128>,
    /// The time in each connected node's last ping, and when that arrived. A step of this node's clock invalidates the
    /// offsets, but not these.
    pings: BTreeMap<NodeId, (WallTime, Time)>,
}

impl ClockSkew {
    /// Records the time in a peer's ping.
    pub(crate) fn heard(&mut self, node: NodeId, theirs: WallTime, now: Now) {
        // The time is 0 in pings from versions that do not send it.
        if theirs != WallTime(0) {
            self.ahead
                .insert(node, i128::from(theirs.0) - i128::from(now.wall.0));
            self.pings.insert(node, (theirs, now.time));
            self.gone.remove(&node);
        }
    }

    /// Records that a node has disconnected.
    pub(crate) fn lost(&mut self, node: NodeId) {
        self.gone.extend(self.ahead.remove_entry(&node));
        self.pings.remove(&node);
    }

    /// Returns the time on which the clocks of a majority of the voters agree; `None` if there is none.
    pub(crate) fn agreed(&self, me: NodeId, voters: &VoterSet, now: Now) -> Option<WallTime> {
        let mut clocks: Vec<u64> = voters
            .members
            .iter()
            .filter_map(|voter| self.estimate_clock(*voter, me, now))
            .collect();
        clocks.sort_unstable();

        // The slowest clock of the closest majority counts, so that nothing starts early.
        let (spread, slowest) = clocks
            .windows(voters.majority())
            .map(|clocks| (clocks[clocks.len() - 1] - clocks[0], clocks[0]))
            .min()?;
        (i128::from(spread) < DIFFERENCE_MIN).then_some(WallTime(slowest))
    }

    /// Returns the current time on a node's clock in nanoseconds, extrapolated from its last ping.
    fn estimate_clock(&self, node: NodeId, me: NodeId, now: Now) -> Option<u64> {
        let (theirs, received_at) = if node == me {
            (now.wall, now.time)
        } else {
            *self.pings.get(&node)?
        };
        let elapsed = u64::try_from(now.time.since(received_at).as_nanos()).ok()?;
        theirs.0.checked_add(elapsed)
    }

    /// Returns the time by another node's clock, when it is `local` by this node's. An unknown clock is assumed to have
    /// no skew.
    pub(crate) fn time_of(&self, node: NodeId, local: WallTime) -> WallTime {
        let ahead = self
            .ahead
            .get(&node)
            .or_else(|| self.gone.get(&node))
            .copied()
            .unwrap_or_default();
        WallTime(u64::try_from(i128::from(local.0) + ahead).unwrap_or_default())
    }

    /// Returns the time by the clock that is furthest ahead, when it is `local` by this node's clock.
    pub(crate) fn latest(&self, local: WallTime) -> WallTime {
        let offsets = self.ahead.values().chain(self.gone.values());
        let furthest = offsets.copied().max().unwrap_or_default().max(0);
        let furthest = u64::try_from(furthest).unwrap_or(u64::MAX);
        WallTime(local.0.saturating_add(furthest))
    }

    /// Describes the clocks that are wrong, for operators.
    pub(crate) fn differences(&self, me: NodeId, store: &Store) -> Vec<String> {
        let mut all = self.ahead.clone();
        all.insert(me, 0);
        let mut sorted: Vec<i128> = all.values().copied().collect();
        sorted.sort_unstable();

        // If more than half of the clocks agree, the middle one is among them.
        let median = sorted[sorted.len() / 2];
        let wrong: Vec<(NodeId, i128)> = all
            .into_iter()
            .filter(|(_, ahead)| (ahead - median).abs() >= DIFFERENCE_MIN)
            .collect();

        if wrong.len() * 2 >= sorted.len() {
            let apart = human_duration(sorted[sorted.len() - 1] - sorted[0]).to_lowercase();
            return vec![format!(
                "the clocks of the nodes are up to {apart} apart, and no majority agrees; synchronise them"
            )];
        }

        wrong
            .into_iter()
            .map(|(node, ahead)| describe_skew(node, ahead - median, me, store))
            .collect()
    }
}

/// Returns the warning for a node whose clock is `skew` nanoseconds ahead of the majority's.
fn describe_skew(node: NodeId, skew: i128, me: NodeId, store: &Store) -> String {
    let whose = if node == me {
        "this node".to_owned()
    } else {
        format!("node {}", store.hostname_or_id(node))
    };
    let by = human_duration(skew.abs()).to_lowercase();
    let direction = if skew > 0 { "ahead of" } else { "behind" };
    format!("the clock of {whose} is {by} {direction} the other nodes; synchronise it")
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000_000_000;

    fn at_wall(nanos: u64) -> Now {
        Now {
            time: Time(0),
            wall: WallTime(nanos),
        }
    }

    #[test]
    fn the_agreed_time_is_that_of_most_voters_even_after_this_clock_has_jumped() {
        let voters = VoterSet::first(NodeId(1)).successor([1, 2, 3].map(NodeId));
        let cases: [(u64, &[u64], _); 5] = [
            (10, &[10], Some(10)),
            (99, &[10, 10], Some(10)),
            (10, &[1, 10], Some(10)),
            (10, &[1, 99], None),
            (10, &[], None),
        ];
        for (local, others, want) in cases {
            let mut clocks = ClockSkew::default();
            for (node, hours) in (2..).zip(others) {
                clocks.heard(NodeId(node), WallTime(hours * HOUR), at_wall(10 * HOUR));
            }
            let agreed = clocks.agreed(NodeId(1), &voters, at_wall(local * HOUR));
            assert_eq!(
                agreed.map(|time| time.0 / HOUR),
                want,
                "{local} and {others:?}"
            );
        }
    }

    #[test]
    fn the_clock_that_differs_from_most_others_is_named() {
        let other = format!(
            "the clock of node {} is 3 hours ahead of the other nodes; synchronise it",
            NodeId(3)
        );
        let apart = "the clocks of the nodes are up to 3 hours apart, and no majority agrees; synchronise them";
        let cases: [(&str, u64, &[u64], &[&str]); 7] = [
            ("alone", 10, &[], &[]),
            ("equal", 10, &[10, 10], &[]),
            ("another one", 10, &[10, 13], &[&other]),
            (
                "this one",
                10,
                &[13, 13],
                &["the clock of this node is 3 hours behind the other nodes; synchronise it"],
            ),
            ("two", 10, &[13], &[apart]),
            ("two and two", 10, &[10, 13, 13], &[apart]),
            ("one does not say it", 10, &[0], &[]),
        ];
        for (name, local, others, want) in cases {
            let mut clocks = ClockSkew::default();
            for (at, hours) in others.iter().enumerate() {
                clocks.heard(
                    NodeId(at as u128 + 2),
                    WallTime(hours * HOUR),
                    at_wall(local * HOUR),
                );
            }
            assert_eq!(clocks.differences(NodeId(1), &Store::new()), want, "{name}");
            (2..6).for_each(|node| clocks.lost(NodeId(node)));
            assert!(
                clocks.differences(NodeId(1), &Store::new()).is_empty(),
                "{name}: all others are gone"
            );
        }
    }

    #[test]
    fn the_clock_that_is_furthest_ahead_is_remembered() {
        let mut clocks = ClockSkew::default();
        let latest = |clocks: &ClockSkew| clocks.latest(WallTime(100 * HOUR)).0 / HOUR;
        assert_eq!(latest(&clocks), 100);
        clocks.heard(NodeId(2), WallTime(13 * HOUR), at_wall(10 * HOUR));
        clocks.heard(NodeId(3), WallTime(HOUR), at_wall(10 * HOUR));
        clocks.lost(NodeId(2));
        assert_eq!(latest(&clocks), 103);
        clocks.heard(NodeId(2), WallTime(10 * HOUR), at_wall(10 * HOUR));
        assert_eq!(latest(&clocks), 100, "it was set");
    }

    #[test]
    fn a_delayed_ping_is_not_reported_as_skew() {
        let mut clocks = ClockSkew::default();
        clocks.heard(NodeId(2), WallTime(HOUR), at_wall(HOUR + 59_000_000_000));
        assert!(clocks.differences(NodeId(1), &Store::new()).is_empty());
    }
}
