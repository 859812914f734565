//! Undoes a promotion whose task never ran, once the former volume is back with all the writes that the copy lacks.
//!
//! A task may start at any moment, so this takes two steps. The record first *recalls* the promotion: the new primary
//! admits no more tasks, and then reports whether anything was written. Until the promotion is final or undone, the
//! former volume is not set aside.

use std::time::Duration;

use shoal_protocol::volume::{Probation, Promoted, VolumeChange, VolumeRecord};
use shoal_protocol::{NodeId, WallTime};

use super::{Facts, Group, change, check_on, choice, primary_loss, primary_name, report};
use crate::membership::fitness;
use crate::state::store::Store;

/// Time within which the new primary has to respond to a recall. After that the promotion is final.
const RECALL_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    /// The former primary is away or unfit.
    Wait,
    /// The new primary has to respond to the recall that was issued at this time.
    Recall(WallTime),
    Final,
    /// The volumes on this node become the data again.
    Undo(NodeId),
}

/// Returns the changes that are due while a group's promotion is on probation.
pub(super) fn review(facts: Facts<'_>, group: &Group<'_>, now: WallTime) -> Vec<VolumeChange> {
    let records = group.records(facts.store);
    if records.iter().all(|record| record.probation().is_none()) {
        return Vec::new();
    }

    let verdict = judge(facts, group, &records, now);
    let mut changes = Vec::new();
    for record in records {
        let mut next = record.clone();
        match verdict {
            Verdict::Wait => set_recalled(&mut next, None),
            Verdict::Recall(at) => set_recalled(&mut next, Some(at)),
            Verdict::Final => next.end_probation(),
            Verdict::Undo(former) => next = undone(facts.store, record, former, now),
        }
        changes.extend(change(Some(record), Some(next)));
    }
    changes
}

fn set_recalled(record: &mut VolumeRecord, recalled: Option<WallTime>) {
    if let Some(Promoted {
        probation: Some(probation),
        ..
    }) = &mut record.promoted
    {
        probation.recalled = recalled;
    }
}

/// Decides whether a promotion on probation becomes final, is undone, or has to wait. One verdict applies to all
/// volumes of the group, so that they stay on one node.
fn judge(facts: Facts<'_>, group: &Group<'_>, records: &[&VolumeRecord], now: WallTime) -> Verdict {
    let store = facts.store;
    let (Some(primary), Some(former)) = (group.primary(store), records[0].promoted_from) else {
        return Verdict::Final;
    };
    if !records
        .iter()
        .all(|record| has_former_volume(store, former, record))
    {
        return Verdict::Final;
    }

    if !facts.is_up(former) {
        return Verdict::Wait;
    }
    // A new primary that is down cannot confirm that nothing was written, and a running task may have written.
    if facts.is_down(primary) || !primary_loss::lacks_task(store, group, primary) {
        return Verdict::Final;
    }
    if fitness::fault(store, former).is_some() {
        return Verdict::Wait;
    }
    if !group.fits(store, former) {
        return Verdict::Final;
    }

    let Some(Probation {
        recalled: Some(at), ..
    }) = records[0].probation()
    else {
        return Verdict::Recall(now);
    };
    // The recall may have been issued by another manager, whose clock may be ahead of this one.
    if now.since(at).max(at.since(now)) > RECALL_TIMEOUT {
        return Verdict::Final;
    }

    for record in records {
        let response = check_on(store, primary, &record.name).and_then(|check| check.recall);
        // A response to an earlier recall does not count, as a task may have run since.
        match response.filter(|response| response.at == at) {
            None => return Verdict::Recall(at),
            Some(response) if response.is_written => return Verdict::Final,
            Some(_) => {}
        }
    }
    Verdict::Undo(former)
}

fn has_former_volume(store: &Store, node: NodeId, record: &VolumeRecord) -> bool {
    let identity = report(store, node, &record.name).and_then(|report| report.identity);
    record
        .probation()
        .is_some_and(|probation| identity == Some(probation.former))
}

/// Returns the record that makes the volume on the `former` primary the data again.
fn undone(store: &Store, record: &VolumeRecord, former: NodeId, now: WallTime) -> VolumeRecord {
    let summary = format!(
        "volume {} is back on node {} with all its writes: its copy was promoted on node {}, but nothing was written \
         there",
        record.name,
        store.hostname_or_id(former),
        primary_name(store, record)
    );
    VolumeRecord {
        identity: choice::after_all_generations(store, record),
        promoted_from: Some(record.primary),
        chosen: Some(record.name.clone()),
        promoted: Some(Promoted::new(now, summary)),
        ..choice::with_primary(store, record, former)
    }
}
