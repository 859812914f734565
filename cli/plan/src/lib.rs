//! Plans the deployment, the rollback or the removal of a stack. It does no I/O and reads no clock.
//!
//! The client reads a [`Cluster`], and gets a [`Draft`] from a [`Deployment`], from [`rollback::draft`] or from
//! [`removal::draft`]. `--dry-run` prints that draft. Once the client has created the draft's files and networks,
//! [`Draft::submission`] turns it into the plan that the cluster carries out.

mod checks;
mod cluster;
mod deployment;
mod diff;
mod draft;
mod error;
mod handover;
mod history;
pub mod removal;
pub mod review;
pub mod rollback;
mod selection;
mod submission;
mod succession;
pub mod terms;

#[cfg(test)]
mod tests;
mod translation;
pub mod versions;
mod volumes;

pub use cluster::{Cluster, belongs};
pub use deployment::{Deployment, Options};
pub use draft::{
    Action, Draft, Question, ServiceStep, describe_copy, describe_file, describe_storage,
};
pub use error::PlanError;
pub use history::unsubmitted_deployment;
pub use selection::{Selection, check_stack_name};
pub use submission::{Preparation, Settings};
pub use succession::awaited_release;
pub use translation::binds::conflicts::MergeCheck;
pub use volumes::unannounced;
