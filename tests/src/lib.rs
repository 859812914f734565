//! The shared parts of the tests of whole clusters: test clusters of real daemons, clients for them, and checks from
//! outside.
//!
//! Nothing here knows shoal's internals. It starts `shoald`, calls `shoal`, looks at processes and sends HTTP requests,
//! as a user could. The simulator is the package `shoal-sim`.

pub mod browser;
pub mod capture;
pub mod database;
pub mod dns;
pub mod evidence;
pub mod faults;
pub mod fleet;
pub mod footprint;
pub mod http;
pub mod isolation;
pub mod lab;
pub mod load;
pub mod pack_image;
pub mod packet_path;
pub mod problem_lists;
pub mod released;
pub mod shoal;
pub mod standby;
pub mod terminal;
pub mod traffic;
pub mod wait;
pub mod walk;
pub mod wan;
pub mod webhook;
