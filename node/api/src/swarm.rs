//! Docker's Swarm routes: the cluster, and its nodes, services, tasks, networks, secrets and configs.

pub(crate) mod cluster;
pub(crate) mod lookup;
pub(crate) mod networks;
pub(crate) mod nodes;
pub(crate) mod secrets_configs;
pub(crate) mod services;
pub(crate) mod tasks;
