//! A release as one state machine: [`Release::step`] takes the observed state and the time, and returns what to do next.
//!
//! Deployments, rollbacks and undos are all a [`Plan`]. An [`Execution`] runs a release and then its undo. Its driver
//! performs the operations and the checks of routes, and decides nothing. That is the [`Executor`] on the holder of the
//! catalog lease or, in a cluster that cannot store releases, the client. So this package depends on the protocol alone.
//! It does no I/O and reads no clock. docs/design/releases.md explains the rules.

#![warn(missing_docs)]

mod action;
pub mod conflicts;
mod deadline;
mod dependency;
mod effect;
mod execution;
mod executor;
mod failure;
mod handover;
mod machine;
mod monitor;
mod plan;
pub mod report;
mod request;
mod returns;
mod routes;
pub mod slots;
mod status;
mod submission;
#[cfg(test)]
mod tests;
mod undo;
mod version;
mod write;
mod written;

pub use action::{Action, Observed, Operation, Outcome, Response, Wait};
pub use execution::{Execution, Next};
pub use executor::{Executor, Observation, Successor, Work};
pub use failure::{Cause, Failure};
pub use handover::{is_stopping, stop_limit};
pub use machine::Release;
pub use monitor::{Monitor, Verdict, stable_period};
pub use plan::{
    Change, Dependency, Handover, Intent, Member, Need, OnFailure, Plan, Pull, Purpose, Removal,
    RouteRules, Step,
};
pub use routes::{Check, CheckOutcome, Route};
pub use status::{Status, is_steady};
pub use submission::{
    FormatError, PLAN_BYTES_MAX, STORED_BYTES_MAX, StoredPlan, Submission, new_service_id,
};
pub use undo::{ReplacedSecret, Stay, Undo};
pub use version::is_same_version;
pub use write::{Context, Edit, Group, ServiceWrite};
