//! Lineages: each recovery from a lost quorum starts a new branch of the cluster's history, from one manager's state.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::id::NodeId;
use crate::time::WallTime;

/// Upper bound on former lineages that are remembered.
const FORMER_LINEAGES_MAX: usize = 64;

/// A recovery of the cluster from one manager's state after a majority of its voters was permanently lost.
/// Distinguishes the writes before and after it, so that a node that was offline does not mix them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// Time of the recovery in milliseconds since 1970 in the upper 44 bits, random bits in the lower 20. The greatest
    /// ID wins everywhere, so the time is taken from the known clock that is furthest ahead.
    pub id: u64,
    /// Time of the recovery by the node's own clock.
    pub since: WallTime,
    /// The manager whose state was kept.
    pub from: NodeId,
    /// Earlier lineages, oldest first, each with the index of the last write that was inherited from it. Index 0 marks
    /// a stray lineage: a recovery that was made although a majority was still alive. That majority continued in this
    /// lineage and inherited none of the stray one's writes.
    pub former: Vec<(u64, u64)>,
}

impl Lineage {
    /// Returns the lineage after `last` (`None` before the first recovery) that inherits all writes up to `index`.
    /// `latest` is the time by the clock that is furthest ahead.
    pub fn after(
        last: Option<&Self>,
        index: u64,
        from: NodeId,
        (now, latest): (WallTime, WallTime),
        random: u64,
    ) -> Self {
        let (id, mut former) = match last {
            Some(last) => (last.id, last.former.clone()),
            None => (0, Vec::new()),
        };
        // A manager that has just joined may be recovered before it has any write.
        former.push((id, index.max(1)));

        let milliseconds = (latest.0 / 1_000_000).max((id >> 20) + 1);
        Self {
            id: milliseconds << 20 | random & 0xf_ffff,
            since: now,
            from,
            former,
        }
        .truncated()
    }

    /// Turns this into the lineage with which a live majority rejects `strays`. Its ID is greater than theirs, so all
    /// nodes follow it.
    pub fn rejecting(mut self, strays: &BTreeSet<u64>) -> Self {
        let latest = strays.last().map_or(0, |stray| stray >> 20) + 1;
        self.id = self.id.max(latest << 20 | self.id & 0xf_ffff);
        self.former.extend(strays.iter().map(|stray| (*stray, 0)));
        self.truncated()
    }

    fn truncated(mut self) -> Self {
        let excess = self.former.len().saturating_sub(FORMER_LINEAGES_MAX);
        self.former.drain(..excess);
        self
    }

    /// Returns whether this lineage rejects the lineage `id` as stray.
    pub fn rejects(&self, id: u64) -> bool {
        self.former.contains(&(id, 0))
    }

    /// Returns whether a live majority started this lineage to reject a stray one, rather than an operator after the
    /// loss of the quorum.
    pub fn is_started_by_majority(&self) -> bool {
        self.former.last().is_some_and(|(_, index)| *index == 0)
    }

    /// Returns whether the live majority of the lineage `id` started this lineage or one of its ancestors.
    pub fn continues_majority_of(&self, id: u64) -> bool {
        self.former
            .windows(2)
            .any(|pair| pair[0].0 == id && pair[0].1 > 0 && pair[1].1 == 0)
    }

    /// Returns the index of the last write that this lineage has in common with another one, where `None` is the state
    /// before the first recovery; 0 if they have none in common.
    pub fn last_common_index(&self, other: Option<&Self>) -> u64 {
        let (other_id, other_former) = match other {
            Some(other) => (other.id, other.former.as_slice()),
            None => (0, [].as_slice()),
        };

        for &(ancestor, index) in self.former.iter().rev().filter(|(_, index)| *index > 0) {
            let shared = other_former
                .iter()
                .find(|(id, other_index)| *id == ancestor && *other_index > 0);
            if let Some(&(_, other_index)) = shared {
                return index.min(other_index);
            }
            if ancestor == other_id {
                return index;
            }
        }
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lineages_find_their_last_common_write() {
        let now = |milliseconds: u64| WallTime(milliseconds * 1_000_000);
        let after = |last: Option<&Lineage>, index, at| {
            Lineage::after(last, index, NodeId(1), (now(at), now(at)), 5)
        };
        let one = after(None, 10, 100);
        let other = after(None, 12, 200);
        assert!(other.id > one.id);
        assert_eq!(
            (one.last_common_index(None), other.last_common_index(None)),
            (10, 12)
        );
        assert_eq!(
            (
                one.last_common_index(Some(&other)),
                other.last_common_index(Some(&one))
            ),
            (10, 10)
        );
        let later = after(Some(&one), 30, 50);
        assert!(later.id > one.id, "also where a clock was set back");
        assert_eq!(
            (
                later.last_common_index(Some(&one)),
                later.last_common_index(None),
                later.last_common_index(Some(&other))
            ),
            (30, 10, 10)
        );
    }

    #[test]
    fn a_live_majority_starts_a_lineage_newer_than_the_stray_ones() {
        let now = |milliseconds: u64| WallTime(milliseconds * 1_000_000);
        let after = |last: Option<&Lineage>, index, at| {
            Lineage::after(last, index, NodeId(1), (now(at), now(at)), 5)
        };
        let stray = after(None, 10, 900);
        let legitimate = after(None, 10, 100);
        let answer = after(None, 12, 100).rejecting(&BTreeSet::from([stray.id]));
        assert!(answer.id > stray.id, "also where a clock was ahead");
        assert!(answer.rejects(stray.id) && !answer.rejects(0) && !stray.rejects(0));
        assert!(answer.is_started_by_majority() && !stray.is_started_by_majority());
        assert!(
            answer.continues_majority_of(0)
                && !answer.continues_majority_of(stray.id)
                && !legitimate.continues_majority_of(0)
        );
        assert_eq!(
            (
                answer.last_common_index(Some(&stray)),
                answer.last_common_index(None)
            ),
            (10, 12)
        );
        // A manager of it is recovered later.
        let next = after(Some(&answer), 40, 1_000);
        assert!(
            next.continues_majority_of(0)
                && !next.continues_majority_of(answer.id)
                && !next.is_started_by_majority()
        );
        assert_eq!(
            (
                next.last_common_index(Some(&answer)),
                next.last_common_index(Some(&stray))
            ),
            (40, 10)
        );
    }
}
