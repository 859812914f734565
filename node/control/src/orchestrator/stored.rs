//! Plans a service as the replicated state has it.

use std::collections::BTreeMap;

use shoal_protocol::record::SlotName;
use shoal_protocol::settings::TASK_HISTORY_MAX;
use shoal_protocol::value::Slot;
use shoal_protocol::{Level, Now, ServiceId, TaskId};

use super::{Desired, Input, Observations, Plan, VolumeSharers, reconcile};
use crate::guard;
use crate::scheduler::Cluster;
use crate::store::Store;

/// A service in the replicated state.
#[derive(Debug, Clone, Copy)]
pub struct Stored<'a> {
    /// The replicated state.
    pub store: &'a Store,
    /// ID of the service.
    pub service: ServiceId,
    /// True if the service is known to be removed, rather than not to have arrived yet.
    pub is_gone: bool,
    /// [`Store::waits_for_data`], which is parsed once for many services.
    pub waits_for_data: bool,
}

impl Stored<'_> {
    /// Decides what has to change for the service. Placed tasks are counted in `cluster`; `ids` gives the IDs of new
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
        let desired = match store
            .service(service)
            .map(|object| Desired::parse(object, progress))
        {
            Some(Ok(desired)) => Some(desired),
            // The spec of this service cannot be read, so its tasks stay as they are. Other services are not affected.
            Some(Err(_)) => return Plan::default(),
            None if is_gone => None,
            // The service's record has not arrived yet, or was written by another version.
            None => return Plan::default(),
        };
        // Templates are compared by their content, so each task has its own here.
        let with_templates = |slot: &Slot| Slot {
            tasks: slot
                .tasks
                .iter()
                .map(|task| store.with_template(service, task))
                .collect(),
            home: slot.home,
        };
        let slots: BTreeMap<SlotName, Slot> = store
            .written_slots(service)
            .map(|(name, slot)| (name, with_templates(slot)))
            .collect();
        let report = |node, task| store.report(node, task);
        // Without the cluster's settings, the history keeps as many tasks as any setting allows.
        let history = store
            .cluster()
            .map_or(TASK_HISTORY_MAX, |cluster| cluster.settings.task_history);
        let desired = desired.as_ref();
        let prepares = store.level() >= Level::PREPARED_SUCCESSORS;
        let slots = &slots;
        let report = &report;
        let sharers = &VolumeSharers::find(service, store, cluster);
        let verdicts = guard::verdicts(service, store);
        let input = Input {
            service,
            desired,
            slots,
            report,
            progress,
            history,
            prepares,
            waits_for_data,
            remembers_homes: store.level() >= Level::REMEMBERED_DATA,
            guards: store.level() >= Level::GUARDED_UPDATES,
            verdicts: verdicts.as_ref(),
            sharers,
            now,
        };
        reconcile(input, cluster, observations, ids)
    }
}
