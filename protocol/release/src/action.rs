//! The input and the output of [`crate::Rollout::step`].

use shoal_protocol::stack::Copies;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};
use shoal_protocol::docker_api::{DataCopy, ReleaseStatus, ServiceStates};

use crate::failure::Cause;
use crate::need::Need;
use crate::plan::{Obsolete, Removal};
use crate::routes::Check;
use crate::undo::Undo;
use crate::write::ServiceWrite;

/// What the executor has learned since the last step.
#[derive(Debug, Clone, Copy)]
pub struct Observed<'a> {
    /// The services of the stack.
    pub states: &'a ServiceStates,
    /// The names of the services that releases have removed.
    pub pruned: &'a BTreeSet<String>,
    /// What the client of the release has copied.
    pub copies: &'a Copies,
    /// The result of pulling the plan's images, once there is one.
    pub pulled: Option<&'a Result<(), String>>,
    /// The last check of each route, by the route's name.
    pub checks: &'a BTreeMap<String, Check>,
    /// The response to the last action, if that was an operation.
    pub response: Option<&'a Response>,
}

/// The response to an operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Response {
    /// It has succeeded.
    Done,
    /// It was refused with this message, and will not happen.
    Refused(String),
    /// It has met a conflict, or has got no response. The step is decided again. That is safe, because each write names the
    /// step before it, so that at most one of them happens.
    Retry,
}

/// What a rollout asks for.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Perform an operation, and report the response.
    Perform(Operation),
    /// Observe again shortly.
    Wait(Wait),
    /// It has failed for these causes, the first one first. Carry out the undo as a rollout of its own.
    Undo(Vec<Cause>, Box<Undo>),
    /// It is over.
    Finish(Outcome),
}

/// A change of the catalog.
#[derive(Debug, Clone, PartialEq)]
pub enum Operation {
    /// Write the service of a step.
    Write(Box<ServiceWrite>),
    /// Hold the services with these IDs, which stops their tasks. The holds end with the write, or with the release.
    Stop(Vec<String>),

    /// Remove services.
    Remove(Vec<Removal>),
    /// Remove secrets, configs and networks.
    RemoveObjects(Vec<Obsolete>),
}

/// What a release waits for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Wait {
    /// The cluster does not respond, or has no quorum. This time counts against nobody.
    Cluster,
    /// The migration with this name, which an earlier release has started, still runs.
    Migration(String),
    /// The client copies data. The number counts the copies of the release from 0.
    Copy(u64, DataCopy),
    /// Nodes pull the images of the services that run no task now.
    Pull,
    /// A service cannot be written yet.
    Dependency {
        /// Its name.
        service: String,
        /// The name of the service that it waits for.
        dependency: String,
        /// What it needs of that.
        need: Need,
    },
    /// The service with this name has to stop before another one takes over.
    Stop(String),
    /// An undo is about to remove the service with this name.
    Removal(String),
    /// The service with this name has not converged.
    Service(String),
    /// The route with this name has not passed a check since all services converged.
    Route(String),
    /// The new version of the worker with this name is watched for a crash.
    Watch(String),
    /// The old version of the backend with this name still runs.
    Drain(String),
}

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => f.write_str(ReleaseStatus::NO_QUORUM),
            Self::Migration(name) => write!(
                f,
                "waiting for {name}, which an earlier deployment has started"
            ),
            Self::Copy(..) => f.write_str("waiting for its client to copy data"),
            Self::Pull => f.write_str("waiting for nodes to pull images"),
            Self::Removal(name) => write!(f, "waiting to remove {name}"),
            Self::Stop(name) => write!(f, "waiting for {name} to stop"),
            Self::Dependency {
                service,
                dependency,
                need,
            } => write!(f, "{service} waits for {dependency} to {need}"),
            Self::Service(name) => write!(f, "waiting for {name} to converge"),
            Self::Route(name) => write!(f, "waiting for a good response from {name}"),
            Self::Watch(name) => write!(f, "watching the new version of {name}"),
            Self::Drain(name) => write!(f, "waiting for the old version of {name} to stop"),
        }
    }
}

/// The result of a rollout that is not undone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// All services run their new version, and the routes work.
    Succeeded,

    /// It has failed for these causes, the first one first, and nothing can return.
    Failed(Vec<Cause>),
    /// Somebody else has removed the service with this name, or has given it another version.
    Overtaken(String),
}

impl Outcome {
    /// Returns true if routes have failed, and no service has.
    pub fn is_failure_of_routes(&self) -> bool {
        matches!(self, Self::Failed(causes) if causes.iter().all(|cause| matches!(cause, Cause::Route { .. })))
    }
}
