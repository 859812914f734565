//! Decisions about HTTP routes and their certificates.
//!
//! | module | decides |
//! | --- | --- |
//! | [`declared`] | which routes, certificates and ingress nodes the specs ask for |
//! | `addresses` | the addresses at which clients reach the nodes |
//! | [`conflicts`] | whether the catalog accepts a service's routes |
//! | [`table`] | what one node serves |
//! | `rollout` | which tasks receive traffic during an update |
//! | [`acme`] | the next request to the CA |
//! | [`maintenance`] | certificate maintenance that needs no CA |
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
