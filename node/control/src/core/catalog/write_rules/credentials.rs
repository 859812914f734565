//! Registry credentials of services. They are stored with each spec, and encrypted before they arrive here.

use shoal_protocol::credentials::registry_auth::HEADER_CHARS_MAX;
use shoal_protocol::object::{SEAL_BYTES, Sealed};
use shoal_protocol::value::{ServiceObject, Value};
use shoal_protocol::write::{CredentialsChange, WriteError};
use shoal_protocol::{Key, ServiceId};

use super::{PlannedWrite, not_found};
use crate::state::store::Store;

/// Checks the size of encrypted credentials.
pub(super) fn check(credentials: Option<&Sealed>) -> Result<(), WriteError> {
    match credentials {
        Some(sealed) if sealed.data.len() > HEADER_CHARS_MAX + SEAL_BYTES => {
            let text = format!(
                "registry credentials are larger than the limit of {HEADER_CHARS_MAX} bytes"
            );
            Err(WriteError::Invalid(text))
        }
        Some(_) | None => Ok(()),
    }
}

/// Returns the credentials of a service after an update.
pub(super) fn changed(
    id: ServiceId,
    current: &ServiceObject,
    change: &CredentialsChange,
) -> Result<Option<Sealed>, WriteError> {
    match change {
        CredentialsChange::Keep => Ok(current.credentials.clone()),
        CredentialsChange::Previous if current.previous_spec.is_none() => Err(
            WriteError::Precondition(format!("service {id} does not have a previous spec")),
        ),
        CredentialsChange::Previous => Ok(current.previous_credentials.clone()),
        CredentialsChange::Set(credentials) => {
            check(credentials.as_ref())?;
            Ok(credentials.clone())
        }
    }
}

/// Replaces the credentials of a service with the same ones, encrypted with a newer key. The service keeps its index,
/// so clients that read it before can still update it, and no task is replaced.
pub(super) fn reseal(
    id: ServiceId,
    version: u64,
    credentials: &Option<Sealed>,
    previous: &Option<Sealed>,
    store: &Store,
) -> Result<PlannedWrite, WriteError> {
    let current = store.service(id).ok_or_else(|| not_found("service", id))?;
    if current.index != version {
        return Err(WriteError::OutOfSequence); // the credentials may have changed since
    }

    // The credentials cannot be decrypted here, but re-encrypting them does not change their size.
    if !has_same_size(&current.credentials, credentials)
        || !has_same_size(&current.previous_credentials, previous)
    {
        return Err(WriteError::Invalid(format!(
            "the resealed credentials of service {id} do not match the current ones"
        )));
    }
    if !has_newer_key(&current.credentials, credentials)
        && !has_newer_key(&current.previous_credentials, previous)
    {
        return Ok(PlannedWrite::unchanged(version));
    }

    let service = ServiceObject {
        credentials: credentials.clone(),
        previous_credentials: previous.clone(),
        ..current.clone()
    };
    Ok(PlannedWrite::one(
        Key::Service(id),
        Some(Value::Service(service)),
        version,
    ))
}

/// Returns whether both credentials have the same size, or both are absent.
fn has_same_size(old: &Option<Sealed>, new: &Option<Sealed>) -> bool {
    match (old, new) {
        (Some(old), Some(new)) => old.data.len() == new.data.len(),
        (None, None) => true,
        (Some(_), None) | (None, Some(_)) => false,
    }
}

/// Returns whether `new` is encrypted with a later key generation than `old`.
fn has_newer_key(old: &Option<Sealed>, new: &Option<Sealed>) -> bool {
    matches!((old, new), (Some(old), Some(new)) if old.key_generation < new.key_generation)
}

#[cfg(test)]
mod tests;
