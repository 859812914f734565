//! What a write asks of a service. The same state of its update is a success for one intent, and a failure for another.

use serde::{Deserialize, Serialize};
use shoal_protocol::docker_api::Service;
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::value::UpdateState;

/// The change that was requested for a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Intent {
    /// An update to a new spec, which fails by being rolled back.
    Update,
    /// A rollback to the previous spec.
    Rollback,
    /// No update, as when a service only gets other volumes. An earlier rollback is not its failure.
    Unchanged,
    /// A change that replaces no task, made while an update is paused. It stays paused, so tasks of two versions run.
    WhilePaused,
}

impl Intent {
    /// Returns the intent of writing `spec`. `service` is the state before the write.
    pub fn of_write(spec: &ServiceSpec, service: &Service) -> Self {
        if is_paused(service) && spec.has_same_tasks(&service.spec) {
            Self::WhilePaused
        } else {
            Self::Update
        }
    }

    /// Returns the intent of a command that gives a service other volumes, and so starts no update.
    pub fn of_volume_change(service: &Service) -> Self {
        if is_paused(service) {
            Self::WhilePaused
        } else {
            Self::Unchanged
        }
    }
}

fn is_paused(service: &Service) -> bool {
    matches!(
        service.update_state(),
        Some(UpdateState::Paused | UpdateState::RollbackPaused)
    )
}
