//! Whether a voter can trust its disk to have all of its grants and promises.
//!
//! Any majority of the voters has to know every grant and every write. A voter whose disk was rolled back breaks that,
//! so it stops voting in the current voter set and has the same members chosen again. It has granted nothing in the new
//! set, and learns the earlier grants from the other voters.

/// How far a node can rely on the state on its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DiskTrust {
    /// The disk has everything that this node ever granted and promised.
    #[default]
    Trusted,
    /// The disk may have been rolled back. The node neither grants nor acquires leases until it knows.
    Unverified,
    /// The disk was rolled back, so it may lack promises. The node votes again in the next voter set.
    RolledBack,
    /// Another daemon votes with a clone of the disk. This one stops voting.
    Cloned,
}
