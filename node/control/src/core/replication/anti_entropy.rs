//! Anti-entropy: compares this node's replicated state with that of others, and merges what either of them lacks.
//!
//! A session has up to four messages: the initiator's digests, a summary of the records in all buckets that differ,
//! and then, in both directions, the records that the other side lacks.

use rand::RngExt;
use rand::rngs::StdRng;
use shoal_protocol::credentials::token::Role;
use shoal_protocol::peer::catalog::Position;
use shoal_protocol::peer::lease::VoterSet;
use shoal_protocol::peer::message::{Summary, SyncMessage};
use shoal_protocol::record::Record;
use shoal_protocol::value::Value;
use shoal_protocol::{Key, NodeId, Now, Time};

use super::catch_up::CatchUp;
use super::replica::Replica;
use super::sync_sessions::SyncSessions;
use crate::core::leadership::Leadership;
use crate::core::membership::nodes::Nodes;
use crate::core::membership::roles::{self, Roles};
use crate::core::outbox::Outbox;
use crate::core::shard::writer::ShardWriter;
use crate::state::store::Store;
use crate::state::store::key_kinds::{is_catalog, lease_of};

/// The fields of [`SyncMessage::Summary`].
pub(crate) struct PeerSummary {
    pub(crate) buckets: Vec<u16>,
    pub(crate) records: Vec<Summary>,
    pub(crate) more: bool,
    pub(crate) applied: Position,
}

/// Compares the digest in a peer's ping or pong with the local one.
pub(crate) fn handle_digest(
    from: NodeId,
    theirs: u128,
    store: &Store,
    nodes: &Nodes,
    sessions: &mut SyncSessions,
    outbox: &mut Outbox,
    now: Time,
) {
    let mine = store.digest();
    sessions.handle_digest(from, theirs, mine, now, &mut outbox.telemetry.counts);
    // A spoke gets statuses later than managers, so in a busy star the digests differ although nothing was lost.
    if nodes.is_spoke() || nodes.topology().is_spoke(from) {
        sessions.debounce_difference(from, (theirs, mine), now);
    }

    // This peer was demoted while this node was away, and may be its only source of the current root. Sessions accept
    // no desired state from a worker, so the cluster's record is requested explicitly.
    if theirs != mine && roles::vouches_for_root(store, nodes, from) {
        let request = SyncMessage::Exchange {
            records: Vec::new(),
            wanted: vec![Key::Cluster],
        };
        outbox.send_sync(from, request);
    }
}

/// Starts the sessions that are due by sending the digests of all buckets.
pub(crate) fn start_sessions(
    sessions: &mut SyncSessions,
    store: &Store,
    nodes: &Nodes,
    roles: Roles<'_>,
    random: &mut StdRng,
    outbox: &mut Outbox,
    now: Time,
) {
    // Managers accept records of all nodes, workers only those of managers.
    let eligible = if roles.is_manager(nodes.me()) {
        nodes.connected().keys().copied().collect()
    } else {
        roles.connected_managers()
    };

    let random = random.random::<u32>() as usize;
    let due = sessions.start_due(&eligible, nodes.is_spoke(), now, |count| {
        random % count.max(1)
    });
    for node in due {
        if nodes.is_connected(node) {
            outbox.send_sync(node, SyncMessage::Digest(store.buckets()));
        }
    }
}

/// Responds to a peer's summary with the records that the peer lacks and the keys that this node lacks. Returns whether
/// this node has everything that it needs from the peer.
pub(crate) fn handle_summary(
    from: NodeId,
    summary: PeerSummary,
    replica: &mut Replica,
    nodes: &Nodes,
    voters: &VoterSet,
    outbox: &mut Outbox,
    now: Now,
) -> bool {
    let PeerSummary {
        buckets,
        mut records,
        more,
        applied,
    } = summary;
    let role = Roles::new(replica.store(), nodes, voters).role_of(from);

    // This precedes the comparison, so that removed objects whose tombstones are gone are neither sent nor requested.
    replica.drop_collected(role, applied, &buckets, &mut records, outbox);
    // A worker yields to a manager that keeps rejecting its records, such as those that it wrote just before its
    // demotion. Otherwise the two states would differ forever.
    if role == Role::Manager && !Roles::new(replica.store(), nodes, voters).is_manager(nodes.me()) {
        replica.drop_rejected(
            &buckets,
            &records,
            |node| nodes.health(node).is_gone(),
            now,
            outbox,
        );
    }

    let exchange = replica.answer_summary(&buckets, &records, (from, role));
    let needs_records = matches!(
        &exchange,
        Some(SyncMessage::Exchange { wanted, .. }) if wanted.iter().any(|key| is_needed(key, nodes))
    );
    // With `more`, the summary covers only a part of the differences.
    let is_complete = !more && !needs_records;
    // Only managers may send records of the catalog, so only a session with one proves that this node has every write
    // up to the peer's position.
    if is_complete && role == Role::Manager {
        replica.caught_up(applied, outbox);
        replica.finish_lineage_switch(applied, now, outbox);
    }

    if let Some(exchange) = exchange {
        outbox.send_sync(from, exchange);
    }
    is_complete
}

