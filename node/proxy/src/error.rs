//! The errors for which the proxy itself responds to a request.
//!
//! Untrusted clients read these messages, so they are constants that name no service, task, node or address.

use std::io;

use hyper::StatusCode;

/// The reason why a request got no response from a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Error {
    #[error("{0}")]
    BadRequest(&'static str),
    #[error("this site needs a name and a password")]
    Unauthorized,
    #[error("this site does not admit your address")]
    Forbidden,
    #[error("too many wrong passwords from your address; try again later")]
    TooManyLogins,
    #[error("passwords for this site cannot be checked at the moment; try again later")]
    UsersMissing,
    #[error("no site is served under this name and path")]
    NoRoute,
    #[error("the body of the request did not arrive in time")]
    RequestTimeout,
    #[error("the certificate of this connection is not for this name; open a new connection")]
    Misdirected,
    #[error("too many requests from your address are in progress; try again later")]
    TooManyRequests,
    #[error("this site has too many requests in progress; try again later")]
    SiteBusy,
    #[error("the TLS handshake with the application failed")]
    BackendTls,
    #[error("the application does not accept connections")]
    ConnectionRefused,
    #[error("the connection to the application closed before it responded")]
    ConnectionTerminated,
    #[error("the application did not respond with valid HTTP")]
    InvalidResponse,
    #[error("no healthy instance of the application is running")]
    Unavailable,
    #[error("the application could not be reached in time")]
    ConnectionTimeout,
    #[error("the application did not respond in time")]
    ResponseTimeout,
}

impl Error {
    /// Classifies a failure to connect to a backend.
    pub(crate) fn of_connect(error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::TimedOut => Self::ConnectionTimeout,
            io::ErrorKind::QuotaExceeded => Self::SiteBusy,
            _ if shoal_tls::find_error(error).is_some() => Self::BackendTls,
            _ => Self::ConnectionRefused,
        }
    }

    /// Classifies the failure of a request that was passed to a backend.
    pub(crate) fn of_request(error: &hyper::Error, has_body: bool) -> Self {
        if error.is_parse() {
            Self::InvalidResponse
        } else if error.is_user() && has_body {
            // hyper reports a failure to read the request's body as a user error. The backend is not at fault.
            Self::BadRequest("the body of the request is malformed or incomplete")
        } else {
            Self::ConnectionTerminated
        }
    }

    pub(crate) fn status(self) -> StatusCode {
        match self {
            Self::BadRequest(_) => StatusCode::BAD_REQUEST,
            Self::Unauthorized => StatusCode::UNAUTHORIZED,
            Self::Forbidden => StatusCode::FORBIDDEN,
            Self::NoRoute => StatusCode::NOT_FOUND,
            Self::RequestTimeout => StatusCode::REQUEST_TIMEOUT,
            Self::Misdirected => StatusCode::MISDIRECTED_REQUEST,
            Self::TooManyRequests | Self::TooManyLogins => StatusCode::TOO_MANY_REQUESTS,
            Self::ConnectionRefused
            | Self::ConnectionTerminated
            | Self::BackendTls
            | Self::InvalidResponse => StatusCode::BAD_GATEWAY,
            Self::SiteBusy | Self::Unavailable | Self::UsersMissing => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Self::ConnectionTimeout | Self::ResponseTimeout => StatusCode::GATEWAY_TIMEOUT,
        }
    }

    /// Returns the proxy error type (RFC 9209, 2.3), for `Proxy-Status`, metrics and the access log.
    pub(crate) fn kind(self) -> &'static str {
        match self {
            Self::BadRequest(_) | Self::RequestTimeout => "http_request_error",
            Self::NoRoute | Self::Misdirected => "destination_not_found",
            Self::Unauthorized | Self::Forbidden | Self::TooManyRequests | Self::TooManyLogins => {
                "http_request_denied"
            }
            Self::UsersMissing => "proxy_configuration_error",
            Self::SiteBusy => "connection_limit_reached",
            Self::BackendTls => "tls_protocol_error",
            Self::ConnectionRefused => "connection_refused",
            Self::ConnectionTerminated => "connection_terminated",
            Self::InvalidResponse => "http_protocol_error",
            Self::Unavailable => "destination_unavailable",
            Self::ConnectionTimeout => "connection_timeout",
            Self::ResponseTimeout => "http_response_timeout",
        }
    }
}
