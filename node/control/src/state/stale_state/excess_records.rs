//! Finds the local records that a peer has not accepted, from its summary in anti-entropy.
//!
//! A store normally only moves forward, so merging cannot repair a difference that is caused by a record which the peer
//! refuses. [`super::rejected_records`] and [`super::collected_records`] decide when to drop such a record.

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::NodeId;
use shoal_protocol::peer::message::Summary;
use shoal_protocol::record::Key;

use crate::state::store::Store;

/// The hash of this node's record of a key, and the hash of the peer's record if it has one.
pub(crate) type Excess = (u64, Option<u64>);

/// Returns the local records in `buckets` that a peer lacks, or has in a version that is not newer. Statuses are
/// skipped because each node sends its own, unless their node was removed or `is_gone`.
pub(crate) fn find_excess(
    store: &Store,
    buckets: &[u16],
    summaries: &[Summary],
    is_gone: impl Fn(NodeId) -> bool,
) -> BTreeMap<Key, Excess> {
    let theirs: BTreeMap<Key, &Summary> = summaries
        .iter()
        .map(|summary| (summary.key, summary))
        .collect();
    let buckets: BTreeSet<usize> = buckets.iter().map(|bucket| usize::from(*bucket)).collect();

    let mut excess = BTreeMap::new();
    for ours in buckets
        .into_iter()
        .flat_map(|bucket| store.summaries(bucket))
    {
        if let Some(node) = ours.key.status_of()
            && store.is_listed(node)
            && !is_gone(node)
        {
            continue;
        }

        let their_hash = match theirs.get(&ours.key) {
            None => None,
            Some(theirs) if theirs.hash != ours.hash && ours.stamp >= theirs.stamp => {
                Some(theirs.hash)
            }
            Some(_) => continue,
        };
        excess.insert(ours.key, (ours.hash, their_hash));
    }
    excess
}
