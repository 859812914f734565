//! Carries out and judges the releases of a stack. It does no I/O and reads no clock.
//!
//! | term | type | meaning |
//! | --- | --- | --- |
//! | plan | [`Plan`] | the services to write, and what they are judged by |
//! | rollout | [`Rollout`] | carries out one plan, [phase](Phase) by phase, to its [`Outcome`] |
//! | release | [`Release`] | the rollout of a submitted plan and, if that fails, the rollout of its undo |
//! | executor | [`Executor`] | turns each step of a release into a write, on the holder of the catalog lease |
//!
//! A client plans from a [`StackState`], and hands its plan over in a [`Submission`]. docs/design/releases.md explains the
//! rules.

#![warn(missing_docs)]

mod action;
pub mod conflicts;
mod deadline;
mod dependency;
mod effect;
mod executor;
mod failure;
mod handover;
mod intent;
mod migrations;
mod monitor;
mod need;
pub mod part;
mod plan;
mod published_ports;
mod release;
pub mod report;
mod returns;
mod revision;
mod rollout;
mod routes;
pub mod slots;
mod state;
mod status;
mod submission;
#[cfg(test)]
mod tests;
mod undo;
mod version;
mod write;
mod written;

pub use action::{Action, Observed, Operation, Outcome, Response, Wait};
pub use executor::{Executor, Observation, Work};
pub use failure::{Cause, Failure};
pub use intent::Intent;
pub use monitor::{Monitor, Verdict, stable_period};
pub use need::Need;
pub use part::PLAN_BYTES_MAX;
pub use plan::{
    Change, Dependency, Handover, Member, Obsolete, OnFailure, Plan, Pull, Purpose, Removal,
    RouteRules, Step, StoredPlan,
};
pub use release::{Next, Release};
pub use revision::SavedService;
pub use rollout::{Phase, Predecessor, Rollout};
pub use routes::{Check, CheckOutcome, Route};
pub use state::StackState;
pub use status::{Status, is_steady};
pub use submission::{SERVICES_MAX, Submission, TooLarge, new_service_id};
pub use undo::{ReplacedSecret, Stay, Undo};
pub use version::is_same_version;
pub use write::{Context, Edit, Group, ServiceWrite};
pub use written::Written;
