//! The addresses of overlay networks, and the paths that their packets take between nodes.

pub mod address;
pub mod ipv6;
pub mod overlay_path;
pub mod subnet;
