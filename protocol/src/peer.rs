//! What nodes send each other, and the consensus that those messages carry.
//!
//! Start at [`message`].

pub mod catalog;
pub mod discovery;
pub mod fence;
pub mod lease;
pub mod lineage;
pub mod message;
