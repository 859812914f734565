//! Moves this node to a new lineage, after the cluster was recovered from one manager's state without this node.
//!
//! Two lineages are never merged. Records that managers write have the number of their lineage. A node refuses records
//! of an older lineage. It also refuses those of a newer one until it has the record that says where that lineage
//! begins. From then on they replace this node's records one by one, so no task stops that both lineages want. Once the
//! new state is complete, the node drops all other records of the old lineage and tells operators which changes the new
//! one does not have.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_protocol::catalog::Position;
use shoal_protocol::lineage::Lineage;
use shoal_protocol::record::Record;
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::value::{NodeObject, Value};
use shoal_protocol::{Key, Now, WallTime};
use tracing::warn;

use super::Replica;
use crate::core::event::PersistBatch;
use crate::core::is_of_lineage;
use crate::core::outbox::{Outbox, Promise};

/// Upper bound on the lost changes that a node remembers.
const LEFT_MAX: usize = 1024;

/// Upper bound on the names in one message.
const NAMED_MAX: usize = 32;

/// Time for which operators are told about lost changes.
const TOLD_FOR: Duration = Duration::from_secs(30 * 86_400);

/// Changes of a former lineage that this node had and the current lineage lacks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LeftBehind {
    /// The time at which the cluster was recovered.
    recovered: WallTime,
    /// The time at which the list was complete; `None` while this node still takes over the new state.
    noticed: Option<WallTime>,
    /// The name of each object, with the hash of its record; `None` instead of the hash if the object was removed.
    objects: BTreeMap<Key, (String, Option<u128>)>,
}

