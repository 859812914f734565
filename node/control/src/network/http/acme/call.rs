//! The requests that the shell makes for the ACME state machine, and their results.

use std::net::IpAddr;
use std::time::Duration;

use shoal_protocol::credentials::tls::{Certificate, Order, Registration};
use shoal_protocol::http::AcmeSettings;
use shoal_protocol::{Key, WallTime};

/// An operation with everything that the shell needs to perform it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call {
    /// The CA to call.
    pub settings: AcmeSettings,
    /// The cluster's account at that CA, if it has one.
    pub registration: Option<Registration>,
    /// The record that the operation is for, and to which its private keys are bound.
    pub record: Key,
    /// The host name; empty if the operation is for the account.
    pub host: String,
    /// True if the CA validates the name by DNS-01, and false for HTTP-01.
    pub uses_dns: bool,
    /// What to do.
    pub operation: Operation,
}

/// A request to the CA. Section numbers refer to RFC 8555.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// Reads the directory for its `Date` header.
    ReadClock,
    /// Creates an account (7.3).
    Register,
    /// Changes the account's contact address (7.3.2).
    UpdateContact,
    /// Fetches a dummy challenge from each address of the name, if it uses HTTP-01. The CA is not involved.
    SelfCheck,
    /// Creates a private key and an order (7.4), which replaces the certificate with this chain (RFC 9773).
    NewOrder(Option<String>),
    /// Reads the state of an order, and its certificate if it has one.
    Poll(Order),
    /// Asks the CA to validate the order's challenge (7.5.1).
    Validate(Order),
    /// Sends the certificate signing request (7.4).
    Finalize(Order),
    /// Asks when to renew the certificate with this chain (RFC 9773).
    RenewalInfo(String),
    /// Revokes the certificate with this chain (7.6).
    Revoke(String),
}

/// The result of an operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// The time according to the CA's clock.
    Clock(WallTime),
    /// The account, new or updated.
    Registered(Registration),
    /// The outcome of the self-check.
    Checked(Result<(), Unreachable>),
    /// A new order.
    Ordered(Order),
    /// The order waits for [`Operation::Validate`], or for its result: not every CA tells these apart.
    Pending,
    /// The same, once the name has a TXT record with this text.
    NeedsRecord(String),
    /// The order waits for [`Operation::Finalize`].
    Ready,
    /// The CA is processing the order. The value is its `Retry-After`.
    Processing(Option<Duration>),
    /// The order's certificate.
    Issued(Certificate),
    /// The renewal window that the CA suggests.
    RenewalWindow {
        /// Start of the window.
        start: WallTime,
        /// End of the window.
        end: WallTime,
        /// Time after which to ask again.
        retry_after: Option<Duration>,
    },
    /// The certificate is revoked.
    Revoked,
}

/// Why a name does not route to an ingress node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unreachable {
    /// The name has no address.
    Unresolved,
    /// This address of the name gave no response or a wrong one.
    Address(IpAddr, String),
    /// This address redirects to HTTPS, as a CDN does, and gave no response or a wrong one there.
    Redirected(IpAddr, String),
}

/// A failed operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// The type of the CA's problem document without its namespace, such as `caa` (6.7); `None` if there was no
    /// verdict, so that a retry may succeed.
    pub problem: Option<String>,
    /// A human-readable cause.
    pub detail: String,
    /// The CA's `Retry-After`.
    pub retry_after: Option<Duration>,
}
