//! Cluster membership as this node sees it: connections, health, roles and the topology of links.

pub(super) mod nodes;
pub(super) mod roles;
pub(super) mod topology;
