//! Decides which node a slot's next task needs for its data, and how long it waits for that node. Changes nothing.
//!
//! [`pinning`] covers volumes with a record, [`locality`] those without one, and [`home`] directories and the volumes of
//! images. [`colocation`] keeps tasks together whose shared volume does not exist yet.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_protocol::record::SlotName;
use shoal_protocol::spec::OnNodeLoss;
use shoal_protocol::spec::data_class::DataClass;
use shoal_protocol::value::{Slot, SlotTask, TaskReport};
use shoal_protocol::{NodeId, Time, WallTime};

use super::wait::{Deadline, Wait};
use super::{Desired, Input, report_of};
use crate::scheduler::{Cluster, Request};

mod colocation;
mod home;
mod locality;
mod pinning;

pub(super) use locality::find_node;

/// Deadline for nodes that are waited for without a timeout.
pub(super) const NEVER: Time = Time(u64::MAX);

/// A service and its cluster at one moment of a plan.
pub(super) struct DataPlacement<'a, 'r> {
    pub(super) input: &'r Input<'a>,
    pub(super) desired: &'a Desired,
    pub(super) cluster: &'r Cluster,
    pub(super) request: &'r Request<'a>,
    /// The slots as the plan has changed them so far. They may lack the one that is asked about.
    pub(super) slots: &'r BTreeMap<SlotName, Slot>,
    /// Node that the service's user chose for the first task of the current version.
    pub(super) requested_node: Option<NodeId>,
    pub(super) on_node_loss: OnNodeLoss,
}

impl<'a> DataPlacement<'a, '_> {
    /// Returns the node to which a replica is tied. The first rule that names a node, or a reason to wait, decides.
    pub(super) fn replica_node(&self, name: SlotName, slot: &Slot) -> Result<Option<NodeId>, Wait> {
        if let Some(node) = self.preferred_node(name, slot)? {
            return Ok(Some(node));
        }
        if let Some(node) = self.colocated_node(name)? {
            return Ok(Some(node));
        }
        if let Some(node) = self.node_with_image_volumes(name, slot)? {
            return Ok(Some(node));
        }
        Ok(self.node_with_sent_files(slot))
    }

    /// Returns the time until which the service waits for a lost node; `None` if it does not wait for it. `class` is
    /// that of the data there.
    pub(super) fn node_wait_deadline(&self, node: NodeId, class: DataClass) -> Option<Time> {
        let since = self.cluster.nodes.get(&node)?.failed_since?;
        let until = match self.on_node_loss.timeout(class) {
            Some(timeout) => since + timeout,
            None => NEVER,
        };

        if until <= self.input.now.time {
            return None;
        }
        Some(until)
    }

    /// Returns the end of a wait as users see it.
    pub(super) fn deadline(&self, until: Time) -> Deadline {
        if until == NEVER {
            return Deadline(None);
        }

        // Rounded to the second, so that repeated plans produce the same text.
        let now = self.input.now;
        let left = until.since(now.time) + Duration::from_millis(500);
        let left_nanos = u64::try_from(left.as_nanos()).unwrap_or(u64::MAX);
        Deadline(Some(WallTime(now.wall.0.saturating_add(left_nanos))))
    }

    fn accepts_task(&self, node: NodeId) -> bool {
        self.request.refusal(node, self.cluster).is_none()
    }

    /// Returns the name of a node for users; its ID if it is no longer known.
    fn hostname(&self, id: NodeId) -> String {
        match self.cluster.nodes.get(&id) {
            Some(node) => node.hostname.clone(),
            None => id.to_string(),
        }
    }

    fn report(&self, task: &SlotTask) -> Option<&'a TaskReport> {
        report_of(task, self.input)
    }
}
