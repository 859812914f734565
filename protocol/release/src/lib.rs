//! A release as one state machine: [`Release::step`] takes the observed state and the time, and returns what to do next.
//!
//! Deployments, rollbacks and undos are all a [`Plan`]. A driver performs the writes and the checks of routes, and decides
//! nothing. Both the client and the simulator are such drivers, so this package depends on the protocol alone. It does no
//! I/O and reads no clock. docs/design/releases.md explains the rules.

#![warn(missing_docs)]

mod action;
mod deadline;
mod dependency;
mod failure;
mod machine;
mod monitor;
mod plan;
mod request;
mod routes;
pub mod slots;
mod status;
#[cfg(test)]
mod tests;
mod undo;
mod version;
mod write;
mod written;

pub use action::{Action, Observed, Outcome, Response, Wait};
pub use failure::{Cause, Failure};
pub use machine::Release;
pub use monitor::{Monitor, Verdict};
pub use plan::{Change, Dependency, Intent, Member, Need, OnFailure, Plan, RouteRules, Step};
pub use routes::{Check, CheckOutcome, Route};
pub use status::{Status, is_steady};
pub use undo::{ReplacedSecret, Stay, Undo};
pub use version::is_same_version;
pub use write::ServiceWrite;
