//! The record of a stack: its history, its revisions, the version that last served, and its running release.
//!
//! Only the rules of [`crate::write::stack`] write it. Each step of a release rewrites the [`StackRecord`], so the specs,
//! which are large and seldom change, are [parts](Part) under keys of their own. The package `shoal-release` defines the
//! formats of the parts and of the [`Snapshot`].

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::record::Key;
use crate::time::WallTime;

pub mod previous;

/// The tag of [`Key::stack_part`].
pub const STACK_PART_TAG: u8 = 7;
/// The tag of [`Key::stack`].
pub const STACK_TAG: u8 = 8;

/// Upper bound on a [`Part`] in bytes. A submission has two of them, and has to fit into one frame.
pub const PART_BYTES_MAX: usize = 384 << 10;

/// The status of the check path of each route that works, by the route's name.
pub type RouteStatuses = BTreeMap<String, Option<u16>>;

/// The compressed specs that belong to a [`StackRecord`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    /// The plan of the running release, or of its undo.
    Plan,
    /// What a plain rollback restores: the services that the last deployment has changed, as they served before.
    Rollback,
    /// All services after the success of the revision with this number.
    Revision(u64),
}

impl Key {
    /// Returns the key of a stack's record.
    pub fn stack(name: &str) -> Key {
        key(STACK_TAG, name, 0)
    }

    /// Returns the key of a part of a stack's record.
    pub fn stack_part(name: &str, part: Part) -> Key {
        let number = match part {
            Part::Plan => 0,
            Part::Rollback => 1,
            Part::Revision(revision) => 2 + u128::from(revision),
        };
        key(STACK_PART_TAG, name, number)
    }
}

fn key(tag: u8, stack: &str, part: u128) -> Key {
    let hash = Sha256::digest(stack)[..16]
        .try_into()
        .expect("SHA-256 has 32 bytes");
    Key::Other {
        tag,
        about: u128::from_le_bytes(hash),
        part,
    }
}

/// What the cluster knows about one stack, besides its services and their objects.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StackRecord {
    /// Name of the stack.
    pub name: String,
    /// Index of the last write that has changed what a client plans from. A submission has to name it.
    pub version: u64,
    /// Index of the last step of a release. The next step has to name it.
    pub last_step: u64,
    /// The commands, in the order in which they began.
    pub history: Vec<Entry>,
    /// True while services may run a version that has not served. [`Part::Rollback`] then has the one that has.
    pub is_unproven: bool,
    /// The names of the services that releases have removed. Any other missing service was removed by a user.
    pub pruned: BTreeSet<String>,
    /// The routes that worked before the last release that has changed a service.
    pub routes: RouteStatuses,
    /// The state of the last release.
    pub snapshot: Snapshot,
    /// What its client has reported about the data that it copies.
    pub copies: Copies,
}

/// A record with its parts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoredStack {
    /// The record.
    pub record: StackRecord,
    /// The parts that exist.
    pub parts: BTreeMap<Part, Vec<u8>>,
}

/// One command in the history of a stack. It is a release from its submission on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// What its client has said about it.
    pub request: Request,
    /// Its number; 0 if the history does not list it, as when it changes no service.
    pub revision: u64,
    /// Index of the write with which it began.
    pub began: u64,
    /// Index of the write that has submitted or abandoned it; 0 until then.
    pub closed: u64,
    /// Time at which it began.
    pub started: WallTime,
    /// Time at which its progress was last stored.
    pub updated: WallTime,
    /// That progress.
    pub progress: ReleaseProgress,
}

/// What a client says about its command. Source: shoal's own API, `POST /shoal/stacks/{name}/commands`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Request {
    /// A random number that identifies the command. It is the token of its holds too.
    #[serde(rename = "ID")]
    pub id: u64,
    /// Which command it is.
    pub command: Command,
    /// The services that `--service` names; empty for the whole stack.
    pub services: BTreeSet<String>,
    /// Who runs it.
    pub author: String,
    /// The commit of the project's files; empty if there is none.
    pub commit: String,
    /// What it changes, in one line; empty if it changes no service, or is not submitted.
    pub changes: String,
    /// True if its client does not wait for the result.
    pub is_detached: bool,
}

/// A command that changes a stack. Variants are appended and never reordered, because their position is stored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// `shoal stack deploy`.
    #[default]
    Deploy,
    /// `shoal stack rollback`.
    Rollback,
    /// `shoal stack rm`.
    Remove,
}

impl Command {
    /// Returns the word that follows `shoal stack`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Deploy => "deploy",
            Self::Rollback => "rollback",
            Self::Remove => "rm",
        }
    }
}

/// How far a release has come.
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
    /// True if a route has failed the release or, while the release is running, fails its checks now.
    pub has_failed_route: bool,
}

