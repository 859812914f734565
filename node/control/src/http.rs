//! The decisions for HTTP routes and their certificates.
//!
//! | module | decides |
//! | --- | --- |
//! | [`declared`] | which routes, certificates and front doors the specs ask for |
//! | `addresses` | where visitors reach the nodes |
//! | [`conflicts`] | whether the catalog accepts a service's routes |
//! | [`table`] | what one node serves |
//! | `rollout` | which tasks get visitors during an update |
//! | [`acme`] | the next request to the CA |
//! | [`maintenance`] | the work on certificates that needs no CA |
//! | [`status`] | what users are told |

pub mod acme;
pub(crate) mod addresses;
pub mod conflicts;
pub mod declared;
pub mod isolation;
pub mod maintenance;
mod rollout;
pub mod status;
pub mod table;
