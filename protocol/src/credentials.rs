//! Join tokens, registry logins and the certificates of sites.

pub mod registry_auth;
pub mod tls;
pub mod token;
