//! The services of a stack after a success, to which `shoal stack rollback --to` returns.

use serde::{Deserialize, Serialize};
use shoal_protocol::docker_api::ServiceState;
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::value::UpdateState;

use crate::intent::Intent;
use crate::slots::{Slots, is_done};

/// One service of a revision.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct SavedService {
    /// Its identifier then, after which the volumes of its image are named; empty if its spec names their owner.
    pub id: String,
    /// Its spec, with the images that its tag was resolved to.
    pub spec: ServiceSpec,
    /// True for a job or a migration, which would run again if it got this spec.
    pub runs_once: bool,
}

impl SavedService {
    /// Saves a service with this identifier and spec.
    pub fn new(id: String, spec: ServiceSpec, is_scheduled: bool) -> Self {
        Self {
            id,
            runs_once: (spec.mode.is_job() || spec.is_migration()) && !is_scheduled,
            spec,
        }
    }

    pub(crate) fn of(service: &ServiceState) -> Self {
        // A release with `--service` succeeds beside a service whose own update has failed.
        let spec = match &service.previous_spec {
            Some(previous) if service.update == Some(UpdateState::Paused) => previous.clone(),
            Some(_) | None => service.full_spec(),
        };

        let mut saved = Self::new(service.id.clone(), spec, service.is_scheduled);
        saved.runs_once |=
            !service.is_scheduled && Slots::of(service, Intent::Update).count(is_done) > 0;
        saved
    }
}
