//! Finds the nodes of the other services that mount a service's volumes.
//!
//! Nodes report a volume only once a task has created it, and services are planned by different managers. To keep two
//! services from creating the volume on different nodes, the younger one waits until the older one is placed, and then
//! uses its node.

use std::collections::BTreeMap;

use shoal_protocol::spec::data_class::DataClass;
use shoal_protocol::spec::{OnNodeLoss, ServiceSpec};
use shoal_protocol::{NodeId, ServiceId};

use crate::scheduler::Cluster;
use crate::state::store::Store;
use crate::storage::volumes::placement::Pin;

/// The nodes of the other services that mount a volume of one service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VolumeSharers {
    /// The nodes that have a task of such a service, each with the name of one of these services.
    pub nodes: BTreeMap<NodeId, String>,
    /// The name of an older such service whose task has not been placed yet.
    pub unplanned: Option<String>,
    /// The node that all sharers have to use, because the volume has a record.
    pub pin: Option<Pin>,
}

impl VolumeSharers {
    /// Looks up the sharers of a service.
    pub fn find(service: ServiceId, store: &Store, cluster: &Cluster) -> Self {
        let mut sharers = Self {
            pin: Pin::find(service, store, cluster),
            ..Self::default()
        };
        let (Some(own), Some(spec)) = (store.service(service), store.service_spec(service)) else {
            return sharers;
        };
        if !spec.shares_volumes() || spec.common_mounts().next().is_none() {
            return sharers;
        }

        let others = store
            .services()
            .filter(|(id, _, other)| *id != service && shares_volume(spec, other));
        for (id, object, other) in others {
            // A service that should have no task at the moment will not be placed, so it must not be waited for.
            let mut is_planned = object.is_idle()
                || store.slots(id).next().is_some()
                || other.tasks_at_once() == Some(0);

            let nodes = store
                .slots(id)
                .flat_map(|(_, slot)| slot.current())
                .filter_map(|task| task.node);
            for node in nodes {
                match cluster.nodes.get(&node) {
                    Some(known) if !known.failed => {
                        sharers.nodes.insert(node, other.name.clone());
                    }
                    // The task stays with its lost node, so there is no new placement to wait for.
                    Some(known)
                        if known.failed_since.is_some() && waits_indefinitely(other, store) => {}
                    // The task will be replaced, and the node of its replacement is not known yet.
                    Some(_) | None => is_planned = false,
                }
            }

            let is_older = (object.created, id) < (own.created, service);
            if is_older && !is_planned {
                sharers.unplanned = Some(other.name.clone());
            }
        }
        sharers
    }
}

fn shares_volume(spec: &ServiceSpec, other: &ServiceSpec) -> bool {
    other
        .common_mounts()
        .any(|theirs| spec.common_mounts().any(|own| own.source == theirs.source))
        && other.shares_volumes()
}

/// Returns true if a service waits for a lost node without a timeout.
fn waits_indefinitely(spec: &ServiceSpec, store: &Store) -> bool {
    OnNodeLoss::effective(&spec.labels, store.waits_for_data())
        .timeout(DataClass::Local)
        .is_none()
}
