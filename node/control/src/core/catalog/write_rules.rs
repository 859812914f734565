//! Validates a write at the holder of the catalog lease, and returns the records that it changes.
//!
//! This module does not know whether records are durable or whether a request was sent before. Of the leases it only
//! uses the rules for choosing voters.

use shoal_protocol::stack::previous;
use shoal_protocol::value::{ClusterObject, Value};
use shoal_protocol::write::{Write, WriteError, Written};
use shoal_protocol::{Key, NodeId, WallTime};

use crate::state::store::Store;

mod cluster;
mod credentials;
mod handover;
mod level;
mod nodes;
mod objects;
mod rebalance;
mod schedules;
mod services;
mod stacks;
#[cfg(test)]
pub(crate) mod tests;
mod tls;
mod updates;
mod volumes;

pub use objects::{DATA_BYTES_TOTAL_MAX, OBJECTS_MAX};
pub use services::SERVICES_MAX;

/// The records to write for one request, and the response once they are decided.
#[derive(Debug, Clone, PartialEq)]
pub struct PlannedWrite {
    /// New values by key; `None` removes the object.
    pub changes: Vec<(Key, Option<Value>)>,
    /// The response for the user.
    pub written: Written,
    /// True if these changes only prepare the write, which has to be checked again after them.
    pub is_first_step: bool,
}

impl PlannedWrite {
    /// Returns the plan of a write that changes one record. `index` is the version that the response reports.
    fn one(key: Key, value: Option<Value>, index: u64) -> Self {
        let written = Written {
            index,
            warnings: Vec::new(),
        };
        Self {
            changes: vec![(key, value)],
            written,
            is_first_step: false,
        }
    }

    /// Lists a node as an owner of the managers' key before it becomes a manager. The key then has to be rotated when
    /// the node stops being a manager.
    fn with_key_owner(mut self, node: NodeId, store: &Store, at: WriteVersion) -> Self {
        let Some(cluster) = store.cluster() else {
            return self;
        };
        if cluster.keys.contains_key(&node) {
            return self;
        }

        let mut cluster = ClusterObject {
            index: at.index,
            updated: at.wall,
            ..cluster.clone()
        };
        // An empty value lists the node without a copy of the key, which it gets over a connection.
        cluster.keys.insert(node, Vec::new());
        self.changes
            .push((Key::Cluster, Some(Value::Cluster(cluster))));
        self
    }

    fn with_warnings(mut self, warnings: Vec<String>) -> Self {
        self.written.warnings.extend(warnings);
        self
    }

    /// Returns the plan of a write that changes nothing.
    fn unchanged(index: u64) -> Self {
        Self {
            changes: Vec::new(),
            written: Written {
                index,
                warnings: Vec::new(),
            },
            is_first_step: false,
        }
    }
}

/// The index and the time of a write.
#[derive(Debug, Clone, Copy)]
pub struct WriteVersion {
    /// The `Version.Index` for changed objects, greater than every earlier one.
    pub index: u64,
    /// The time of day. It is only shown to users.
    pub wall: WallTime,
}

/// Validates a write and returns the records that it changes. `is_down` reports whether a node has failed or left.
pub fn plan_write(
    write: &Write,
    store: &Store,
    is_down: impl Fn(NodeId) -> bool,
    at: WriteVersion,
) -> Result<PlannedWrite, WriteError> {
    // The node that accepted the request ran the same check, but may run another version.
    write.check()?;

    match write {
        Write::CreateService {
            id,
            spec,
            credentials,
        } => services::create_service(*id, spec, credentials.as_ref(), store, at),
        Write::UpdateService {
            id,
            version,
            spec,
            rollback,
            credentials,
        } => services::update_service(*id, *version, spec, credentials, *rollback, store, at),
        Write::ResealCredentials {
            id,
            version,
            credentials,
            previous,
        } => credentials::reseal(*id, *version, credentials, previous, store),
        Write::RemoveService { id } => services::remove_service(*id, store),
        Write::AdmitNode {
            id,
            role,
            availability,
        } => nodes::admit_node(*id, *role, *availability, store, at),
        Write::UpdateNode { id, version, spec } => {
            nodes::update_node(*id, *version, spec, store, is_down, at)
        }
        Write::DrainForShutdown { id, is_back } => nodes::set_self_drain(*id, *is_back, store, at),
        Write::RemoveNode { id, force } => nodes::remove_node(*id, *force, store, is_down, at),
        Write::UpdateCluster { cluster } => cluster::update_cluster(cluster, store, at),
        Write::CreateObject {
            kind,
            id,
            spec,
            data,
            key_generation,
        } => objects::create(*kind, *id, spec, data, *key_generation, store, at),
        Write::ResealSecret {
            id,
            key_generation,
            data,
        } => objects::reseal(*id, *key_generation, data, store),
        Write::UpdateObject {
            kind,
            id,
            version,
            spec,
        } => objects::update(*kind, *id, *version, spec, store, at),
        Write::UpdateTls { changes } => tls::update(changes, store, at),
        Write::RemoveObject { kind, id } => objects::remove(*kind, *id, store),
        Write::UpdateStandbyVolumes { changes } | Write::UpdateVolumes { changes } => {
            volumes::update(changes, store, at)
        }
        Write::RaiseLevel { to } => level::raise(*to, store, at),
        Write::AdvanceSchedule { id, now } => Ok(schedules::advance(*id, *now, store, is_down, at)),
        Write::RunJob { id } => schedules::run_now(*id, store, at),
        Write::RunForDnsChallenge { id, challenge } => {
            Ok(schedules::run_for_dns_challenge(*id, challenge, store, at))
        }
        Write::RunForIngressNodes { id, addresses } => {
            Ok(schedules::run_for_ingress_nodes(*id, addresses, store, at))
        }
        Write::Rebalance {
            id,
            version,
            before,
            after,
        } => rebalance::compare_and_set(*id, *version, before.as_ref(), after, store),
        Write::ServiceBatch(changes) => handover::plan(changes, store, at),
        Write::Hold {
            services,
            token,
            step,
        } => handover::hold(services, *token, *step, store),
        Write::Stack { name, change } => stacks::plan(name, change, store, at),
        Write::PreviousStack { .. } => Err(WriteError::Invalid(previous::REFUSAL.to_owned())),
        Write::RecordAlerts { alerts } => Ok(PlannedWrite::one(
            Key::ALERTS,
            Some(Value::Alerts(alerts.clone())),
            0,
        )),
    }
}

/// Applies a planned change to a copy of the state, so that further writes can be planned on top of it.
pub(crate) fn rehearse(
    copy: &mut Store,
    key: Key,
    value: Option<&Value>,
) -> Result<(), WriteError> {
    // The stamp only has to win the merge into this copy.
    let mut stamp = copy
        .stamp(&key)
        .or(copy.stamp(&Key::Cluster))
        .unwrap_or_default();
    stamp.seq += 1;
    copy.put(key, stamp, NodeId(0), value)
        .map(drop)
        .map_err(WriteError::invalid)
}

fn not_found(kind: &str, id: impl std::fmt::Display) -> WriteError {
    WriteError::NotFound(format!("{kind} {id} not found"))
}

/// Returns the error for an object that has no value in the state: it does not exist, or this version cannot read its
/// record.
fn missing_object(key: &Key, kind: &str, id: impl std::fmt::Display, store: &Store) -> WriteError {
    match store.unreadable(key) {
        None => not_found(kind, id),
        Some(error) => WriteError::Precondition(format!(
            "failed to read the record of {kind} {id}: {error}; update shoald on all managers, or remove the {kind}"
        )),
    }
}
