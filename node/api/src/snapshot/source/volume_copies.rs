//! Finds data at risk: copies of a volume on several nodes, and services that would restart without their volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_control::storage::data;
use shoal_protocol::spec::data_class::DataClass;
use shoal_protocol::spec::node_loss::{TIMEOUT_WITH_DATA, has_policy};
use shoal_protocol::spec::{ModeKind, OnNodeLoss, ServiceSpec};
use shoal_protocol::value::SlotTask;
use shoal_protocol::{NodeId, ServiceId};

use super::Source;

/// Upper bound on the services that one note names.
const LISTED_MAX: usize = 20;

/// The nodes that have a volume, and the services that mount it there.
pub(super) type Copies<'a> = BTreeMap<NodeId, BTreeSet<&'a str>>;

impl Source<'_> {
    /// Returns the volumes that exist on several nodes, although a service writes to them as one shared volume.
    pub(super) fn copies(&self) -> BTreeMap<&str, Copies<'_>> {
        let mut copies: BTreeMap<&str, Copies<'_>> = BTreeMap::new();
        for (id, _, spec) in self.store.services() {
            if spec.shares_volumes() && !is_cache(spec) {
                let of_image = data::image_volumes(self.store, (id, spec)).into_keys();
                let written = spec.written_volumes().chain(of_image);
                copies.extend(written.map(|name| (name, Copies::new())));
            }
        }

        for (id, _, _) in self.store.nodes() {
            let Some(status) = self.store.node_status(id) else {
                continue;
            };
            for (name, destination) in &status.volumes {
                // Skip a volume that is moving away, as it is briefly on two nodes.
                let is_moving_away = destination.is_some_and(|to| to != id);
                if !is_moving_away && let Some(nodes) = copies.get_mut(name.as_str()) {
                    nodes.insert(id, BTreeSet::new());
                }
            }
        }

        // The primary and the standby of a volume may both have it for a while, until one of them sets it aside.
        copies.retain(|name, nodes| nodes.len() > 1 && !self.has_standby(name));

        for (id, _, spec) in self.store.services() {
            let of_image = data::image_volumes(self.store, (id, spec)).into_keys();
            for name in spec
                .common_mounts()
                .map(|mount| &*mount.source)
                .chain(of_image)
            {
                let Some(nodes) = copies.get_mut(name) else {
                    continue;
                };
                for node in self.desired_tasks(id).filter_map(|task| task.node) {
                    if let Some(users) = nodes.get_mut(&node) {
                        users.insert(&spec.name);
                    }
                }
            }
        }

        // A volume to which nothing was written matters only if a service uses it in place of one with data.
        copies.retain(|name, nodes| {
            nodes.retain(|node, users| {
                !users.is_empty() || !data::is_unwritten(self.store, *node, name)
            });
            nodes.len() > 1
        });
        copies
    }

    fn has_standby(&self, volume: &str) -> bool {
        let record = self.store.volume(volume);
        record.is_some_and(|record| record.standby.is_some())
    }

    /// Returns the reason why a service may not have the data that its user expects: it runs on one copy of a volume,
    /// and nothing uses another one.
    pub(super) fn unused_copy(
        &self,
        spec: &ServiceSpec,
        copies: &BTreeMap<&str, Copies<'_>>,
    ) -> Option<String> {
        if !spec.shares_volumes() {
            return None;
        }

        let mut written = spec.common_mounts().filter(|mount| !mount.read_only);
        written.find_map(|mount| {
            let (name, nodes) = copies.get_key_value(&*mount.source)?;
            let (used, _) = nodes
                .iter()
                .find(|(_, users)| users.contains(&*spec.name))?;
            let (unused, _) = nodes.iter().find(|(_, users)| users.is_empty())?;
            let (used, unused) = (self.hostname(*used), self.hostname(*unused));
            Some(format!(
                "it uses volume {name} on {used}, and the copy on {unused} may differ; run 'shoal volume rm --node \
                 {unused} {name}' to remove that copy, or 'shoal service move' to switch to it"
            ))
        })
    }

    /// Returns the notes about data for `shoal status`.
    pub(super) fn data_notes(&self) -> Vec<String> {
        let mut notes: Vec<String> = self
            .copies()
            .into_iter()
            .map(|(name, nodes)| self.copies_note(name, nodes))
            .collect();
        notes.extend(self.data_loss_note());
        notes
    }

    /// Lists the nodes that have a volume, each with the services that use it there.
    fn copies_note(&self, name: &str, nodes: Copies<'_>) -> String {
        let mut locations = Vec::new();
        for (id, users) in nodes {
            let users = if users.is_empty() {
                "unused".to_owned()
            } else {
                Vec::from_iter(users).join(", ")
            };
            locations.push(format!("{} ({users})", self.hostname(id)));
        }

        format!(
            "several nodes have a volume {name}, each with files of its own: {}",
            locations.join(", ")
        )
    }

    /// Lists the services that would start without their data, in a cluster whose operator has chosen no rule yet.
    fn data_loss_note(&self) -> Option<String> {
        if !self.store.cluster()?.shown().on_node_loss.is_empty() {
            return None;
        }

        let names: BTreeSet<&str> = self
            .store
            .services()
            .filter(|(id, _, spec)| moves_without_data(spec) && self.keeps_data(*id))
            .map(|(_, _, spec)| spec.name.as_str())
            .collect();
        if names.is_empty() {
            return None;
        }

        let more = and_more(names.len());
        let names = Vec::from_iter(names.into_iter().take(LISTED_MAX)).join(", ");
        Some(format!(
            "these services start without their data if their node is down for {} s: {names}{more}; run 'shoal \
             swarm update --on-node-loss wait' to make them wait",
            TIMEOUT_WITH_DATA.as_secs()
        ))
    }

    /// Returns true if a desired task of the service is reported to keep data on its node.
    fn keeps_data(&self, service: ServiceId) -> bool {
        self.desired_tasks(service)
            .filter_map(|task| self.report_of(task))
            .any(|report| report.keeps_data)
    }

    fn desired_tasks(&self, service: ServiceId) -> impl Iterator<Item = &SlotTask> {
        self.store
            .slots(service)
            .flat_map(|(_, slot)| slot.current())
    }
}

/// Returns true if a service's own policy is to be rescheduled at once, without its data, when its node is lost.
fn is_cache(spec: &ServiceSpec) -> bool {
    OnNodeLoss::effective(&spec.labels, true).timeout(DataClass::Local) == Some(Duration::ZERO)
}

/// Returns true for a replicated service that has neither a policy for lost nodes nor a standby.
fn moves_without_data(spec: &ServiceSpec) -> bool {
    matches!(spec.mode.kind(), ModeKind::Replicated { .. })
        && !has_policy(&spec.labels)
        && spec.standby().is_none()
}

/// Returns the suffix for a list of `count` names that is truncated to [`LISTED_MAX`].
fn and_more(count: usize) -> String {
    match count.saturating_sub(LISTED_MAX) {
        0 => String::new(),
        more => format!(" and {more} more"),
    }
}
