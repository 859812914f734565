//! The daemon's outgoing HTTP: [`HttpClient`] for webhooks and ACME, and the connections that it shares with the
//! registry client. This package handles addresses, proxies and certificates, but knows no server's API.

pub use self::client::HttpClient;

pub mod auth;
mod client;
pub mod connector;
pub mod endpoint;
pub mod proxy;
pub mod tls;
