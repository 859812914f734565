//! The error for a spec that is invalid or not supported.

/// The reasons to refuse a spec.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SpecError {
    /// The spec contradicts itself or has an invalid value.
    #[error("{0}")]
    Invalid(String),
    /// The spec requests something that is not supported. The text is the subject with its verb, such as
    /// `networks are`.
    #[error("{0} not supported yet")]
    Unsupported(String),
}

pub(crate) fn invalid<T>(message: impl Into<String>) -> Result<T, SpecError> {
    Err(SpecError::Invalid(message.into()))
}

pub(crate) fn unsupported<T>(what: &str) -> Result<T, SpecError> {
    Err(SpecError::Unsupported(what.to_owned()))
}
