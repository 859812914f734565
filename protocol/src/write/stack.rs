//! The writes that begin and advance the release of a stack.

use serde::{Deserialize, Serialize};

use super::handover::{HoldStep, ServiceBatch};
use super::{CredentialsChange, Write};
use crate::stack::{Copies, ReleaseEntry, ReleaseProgress, Snapshot};
use crate::{Kind, ObjectId, ServiceId};

/// A change of a stack's record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StackChange {
    /// Begins a release, which supersedes a running one, and removes its client's lock.
    Submit {
        /// Identifier of that lock. Nothing is written unless the client still has it.
        lock: ObjectId,
        /// The release. It gets its times from the write.
        entry: ReleaseEntry,
        /// Its state before the first step.
        snapshot: Snapshot,
        /// Its encoded plan.
        #[serde(with = "serde_bytes")]
        plan: Vec<u8>,
    },
    /// Stores the next step of the running release, together with its effect.
    Advance(Advance),
    /// Stores what the client of a release has copied.
    ReportCopies {
        /// Identifier of the release.
        id: u64,
        /// The report.
        copies: Copies,
    },
    /// Removes the record of a stack that no longer exists.
    Forget {
        /// The version of the record that the caller read.
        version: u64,
    },
}

/// One step of a release.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Advance {
    /// The version of the record that the caller read.
    pub version: u64,
    /// The progress after the effect.
    pub progress: ReleaseProgress,
    /// The state after the effect.
    pub snapshot: Snapshot,
    /// The next plan, if an undo begins.
    #[serde(with = "serde_bytes")]
    pub plan: Option<Vec<u8>>,
    /// What changes besides the record.
    pub effect: Effect,
}

/// What a step changes. It is not a [`Write`], so that writes cannot be nested without a limit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Effect {
    /// Nothing.
    None,
    /// Services are created, updated or removed.
    Services(ServiceBatch),
    /// A service returns to its previous spec.
    Rollback {
        /// Identifier of the service.
        id: ServiceId,
        /// Index of the service that the caller read.
        version: u64,
    },
    /// These services are removed, unless they are gone already.
    Remove(Vec<ServiceId>),
    /// The release's holds on these services begin or end.
    Hold(Vec<ServiceId>, HoldStep),
    /// The release is over.
    CleanUp(Cleanup),
}

/// What the end of a release changes in the configs that clients read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cleanup {
    /// The result for its entry in the history; `None` leaves that unfinished.
    pub result: Option<String>,
    /// What happens to the rollback record.
    pub record: RecordFate,
    /// The services whose spec in that record is replaced, each with the JSON of the new one.
    pub rebased: Vec<(String, String)>,
    /// The secrets and configs to remove, unless a service uses them or can roll back to them.
    pub unused_files: Vec<(Kind, ObjectId)>,
}

/// What happens to the rollback record of a stack when a release ends.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecordFate {
    /// It stays as it is. The next deployment adds to an unfinished one.
    #[default]
    Keep,
    /// It is no longer unfinished, since the stack runs a version that has served.
    Finish,
    /// A rollback has used it up.
    Remove,
}

impl Effect {
    /// Returns the write that has this effect alone, if there is one. `token` identifies the release.
    pub fn to_write(&self, token: u64) -> Option<Write> {
        match self {
            Self::None | Self::Remove(_) | Self::CleanUp(_) => None,
            Self::Services(batch) => Some(match &batch.changes[..] {
                [change] if batch.held.is_empty() && !batch.skips_checks => change.to_write(),
                _ => Write::ServiceBatch(Box::new(batch.clone())),
            }),
            &Self::Rollback { id, version } => Some(Write::UpdateService {
                id,
                version,
                spec: String::new(),
                rollback: true,
                credentials: CredentialsChange::Keep,
            }),
            Self::Hold(services, step) => Some(Write::Hold {
                services: services.clone(),
                token,
                step: *step,
            }),
        }
    }
}
