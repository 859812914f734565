//! Volumes that move, PostgreSQL while machines fail, and commands that must not lose data.

mod commands;
mod edits;
mod lost_client;
mod postgres;
mod replacement;
mod volumes;
