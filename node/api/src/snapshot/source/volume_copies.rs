//! Finds data at risk: copies of a volume on several nodes, and services that would restart without their volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_control::data::usage::Usage;
use shoal_protocol::spec::image_volumes;
use shoal_protocol::spec::node_loss::{TIMEOUT_WITH_DATA, has_policy};
use shoal_protocol::spec::{ModeKind, OnNodeLoss, ServiceSpec};
use shoal_protocol::value::SlotTask;
use shoal_protocol::{Level, NodeId, ServiceId};

use super::Source;

/// Upper bound on the services that one note names.
const LISTED_MAX: usize = 20;

/// The nodes that have a volume, and the services that mount it there.
pub(super) type Copies<'a> = BTreeMap<NodeId, BTreeSet<&'a str>>;

impl Source<'_> {
    /// Returns the volumes that exist on several nodes, although a service writes to them as one shared volume.
    pub(super) fn copies(&self) -> BTreeMap<&str, Copies<'_>> {
        let is_cache = |spec: &ServiceSpec| {
            OnNodeLoss::effective(&spec.labels, true).timeout(true) == Some(Duration::ZERO)
        };
        let specs = self
            .store
            .services()
            .map(|(_, _, spec)| spec)
            .filter(|spec| spec.shares_volumes() && !is_cache(spec));
        let written = specs
            .flat_map(ServiceSpec::common_mounts)
            .filter(|mount| !mount.read_only);
        let mut copies: BTreeMap<&str, Copies<'_>> = written
            .map(|mount| (&*mount.source, Copies::new()))
            .collect();
        for (id, _, _) in self.store.nodes() {
            let volumes = self
                .store
                .node_status(id)
                .into_iter()
                .flat_map(|status| &status.volumes);
            // Skip a volume that is moving away, as it is briefly on two nodes.
            for (name, _) in volumes.filter(|(_, goes_to)| goes_to.is_none_or(|to| to == id)) {
                copies
                    .get_mut(name.as_str())
                    .map(|nodes| nodes.insert(id, BTreeSet::new()));
            }
        }
        // The primary and the standby of a volume may both have one for a while, and one of them sets it aside.
        let has_standby = |name: &str| {
            let record = self.store.volume(name);
            record.is_some_and(|record| record.standby.is_some())
        };
        copies.retain(|name, nodes| nodes.len() > 1 && !has_standby(name));
        for (id, _, spec) in self.store.services() {
            for mount in spec.common_mounts() {
                let Some(nodes) = copies.get_mut(&*mount.source) else {
                    continue;
                };
                for node in self.desired_tasks(id).filter_map(|task| task.node) {
                    nodes.get_mut(&node).map(|users| users.insert(&spec.name));
                }
            }
        }
        copies
    }

    /// Returns the reason why a service may not have the data that its user expects: it runs on one copy of a volume,
    /// and nothing uses another one.
    pub(super) fn unused_copy(
        &self,
        spec: &ServiceSpec,
        copies: &BTreeMap<&str, Copies<'_>>,
    ) -> Option<String> {
        spec.common_mounts().filter(|mount| spec.shares_volumes() && !mount.read_only).find_map(|mount| {
            let (name, nodes) = copies.get_key_value(&*mount.source)?;
            let used = self.hostname(*nodes.iter().find(|(_, users)| users.contains(&*spec.name))?.0);
            let unused = self.hostname(*nodes.iter().find(|(_, users)| users.is_empty())?.0);
            Some(format!(
                "it has the volume {name} of {used}, and that of {unused} may differ: remove it with 'shoal volume rm \
                 --node {unused} {name}', or change to it with 'shoal service move'"
            ))
        })
    }

    /// Returns the notes of `status` about data.
    pub(super) fn data_notes(&self) -> Vec<String> {
        let note = |(name, nodes): (&str, Copies<'_>)| {
            let location = |(id, users): (NodeId, BTreeSet<&str>)| {
                let users = if users.is_empty() {
                    "unused".to_owned()
                } else {
                    Vec::from_iter(users).join(", ")
                };
                format!("{} ({users})", self.hostname(id))
            };
            let locations: Vec<String> = nodes.into_iter().map(location).collect();
            format!(
                "several nodes have a volume {name}, each with files of its own: {}",
                locations.join(", ")
            )
        };
        self.copies()
            .into_iter()
            .map(note)
            .chain(self.data_loss_note())
            .chain(self.image_volumes_note())
            .collect()
    }

    /// Names the volumes that services keep for their image, and would leave behind with their node.
    fn image_volumes_note(&self) -> Option<String> {
        let usage = Usage::new(self.store);
        let mut kept = Vec::new();
        for node in self.store.listed() {
            let status = self.store.node_status(node);
            for volume in status.iter().flat_map(|status| status.volumes.keys()) {
                if image_volumes::keeper(volume).is_some()
                    && self.store.volume(volume).is_none()
                    && !usage.services(node, volume).is_empty()
                {
                    kept.push(format!("{volume} on {}", self.hostname(node)));
                }
            }
        }

        kept.sort();
        let more = match kept.len().saturating_sub(LISTED_MAX) {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        kept.truncate(LISTED_MAX);
        (!kept.is_empty()).then(|| {
            format!(
                "only their images declare these volumes, so their services start without them on another node: \
                 {}{more}; if one holds data, mount a named volume there and deploy with --migrate-data",
                kept.join(", ")
            )
        })
    }

    /// Names the services that would start without their data, in a cluster whose operator has chosen no rule yet.
    fn data_loss_note(&self) -> Option<String> {
        self.store
            .cluster()
            .filter(|cluster| cluster.shown().on_node_loss.is_empty())?;
        let has_data = |task: &SlotTask| {
            task.node
                .and_then(|node| self.store.report(node, task.id))
                .is_some_and(|report| report.keeps_data)
        };
        let moves = |spec: &ServiceSpec| {
            matches!(spec.mode.kind(), ModeKind::Replicated { .. })
                && !has_policy(&spec.labels)
                && spec.standby().is_none()
        };
        let services = self
            .store
            .services()
            .filter(|(id, _, spec)| moves(spec) && self.desired_tasks(*id).any(has_data));
        let names: BTreeSet<&str> = services.map(|(_, _, spec)| spec.name.as_str()).collect();
        let more = names
            .len()
            .checked_sub(LISTED_MAX + 1)
            .map_or_else(String::new, |more| format!(" and {} more", more + 1));
        let names = Vec::from_iter(names.into_iter().take(LISTED_MAX)).join(", ");
        let when = if self.store.level() < Level::DATA_RULES {
            "after 'shoal upgrade finish', "
        } else {
            ""
        };
        (!names.is_empty()).then(|| {
            format!(
                "these services start without their data if their node is away for {} s: {names}{more}; {when}'shoal \
                 swarm update --on-node-loss wait' makes them wait",
                TIMEOUT_WITH_DATA.as_secs()
            )
        })
    }

    fn desired_tasks(&self, service: ServiceId) -> impl Iterator<Item = &SlotTask> {
        self.store
            .slots(service)
            .flat_map(|(_, slot)| slot.current())
    }
}
