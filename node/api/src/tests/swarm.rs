//! Tests of the Swarm routes.

mod cluster;
mod exec;
mod networks;
mod reads;
mod secrets_configs;
mod unreadable;
mod writes;
