//! Operations on one container, whether a task's or a standalone one: launch, stop, attach, exec, copy, logs and stats.
//!
//! These run in the daemon. The code that runs in the container's supervisor is in [`super::supervisor`].

pub(super) mod attach;
mod copy;
pub(super) mod diff;
mod exec;
pub(super) mod health;
mod launch;
pub(super) mod lifecycle;
pub(crate) mod logs;
pub(super) mod ops;
mod stats;
mod top;
pub(super) mod write_limit;
