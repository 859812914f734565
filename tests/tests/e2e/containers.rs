//! `exec`, `attach`, logs, events, `docker run`, and what containers leave behind.

mod attach;
mod container_ops;
mod events;
mod exec;
pub(crate) mod leftovers;
mod log_archive;
mod logs;
mod noisy_neighbour;
mod short_names;
mod shutdown;
mod standalone;
mod top;
