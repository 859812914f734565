//! Disaster recovery: starts a new lineage from one manager's state after a majority of the voters is permanently lost.
//!
//! Recovery is a pure transformation of a node's stored state, applied while its state machine is stopped. It is also
//! used to restore a backup, and by a live majority to supersede a stray lineage (`stale_state/stray_lineages.rs`).

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::codec::CodecError;
use shoal_protocol::peer::catalog::{HistoryReport, Position};
use shoal_protocol::peer::lease::{LeaseId, VoterSet};
use shoal_protocol::peer::lineage::Lineage;
use shoal_protocol::record::Record;
use shoal_protocol::spec::Availability;
use shoal_protocol::value::Value;
use shoal_protocol::write::WriteError;
use shoal_protocol::{Key, NodeId, Now, Stamp, WallTime};

use super::bootstrap::{record, voters_stamp};
use super::membership::nodes::Nodes;
use super::membership::roles::Roles;
use super::replication::replica::Replica;
use crate::lease::{Durable, Granted, Holder, Leases};
use crate::membership::fitness;
use crate::membership::view::Health;
use crate::state::clock_skew::ClockSkew;
use crate::state::stale_state::lineage_switch;
use crate::state::store::Store;
use crate::state::store::key_kinds::{has_lineage, lease_of};

/// Smallest number of `Version.Index` values that are skipped. A client may have read an index from the lost part of
/// the cluster, and that index must not match anything that is written later.
const INDEX_GAP: u64 = 1 << 32;

/// The new state on disk of a node that is the only voter of a new lineage.
#[derive(Debug, Clone, PartialEq)]
pub struct Recovered {
    /// The replicated state. All records have the new lineage.
    pub records: Vec<Record>,
    /// The new voters, and the epochs that were used before.
    pub leases: Durable,
    /// The position at which the history of the catalog continues.
    pub catalog: HistoryReport,
    /// Descriptions, for operators, of the changes in the last proposal if this node did not know whether it was
    /// decided. These changes are now part of the state.
    pub in_doubt: Vec<String>,
}

/// The parameters of a new lineage.
#[derive(Debug, Clone)]
pub struct LineageStart {
    /// The time by this node's clock.
    pub now: WallTime,
    /// The time by the clock that is furthest ahead, as far as this node knows.
    pub latest: WallTime,
    /// Ensures that two managers that recover at the same moment get different lineages.
    pub random: u64,
    /// The stray lineages that a live majority supersedes with this one; empty if the majority was lost.
    pub strays: BTreeSet<u64>,
}

/// Fails if this node is not a manager, or if a majority of the voters responds.
pub(super) fn check_allowed(
    store: &Store,
    nodes: &Nodes,
    leases: &Leases,
    answering: &BTreeSet<NodeId>,
    now: Now,
) -> Result<(), WriteError> {
    let roles = Roles::new(store, nodes, leases.voters());
    if !roles.is_manager(nodes.me()) {
        return Err(roles.not_manager());
    }
    if !fitness::can_vote(store, nodes.me()) {
        let text = "this node's disk has failed; run 'shoal recover' on another manager";
        return Err(WriteError::Precondition(text.to_owned()));
    }

    // Voters whose disks have failed still respond, but grant no lease and acknowledge no write.
    let lacks_disks =
        fitness::disks_prevent_quorum(store, leases.voters(), |voter| nodes.is_alive(voter));
    if leases.has_quorum(now.time) && !lacks_disks {
        let text = "there is nothing to recover: a majority of the voting managers responds";
        return Err(WriteError::Precondition(text.to_owned()));
    }
    if let Some(node) = incompatible_voter(nodes, leases.voters()) {
        let name = store.hostname_or_id(node);
        let text = format!(
            "{name} runs a version that this one cannot talk to, and is not lost: upgrade it"
        );
        return Err(WriteError::Precondition(text));
    }

    // The leases may lack a quorum only for the moment. If a majority is reachable, a recovery could drop its writes.
    let voters = leases.voters();
    let reachable: Vec<NodeId> = voters
        .members
        .iter()
        .copied()
        .filter(|voter| *voter == nodes.me() || answering.contains(voter))
        .filter(|voter| fitness::can_vote(store, *voter))
        .collect();
    if reachable.len() >= voters.majority() {
        let names: Vec<String> = reachable
            .into_iter()
            .map(|voter| store.hostname_or_id(voter))
            .collect();
        return Err(WriteError::Precondition(format!(
            "there is nothing to recover: a majority of the voting managers is reachable ({}); if there is still \
             no quorum in a minute, run 'shoal status' to see why",
            names.join(", ")
        )));
    }
    Ok(())
}

/// Returns a voter that would complete a majority if it were upgraded.
fn incompatible_voter(nodes: &Nodes, voters: &VoterSet) -> Option<NodeId> {
    let mut responding = 0;
    let mut incompatible = None;
    for &voter in &voters.members {
        let health = nodes.health(voter);
        if health == Health::Incompatible {
            incompatible.get_or_insert(voter);
        }
        if matches!(health, Health::Alive | Health::Incompatible) {
            responding += 1;
        }
    }

    if responding < voters.majority() {
        return None;
    }
    incompatible
}

