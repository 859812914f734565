//! Volumes that move, PostgreSQL while machines fail, and commands that must not lose data.

mod commands;
mod postgres;
mod volumes;
