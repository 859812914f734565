//! The writes that change the record of a stack.

use serde::{Deserialize, Serialize};

use super::handover::{HoldStep, ServiceBatch};
use super::{CredentialsChange, Write};
use crate::stack::{Copies, ReleaseProgress, Request, RouteStatuses, Snapshot};
use crate::{Kind, ObjectId, ServiceId};

/// A change of a stack's record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StackChange {
    /// Adds a command to the history. That has no other effect.
    Begin(Request),
    /// Notes that a command has ended without a submission.
    Abandon {
        /// Identifier of the command.
        id: u64,
        /// Why it has ended.
        cause: String,
    },
    /// Begins a release, which supersedes a running one.
    Submit(Submit),
    /// Stores the next step of the running release, together with its effect.
    Advance(Advance),
    /// Stores what the client of a release has copied.
    ReportCopies {
        /// Identifier of the release.
        id: u64,
        /// The report.
        copies: Copies,
    },
    /// Replaces what earlier versions have stored about the stack with a record.
    Migrate,
    /// Removes the record of a stack that no longer exists.
    Forget,
}

/// The first write of a release.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Submit {
    /// The version of the record from which the plan was made.
    pub version: u64,
    /// The command.
    pub request: Request,
    /// Its progress before the first step.
    pub progress: ReleaseProgress,
    /// Its state before the first step.
    pub snapshot: Snapshot,
    /// Its encoded plan.
    #[serde(with = "serde_bytes")]
    pub plan: Vec<u8>,
    /// What a rollback restores from now on; `None` leaves that as it is.
    #[serde(with = "serde_bytes")]
    pub rollback: Option<Vec<u8>>,
    /// True if the stack is unproven from now on.
    pub is_unproven: bool,
    /// The routes that worked before the release.
    pub routes: RouteStatuses,
}

/// One step of a release.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Advance {
    /// The last step of the record that the caller read.
    pub last_step: u64,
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
    /// These secrets, configs and networks are removed, unless something still needs them.
    RemoveObjects(Vec<(Kind, ObjectId)>),
    /// The release is over.
    End(End),
}

/// What the end of a release changes in the record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    /// What happens to the specs for a rollback.
    pub fate: RecordFate,
    /// Those specs again, if an undo has given some of them a new password.
    #[serde(with = "serde_bytes")]
    pub rollback: Option<Vec<u8>>,
    /// The specs of all services after a success.
    #[serde(with = "serde_bytes")]
    pub revision: Option<Vec<u8>>,
}

/// What the end of a release means for the specs that a rollback restores.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecordFate {
    /// They stay. While the stack is unproven, the next deployment adds to them.
    #[default]
    Keep,
    /// They stay, and the stack is proven, since it runs a version that has served.
    Finish,
    /// A rollback has used them up.
    Remove,
}

impl Effect {
    /// Returns the write that has this effect alone, if there is one. `token` identifies the release.
    pub fn to_write(&self, token: u64) -> Option<Write> {
        match self {
            Self::None | Self::Remove(_) | Self::RemoveObjects(_) | Self::End(_) => None,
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
