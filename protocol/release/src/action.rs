//! The input and the output of [`crate::Release::step`].

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use shoal_protocol::docker_api::{DataCopy, ReleaseStatus, ServiceStates};

use crate::failure::Cause;
use crate::plan::{Need, Pull, Removal};
use crate::routes::Check;
use crate::undo::Undo;
use crate::write::ServiceWrite;

/// What the driver has learned since the last step.
#[derive(Debug, Clone, Copy)]
pub struct Observed<'a> {
    /// The services of the stack; `None` if the cluster did not respond.
    pub states: Option<&'a ServiceStates>,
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
    /// The service has changed since it was observed. Nothing was written.
    Conflict,
    /// It was refused with this message, and will not happen.
    Refused(String),
    /// The connection or the quorum was lost. It may still happen.
    InDoubt,
}

/// What the driver does next.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Perform an operation, and report the response.
    Perform(Operation),
    /// Observe again shortly.
    Wait(Wait),
    /// The release has failed for these causes, the first one first. Carry out the undo as a release of its own.
    Undo(Vec<Cause>, Box<Undo>),
    /// The release is over.
    Finish(Outcome),
}

/// A request to the cluster. Each may be repeated.
#[derive(Debug, Clone, PartialEq)]
pub enum Operation {
    /// Write the service of a step.
    Write(Box<ServiceWrite>),
    /// Hold the services with these IDs, which stops their tasks. The holds end with the write, or with the release.
    Stop(Vec<String>),
    /// Copy data. The number counts the copies of the release from 0.
    Copy(u64, DataCopy),
    /// Have nodes pull images.
    Pull(Vec<Pull>),
    /// Remove services.
    Remove(Vec<Removal>),
}

/// What a release waits for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Wait {
    /// The cluster does not respond, or has no quorum. This time counts against nobody.
    Cluster,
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
}

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => f.write_str(ReleaseStatus::NO_QUORUM),
            Self::Removal(name) => write!(f, "waiting to remove {name}"),
            Self::Stop(name) => write!(f, "waiting for {name} to stop"),
            Self::Dependency {
                service,
                dependency,
                need,
            } => write!(f, "{service} waits for {dependency} to {need}"),
            Self::Service(name) => write!(f, "waiting for {name} to converge"),
            Self::Route(name) => write!(f, "waiting for a good response from {name}"),
        }
    }
}

/// The result of a release that is not undone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// All services run their new version, and the routes work.
    Succeeded,
    /// All services are written, and nobody has judged them.
    Detached,
    /// It has failed for these causes, the first one first, and nothing can return.
    Failed(Vec<Cause>),
    /// Somebody else has given the service with this name another version. An undo would overwrite that.
    Overtaken(String),
    /// The cluster was out of reach for too long, which says nothing about the new version.
    Unknown,
}
