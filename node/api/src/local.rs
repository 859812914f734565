//! Docker's routes for the containers, images, volumes and networks of this node, served without Docker Engine.
//!
//! On a node that has a Docker Engine, the middleware sends clients' requests to [`crate::docker_proxy`] instead.

pub(crate) mod containers;
pub(crate) mod disk_usage;
pub(crate) mod exec;
pub(crate) mod images;
pub(crate) mod networks;
pub(crate) mod prune;
pub(crate) mod registry;
pub(crate) mod volumes;
