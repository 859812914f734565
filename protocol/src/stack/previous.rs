//! What version 0.7 stores and sends about a stack. The record is migrated, and the writes are only decoded and refused.

#![expect(
    missing_docs,
    reason = "the fields only give a released format its shape"
)]

use serde::{Deserialize, Serialize};

use super::{Copies, ReleaseProgress, Snapshot};
use crate::write::handover::{HoldStep, ServiceBatch};
use crate::write::stack::RecordFate;
use crate::{Key, Kind, ObjectId, ServiceId, WallTime};

/// The tag of [`key`].
pub const TAG: u8 = 6;

/// The label of the config with which clients before 0.8 lock a stack.
pub const LOCK_LABEL: &str = "shoal.stack.locked-by";

/// Why such a client cannot change a stack.
pub const REFUSAL: &str = "this cluster has nodes with shoal 0.8, so only that client changes stacks: install it, upgrade all \
                           nodes, and run 'shoal upgrade finish'";

/// Returns the key of a stack's [`Record`].
pub fn key(stack: &str) -> Key {
    super::key(TAG, stack, 0)
}

/// The last ten releases of a stack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub name: String,
    pub lock: String,
    pub version: u64,
    pub current: Release,
    pub earlier: Vec<Release>,
    pub snapshot: Snapshot,
    pub copies: Copies,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    pub id: u64,
    pub revision: u64,
    pub command: String,
    pub author: String,
    pub is_detached: bool,
    pub started: WallTime,
    pub updated: WallTime,
    pub progress: ReleaseProgress,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    Submit {
        lock: ObjectId,
        entry: Release,
        snapshot: Snapshot,
        #[serde(with = "serde_bytes")]
        plan: Vec<u8>,
    },
    Advance {
        version: u64,
        progress: ReleaseProgress,
        snapshot: Snapshot,
        #[serde(with = "serde_bytes")]
        plan: Option<Vec<u8>>,
        effect: Effect,
    },
    ReportCopies {
        id: u64,
        copies: Copies,
    },
    Forget {
        version: u64,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Effect {
    None,
    Services(ServiceBatch),
    Rollback {
        id: ServiceId,
        version: u64,
    },
    Remove(Vec<ServiceId>),
    Hold(Vec<ServiceId>, HoldStep),
    CleanUp {
        result: Option<String>,
        record: RecordFate,
        rebased: Vec<(String, String)>,
        unused_files: Vec<(Kind, ObjectId)>,
    },
}