impl LeftBehind {
    /// Returns the message for operators, or `None` if nothing was lost.
    fn describe(&self) -> Option<String> {
        self.noticed.filter(|_| !self.objects.is_empty())?;
        let name = |(key, (name, hash)): (&Key, &(String, Option<u128>))| {
            let kind = kind_of(key).unwrap_or_default();
            let what = if hash.is_some() { "" } else { "the removal of " };
            format!("{what}{kind} {name}")
        };
        let mut names: Vec<String> = self.objects.iter().take(NAMED_MAX).map(name).collect();
        if self.objects.len() > NAMED_MAX {
            names.push(format!("{} more", self.objects.len() - NAMED_MAX));
        }
        Some(format!(
            "the cluster was recovered at {} without these changes that this node had: {}; write them again if they \
             are still wanted",
            self.recovered,
            names.join(", ")
        ))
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

impl Replica {
    /// Returns whether a manager's record belongs to this node's state. Moves this node to a newer lineage when the
    /// first record of that lineage arrives.
    pub(super) fn is_of_present_lineage(&mut self, record: &Record, outbox: &mut Outbox) -> bool {
        if record.key == Key::Voters {
            // The voters of a later lineage count once this node follows it.
            return record.stamp.lineage <= self.store.lineage_id();
        }
        if !is_of_lineage(&record.key) || record.stamp.lineage == self.store.lineage_id() {
            return true;
        }
        let is_first = record.key == Key::Lineage && record.stamp.lineage > self.store.lineage_id();
        match Value::open(record) {
            Ok(Some(Value::Lineage(lineage))) if is_first => {
                self.follow(&lineage, outbox);
                true
            }
            _ => false,
        }
    }

    /// Begins to take over the state of a newer lineage.
    fn follow(&mut self, lineage: &Lineage, outbox: &mut Outbox) {
        let shared = lineage.shares_with(self.store.lineage());
        // What an earlier recovery lost is still lost.
        let mut objects = self.left_behind.take().map(|left| left.objects).unwrap_or_default();
        objects.extend(self.written_after(shared));
        while objects.len() > LEFT_MAX {
            objects.pop_last();
        }
        let left = LeftBehind { recovered: lineage.since, noticed: None, objects };
        warn!(from = %lineage.from, recovered = %lineage.since, "cluster was recovered from another node's state; this node takes that state over");
        self.left_behind = Some(left);
        self.history.restart();
        outbox.save_report(self.history.report());
        outbox.persist(self.left_batch(Vec::new()), Promise::Background);
    }

    /// Returns the objects that were written after an index of the catalog, and all removals. Includes the proposal
    /// that this node stores as a voter, as that may have been acknowledged.
    fn written_after(&self, index: u64) -> BTreeMap<Key, (String, Option<u128>)> {
        let is_newer = |key: &&Key| {
            let index_of = self.index_and_name(key);
            self.store.is_removed(key) || index_of.is_some_and(|(of, _)| of > index)
        };
        let pending = self.history.report().pending.iter().flat_map(|proposal| &proposal.records).cloned();
        let records = self.store.keys().filter(is_newer).filter_map(|key| self.store.record(key)).chain(pending);
        let objects = records.filter(|record| kind_of(&record.key).is_some()).take(LEFT_MAX).map(|record| {
            let hash = record.body.is_some().then(|| content(&record));
            let name = self.index_and_name(&record.key).map(|(_, name)| name).or_else(|| name_in(&record));
            (record.key, (name.unwrap_or_default(), hash))
        });
        objects.collect()
    }

    fn index_and_name(&self, key: &Key) -> Option<(u64, String)> {
        match *key {
            Key::Service(id) => Some((self.store.service(id)?.index, self.store.service_spec(id)?.name.clone())),
            Key::Object(kind, id) => self.store.object(kind, id).map(|head| (head.index, head.name.clone())),
            Key::Cluster => self.store.cluster().map(|cluster| (cluster.index, "the cluster".to_owned())),
            Key::Node(id) => Some((self.store.node(id)?.index, self.store.hostname_or_id(id))),
            _ => None,
        }
    }

    /// Drops what is left of the former lineage, if this node now has everything that a manager of the new lineage had
    /// up to `applied`.
    pub(crate) fn leave_former_lineage(&mut self, applied: Position, now: Now, outbox: &mut Outbox) {
        let lineage = self.store.lineage_id();
        if applied.stamp.lineage != lineage || self.left_behind.as_ref().is_none_or(|left| left.noticed.is_some()) {
            return;
        }
        let is_former =
            |key: &&Key| is_of_lineage(key) && self.store.stamp(key).is_some_and(|stamp| stamp.lineage < lineage);
        let former: Vec<Key> = self.store.keys().filter(is_former).copied().collect();
        former.iter().for_each(|key| self.store.forget(key));
        if let Some(mut left) = self.left_behind.take() {
            left.noticed = Some(now.wall);
            left.objects.retain(|key, (name, hash)| {
                let here = self.store.record(key).filter(|record| record.body.is_some());
                if let (None, Some((_, present))) = (&hash, self.index_and_name(key)) {
                    *name = present;
                }
                here.map(|record| content(&record)) != *hash
            });
            if let Some(what) = left.describe() {
                warn!("{what}");
            }
            self.left_behind = Some(left);
        }
        outbox.persist(self.left_batch(former), Promise::Background);
    }

    fn left_batch(&self, removed: Vec<Key>) -> PersistBatch {
        PersistBatch { removed, left_behind: self.left_behind.clone(), ..PersistBatch::default() }
    }

    /// Returns the changes of former lineages that were lost, to be kept when the cluster is recovered from this node.
    pub(crate) fn left_behind(&self) -> Option<&LeftBehind> {
        self.left_behind.as_ref()
    }

    /// Returns the message for operators about changes of a former lineage that were lost.
    pub(crate) fn told_of_former_lineage(&self) -> Option<String> {
        self.left_behind.as_ref()?.describe()
    }

    /// Forgets the lost changes after [`TOLD_FOR`].
    pub(crate) fn forget_former_lineage(&mut self, now: Now, outbox: &mut Outbox) {
        let ends = |at: WallTime| at.0.saturating_add(u64::try_from(TOLD_FOR.as_nanos()).unwrap_or(u64::MAX));
        if self.left_behind.as_ref().and_then(|left| left.noticed).is_some_and(|at| ends(at) <= now.wall.0) {
            self.left_behind = Some(LeftBehind { noticed: Some(now.wall), ..LeftBehind::default() });
            outbox.persist(self.left_batch(Vec::new()), Promise::Background);
        }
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
    match Value::open(record).ok()?? {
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
fn content(record: &Record) -> u128 {
    let (stamp, author) = Default::default();
    let body = match Value::open(record) {
        Ok(Some(Value::Node(node))) => Value::Node(NodeObject { index: 0, ..node }).seal().ok(),
        _ => record.body.clone(),
    };
    Record { stamp, author, body, ..record.clone() }.hash()
}
