//! Decides which writes a disk without free space still accepts: those that need no more space, because they may free
//! some.
//!
//! Leases, slots and empty writes go into the store's reserve, too. The node tries refused writes again each second.

use shoal_protocol::Key;
use shoal_protocol::record::Record;
use shoal_protocol::spec::{ModeKind, ServiceSpec};
use shoal_protocol::value::Value;
use shoal_protocol::write::Write;

use crate::store::Store;

/// Returns whether a write may need more space: it creates an object, or changes a service without reducing its tasks.
pub(crate) fn write_needs_space(write: &Write, store: &Store) -> bool {
    match write {
        Write::CreateService { .. } | Write::CreateObject { .. } | Write::AdmitNode { .. } => true,
        Write::UpdateService { id, spec, .. } => {
            let shrinks =
                |new: &ServiceSpec| store.service_spec(*id).is_some_and(|old| shrinks(old, new));
            !ServiceSpec::parse(spec).is_ok_and(|new| shrinks(&new))
        }
        Write::UpdateNode { .. }
        | Write::UpdateCluster { .. }
        | Write::UpdateObject { .. }
        | Write::UpdateStandbyVolumes { .. }
        | Write::UpdateVolumes { .. }
        | Write::ResealSecret { .. }
        | Write::UpdateTls { .. }
        | Write::ResealCredentials { .. }
        | Write::DrainForShutdown { .. }
        | Write::RemoveService { .. }
        | Write::RemoveNode { .. }
        | Write::RemoveObject { .. }
        | Write::AdvanceSchedule { .. }
        | Write::RunJob { .. }
        | Write::RunForFrontDoors { .. }
        | Write::Rebalance { .. }
        | Write::RecordAlerts { .. }
        | Write::RaiseLevel { .. } => false,
    }
}

/// Returns whether a record of a proposal may need more space.
pub(crate) fn record_needs_space(record: &Record, store: &Store) -> bool {
    let is_new = || {
        record.body.is_some()
            && store
                .record(&record.key)
                .is_none_or(|record| record.body.is_none())
    };
    match (record.key, Value::from_record(record)) {
        // No user has changed the service: the run of a job may be what makes room.
        (Key::Service(id), Ok(Some(Value::Service(new))))
            if store.service(id).is_some_and(|old| old.index == new.index) =>
        {
            false
        }
        (Key::Service(id), Ok(Some(Value::Service(service)))) => {
            let new = ServiceSpec::read(&service.spec);
            !new.is_ok_and(|new| store.service_spec(id).is_some_and(|old| shrinks(old, &new)))
        }
        (Key::Service(_) | Key::Node(_) | Key::Object(..), _) => is_new(),
        _ => false,
    }
}

/// Returns whether a service will have fewer tasks than before.
fn shrinks(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    match (old.mode.kind(), new.mode.kind()) {
        (ModeKind::Replicated { replicas: old }, ModeKind::Replicated { replicas: new }) => {
            new < old
        }
        _ => false,
    }
}
