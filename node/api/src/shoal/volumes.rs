//! The routes below `/shoal/volumes` and `/shoal/moves`: volumes on any node, and moves between nodes.

pub(crate) mod cluster_routes;
pub(crate) mod move_coordinator;
pub(crate) mod move_plan;
pub(crate) mod peer_routes;
