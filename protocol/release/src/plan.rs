//! What a release is meant to do. A plan does not change once the release has begun.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_protocol::docker_api::{DataCopy, Service};
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::value::UpdateState;

/// The services to write, and what the release is judged by.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Plan {
    /// The services in the order of their writes.
    pub steps: Vec<Step>,
    /// The services that succeed or are undone together. Empty if a failure is not undone.
    pub members: Vec<Member>,
    /// The routes that have to work.
    pub routes: RouteRules,
    /// The names of the secrets that only carry mounted files, such as code. They are no passwords.
    pub sent_files: BTreeSet<String>,
    /// The services that run no task now, so that nodes have to pull their images.
    pub pulls: Vec<Pull>,
    /// The services to remove: after a success or, in an undo, after the last write.
    pub pruned: Vec<Removal>,
    /// What the release is.
    pub purpose: Purpose,
    /// True if updates skip their checks and their watch.
    pub skips_checks: bool,
    /// True if the release ends with its last write.
    pub is_detached: bool,
    /// The user's limit for all services to converge.
    pub timeout: Option<Duration>,
    /// Total time for which the cluster may be out of reach; `None` if the driver is part of it.
    pub outage_max: Option<Duration>,
    /// In an undo, the previous specs that have got a new password. A later undo or rollback has to return to these.
    pub rebased: BTreeMap<String, ServiceSpec>,
    /// Written only.
    #[serde(flatten, skip_deserializing)]
    pub previous_release: PreviousReleaseFields,
}

/// The fields without which version 0.7 cannot read a plan. They are true in each cluster that it shares with this version.
#[derive(Debug, Clone, Copy, Default)]
pub struct PreviousReleaseFields;

impl Serialize for PreviousReleaseFields {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map([("has_holds", true), ("has_exclusion", true)])
    }
}

/// The kind of a release.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    /// `shoal stack deploy`.
    #[default]
    Deployment,
    /// `shoal stack rollback`.
    Rollback,
    /// The undo of either.
    Undo,
}

/// An image that nodes have to pull while its login is valid.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pull {
    /// The name of its service.
    pub service: String,
    /// False if a node has the image already, as after `docker load`. The others may then be unable to get it.
    pub is_required: bool,
}

/// A service to remove.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    /// Its name.
    pub name: String,
    /// Its identifier.
    pub id: String,
}

/// What happens to one service.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Step {
    /// The spec that the service has afterwards.
    pub spec: ServiceSpec,
    /// The index and the spec that it had when the plan was made; `None` for a new service.
    pub before: Option<(u64, ServiceSpec)>,
    /// How it is written.
    pub change: Change,
    /// What it waits for.
    pub dependencies: Vec<Dependency>,
    /// True if another service waits for this one to complete. Only that wait judges it.
    pub is_migration: bool,
    /// What it takes over from other services.
    pub handover: Handover,
}

/// What has to happen to other services before a step is written.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handover {
    /// The names of the services that have to stop, as this one takes over or copies their data.
    pub stops: Vec<String>,
    /// Pruned services that are removed with the write, as this one takes over their ports, routes or data.
    pub replaces: Vec<Removal>,
    /// The names of the services of later steps whose routes this one takes over.
    pub takes_routes_of: Vec<String>,
    /// The data that is copied once its writers have stopped.
    pub copies: Vec<DataCopy>,
}

impl Handover {
    /// Returns true if the step is an ordinary write.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the names of the services that have to stop. One whose data is migrated names itself.
    pub fn stopped(&self) -> impl Iterator<Item = &str> {
        let replaced = self.replaces.iter().map(|removal| &removal.name);
        self.stops.iter().chain(replaced).map(String::as_str)
    }

    /// Returns the names of all services that give something up.
    pub fn partners(&self) -> impl Iterator<Item = &str> {
        let with_routes = self.takes_routes_of.iter().map(String::as_str);
        self.stopped().chain(with_routes)
    }
}

/// The kind of a step's write.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// There is no write.
    #[default]
    Keep,
    /// The service keeps its spec, but the driver may have to send something, such as a new login.
    Refresh,
    /// The service is created.
    Create,
    /// It gets another spec.
    Update,
    /// It returns to its own previous spec, by its rollback policy.
    Rollback,
}

impl Change {
    /// Returns true if the service gets a new spec.
    pub fn has_new_spec(self) -> bool {
        match self {
            Self::Keep | Self::Refresh => false,
            Self::Create | Self::Update | Self::Rollback => true,
        }
    }
}

/// A condition for the write of a step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dependency {
    /// The name of a service. Unless an earlier step has it, nothing is waited for.
    pub service: String,
    /// What is needed of it.
    pub need: Need,
    /// False if the step is written even if that fails.
    pub is_required: bool,
}

/// What a service needs of a dependency. It is displayed as a verb.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Need {
    /// Its tasks have started.
    Started,
    /// Its tasks are healthy.
    Healthy,
    /// Its tasks have exited with 0.
    Completed,
    /// All its traffic goes to its new version, which may still be watched.
    NewVersion,
}

impl fmt::Display for Need {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Started => "start",
            Self::Healthy => "become healthy",
            Self::Completed => "complete",
            Self::NewVersion => "serve its new version",
        })
    }
}

/// A service that the release changes, or that an unfinished release before it has changed.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Member {
    /// Its name.
    pub name: String,
    /// The spec that last served; `None` if the service did not exist.
    pub previous: Option<ServiceSpec>,
    /// What happens to it if the release fails.
    pub on_failure: OnFailure,
}

/// What happens to a service if its release fails.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnFailure {
    /// It returns, as its user has asked.
    Return,
    /// It returns, unless the cluster says that it has data.
    ReturnIfStateless,
    /// It stays, since it may have converted its data.
    Stateful,
    /// It stays, by its update settings.
    #[default]
    Configured,
    /// It is a migration or a job.
    RanOnce,
    /// It has exchanged data, a port or a route with a service that stays.
    Linked,
    /// Somebody else has given it another version.
    Overtaken,
}

/// Which routes have to work after a release.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteRules {
    /// The names of the routes that worked before it, whichever service has them now.
    pub worked: BTreeSet<String>,
    /// The status that such a route had, if it must not lose its page.
    pub statuses: BTreeMap<String, u16>,
    /// The services whose routes have to work even if they did not before. Nothing else would show that a new version
    /// works.
    pub sites: BTreeSet<String>,
    /// The services whose routes are not judged.
    pub exempt: BTreeSet<String>,
    /// True if other routes get time to respond well, for the report.
    pub warms_up: bool,
}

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

impl Plan {
    /// Returns the step of the service with this name.
    pub fn step(&self, name: &str) -> Option<&Step> {
        self.steps.iter().find(|step| step.spec.name == name)
    }

    /// Returns true if the failure of this service undoes the release.
    pub(crate) fn has_member(&self, name: &str) -> bool {
        self.members.iter().any(|member| member.name == name)
    }
}
