//! The releases of a stack as the catalog stores them.
//!
//! A stack has two records. [`StackRecord`] has the results of its last releases, and the progress of a running one. The
//! plan of that release is a record of its own, because it is large and seldom changes. The package `shoal-release` defines
//! the formats of the plan, the report and the checkpoint.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::record::Key;
use crate::time::WallTime;

/// The tag of [`Key::stack`].
pub const STACK_TAG: u8 = 6;
/// The tag of [`Key::release_plan`].
pub const RELEASE_PLAN_TAG: u8 = 7;

/// Upper bound on the releases in a [`StackRecord`]. The oldest are dropped.
pub const RELEASES_MAX: usize = 10;

/// Time without a renewal after which the client that holds a stack's lock counts as dead.
pub const LOCK_EXPIRY: Duration = Duration::from_secs(30);

/// A value of [`crate::labels::table::LOCK_PHASE`]: a running release continues.
pub const PHASE_BUILDING: &str = "building";
/// A value of [`crate::labels::table::LOCK_PHASE`]: a running release pauses, so that the client's snapshot stays true.
pub const PHASE_PLANNING: &str = "planning";
/// A value of [`crate::labels::table::LOCK_PHASE`]: a running release is superseded, as the client changes services by itself.
pub const PHASE_WRITING: &str = "writing";

impl Key {
    /// Returns the key of a stack's record.
    pub fn stack(name: &str) -> Key {
        key(STACK_TAG, name)
    }

    /// Returns the key of the plan of a stack's running release.
    pub fn release_plan(name: &str) -> Key {
        key(RELEASE_PLAN_TAG, name)
    }
}

fn key(tag: u8, stack: &str) -> Key {
    let hash = Sha256::digest(stack)[..16]
        .try_into()
        .expect("SHA-256 has 32 bytes");
    Key::Other {
        tag,
        about: u128::from_le_bytes(hash),
        part: 0,
    }
}

/// The releases of one stack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StackRecord {
    /// Name of the stack.
    pub name: String,
    /// Name of the config with which clients lock the stack.
    pub lock: String,
    /// Index of the last write that has advanced a release. The next one has to name it.
    pub version: u64,
    /// The last release.
    pub current: ReleaseEntry,
    /// Those before it, the oldest first.
    pub earlier: Vec<ReleaseEntry>,
    /// The state of the last release.
    pub snapshot: Snapshot,
    /// What its client has reported about the data that it copies.
    pub copies: Copies,
}

/// One release of a stack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseEntry {
    /// A random number that its client has chosen. It is the token of its holds too.
    pub id: u64,
    /// Its number in the stack's history; 0 if it changes no service.
    pub revision: u64,
    /// `deploy` or `rollback`.
    pub command: String,
    /// Who has submitted it.
    pub author: String,
    /// True if its client has not waited for the result.
    pub is_detached: bool,
    /// Time of its submission.
    pub started: WallTime,
    /// Time at which its progress was last stored.
    pub updated: WallTime,
    /// That progress.
    pub progress: ReleaseProgress,
}

/// How far a release has come, in terms that every version can show.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseProgress {
    /// Its state.
    pub state: ReleaseState,
    /// Number of services that it has written, or else its undo.
    pub step: u32,
    /// Number of services that it has to write.
    pub steps: u32,
    /// What it waits for; empty once it has ended.
    pub wait: String,
    /// The first cause of its failure, or what has superseded it.
    pub cause: String,
    /// True if a route has failed.
    pub has_failed_route: bool,
}

/// The state of a release. Variants are appended and never reordered, because their position is part of the wire format.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReleaseState {
    /// Its services are being written or judged.
    #[default]
    Running,
    /// It has failed, and services are returning to their previous versions.
    Undoing,
    /// All services run their new version, and the routes work.
    Succeeded,
    /// It has failed, and every service that can return has done so.
    Undone,
    /// It has failed, and nothing could return, or its undo has failed too.
    Failed,
    /// Another command has changed the stack before it had a result.
    Superseded,
}

impl ReleaseState {
    /// Returns true if the release has no result yet.
    pub fn is_active(self) -> bool {
        matches!(self, Self::Running | Self::Undoing)
    }

    /// Returns the name that users see.
    pub fn name(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Undoing => "undoing",
            Self::Succeeded => "succeeded",
            Self::Undone => "undone",
            Self::Failed => "failed",
            Self::Superseded => "superseded",
        }
    }
}

/// What the next lease holder needs to continue a release, besides its plan.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// JSON of what has happened so far, for clients too.
    pub report: String,
    /// JSON of the verdicts so far; empty once the release has ended.
    pub checkpoint: String,
    /// The time that counts against its timeout, in milliseconds.
    pub elapsed_ms: u64,
}

/// The copies of data that a client makes for its release. Source: shoal's own API,
/// `POST /shoal/stacks/{name}/copies`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Copies {
    /// Number of copies that are complete.
    pub done: u64,
    /// Grows with each report, which shows that the client is alive.
    pub sequence: u64,
    /// Why the next copy will not be made; empty if it may.
    pub error: String,
}

impl StackRecord {
    /// Returns true if the last release has no result yet.
    pub fn is_active(&self) -> bool {
        self.current.progress.state.is_active()
    }

    /// Returns all releases, the oldest first.
    pub fn releases(&self) -> impl DoubleEndedIterator<Item = &ReleaseEntry> {
        self.earlier.iter().chain([&self.current])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    #[test]
    fn golden_bytes() {
        let record = StackRecord {
            name: "s".to_owned(),
            lock: "l".to_owned(),
            version: 1,
            current: ReleaseEntry {
                id: 2,
                revision: 3,
                command: "c".to_owned(),
                author: "a".to_owned(),
                is_detached: true,
                started: WallTime(4),
                updated: WallTime(5),
                progress: ReleaseProgress {
                    state: ReleaseState::Superseded,
                    step: 6,
                    steps: 7,
                    wait: "w".to_owned(),
                    cause: "x".to_owned(),
                    has_failed_route: true,
                },
            },
            earlier: Vec::new(),
            snapshot: Snapshot {
                report: "r".to_owned(),
                checkpoint: "p".to_owned(),
                elapsed_ms: 8,
            },
            copies: Copies {
                done: 9,
                sequence: 10,
                error: "e".to_owned(),
            },
        };

        let want = b"\x01\x01s\x01l\x01\x02\x03\x01c\x01a\x01\x04\x05\x05\x06\x07\x01w\x01x\x01\x00\x01r\x01p\x08\x09\x0a\x01e";
        assert_eq!(codec::encode(&record).unwrap(), want);
        assert_eq!(codec::decode::<StackRecord>(want).unwrap(), record);
    }
}
