//! Switches this node to a new lineage, after the cluster was recovered from one manager's state without this node.
//!
//! Two lineages are never merged. Records that managers write have the number of their lineage. A node refuses records
//! of an older lineage. It also refuses those of a newer one until it has the record that says where that lineage
//! begins. From then on they replace this node's records one by one, so a task that both lineages want keeps running.
//! Once the new state is complete, the node drops all other records of the old lineage and tells operators which
//! changes the new one does not have.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_protocol::peer::catalog::{Position, Proposal};
use shoal_protocol::peer::lineage::Lineage;
use shoal_protocol::record::Record;
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::value::{NodeObject, Value};
use shoal_protocol::{Key, Now, WallTime};
use tracing::warn;

use crate::state::store::Store;
use crate::state::store::key_kinds::has_lineage;

/// Upper bound on the lost changes that a node remembers.
const LOST_CHANGES_MAX: usize = 1024;

/// Upper bound on the names in one message.
const LISTED_NAMES_MAX: usize = 32;

/// Time for which operators are told about lost changes.
const WARNING_RETENTION: Duration = Duration::from_hours(30 * 24);

/// Changes of a former lineage that this node had and the current lineage lacks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LostChanges {
    /// The time at which the cluster was recovered.
    recovered: WallTime,
    /// The time at which the list was complete; `None` while this node is still adopting the new state.
    noticed: Option<WallTime>,
    /// The name of each object, with the hash of its record; `None` instead of the hash if the object was removed.
    objects: BTreeMap<Key, (String, Option<u128>)>,
}

impl LostChanges {
    /// Returns the message for operators, or `None` if nothing was lost.
    fn describe(&self) -> Option<String> {
        if self.noticed.is_none() || self.objects.is_empty() {
            return None;
        }

        let mut names = Vec::new();
        for (key, (name, hash)) in self.objects.iter().take(LISTED_NAMES_MAX) {
            let kind = kind_of(key).unwrap_or_default();
            names.push(match hash {
                Some(_) => format!("{kind} {name}"),
                None => format!("the removal of {kind} {name}"),
            });
        }
        if self.objects.len() > LISTED_NAMES_MAX {
            names.push(format!("{} more", self.objects.len() - LISTED_NAMES_MAX));
        }

        Some(format!(
            "the cluster was recovered at {} without these changes that this node had: {}; write them again if they \
             are still wanted",
            self.recovered,
            names.join(", ")
        ))
    }

    /// Keeps only the changes that the complete new state in `store` lacks.
    fn retain_missing(&mut self, store: &Store) {
        self.objects.retain(|key, (name, hash)| {
            // A tombstone has no name, so a lost removal takes it from the object that is back.
            if hash.is_none()
                && let Some((_, current_name)) = index_and_name(store, key)
            {
                *name = current_name;
            }

            let local = store.record(key).filter(|record| record.body.is_some());
            local.map(|record| content_hash(&record)) != *hash
        });
    }
}

fn kind_of(key: &Key) -> Option<&'static str> {
    match key {
        Key::Service(_) => Some("service"),
        Key::Node(_) => Some("node"),
        Key::Object(kind, _) => Some(kind.name()),
        Key::Cluster => Some("settings of"),
        _ => None,
    }
}

/// What to do with a manager's record, judging by its lineage.
#[derive(Debug)]
pub(crate) enum LineageCheck {
    /// The record belongs to this node's lineage, or to none.
    Accept,
    /// The record belongs to another lineage.
    Reject,
    /// The record starts this newer lineage. The node switches to it and accepts the record.
    Switch(Lineage),
}

/// Compares the lineage of a record with that of the store.
pub(crate) fn check(record: &Record, store: &Store) -> LineageCheck {
    let is_newer = record.stamp.lineage > store.lineage_id();
    // The voters of a newer lineage count only after the switch.
    if record.key == Key::Voters && is_newer {
        return LineageCheck::Reject;
    }
    if !has_lineage(&record.key) || record.stamp.lineage == store.lineage_id() {
        return LineageCheck::Accept;
    }

    match Value::from_record(record) {
        Ok(Some(Value::Lineage(lineage))) if record.key == Key::Lineage && is_newer => {
            LineageCheck::Switch(lineage)
        }
        _ => LineageCheck::Reject,
    }
}

/// The progress of this node's last switch to a newer lineage.
#[derive(Debug)]
pub(crate) struct LineageSwitch {
    lost_changes: Option<LostChanges>,
}

impl LineageSwitch {
    /// Resumes with the lost changes that are on disk.
    pub(crate) fn new(lost_changes: Option<LostChanges>) -> Self {
        Self { lost_changes }
    }

    /// Begins to adopt the state of a newer lineage.
    pub(crate) fn begin(&mut self, lineage: &Lineage, store: &Store, pending: Option<&Proposal>) {
        let shared = lineage.last_common_index(store.lineage());
        // What an earlier recovery lost is still lost.
        let mut objects = self
            .lost_changes
            .take()
            .map(|lost| lost.objects)
            .unwrap_or_default();
        objects.extend(written_after(store, pending, shared));
        while objects.len() > LOST_CHANGES_MAX {
            objects.pop_last();
        }

        warn!(
            from = %lineage.from,
            recovered = %lineage.since,
            "cluster was recovered from another node's state; switching to that state"
        );
        self.lost_changes = Some(LostChanges {
            recovered: lineage.since,
            noticed: None,
            objects,
        });
    }

