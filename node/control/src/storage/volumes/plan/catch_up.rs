//! Lets a promotion fetch the last writes of a primary that is unfit but responds, as when its disk is full.
//!
//! By then the lease has stopped its writers, and the probation keeps its volume unchanged.

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::NodeId;
use shoal_protocol::value::UnfitnessKind;
use shoal_protocol::volume::Identity;

use super::{Inventory, Plan, Replication, Step};
use crate::membership::fitness;
use crate::state::store::Store;

/// Returns [`Plan::still_readable`].
pub(super) fn still_readable(store: &Store, me: NodeId) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for record in store.volumes().filter(|record| record.primary == me) {
        let fault = record
            .promoted_from
            .and_then(|former| fitness::fault(store, former));
        if fault.is_some_and(|fault| fault.kind != UnfitnessKind::DiskFailed) {
            names.insert(record.name.clone());
        }
    }
    names
}

impl Plan {
    /// Returns true if this node may send its volume with this identity to `node`: to its standby, or to its successor.
    pub fn may_send(&self, name: &str, identity: Identity, node: NodeId) -> bool {
        let Some(record) = self.records.get(name) else {
            return false;
        };
        if self.is_primary(name, Some(identity)) {
            return record.standby == Some(node);
        }

        record.primary == node
            && record.promoted_from == Some(self.me)
            && record
                .probation()
                .is_some_and(|probation| probation.former == identity)
    }

    /// Replaces promotions by last cycles, where those have not been tried.
    pub(super) fn catch_up_first(&self, steps: &mut Vec<Step>, disk: &Inventory) {
        for part in &self.parts {
            if let Some(cycle) = self.last_cycle(part, steps, disk) {
                steps.retain(|step| !matches!(step, Step::Promote(name, _) if part.contains(name)));
                steps.push(Step::CatchUp(cycle));
            }
        }
    }

    /// Returns a cycle only if it covers all volumes of `part`, since they must stay from one point in time.
    fn last_cycle(
        &self,
        part: &BTreeSet<String>,
        steps: &[Step],
        disk: &Inventory,
    ) -> Option<Replication> {
        let mut volumes = BTreeMap::new();
        for name in part {
            let record = self.records.get(name)?;
            let former = record.probation()?.former;
            let is_due = steps.contains(&Step::Promote(name.clone(), record.identity));
            if !is_due
                || !self.still_readable.contains(name)
                || disk.caught_up.get(name) == Some(&former)
            {
                return None;
            }
            volumes.insert(name.clone(), former);
        }

        let name = part.first()?;
        Some(Replication {
            primary: self.records[name].promoted_from?,
            volumes,
            policy: self.policy(name)?,
            parts: vec![part.clone()],
        })
    }
}
