//! The writes by which a release hands data, ports and routes from one service to another.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{CredentialsChange, Write};
use crate::ServiceId;
use crate::object::Sealed;

/// Time after its last renewal at which a hold ends.
pub const HOLD_EXPIRY: Duration = Duration::from_secs(20);

/// Upper bound on the services of one write.
pub const SERVICES_MAX: usize = 64;

/// A deployment's temporary claim on a service. No update of the service begins while it lasts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// A random number that identifies the deployment.
    pub token: u64,
    /// The number of renewals so far.
    pub renewals: u64,
    /// True if the service runs no task meanwhile.
    pub stops_tasks: bool,
}

/// A step in the life of a deployment's holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HoldStep {
    /// Holds the services, and stops their tasks.
    Stop,
    /// Extends the holds that have not ended.
    Renew,
    /// Ends the holds.
    End,
}

/// Changes of several services that take effect together or not at all.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceBatch {
    /// The changes, each of another service.
    pub changes: Vec<ServiceChange>,
    /// See [`Hold::token`].
    pub token: u64,
    /// The services that must still be held. Otherwise they may have written to data that was copied.
    pub held: Vec<ServiceId>,
    /// The changed services that are held afterwards, as it is not their turn yet.
    pub deferred: Vec<ServiceId>,
    /// See [`crate::value::ServiceObject::skips_checks`].
    pub skips_checks: bool,
}

/// One change of a [`ServiceBatch`]. It is not a [`Write`], so that writes cannot be nested without a limit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceChange {
    /// Identifier of the service.
    pub id: ServiceId,
    /// Index of the service that the caller read; `None` creates it.
    pub version: Option<u64>,
    /// JSON of its spec; `None` removes it.
    pub spec: Option<String>,
    /// `None` keeps its registry credentials, and `Some(None)` removes them.
    pub credentials: Option<Option<Sealed>>,
}

impl ServiceChange {
    /// Returns the write that makes this change alone.
    pub fn to_write(&self) -> Write {
        let Self {
            id,
            version,
            spec,
            credentials,
        } = self.clone();
        match (spec, version) {
            (None, _) => Write::RemoveService { id },
            (Some(spec), None) => Write::CreateService {
                id,
                spec,
                credentials: credentials.flatten(),
            },
            (Some(spec), Some(version)) => Write::UpdateService {
                id,
                version,
                spec,
                rollback: false,
                credentials: credentials.map_or(CredentialsChange::Keep, CredentialsChange::Set),
            },
        }
    }
}

impl ServiceBatch {
    /// Returns its changes as single writes.
    pub fn writes(&self) -> impl Iterator<Item = Write> {
        self.changes.iter().map(ServiceChange::to_write)
    }
}
