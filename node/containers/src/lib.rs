//! Runs the containers of a node: with a Docker Engine ([`docker`]) or by itself ([`embedded`]). Both are a
//! [`driver::Driver`].

pub mod clock;
#[cfg(any(test, feature = "testing"))]
pub mod conformance;
pub mod docker;
pub mod driver;
pub mod embedded;
pub mod fake;
pub mod log_archive;
#[cfg(any(test, feature = "testing"))]
pub mod log_capture;
