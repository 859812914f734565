//! Counts the faults of a run, so that a test can tell whether it proves anything.

/// Number of faults of each kind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// Crashes of daemons, with or without their containers.
    pub crashes: u64,
    /// Cables that were cut.
    pub cuts: u64,
    /// Messages that were lost.
    pub lost: u64,
    /// Messages that were not sent, because the receiver's version cannot read them.
    pub unread: u64,
    /// Messages with more than the usual delay.
    pub delayed: u64,
    /// Pauses of lease holders' daemons.
    pub pauses: u64,
    /// Requests for another role of a node, or for the same role again.
    pub roles: u64,
    /// Rotations of the root and the managers' key.
    pub rotations: u64,
    /// Lineages in which a majority continued after a recovery without it.
    pub successions: u64,
    /// Connections that failed because a node did not admit the other one.
    pub strangers: u64,
}

impl std::ops::AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        self.crashes += other.crashes;
        self.cuts += other.cuts;
        self.lost += other.lost;
        self.unread += other.unread;
        self.delayed += other.delayed;
        self.pauses += other.pauses;
        self.roles += other.roles;
        self.rotations += other.rotations;
        self.successions += other.successions;
        self.strangers += other.strangers;
    }
}
