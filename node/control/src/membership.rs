//! Membership: who belongs to the cluster, how nodes find and reach each other, and which of them have failed.
//!
//! Start at [`view`], the failure detector.

pub mod bootstrap;
pub mod certificates;
pub mod dialer;
pub mod discovery;
pub mod drain;
pub mod fitness;
pub mod links;
pub(crate) mod partition;
pub mod renewal;
pub mod topology;
pub mod view;
