//! Guards against stale state: records and disks that merging alone would keep or bring back.
//!
//! | failure | guard | response |
//! | --- | --- | --- |
//! | this node's disk is an old snapshot, or has a running clone | [`disk_rollback`] | detects it by the incarnation |
//! | such a disk has forgotten votes | [`disk_trust`] | suspends voting until voters are chosen again |
//! | such a disk has objects whose tombstones were collected | [`collected_records`] | drops and refuses them |
//! | the cluster was recovered without this node | [`lineage_switch`] | adopts that state, reports lost writes |
//! | a recovery or restore ran beside a live majority | [`stray_lineages`] | rejects its lineage |
//! | a restart hides whether that majority stayed alive | [`quorum_continuity`] | tracks the time with a quorum |
//! | a node has records that its peer did not accept | [`excess_records`] | finds them in anti-entropy |
//! | a worker keeps such records, as after a demotion | [`rejected_records`] | yields to the manager after 10 s |
//!
//! The guards depend on the store, and not on the modules that act on their results: [`crate::core`] and
//! [`crate::lease`].

pub(crate) mod collected_records;
pub(crate) mod disk_rollback;
pub(crate) mod disk_trust;
pub(crate) mod excess_records;
pub(crate) mod lineage_switch;
mod quorum_continuity;
pub(crate) mod rejected_records;
pub(crate) mod stray_lineages;
