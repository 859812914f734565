//! Joining, roles, keys, lost nodes, disks and recovery.

mod acknowledged;
mod autolock;
mod boot;
mod bootstrap;
mod clocks;
mod cpu_starvation;
mod disk;
mod durability;
mod failover;
mod keys;
mod leave;
mod pauses;
mod peers;
mod readmission;
mod recovery;
mod rejoin;
mod released;
mod roles;
mod star;
mod tcp;
pub(crate) mod unauthorized;
