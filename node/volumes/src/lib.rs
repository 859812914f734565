//! Named volumes between nodes: moves, backups and standby copies.

pub mod moves;
