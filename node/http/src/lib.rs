//! The daemon's outgoing HTTP: [`HttpClient`] for webhooks and ACME, and the connections that it shares with the
//! registry client. This package knows addresses, proxies and certificates, but no API of a server.

pub use self::client::HttpClient;

pub mod auth;
mod client;
pub mod connector;
pub mod endpoint;
pub mod proxy;
pub mod tls;