/// Returns the state with which this node continues as the only voter, in a later lineage than the `strays`.
pub(super) fn begin_lineage(
    replica: &Replica,
    leases: &Leases,
    clocks: &ClockSkew,
    strays: BTreeSet<u64>,
    now: Now,
    random: u64,
) -> Result<Recovered, WriteError> {
    let records = replica
        .store()
        .keys()
        .filter_map(|key| replica.store().record(key));
    let catalog = replica.report().clone();
    let start = LineageStart {
        now: now.wall,
        latest: clocks.latest(now.wall),
        random,
        strays,
    };

    recover(replica.me(), records, leases.durable(), catalog, &start)
        .map_err(|error| WriteError::Storage(format!("failed to rewrite the state: {error}")))
}

/// Turns the state of `me` into the beginning of a new lineage.
pub fn recover(
    me: NodeId,
    records: impl IntoIterator<Item = Record>,
    leases: &Durable,
    catalog: HistoryReport,
    start: &LineageStart,
) -> Result<Recovered, CodecError> {
    let mut state: BTreeMap<Key, Record> = records
        .into_iter()
        .map(|record| (record.key, record))
        .collect();

    // The pending proposal may have been decided, so it becomes part of the state.
    let HistoryReport { applied, pending } = catalog;
    let pending = pending.map(|proposal| proposal.records).unwrap_or_default();
    let in_doubt = pending
        .iter()
        .filter_map(lineage_switch::describe)
        .collect();
    state.extend(pending.into_iter().map(|record| (record.key, record)));

    let lineage = next_lineage(&state, applied.index, me, start);
    // These are the upper bits of `random`; the lower ones are in the lineage.
    let index = applied.index + INDEX_GAP + (start.random >> 24);
    // The records keep their epochs in the new lineage, so new holders need higher ones to overwrite them.
    let grants = used_epochs(&state, leases);
    move_to_lineage(&mut state, lineage.id, index)?;

    let voters = VoterSet::recovered(lineage.id, me);
    let stamp = Stamp {
        lineage: lineage.id,
        epoch: 0,
        seq: 1,
    };
    let voters_record = record(
        Key::Voters,
        voters_stamp(&voters),
        me,
        &Value::Voters(voters.clone()),
    )?;
    let lineage_record = record(Key::Lineage, stamp, me, &Value::Lineage(lineage))?;
    state.insert(Key::Voters, voters_record);
    state.insert(Key::Lineage, lineage_record);

    let leases = Durable {
        incarnation: leases.incarnation,
        grants,
        ready: voters.version,
        voters,
        ..Durable::default()
    };
    let applied = Position {
        stamp: Stamp { seq: 0, ..stamp },
        index,
    };
    Ok(Recovered {
        records: state.into_values().collect(),
        leases,
        catalog: HistoryReport {
            applied,
            pending: None,
        },
        in_doubt,
    })
}

/// Returns the lineage that follows the one in `state`, whose last decided write has the index `applied`.
fn next_lineage(
    state: &BTreeMap<Key, Record>,
    applied: u64,
    me: NodeId,
    start: &LineageStart,
) -> Lineage {
    let last = match state.get(&Key::Lineage).map(Value::from_record) {
        Some(Ok(Some(Value::Lineage(lineage)))) => Some(lineage),
        _ => None,
    };

    let lineage = Lineage::after(
        last.as_ref(),
        applied,
        me,
        (start.now, start.latest),
        start.random,
    );
    if start.strays.is_empty() {
        lineage
    } else {
        lineage.rejecting(&start.strays)
    }
}

/// Returns a grant without a holder for each lease, with the highest epoch that this node granted or has a record of.
fn used_epochs(state: &BTreeMap<Key, Record>, leases: &Durable) -> BTreeMap<LeaseId, Granted> {
    let mut epochs: BTreeMap<LeaseId, u64> = leases
        .grants
        .iter()
        .map(|(lease, granted)| (*lease, granted.epoch))
        .collect();

    for record in state.values().filter(|record| has_lineage(&record.key)) {
        let lease = if let Key::Claim(lease) = record.key {
            Some(lease)
        } else {
            lease_of(&record.key)
        };
        if let Some(lease) = lease {
            let epoch = epochs.entry(lease).or_default();
            *epoch = record.stamp.epoch.max(*epoch);
        }
    }

    let mut grants = BTreeMap::new();
    for (lease, epoch) in epochs {
        let holder = Holder::default();
        grants.insert(lease, Granted { epoch, holder });
    }
    grants
}

/// Stamps the records with a new lineage, and sets the index of all node records.
fn move_to_lineage(
    state: &mut BTreeMap<Key, Record>,
    lineage: u64,
    index: u64,
) -> Result<(), CodecError> {
    for record in state.values_mut().filter(|record| has_lineage(&record.key)) {
        record.stamp.lineage = lineage;

        // With the new index, the record overrides any certificate that the lost part of the cluster issued.
        if let Key::Node(_) = record.key
            && let Ok(Some(Value::Node(mut node))) = Value::from_record(record)
        {
            node.index = index;
            record.body = Some(Value::Node(node).encode()?);
        }
    }
    Ok(())
}

/// Adds a manager to a state that does not contain it, and lists it as an owner of the managers' key.
pub fn with_manager(
    mut records: Vec<Record>,
    me: NodeId,
    availability: Availability,
    now: WallTime,
) -> Result<Vec<Record>, CodecError> {
    for record in &mut records {
        if record.key == Key::Cluster
            && let Ok(Some(Value::Cluster(mut cluster))) = Value::from_record(record)
        {
            cluster.keys.insert(me, Vec::new());
            record.body = Some(Value::Cluster(cluster).encode()?);
        }
    }

    records.push(super::bootstrap::manager(me, availability, now)?);
    Ok(records)
}
