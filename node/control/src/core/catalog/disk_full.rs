//! Decides which writes a full disk still accepts: those that need no additional space, because they may free some.
//!
//! Leases, slots and empty writes may also use the store's reserve. The node retries refused writes every second.

use shoal_protocol::record::Record;
use shoal_protocol::spec::{ModeKind, ServiceSpec};
use shoal_protocol::value::Value;
use shoal_protocol::write::Write;
use shoal_protocol::write::stack::StackChange;
use shoal_protocol::{Key, ServiceId};

use crate::state::store::Store;

/// Returns whether a write may need more space: it creates an object, or changes a service without reducing its tasks.
pub(crate) fn write_needs_space(write: &Write, store: &Store) -> bool {
    match write {
        Write::CreateService { .. }
        | Write::CreateObject { .. }
        | Write::AdmitNode { .. }
        | Write::ServiceBatch(_) => true,
        Write::UpdateService { id, spec, .. } => {
            !ServiceSpec::parse(spec).is_ok_and(|new| is_scaled_down(*id, &new, store))
        }
        Write::Stack { change, .. } => match &**change {
            StackChange::Advance(advance) => {
                let effect = advance.effect.to_write(0);
                effect.is_some_and(|write| write_needs_space(&write, store))
            }
            StackChange::Begin(_)
            | StackChange::Abandon { .. }
            | StackChange::Submit(_)
            | StackChange::ReportCopies { .. }
            | StackChange::Migrate
            | StackChange::Forget => false,
        },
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
        | Write::RunForIngressNodes { .. }
        | Write::RunForDnsChallenge { .. }
        | Write::Rebalance { .. }
        | Write::Hold { .. }
        | Write::PreviousStack { .. }
        | Write::RecordAlerts { .. }
        | Write::RaiseLevel { .. } => false,
    }
}

/// Returns whether a record of a proposal may need more space.
pub(crate) fn record_needs_space(record: &Record, store: &Store) -> bool {
    match (record.key, Value::from_record(record)) {
        // No user has changed the service. This is the run of a job, which may be what frees disk space.
        (Key::Service(id), Ok(Some(Value::Service(new))))
            if store.service(id).is_some_and(|old| old.index == new.index) =>
        {
            false
        }
        (Key::Service(id), Ok(Some(Value::Service(service)))) => {
            let new = ServiceSpec::read(&service.spec);
            !new.is_ok_and(|new| is_scaled_down(id, &new, store))
        }
        (Key::Service(_) | Key::Node(_) | Key::Object(..), _) => creates_object(record, store),
        _ => false,
    }
}

/// Returns whether a record sets a key that has no value yet.
fn creates_object(record: &Record, store: &Store) -> bool {
    record.body.is_some()
        && store
            .record(&record.key)
            .is_none_or(|stored| stored.body.is_none())
}

/// Returns whether a service will have fewer tasks with the spec `new` than it has now.
fn is_scaled_down(id: ServiceId, new: &ServiceSpec, store: &Store) -> bool {
    let Some(old) = store.service_spec(id) else {
        return false;
    };
    match (old.mode.kind(), new.mode.kind()) {
        (ModeKind::Replicated { replicas: old }, ModeKind::Replicated { replicas: new }) => {
            new < old
        }
        _ => false,
    }
}
