//! The replicated state: its CRDTs, the order of users' writes, and the guards against stale copies.
//!
//! Start at [`store`].

pub mod catalog;
pub(crate) mod clock_skew;
pub mod stacks;
pub(crate) mod stale_state;
pub mod store;
