//! Runs the containers of a node, either with Docker Engine ([`docker`]) or with shoal's own runtime ([`embedded`]).
//! Both implement [`driver::Driver`].

pub mod api_socket;
pub mod cdi;
pub mod clock;
#[cfg(any(test, feature = "testing"))]
pub mod conformance;
pub mod disk_space;
pub mod docker;
pub mod driver;
pub mod embedded;
pub mod fake;
pub mod log_archive;
#[cfg(any(test, feature = "testing"))]
pub mod log_capture;
mod memory;
mod mount_table;
