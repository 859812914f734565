//! Volumes that move, and PostgreSQL while machines fail.

mod postgres;
mod volumes;
