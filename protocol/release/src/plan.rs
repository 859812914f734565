//! What a release is meant to do. A plan does not change once the release has begun.

use shoal_protocol::Kind;
use shoal_protocol::spec::image_volumes::DATA_OF;
use shoal_protocol::spec::schedule::Schedule;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_protocol::docker_api::DataCopy;
use shoal_protocol::object::Sealed;
use shoal_protocol::spec::ServiceSpec;

use crate::need::Need;
use crate::written::Written;

/// The services to write, and what the release is judged by.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Plan {
    /// The services in the order of their writes.
    pub steps: Vec<Step>,
    /// The services that succeed or are undone together. Empty if a failure is not undone.
    pub members: Vec<Member>,
    /// The services that a superseded release has written and not proven. Each has a step that keeps its spec.
    pub inherited: BTreeMap<String, Written>,
    /// The routes that have to work.
    pub routes: RouteRules,
    /// The names of the secrets that only carry mounted files, such as code. They are no passwords.
    pub sent_files: BTreeSet<String>,
    /// The services that run no task now, so that nodes have to pull their images.
    pub pulls: Vec<Pull>,
    /// The services to remove: after a success or, in an undo, after the last write.
    pub pruned: Vec<Removal>,
    /// The secrets, configs and networks to remove after those services.
    pub obsolete: Vec<Obsolete>,
    /// What the release is.
    pub purpose: Purpose,
    /// True if updates skip their checks and their watch.
    pub skips_checks: bool,

    /// The user's limit for all services to converge.
    pub timeout: Option<Duration>,

    /// In an undo, the previous specs that have got a new password. A later undo or rollback has to return to these.
    pub rebased: BTreeMap<String, ServiceSpec>,
}

/// The plan of a running release, with all that its executor needs. It has no secret in the clear.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct StoredPlan {
    /// The plan, with the specs as they are written.
    pub plan: Plan,
    /// The new login of each service that gets one; `None` removes its login.
    pub logins: BTreeMap<String, Option<Sealed>>,
    /// The logins of the services that an undo would create again.
    pub restored_logins: BTreeMap<String, Option<Sealed>>,
    /// During the undo of a rollback, the members of that rollback. The record has those of a deployment.
    pub served: Vec<Member>,
}

/// The kind of a release.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    /// `shoal stack deploy`.
    #[default]
    Deployment,
    /// `shoal stack rollback`.
    Rollback,
    /// `shoal stack rm`.
    Removal,
    /// The undo of a deployment or a rollback.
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

/// A secret, config or network to remove.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Obsolete {
    /// Its kind.
    pub kind: Kind,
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
    /// The service keeps its spec, but may get a new login.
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

/// A service that the release changes, or that has not proven itself since an earlier release changed it.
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
    /// Somebody else has removed it, or has given it another version.
    Overtaken,
}

impl OnFailure {
    /// Returns what happens to a service whose file does not say.
    pub fn by_default(spec: &ServiceSpec) -> Self {
        if !spec.checks_readiness() && !matches!(Schedule::of(spec), Ok(Some(_))) {
            Self::Configured
        } else if spec.suits_default_guard() && !spec.labels.contains_key(DATA_OF) {
            Self::ReturnIfStateless
        } else {
            Self::Stateful
        }
    }
}

/// Which routes have to work after a release.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteRules {
    /// The names of the routes that worked before it, whichever service has them now.
    pub worked: BTreeSet<String>,
    /// The status that such a route had, if it must not lose its page.
    pub statuses: BTreeMap<String, u16>,
    /// The services with a new route, or with a new version behind their routes. Nothing else would show that they work.
    pub sites: BTreeSet<String>,
    /// The services whose routes are not judged.
    pub exempt: BTreeSet<String>,
    /// True if all other routes have to work too. They failed before, so they fail the release without undoing it: one
    /// broken site must not prevent the repair of another.
    #[serde(default)]
    pub are_all_judged: bool,
    /// True if those other routes get time to respond well.
    pub warms_up: bool,
}

impl Plan {
    /// Returns the step of the service with this name.
    pub fn step(&self, name: &str) -> Option<&Step> {
        self.steps.iter().find(|step| step.spec.name == name)
    }

    /// Returns true if the service of a step gets a new version, from this release or from one that it has superseded.
    pub(crate) fn is_changed(&self, step: &Step) -> bool {
        step.change.has_new_spec() || self.inherited.contains_key(&step.spec.name)
    }

    /// Returns true if the plan creates a service other than the one with this name.
    pub(crate) fn creates_other_than(&self, name: &str) -> bool {
        let mut steps = self.steps.iter();
        steps.any(|step| step.change == Change::Create && step.spec.name != name)
    }

    /// Returns true if the failure of this service undoes the release.
    pub(crate) fn has_member(&self, name: &str) -> bool {
        self.members.iter().any(|member| member.name == name)
    }
}
