//! Writes of certificates and ACME accounts. Each is a compare-and-set, so a former holder of the lease cannot undo the
//! progress of its successor.

use shoal_protocol::credentials::tls::{KEYS, TlsChange};
use shoal_protocol::value::Value;
use shoal_protocol::write::WriteError;

use super::{PlannedWrite, WriteVersion};
use crate::state::store::Store;

pub(super) fn update(
    changes: &[TlsChange],
    store: &Store,
    at: WriteVersion,
) -> Result<PlannedWrite, WriteError> {
    let mut planned = PlannedWrite::unchanged(at.index);
    for TlsChange {
        key,
        expected,
        record,
    } in changes
    {
        if !KEYS.contains(key) || store.unreadable(key).is_some() {
            let text = "the record of a certificate is not known to this version; update shoald on all managers";
            return Err(WriteError::Precondition(text.to_owned()));
        }
        if store.tls_version(*key) != *expected {
            return Err(WriteError::OutOfSequence);
        }

        planned.changes.push((*key, record.clone().map(Value::Tls)));
    }
    Ok(planned)
}

#[cfg(test)]
mod tests;
