//! Errors as Docker's clients expect them: a status and `{"message": …}`.

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::json;
use shoal_containers::driver::DriverError;
use shoal_protocol::LevelTooLow;
use shoal_protocol::docker_api::{KnownError, NotFound};
use shoal_protocol::spec::SpecError;
use shoal_protocol::write::WriteError;

use crate::BODY_BYTES_MAX;

/// A worker's error for requests that only managers serve. Source: Docker Engine 20.10, as captured.
const NOT_MANAGER: &str = "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster \
                           state. Please run this command on a manager node or promote the current node to a manager.";

/// The error of a manager whose keys are locked. Source: Docker Engine 20.10, as captured.
pub(super) const LOCKED: &str = "Swarm is encrypted and needs to be unlocked before it can be used. Please use \
                                 \"docker swarm unlock\" to unlock it.";

/// The error response to a request. Nothing was changed unless the message says otherwise.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    /// The HTTP status code.
    pub status: StatusCode,
    /// The message for users. It is Docker's message if Docker has one for this error.
    pub message: String,
    /// The cause, if handlers react to it. It is not sent.
    pub(crate) cause: Option<KnownError>,
}

impl ApiError {
    /// Creates an error with this status and message.
    pub fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self {
            status,
            message: message.into(),
            cause: None,
        }
    }

    /// Returns the error for a malformed or invalid request (400).
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    /// Returns the error for an object that does not exist (404).
    pub fn not_found(kind: &str, name: &str) -> Self {
        Self::new(StatusCode::NOT_FOUND, NotFound { kind, name }.to_string())
    }

    /// Returns the error for an identifier prefix that matches several objects (400).
    pub fn ambiguous(kind: &str, name: &str, count: usize) -> Self {
        Self::invalid(format!(
            "{kind} {name} is ambiguous ({count} matches found)"
        ))
    }

    /// Returns the error for a feature that Docker has and shoal does not (501).
    pub fn unsupported(what: &str) -> Self {
        Self::new(
            StatusCode::NOT_IMPLEMENTED,
            format!("{what} is not supported yet"),
        )
    }

    /// Returns the error for a Docker feature that is not supported here (501); `instead` names the alternative.
    pub fn unsupported_with_hint(what: &str, instead: &str) -> Self {
        Self::new(
            StatusCode::NOT_IMPLEMENTED,
            format!("{what} is not supported: {instead}"),
        )
    }

    /// Returns the error for a node that is not in a cluster (503).
    pub fn not_in_cluster() -> Self {
        Self {
            cause: Some(KnownError::NotInCluster),
            ..Self::unavailable(KnownError::NotInCluster.to_string())
        }
    }

    /// Returns true if the request failed because this node is not in a cluster.
    pub(crate) fn is_not_in_cluster(&self) -> bool {
        self.cause == Some(KnownError::NotInCluster)
    }

    /// Returns the error for a node whose keys are locked (503).
    pub fn locked() -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, LOCKED)
    }

    /// Returns the error for a node that waits for something before it takes part in its cluster (503).
    pub fn waiting(missing: &str) -> Self {
        Self::unavailable(format!(
            "this node does not take part in its cluster yet: {missing}"
        ))
    }

    /// Returns the error for a worker that cannot decrypt the response, which only managers can (503).
    pub fn not_manager() -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, NOT_MANAGER)
    }

    /// Returns the error for a node that cannot serve the request now, because it is shutting down or overloaded (503).
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    /// Returns the error for an unexpected failure (500).
    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (self.status, Json(json!({"message": self.message}))).into_response()
    }
}

impl From<SpecError> for ApiError {
    /// Returns the same error as if the lease holder had refused the object.
    fn from(error: SpecError) -> Self {
        WriteError::Invalid(error.to_string()).into()
    }
}

impl From<LevelTooLow> for ApiError {
    fn from(error: LevelTooLow) -> Self {
        Self::invalid(error.to_string())
    }
}

