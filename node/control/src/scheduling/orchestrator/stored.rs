//! Gathers the planner's input for a service from the replicated state.

use std::collections::BTreeMap;

use shoal_protocol::record::SlotName;
use shoal_protocol::settings::TASK_HISTORY_MAX;
use shoal_protocol::value::Slot;
use shoal_protocol::{Level, Now, ServiceId, TaskId};

use super::{Desired, Input, Observations, Plan, VolumeSharers, reconcile};
use crate::network::guard;
use crate::scheduler::Cluster;
use crate::state::store::Store;

/// A service in the replicated state.
#[derive(Debug, Clone, Copy)]
pub struct Stored<'a> {
    /// The replicated state.
    pub store: &'a Store,
    /// ID of the service.
    pub service: ServiceId,
    /// True if the service is known to be removed, as opposed to not replicated here yet.
    pub is_gone: bool,
    /// [`Store::waits_for_data`], which is parsed once for many services.
    pub waits_for_data: bool,
}

impl Stored<'_> {
    /// Decides what has to change for the service. Placed tasks are counted in `cluster`; `ids` returns the IDs of new
    /// tasks.
    pub fn plan(
        self,
        cluster: &mut Cluster,
        observations: &mut Observations,
        ids: &mut dyn FnMut() -> TaskId,
        now: Now,
    ) -> Plan {
        let Self {
            store,
            service,
            is_gone,
            waits_for_data,
        } = self;

        let progress = store.progress(service);
        let parsed = store
            .service(service)
            .map(|object| Desired::parse(object, progress));
        let desired = match parsed {
            Some(Ok(desired)) => Some(desired),
            // The spec of this service cannot be read, so its tasks stay as they are. Other services are not affected.
            Some(Err(_)) => return Plan::default(),
            None if is_gone => None,
            // The service's record has not arrived yet, or was written by another version.
            None => return Plan::default(),
        };

        let slots: BTreeMap<SlotName, Slot> = store
            .written_slots(service)
            .map(|(name, slot)| (name, self.with_templates(slot)))
            .collect();
        // Without the cluster's settings, the history keeps as many tasks as any setting allows.
        let history = store
            .cluster()
            .map_or(TASK_HISTORY_MAX, |cluster| cluster.settings.task_history);
        let sharers = VolumeSharers::find(service, store, cluster);
        let verdicts = guard::verdicts(service, store);

        let input = Input {
            service,
            desired: desired.as_ref(),
            slots: &slots,
            report: &|node, task| store.report(node, task),
            progress,
            history,
            waits_for_data,
            implies_restarts: store.level() >= Level::IMPLIED_RESTARTS,
            verdicts: verdicts.as_ref(),
            has_failing_route: guard::has_failing_route(service, store),
            sharers: &sharers,
            now,
        };
        reconcile(input, cluster, observations, ids)
    }

    /// Returns a copy of a slot in which each task has its own template, as the planner compares templates by content.
    fn with_templates(&self, slot: &Slot) -> Slot {
        Slot {
            tasks: slot
                .tasks
                .iter()
                .map(|task| self.store.with_template(self.service, task))
                .collect(),
            home: slot.home,
            reasons: slot.reasons.clone(),
            passed: slot.passed,
            restarts: slot.restarts.clone(),
            keeps_running: slot.keeps_running,
        }
    }
}
