//! Writes the next step of a service's rebalancing.

use shoal_protocol::value::{Rebalance, ServiceObject, Value};
use shoal_protocol::write::WriteError;
use shoal_protocol::{Key, ServiceId};

use super::{PlannedWrite, missing_object};
use crate::state::store::Store;

/// Stores a step, provided that neither the service nor its last step has changed since the step was decided.
pub(super) fn compare_and_set(
    id: ServiceId,
    version: u64,
    before: Option<&Rebalance>,
    after: &Rebalance,
    store: &Store,
) -> Result<PlannedWrite, WriteError> {
    let current = store
        .service(id)
        .ok_or_else(|| missing_object(&Key::Service(id), "service", id, store))?;
    if current.index != version || current.rebalance.as_ref() != before {
        return Err(WriteError::OutOfSequence);
    }

    let service = ServiceObject {
        rebalance: Some(after.clone()),
        ..current.clone()
    };
    Ok(PlannedWrite::one(
        Key::Service(id),
        Some(Value::Service(service)),
        version,
    ))
}
