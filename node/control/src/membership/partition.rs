//! The size of a group of nodes that has lost the quorum.

/// Returns whether a group is at least half of the cluster. Only such a group runs all tasks of the other members, so a
/// node that is cut off with a few others does not take on their work. `members` are those that the last quorum saw alive.
pub fn is_at_least_half(survivors: usize, members: usize) -> bool {
    survivors * 2 >= members
}
