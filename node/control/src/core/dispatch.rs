//! Routes messages, changed records, actions and queries between the parts of [`super::Control`].
//!
//! Only `core.rs` and these modules use the fields of `Control`. They determine the order in which the parts run.

mod cache_check;
mod changes;
pub(super) mod fence;
mod messages;
pub(super) mod provisional;
mod queries;
mod services;
mod settle;
mod volumes;
