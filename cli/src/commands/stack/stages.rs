//! What a command does to change a stack, in this order:
//!
//! 1. [`project`] reads the Compose files and what they mount, and builds the images.
//! 2. [`plan`] reads the cluster, and has the package `shoal-plan` draft the changes.
//! 3. [`submit`] uploads what the draft needs, and hands its plan to the cluster. After a conflict it plans again.
//! 4. [`watch`] follows the release. The cluster carries that out with or without this client.
//!
//! A stage uses only those before it, and [`record`] and [`signals`].

pub(super) mod plan;
pub(super) mod project;
pub(super) mod record;
pub(super) mod signals;
pub(super) mod submit;
pub(super) mod watch;