impl From<WriteError> for ApiError {
    /// Uses Docker's status code, and the prefix that Swarm puts before such messages.
    fn from(error: WriteError) -> Self {
        let text = error.to_string();
        let (status, code) = match error {
            WriteError::Invalid(_) => (StatusCode::BAD_REQUEST, "InvalidArgument"),
            WriteError::Conflict(_) => (StatusCode::CONFLICT, "AlreadyExists"),
            WriteError::Precondition(_) => (StatusCode::BAD_REQUEST, "FailedPrecondition"),
            WriteError::OutOfSequence => (StatusCode::INTERNAL_SERVER_ERROR, "Unknown"),
            WriteError::NotFound(_) => return Self::new(StatusCode::NOT_FOUND, text),
            WriteError::NoQuorum(_) | WriteError::InDoubt(_) | WriteError::ShuttingDown => {
                return Self::unavailable(text);
            }
            WriteError::NotManager { managers } => {
                return Self::unavailable(format!(
                    "{NOT_MANAGER} Managers: {}",
                    managers.join(", ")
                ));
            }
            WriteError::NoCluster => return Self::not_in_cluster(),
            WriteError::Storage(_) => return Self::new(StatusCode::INSUFFICIENT_STORAGE, text),
            WriteError::Busy => return Self::new(StatusCode::TOO_MANY_REQUESTS, text),
        };

        Self::new(status, format!("rpc error: code = {code} desc = {text}"))
    }
}

impl From<DriverError> for ApiError {
    fn from(error: DriverError) -> Self {
        let status = match &error {
            DriverError::NoSuchImage { .. }
            | DriverError::NotPulled { .. }
            | DriverError::NoSuchTask(_) => StatusCode::NOT_FOUND,
            DriverError::Refused(_) => StatusCode::CONFLICT,
            DriverError::Invalid(_) | DriverError::CannotExecute { .. } => StatusCode::BAD_REQUEST,
            DriverError::Full { .. } => StatusCode::INSUFFICIENT_STORAGE,
            DriverError::Failed { .. } => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, error.to_string())
    }
}

/// Returns the message in the body of an error response.
pub async fn read_error_message(response: Response) -> String {
    let status = response.status();
    let body = axum::body::to_bytes(response.into_body(), BODY_BYTES_MAX)
        .await
        .unwrap_or_default();

    let value = serde_json::from_slice::<serde_json::Value>(&body).unwrap_or_default();
    match value["message"].as_str() {
        Some(message) => message.to_owned(),
        None => status.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_errors_have_dockers_status_and_message() {
        for (error, status, message) in [
            (
                WriteError::Invalid("no".into()),
                400,
                "rpc error: code = InvalidArgument desc = no",
            ),
            (
                WriteError::NotFound("service x not found".into()),
                404,
                "service x not found",
            ),
            (
                WriteError::Conflict(
                    "name conflicts with an existing object: service web already exists".into(),
                ),
                409,
                "rpc error: code = AlreadyExists desc = name conflicts with an existing object: service web already exists",
            ),
            (
                WriteError::Invalid(
                    "port '80' is already in use by service 'web' (id) as an ingress port".into(),
                ),
                400,
                "rpc error: code = InvalidArgument desc = port '80' is already in use by service 'web' (id) as an ingress port",
            ),
            (
                WriteError::OutOfSequence,
                500,
                "rpc error: code = Unknown desc = update out of sequence",
            ),
            (
                WriteError::Precondition("not now".into()),
                400,
                "rpc error: code = FailedPrecondition desc = not now",
            ),
            (WriteError::ShuttingDown, 503, "the daemon is shutting down"),
            (
                WriteError::NoQuorum("1 of 3 voters".into()),
                503,
                "the cluster has no quorum: 1 of 3 voters",
            ),
            (
                WriteError::InDoubt("no response".into()),
                503,
                "the cluster has no quorum: no response",
            ),
            (
                WriteError::NotManager {
                    managers: vec!["10.0.0.1:2377".into()],
                },
                503,
                &format!("{NOT_MANAGER} Managers: 10.0.0.1:2377"),
            ),
            (
                WriteError::Storage("/data: full".into()),
                507,
                "/data: full",
            ),
            (
                WriteError::Busy,
                429,
                "too many writes are waiting: the limit is 1024, or 32 MiB; try again",
            ),
        ] {
            let got = ApiError::from(error);
            assert_eq!(
                (got.status.as_u16(), got.message.as_str()),
                (status, message)
            );
        }
    }
}
