//! Classifies the errors of Docker Engine.

use bollard::errors::Error;

use crate::driver::DriverError;

pub fn status(error: &Error) -> Option<u16> {
    match error {
        Error::DockerResponseServerError { status_code, .. } => Some(*status_code),
        _ => None, // no other variant has a status
    }
}

pub fn message(error: Error) -> String {
    match error {
        Error::DockerResponseServerError { message, .. } => message,
        other => other.to_string(),
    }
}

/// Converts the engine's rejection of a container's settings. They are invalid on every node, except for a missing bind
/// source, which another node may have.
pub fn bad_request(message: String) -> DriverError {
    if message.contains("bind source path does not exist") {
        DriverError::Refused(message)
    } else {
        DriverError::Invalid(message)
    }
}

pub fn is_port_conflict(error: &Error) -> bool {
    let text = error.to_string();
    text.contains("port is already allocated") || text.contains("address already in use")
}

pub fn failed(what: &str, error: Error) -> DriverError {
    DriverError::Failed {
        what: what.to_owned(),
        source: Box::new(error),
    }
}
