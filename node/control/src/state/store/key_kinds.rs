//! Classifies keys: under which lease their records are written, and whether they belong to the catalog or a lineage.

use shoal_protocol::Key;
use shoal_protocol::peer::lease::LeaseId;
use shoal_protocol::record::STATUS_TAGS;

/// Returns the lease under which records of this key are written, or `None` if they need none or have an order of their
/// own.
pub(crate) fn lease_of(key: &Key) -> Option<LeaseId> {
    match *key {
        Key::Cluster
        | Key::Node(_)
        | Key::Service(_)
        | Key::Object(..)
        | Key::Requests(_)
        | Key::Shares(_) => Some(LeaseId::CATALOG),
        Key::Progress(service) | Key::Slot(service, _) => Some(LeaseId::of_service(service)),
        // A claim has the epoch of its own lease in its stamp, and a voter set is ordered by its version.
        Key::Claim(_)
        | Key::Voters
        | Key::NodeStatus(_)
        | Key::TaskStatus(..)
        | Key::Lineage
        | Key::Demand(_) => None,
        Key::Other { tag, .. } => match key.template_of() {
            Some(service) => Some(LeaseId::of_service(service)),
            None => (tag < STATUS_TAGS).then_some(LeaseId::CATALOG),
        },
    }
}

/// Returns whether a record enters the replicated state only after a majority of the voters has stored it: see
/// [`crate::state::catalog`].
pub(crate) fn is_catalog(key: &Key) -> bool {
    match *key {
        Key::Claim(lease) => lease == LeaseId::CATALOG,
        Key::Cluster
        | Key::Node(_)
        | Key::Service(_)
        | Key::Object(..)
        | Key::Requests(_)
        | Key::Lineage
        | Key::Shares(_) => true,
        Key::Voters
        | Key::Progress(_)
        | Key::Slot(..)
        | Key::NodeStatus(_)
        | Key::TaskStatus(..)
        | Key::Demand(_) => false,
        Key::Other { tag, .. } => tag < STATUS_TAGS && key.template_of().is_none(),
    }
}

/// Returns whether the stamp of a record has to match the lineage of the state. This holds for all records that
/// managers write under a lease.
pub(crate) fn has_lineage(key: &Key) -> bool {
    !matches!(key, Key::Voters) && key.status_of().is_none()
}