/// Returns whether a session is incomplete while this node lacks the record of `key`.
fn is_needed(key: &Key, nodes: &Nodes) -> bool {
    // A spoke gets the statuses of other nodes a moment later than managers, so it always lacks some.
    !nodes.is_spoke() || key.status_of().is_none_or(|node| node == nodes.me())
}

/// Merges the records that a peer pushed outside a session.
pub(crate) fn merge_delta(
    from: NodeId,
    records: &[Record],
    replica: &mut Replica,
    nodes: &Nodes,
    voters: &VoterSet,
    outbox: &mut Outbox,
) {
    for record in records {
        // Records of the catalog are sent with `Decided`, together with their position in the history.
        if !is_catalog(&record.key) && !replica.is_fenced(record) {
            let role = Roles::new(replica.store(), nodes, voters).role_of(from);
            replica.receive(record, from, role, outbox);
        }
    }
}

/// Merges the records that a peer sent in a session.
pub(crate) fn merge_records(
    from: NodeId,
    records: &[Record],
    catch_up: &CatchUp,
    leadership: &mut Leadership,
    replica: &mut Replica,
    nodes: &Nodes,
    outbox: &mut Outbox,
) {
    // The current holder of a shard has rewritten all of its records except removed ones, so older records are refused.
    // A node that is catching up accepts them, in case that holder is gone.
    let is_catching_up = !catch_up.is_complete() || leadership.is_catching_up();
    for record in records {
        let is_shard_value =
            matches!(record.key, Key::Slot(..) | Key::Progress(_)) && record.body.is_some();
        if is_shard_value && !is_catching_up && replica.is_fenced(record) {
            replace_fenced(record.key, leadership, replica, outbox);
            continue;
        }

        // Records that were merged before may have changed the role of the sender.
        let store = replica.store();
        // A demoted manager that vouches for the current root is trusted with the cluster's record alone.
        let vouches = record.key == Key::Cluster && roles::vouches_for_root(store, nodes, from);
        let role = if vouches {
            Role::Manager
        } else {
            Roles::new(store, nodes, leadership.voters()).role_of(from)
        };

        let is_new = replica.receive(record, from, role, outbox);
        outbox.telemetry.counts.repair_records_received += 1;
        outbox.telemetry.counts.repair_records_new += u64::from(is_new);
    }
}

/// Supersedes a record of an earlier holder that other nodes still have, if this node holds the lease of the shard.
/// Rewrites this node's value of the key, or writes a tombstone if it has none.
fn replace_fenced(
    key: Key,
    leadership: &mut Leadership,
    replica: &mut Replica,
    outbox: &mut Outbox,
) {
    let store = replica.store();
    let Some(lease) = lease_of(&key) else { return };
    let is_holder = store
        .claim(lease)
        .is_some_and(|(_, claim)| claim.holder == replica.me());
    if !is_holder {
        return;
    }
    let Some(epoch) = leadership.ready_epoch(lease) else {
        return;
    };
    if store.stamp(&key).is_some_and(|stamp| stamp.epoch >= epoch) {
        return; // this node's record is newer and replaces theirs anyway
    }

    let value = match key {
        Key::Slot(service, name) => store.written_slot(service, name).cloned().map(Value::Slot),
        Key::Progress(service) => store.progress(service).cloned().map(Value::Progress),
        _ => return,
    };
    ShardWriter::new(lease, epoch, leadership, replica).write(key, value, outbox);
}
