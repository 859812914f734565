//! The write of one step, against the service as it is now and not as it was planned.
//!
//! Each write names the index that was last observed, so of two attempts at most one succeeds.

use shoal_protocol::docker_api::ServiceState;
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::value::UpdateState;

use crate::failure::Cause;
use crate::intent::Intent;
use crate::plan::{Change, Removal, Step};
use crate::version::{is_same_version, replicas};

/// A write that the executor has to make.
#[derive(Debug, Clone, PartialEq)]
pub struct ServiceWrite {
    /// The position of its step in the plan.
    pub step: usize,
    /// The change of the step's own service.
    pub edit: Edit,
    /// What else takes effect with it.
    pub context: Context,
    /// The failures of optional dependencies, despite which it is written.
    pub ignored: Vec<Cause>,
}

/// The change of one service.
#[derive(Debug, Clone, PartialEq)]
pub struct Edit {
    /// How to write it. This differs from the plan's if the service's previous spec is no longer the planned one.
    pub change: Change,
    /// The identifier of the service, and the index that it must still have; `None` for a new service.
    pub target: Option<(String, u64)>,
    /// Its spec, with the replicas that a user has chosen since the plan was made.
    pub spec: ServiceSpec,
}

/// The part of a write that concerns a handover.
#[derive(Debug, Clone, PartialEq)]
pub enum Context {
    /// There is none.
    Alone,
    /// Other services change in the same write.
    Group(Group),
    /// An earlier group has written the service. Ending its hold lets its update begin.
    Deferred,
}

/// The changes of the services that give something up.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Group {
    /// The identifiers of the services that must still be held.
    pub held: Vec<String>,
    /// The services that are removed, each with the index that it must still have.
    pub removed: Vec<(Removal, u64)>,
    /// The services that have left the file, and stay without tasks.
    pub stopped: Vec<Edit>,
    /// The services of later steps. They stay held until their turn.
    pub deferred: Vec<Edit>,
}

impl Edit {
    /// Returns the index that the service must still have; `None` for a new service.
    pub fn index(&self) -> Option<u64> {
        self.target.as_ref().map(|(_, index)| *index)
    }
}

impl ServiceWrite {
    /// Returns the write for the step at `position`, whose service is observed in this state.
    pub(crate) fn new(position: usize, step: &Step, service: Option<&ServiceState>) -> Self {
        let mut write = Self {
            step: position,
            edit: Edit {
                change: step.change,
                target: None,
                spec: step.spec.clone(),
            },
            context: Context::Alone,
            ignored: Vec::new(),
        };
        let (Some((planned, before)), Some(service)) = (&step.before, service) else {
            return write;
        };

        let edit = &mut write.edit;
        edit.target = Some((service.id.clone(), service.index));

        if let Some(replicated) = &mut edit.spec.mode.replicated
            && replicas(&service.spec) != replicas(before)
        {
            replicated.replicas = replicas(&service.spec).or(replicated.replicas);
        }
        if edit.change == Change::Rollback && service.index != *planned {
            edit.change = if is_applied(&step.spec, service) {
                Change::Keep
            } else {
                Change::Update
            };
        }
        write
    }

    /// Returns what the write asks of a service in this state.
    pub(crate) fn intent(&self, service: Option<&ServiceState>) -> Intent {
        let is_updating =
            service.is_some_and(|service| service.update == Some(UpdateState::Updating));
        match self.edit.change {
            Change::Create | Change::Update => Intent::Update,
            // The release continues an update that an earlier one has written.
            Change::Keep | Change::Refresh if is_updating => Intent::Update,
            Change::Keep | Change::Refresh => Intent::Unchanged,
            Change::Rollback => Intent::Rollback,
        }
    }
}

/// Returns true if somebody else has removed the service of a step, or has given it another version than the plan expects.
/// Scaling is no such change, and neither is the cluster's own rollback.
pub(crate) fn is_overtaken(step: &Step, is_written: bool, service: Option<&ServiceState>) -> bool {
    let Some(service) = service else {
        return step.before.is_some() || is_written;
    };

    let is_as_before = step.before.as_ref().is_some_and(|(index, before)| {
        *index == service.index || !is_written && is_same_version(before, &service.spec)
    });
    !is_as_before && !is_same_version(&step.spec, &service.spec) && !is_rolled_back(service)
}

fn is_applied(planned: &ServiceSpec, service: &ServiceState) -> bool {
    let spec = &service.spec;
    is_same_version(planned, spec)
        && planned.labels == spec.labels
        && planned.task_template.force_update == spec.task_template.force_update
}

fn is_rolled_back(service: &ServiceState) -> bool {
    matches!(
        service.update,
        Some(
            UpdateState::RollbackStarted
                | UpdateState::RollbackPaused
                | UpdateState::RollbackCompleted
        )
    )
}
