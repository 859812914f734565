//! Deployments, updates, drains, jobs and secrets.

pub(crate) mod deploy;
mod drains;
mod health;
mod import;
mod jobs;
mod moves;
mod placement;
mod run;
pub(crate) mod secrets;
mod silent_failures;
mod stack;
mod successors;
mod updates;