    /// Drops what is left of the former lineage, if this node now has everything that a manager of the new lineage had
    /// up to `applied`. Returns the dropped keys if that ended the switch.
    pub(crate) fn finish(
        &mut self,
        store: &mut Store,
        applied: Position,
        now: Now,
    ) -> Option<Vec<Key>> {
        let lineage = store.lineage_id();
        let lost = self.lost_changes.as_mut()?;
        if applied.stamp.lineage != lineage || lost.noticed.is_some() {
            return None;
        }

        let former: Vec<Key> = store
            .keys()
            .filter(|key| has_lineage(key))
            .filter(|key| {
                store
                    .stamp(key)
                    .is_some_and(|stamp| stamp.lineage < lineage)
            })
            .copied()
            .collect();
        for key in &former {
            store.forget(key);
        }

        lost.noticed = Some(now.wall);
        lost.retain_missing(store);
        if let Some(message) = lost.describe() {
            warn!("{message}");
        }
        Some(former)
    }

    /// Returns the changes of former lineages that were lost, to be kept when the cluster is recovered from this node.
    pub(crate) fn lost_changes(&self) -> Option<&LostChanges> {
        self.lost_changes.as_ref()
    }

    /// Returns the message for operators about changes of a former lineage that were lost.
    pub(crate) fn warning(&self) -> Option<String> {
        self.lost_changes.as_ref()?.describe()
    }

    /// Forgets the lost changes after [`WARNING_RETENTION`]. Returns whether it did.
    pub(crate) fn expire(&mut self, now: WallTime) -> bool {
        let Some(noticed) = self.lost_changes.as_ref().and_then(|lost| lost.noticed) else {
            return false;
        };

        let retention = u64::try_from(WARNING_RETENTION.as_nanos()).unwrap_or(u64::MAX);
        let is_expired = noticed.0.saturating_add(retention) <= now.0;
        if is_expired {
            // An empty list rather than `None`, which would leave the old list on disk.
            self.lost_changes = Some(LostChanges {
                noticed: Some(now),
                ..LostChanges::default()
            });
        }
        is_expired
    }
}

/// Returns the objects that were written after an index of the catalog, and all removals. Includes the proposal
/// that this node stores as a voter, as that may have been acknowledged.
fn written_after(
    store: &Store,
    pending: Option<&Proposal>,
    index: u64,
) -> BTreeMap<Key, (String, Option<u128>)> {
    let stored = store
        .keys()
        .filter(|key| store.is_removed(key) || is_written_after(store, key, index))
        .filter_map(|key| store.record(key));
    let pending = pending
        .into_iter()
        .flat_map(|proposal| &proposal.records)
        .cloned();
    let records = stored
        .chain(pending)
        .filter(|record| kind_of(&record.key).is_some());

    let mut objects = BTreeMap::new();
    for record in records.take(LOST_CHANGES_MAX) {
        let hash = record.body.is_some().then(|| content_hash(&record));
        let name = match index_and_name(store, &record.key) {
            Some((_, name)) => name,
            None => name_in(&record).unwrap_or_default(),
        };
        objects.insert(record.key, (name, hash));
    }
    objects
}

fn is_written_after(store: &Store, key: &Key, index: u64) -> bool {
    index_and_name(store, key).is_some_and(|(written, _)| written > index)
}

fn index_and_name(store: &Store, key: &Key) -> Option<(u64, String)> {
    match *key {
        Key::Service(id) => Some((
            store.service(id)?.index,
            store.service_spec(id)?.name.clone(),
        )),
        Key::Object(kind, id) => store
            .object(kind, id)
            .map(|head| (head.index, head.name.clone())),
        Key::Cluster => store
            .cluster()
            .map(|cluster| (cluster.index, "the cluster".to_owned())),
        Key::Node(id) => Some((store.node(id)?.index, store.hostname_or_id(id))),
        _ => None,
    }
}

/// Describes the change of one object for users; `None` for records that have no name for users.
pub(crate) fn describe(record: &Record) -> Option<String> {
    let kind = kind_of(&record.key)?;
    match &record.body {
        Some(_) => Some(format!("{kind} {}", name_in(record).unwrap_or_default())),
        None => Some(format!("the removal of a {kind}")),
    }
}

/// Returns the name of an object from its record, without the replicated state.
fn name_in(record: &Record) -> Option<String> {
    match Value::from_record(record).ok()?? {
        Value::Service(service) => ServiceSpec::read(&service.spec).ok().map(|spec| spec.name),
        Value::Object(object) => Some(object.head.name),
        Value::Node(_) => {
            if let Key::Node(id) = record.key {
                Some(id.to_string())
            } else {
                None
            }
        }
        Value::Cluster(_) => Some("the cluster".to_owned()),
        _ => None,
    }
}

/// Returns a hash of a record's content that does not depend on its author or stamp, nor on the index of a node, which
/// every new lineage changes.
fn content_hash(record: &Record) -> u128 {
    let (stamp, author) = Default::default();
    let body = match Value::from_record(record) {
        Ok(Some(Value::Node(node))) => Value::Node(NodeObject { index: 0, ..node }).encode().ok(),
        _ => record.body.clone(),
    };

    Record {
        stamp,
        author,
        body,
        ..record.clone()
    }
    .hash()
}