/// The state or the result of a command. Variants are appended and never reordered, because their position is stored.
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
    /// Its client has submitted nothing so far. It may still build, or may have been killed.
    Begun,
    /// Its client has ended without a submission.
    Abandoned,
}

impl ReleaseState {
    /// Returns true for a release that has no result yet.
    pub fn is_active(self) -> bool {
        matches!(self, Self::Running | Self::Undoing)
    }

    /// Returns false for a command that has not changed anything.
    pub fn is_submitted(self) -> bool {
        !matches!(self, Self::Begun | Self::Abandoned)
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
            Self::Begun => "begun",
            Self::Abandoned => "abandoned",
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

impl Entry {
    /// Returns the index of its client's last write. The command with the highest one is the latest.
    pub fn last_index(&self) -> u64 {
        self.began.max(self.closed)
    }
}

impl Request {
    /// Names the command, as in `'shoal stack deploy' of ada on laptop`.
    pub fn title(&self) -> String {
        format!("'shoal stack {}' of {}", self.command.name(), self.author)
    }

    /// Refuses a command that would overwrite one which began later, as a slow build would do to the next commit. A command
    /// without changes only disturbs a release that still runs.
    pub fn check_order(&self, history: &[Entry], has_changes: bool) -> Result<(), Overtaken> {
        let mut later = history
            .iter()
            .skip_while(|entry| entry.request.id != self.id)
            .skip(1);
        let newer = later.find(|entry| {
            let state = entry.progress.state;
            state.is_submitted()
                && (has_changes || state.is_active())
                && entry.request.overlaps(self)
        });
        newer.map_or(Ok(()), |entry| Err(Overtaken(entry.request.title())))
    }

    /// Returns true if two commands are about at least one common service.
    fn overlaps(&self, other: &Self) -> bool {
        self.services.is_empty()
            || other.services.is_empty()
            || !self.services.is_disjoint(&other.services)
    }
}

/// A command that began later was submitted first. This has its title.
#[derive(Debug, thiserror::Error)]
#[error(
    "no service was changed, as {0} began later and was submitted first; run this command again if it is still wanted"
)]
pub struct Overtaken(String);

impl StackRecord {
    /// Returns the highest index in the record.
    pub fn last_index(&self) -> u64 {
        let commands = self.history.iter().map(Entry::last_index);
        commands
            .chain([self.version, self.last_step])
            .max()
            .unwrap_or(0)
    }

    /// Returns the commands that were submitted.
    pub fn releases(&self) -> impl Iterator<Item = &Entry> {
        self.history
            .iter()
            .filter(|entry| entry.progress.state.is_submitted())
    }

    /// Returns the command that was submitted last.
    pub fn last_release(&self) -> Option<&Entry> {
        self.releases().max_by_key(|entry| entry.closed)
    }

    /// Returns the release that has no result yet. A submission ends the one before, so there is at most one.
    pub fn running(&self) -> Option<&Entry> {
        self.history
            .iter()
            .find(|entry| entry.progress.state.is_active())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    #[test]
    fn golden_bytes() {
        let entry = Entry {
            request: Request {
                id: 3,
                command: Command::Remove,
                services: ["w".to_owned()].into(),
                author: "a".to_owned(),
                commit: "c".to_owned(),
                changes: "h".to_owned(),
                is_detached: true,
            },
            revision: 4,
            began: 5,
            closed: 6,
            started: WallTime(7),
            updated: WallTime(8),
            progress: ReleaseProgress {
                state: ReleaseState::Abandoned,
                step: 9,
                steps: 10,
                wait: "t".to_owned(),
                cause: "x".to_owned(),
                has_failed_route: true,
            },
        };
        let record = StackRecord {
            name: "s".to_owned(),
            version: 1,
            last_step: 2,
            history: vec![entry],
            is_unproven: true,
            pruned: ["o".to_owned()].into(),
            routes: [("u".to_owned(), Some(11))].into(),
            snapshot: Snapshot {
                report: "r".to_owned(),
                checkpoint: "p".to_owned(),
                elapsed_ms: 12,
            },
            copies: Copies {
                done: 13,
                sequence: 14,
                error: "y".to_owned(),
            },
        };

        let want = b"\x01\x01s\x01\x02\x01\x03\x02\x01\x01w\x01a\x01c\x01h\x01\x04\x05\x06\x07\x08\x07\x09\x0a\x01t\x01x\x01\
                     \x01\x01\x01o\x01\x01u\x01\x0b\x01r\x01p\x0c\x0d\x0e\x01y";
        assert_eq!(codec::encode(&record).unwrap(), want);
        assert_eq!(codec::decode::<StackRecord>(want).unwrap(), record);
    }
}
