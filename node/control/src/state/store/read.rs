//! Reads decoded values of the replicated state, in the order of their keys.
//!
//! A record that this version cannot read is missing here, like a removed one. [`Store::quarantined`] lists such
//! records.

use std::collections::BTreeSet;

use shoal_protocol::codec;
use shoal_protocol::network::address::{Demand, Shares};
use shoal_protocol::network::ipv6::Ipv6Subnet;
use shoal_protocol::object::network::{Block, NetworkRequest, NetworkState, ingress_id};
use shoal_protocol::object::{Kind, Object, ObjectHead};
use shoal_protocol::peer::lease::{LeaseId, VoterSet};
use shoal_protocol::peer::lineage::Lineage;
use shoal_protocol::record::{Key, Record, SlotName, Stamp};
use shoal_protocol::spec::{NodeSpec, PortConfig, ServiceSpec};
use shoal_protocol::stack::{Part, STACK_TAG, StackRecord, previous};
use shoal_protocol::value::{
    Alerts, Claim, ClusterObject, NodeObject, NodeStatus, Progress, ProvisionalTasks, RequestLog,
    ServiceObject, Slot, SlotTask, TaskReport, TemplateRef, Value, ValueError,
};
use shoal_protocol::volume::{VOLUME_TAG, VolumeRecord};
use shoal_protocol::{Level, NodeId, ObjectId, ServiceId, TaskId};

use super::entry::{Content, Decoded, Removed};
use super::{Entry, Store};

impl Content {
    pub(super) fn slot(&self) -> Option<&Slot> {
        if let Self::Slot(slot) = self {
            Some(slot)
        } else {
            None
        }
    }
}

fn content(entry: &Entry) -> Option<&Content> {
    if let Decoded::Content(content) = &entry.decoded {
        Some(content)
    } else {
        None
    }
}

/// Extracts a value from an entry's content. The key determines the kind of value, so the pattern matches every
/// readable entry.
macro_rules! plain {
    ($entry:expr, $kind:ident) => {
        match content($entry) {
            Some(Content::Plain(value)) => match &**value {
                Value::$kind(value) => Some(value),
                _ => None,
            },
            _ => None,
        }
    };
}

impl Store {
    /// Returns the digest of the whole replicated state. Equal states have equal digests.
    pub fn digest(&self) -> u128 {
        self.root
    }

    /// Returns the number of stored keys, tombstones included.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns whether the store is empty.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the stamp of a key's record, even if it is a tombstone.
    pub fn stamp(&self, key: &Key) -> Option<Stamp> {
        self.entries.get(key)?.register.stamp()
    }

    /// Returns the hash of a key's record; 0 if there is none.
    pub fn hash(&self, key: &Key) -> u128 {
        self.entries
            .get(key)
            .map_or(0, |entry| entry.register.hash())
    }

    /// Returns the record of a key as its author sent it, even if it is a tombstone.
    pub fn record(&self, key: &Key) -> Option<Record> {
        self.entries.get(key)?.register.record(*key)
    }

    /// Returns all stored keys, including those of tombstones.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.entries.keys()
    }

    /// Returns the records that this version cannot read, with the reason. They still count in digests and are sent to
    /// other nodes.
    pub fn quarantined(&self) -> impl ExactSizeIterator<Item = (Key, Option<&ValueError>)> {
        self.quarantined.iter().map(|key| match self.decoded(key) {
            Some(Decoded::Unreadable(error)) => (*key, Some(error)),
            Some(Decoded::Absent | Decoded::Content(_)) | None => (*key, None),
        })
    }

    /// Returns the reason why this version cannot read the record of a key, or `None` if it can or if there is no
    /// record.
    pub fn unreadable(&self, key: &Key) -> Option<&ValueError> {
        if let Some(Decoded::Unreadable(error)) = self.decoded(key) {
            Some(error)
        } else {
            None
        }
    }

    /// Returns the settings of the cluster.
    pub fn cluster(&self) -> Option<&ClusterObject> {
        self.cluster_entry().map(|(cluster, _)| cluster)
    }

    fn cluster_entry(&self) -> Option<(&ClusterObject, bool)> {
        if let Content::Cluster(cluster, waits_for_data) =
            content(self.entries.get(&Key::Cluster)?)?
        {
            Some((cluster, *waits_for_data))
        } else {
            None
        }
    }

    /// Returns whether stateful tasks on a lost node wait for it. They do while the cluster's settings are unknown.
    pub fn waits_for_data(&self) -> bool {
        self.cluster_entry().is_none_or(|(_, waits)| waits)
    }

    /// Returns false if an operator has turned provisional tasks off. A cluster from before 0.4 has no such setting.
    pub fn starts_tasks_after_boot(&self) -> bool {
        self.cluster()
            .is_none_or(|cluster| cluster.shown().provisional_tasks != Some(false))
    }

    /// Returns whether nodes without a quorum run provisional tasks for the replicas of lost nodes.
    pub fn covers_lost_nodes(&self) -> bool {
        self.cluster().is_some_and(ClusterObject::covers_lost_nodes)
    }

    /// Returns the level whose rules this node follows: what all linked members can read.
    pub fn level(&self) -> Level {
        Level::OLDEST.max(self.stored_level().unwrap_or_default())
    }

    /// Returns the level that the catalog names. A cluster that version 0.1 has created may have none.
    pub fn stored_level(&self) -> Option<Level> {
        let entry = self.entries.get(&Key::LEVEL)?;
        plain!(entry, Level).copied()
    }

    /// Returns true unless the catalog says that the upgrade to the previous release was finished.
    pub fn has_outdated_level(&self) -> bool {
        self.stored_level() < Some(Level::OLDEST)
    }

    /// Returns the alerts that were sent.
    pub fn alerts(&self) -> Option<&Alerts> {
        plain!(self.entries.get(&Key::ALERTS)?, Alerts)
    }

    /// Returns the newest voters in the replicated state.
    pub fn voters(&self) -> Option<&VoterSet> {
        plain!(self.entries.get(&Key::Voters)?, Voters)
    }

    /// Returns the claim of a lease's holder. The epoch of the lease is in the stamp.
    pub fn claim(&self, lease: LeaseId) -> Option<(Stamp, &Claim)> {
        let entry = self.entries.get(&Key::Claim(lease))?;
        Some((entry.register.stamp()?, plain!(entry, Claim)?))
    }

    /// Returns a node that the cluster lists.
    pub fn node(&self, node: NodeId) -> Option<&NodeObject> {
        self.node_and_spec(node).map(|(object, _)| object)
    }

    /// Returns the spec of a node that the cluster lists.
    pub fn node_spec(&self, node: NodeId) -> Option<&NodeSpec> {
        self.node_and_spec(node).map(|(_, spec)| spec)
    }

    fn node_and_spec(&self, node: NodeId) -> Option<(&NodeObject, &NodeSpec)> {
        node_of(self.entries.get(&Key::Node(node))?)
    }

    /// Returns the nodes that the cluster lists and whose records this version can read.
    pub fn nodes(&self) -> impl Iterator<Item = (NodeId, &NodeObject, &NodeSpec)> {
        let all = Key::Node(NodeId(0))..=Key::Node(NodeId(u128::MAX));
        self.entries.range(all).filter_map(|(key, entry)| {
            let Key::Node(id) = key else { return None };
            node_of(entry).map(|(object, spec)| (*id, object, spec))
        })
    }

    /// Returns whether the cluster lists a node, even if this version cannot read its record.
    pub fn is_listed(&self, node: NodeId) -> bool {
        self.entries.get(&Key::Node(node)).is_some_and(|entry| {
            entry.register.stamp().is_some() && entry.register.removed().is_none()
        })
    }

    /// Returns all nodes that the cluster lists, including those whose records this version cannot read.
    pub fn listed(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.entries
            .range(Key::Node(NodeId(0))..=Key::Node(NodeId(u128::MAX)))
            .filter_map(|(key, _)| match *key {
                Key::Node(node) if self.is_listed(node) => Some(node),
                _ => None,
            })
    }

    /// Returns whether a node was removed from the cluster.
    pub fn is_banned(&self, node: NodeId) -> bool {
        self.entries
            .get(&Key::Node(node))
            .is_some_and(|entry| entry.register.removed() == Some(Removed::Tombstone))
    }

    /// Returns the nodes that were removed from the cluster.
    pub fn banned(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.entries
            .range(Key::Node(NodeId(0))..=Key::Node(NodeId(u128::MAX)))
            .filter_map(|(key, _)| match *key {
                Key::Node(node) if self.is_banned(node) => Some(node),
                _ => None,
            })
    }

    /// Returns the log of a node's completed requests.
    pub fn request_log(&self, node: NodeId) -> Option<&RequestLog> {
        plain!(self.entries.get(&Key::Requests(node))?, Requests)
    }

    /// Returns the current lineage, or `None` if the cluster was never recovered.
    pub fn lineage(&self) -> Option<&Lineage> {
        plain!(self.entries.get(&Key::Lineage)?, Lineage)
    }

    /// Returns the number of the current lineage, or 0 if the cluster was never recovered.
    pub fn lineage_id(&self) -> u64 {
        self.lineage
    }

    /// Returns the greatest `Version.Index` of all objects, or 0 if there are none.
    pub fn last_index(&self) -> u64 {
        let objects = Kind::ALL
            .iter()
            .flat_map(|kind| self.objects(*kind))
            .map(|(_, head, _)| head.index);
        let nodes = self.nodes().map(|(_, node, _)| node.index);
        // A run of a scheduled job takes the index of its write, but leaves the service's own index as it is.
        let runs = self
            .services()
            .filter_map(|(_, service, _)| Some(service.runs.as_ref()?.last?.index));
        let services = self.services().map(|(_, service, _)| service.index);
        let cluster = self.cluster().map(|cluster| cluster.index);

        objects
            .chain(nodes)
            .chain(services)
            .chain(runs)
            .chain(self.stacks().map(StackRecord::last_index))
            .chain(self.previous_stacks().map(|stack| stack.version))
            .chain(cluster)
            .max()
            .unwrap_or(0)
    }

    /// Returns a service without its spec.
    pub fn service(&self, service: ServiceId) -> Option<&ServiceObject> {
        self.service_and_spec(service).map(|(object, _)| object)
    }

    /// Returns the spec of a service.
    pub fn service_spec(&self, service: ServiceId) -> Option<&ServiceSpec> {
        self.service_and_spec(service).map(|(_, spec)| spec)
    }

    fn service_and_spec(&self, service: ServiceId) -> Option<(&ServiceObject, &ServiceSpec)> {
        service_of(self.entries.get(&Key::Service(service))?)
    }

    /// Returns the services that this version can read.
    pub fn services(&self) -> impl Iterator<Item = (ServiceId, &ServiceObject, &ServiceSpec)> {
        let all = Key::Service(ServiceId(0))..=Key::Service(ServiceId(u128::MAX));
        self.entries.range(all).filter_map(|(key, entry)| {
            let Key::Service(id) = key else { return None };
            service_of(entry).map(|(object, spec)| (*id, object, spec))
        })
    }

    /// Returns the services whose records this version cannot read. Their tasks keep running.
    pub fn unreadable_services(&self) -> impl Iterator<Item = ServiceId> + '_ {
        self.quarantined.iter().filter_map(|key| {
            if let Key::Service(id) = *key {
                Some(id)
            } else {
                None
            }
        })
    }

    /// Returns the published ports of a service's current tasks. That is all that is known of its ports if its record
    /// cannot be read.
    pub fn ports_of_tasks(&self, service: ServiceId) -> Vec<PortConfig> {
        let tasks = self.slots(service).flat_map(|(_, slot)| slot.current());
        let ports: BTreeSet<&PortConfig> = tasks.flat_map(|task| &task.ports).collect();
        ports.into_iter().cloned().collect()
    }

    /// Returns a secret, config or network without its data.
    pub fn object(&self, kind: Kind, id: ObjectId) -> Option<&ObjectHead> {
        object_of(self.entries.get(&Key::Object(kind, id))?).map(|(head, _)| head)
    }

    /// Returns the objects of one kind without their data, with the size of that data in bytes.
    pub fn objects(&self, kind: Kind) -> impl Iterator<Item = (ObjectId, &ObjectHead, usize)> {
        let all = Key::Object(kind, ObjectId(0))..=Key::Object(kind, ObjectId(u128::MAX));
        self.entries.range(all).filter_map(|(key, entry)| {
            let Key::Object(_, id) = key else { return None };
            object_of(entry).map(|(head, bytes)| (*id, head, bytes))
        })
    }

    /// Decodes a secret, config or network with its data.
    pub fn object_with_data(&self, kind: Kind, id: ObjectId) -> Option<Object> {
        let record = self.record(&Key::Object(kind, id))?;
        if let Ok(Some(Value::Object(object))) = Value::from_record(&record) {
            Some(object)
        } else {
            None
        }
    }

    /// Returns the ID of the ingress network, which every cluster has without any request to create it.
    pub fn ingress(&self) -> Option<ObjectId> {
        self.cluster().map(|cluster| ingress_id(cluster.id))
    }

    /// Returns the address blocks of a network.
    pub fn network(&self, id: ObjectId) -> Option<NetworkState> {
        if self.ingress() == Some(id) {
            return Some(NetworkState {
                blocks: vec![Block::new(self.cluster()?.settings.ingress())],
            });
        }
        codec::decode(&self.object_with_data(Kind::Network, id)?.data).ok()
    }

    /// Returns the IPv6 subnet of a network, or `None` if the network has no IPv6 addresses.
    pub fn ipv6(&self, id: ObjectId) -> Option<Ipv6Subnet> {
        NetworkRequest::read(&self.object(Kind::Network, id)?.spec)
            .ok()?
            .ipv6(id)
    }

    /// Returns the shares of a network's addresses that nodes have; `None` until the first one is allocated.
    pub fn shares(&self, network: ObjectId) -> Option<&Shares> {
        plain!(self.entries.get(&Key::Shares(network))?, Shares)
    }

    /// Returns the number of addresses that a node needs in each network, as the node reports it.
    pub fn demand(&self, node: NodeId) -> Option<&Demand> {
        plain!(self.entries.get(&Key::Demand(node))?, Demand)
    }

    /// Returns the record of a volume.
    pub fn volume(&self, name: &str) -> Option<&VolumeRecord> {
        plain!(self.entries.get(&Key::volume(name))?, Volume)
    }

    /// Returns the records of all volumes that have one.
    pub fn volumes(&self) -> impl Iterator<Item = &VolumeRecord> {
        let [first, last] = [0, u128::MAX].map(|about| Key::Other {
            tag: VOLUME_TAG,
            about,
            part: 0,
        });
        self.entries
            .range(first..=last)
            .filter_map(|(_, entry)| plain!(entry, Volume))
    }

    /// Returns the record of a stack.
    pub fn stack(&self, name: &str) -> Option<&StackRecord> {
        plain!(self.entries.get(&Key::stack(name))?, Stack)
    }

    /// Returns the records of all stacks that have one.
    pub fn stacks(&self) -> impl Iterator<Item = &StackRecord> {
        let [first, last] = [0, u128::MAX].map(|about| Key::Other {
            tag: STACK_TAG,
            about,
            part: 0,
        });
        self.entries
            .range(first..=last)
            .filter_map(|(_, entry)| plain!(entry, Stack))
    }

    /// Returns a part of a stack's record.
    pub fn stack_part(&self, stack: &str, part: Part) -> Option<&[u8]> {
        let bytes = plain!(self.entries.get(&Key::stack_part(stack, part))?, StackPart)?;
        Some(bytes)
    }

    /// Returns the records that version 0.7 has stored about stacks.
    pub fn previous_stacks(&self) -> impl Iterator<Item = &previous::Record> {
        let [first, last] = [0, u128::MAX].map(|about| Key::Other {
            tag: previous::TAG,
            about,
            part: 0,
        });
        self.entries
            .range(first..=last)
            .filter_map(|(_, entry)| plain!(entry, PreviousStack))
    }

    /// Returns whether the record of a key is a tombstone.
    pub fn is_removed(&self, key: &Key) -> bool {
        self.entries
            .get(key)
            .is_some_and(|entry| entry.register.removed().is_some())
    }

    /// Returns the progress of a service's update.
    pub fn progress(&self, service: ServiceId) -> Option<&Progress> {
        plain!(self.entries.get(&Key::Progress(service))?, Progress)
    }

    /// Returns the tasks that a node reports running without a quorum.
    pub fn provisional_tasks(&self, node: NodeId) -> Option<&ProvisionalTasks> {
        plain!(self.entries.get(&Key::provisional(node))?, Provisional)
    }

    /// Returns one slot of a service, with the provisional tasks that count.
    pub fn slot(&self, service: ServiceId, name: SlotName) -> Option<&Slot> {
        self.provisional
            .slot(service, name)
            .or_else(|| self.written_slot(service, name))
    }

    /// Returns the slots of one service, with the provisional tasks that count.
    pub fn slots(&self, service: ServiceId) -> impl Iterator<Item = (SlotName, &Slot)> {
        self.written_slots(service)
            .map(move |(name, slot)| (name, self.provisional.slot(service, name).unwrap_or(slot)))
    }

    /// Returns one slot of a service as its lease holder wrote it. Any slot that is written back has to come from here.
    pub fn written_slot(&self, service: ServiceId, name: SlotName) -> Option<&Slot> {
        content(self.entries.get(&Key::Slot(service, name))?)?.slot()
    }

    /// Returns the slots of one service as its lease holder wrote them.
    pub fn written_slots(&self, service: ServiceId) -> impl Iterator<Item = (SlotName, &Slot)> {
        let last = SlotName::Node(NodeId(u128::MAX));
        let all = Key::Slot(service, SlotName::Replica(0))..=Key::Slot(service, last);
        self.entries.range(all).filter_map(|(key, entry)| {
            let Key::Slot(_, name) = key else { return None };
            Some((*name, content(entry)?.slot()?))
        })
    }

    /// Returns the slots of all services, including services that are unknown or removed.
    pub fn all_slots(&self) -> impl Iterator<Item = (ServiceId, SlotName, &Slot)> {
        let first = Key::Slot(ServiceId(0), SlotName::Replica(0));
        let last = Key::Slot(ServiceId(u128::MAX), SlotName::Node(NodeId(u128::MAX)));
        self.entries.range(first..=last).filter_map(|(key, entry)| {
            let Key::Slot(service, name) = key else {
                return None;
            };
            let written = content(entry)?.slot()?;
            let slot = self.provisional.slot(*service, *name).unwrap_or(written);
            Some((*service, *name, slot))
        })
    }

    /// Returns every current and past task of `node`, with the provisional ones that count.
    pub fn slots_on(&self, node: NodeId) -> impl Iterator<Item = (ServiceId, SlotName, &SlotTask)> {
        self.written_tasks_on(node)
            .chain(self.provisional_tasks_on(node))
    }

    /// Returns the tasks that lease holders have assigned to `node`.
    pub(super) fn written_tasks_on(
        &self,
        node: NodeId,
    ) -> impl Iterator<Item = (ServiceId, SlotName, &SlotTask)> {
        let first = (node, TaskId(0), ServiceId(0), SlotName::Replica(0));
        let assigned = self
            .assigned
            .range(first..)
            .take_while(move |(owner, ..)| *owner == node);

        assigned.filter_map(|(_, id, service, name)| {
            let slot = self.slot(*service, *name)?;
            let task = slot.tasks.iter().find(|task| task.id == *id)?;
            Some((*service, *name, task))
        })
    }

    /// Returns the JSON of a task's template, which may be in a record of its own; `None` until that has arrived.
    pub fn template<'a>(&'a self, service: ServiceId, task: &'a SlotTask) -> Option<&'a str> {
        match &task.template {
            TemplateRef::Inline(json) => Some(json),
            TemplateRef::Hash(hash) => self.shared_template(service, *hash),
        }
    }

    /// Returns a task with the JSON of its template in it, if that has arrived.
    pub fn with_template(&self, service: ServiceId, task: &SlotTask) -> SlotTask {
        let mut task = task.clone();
        if let TemplateRef::Hash(hash) = task.template
            && let Some(json) = self.shared_template(service, hash)
        {
            task.template = TemplateRef::Inline(json.to_owned());
        }
        task
    }

    /// Returns the JSON of a template that tasks of a service share.
    pub(crate) fn shared_template(&self, service: ServiceId, hash: u128) -> Option<&str> {
        plain!(self.entries.get(&Key::template(service, hash))?, Template).map(String::as_str)
    }

    /// Returns the keys of shared templates that no slot names. Those of a service with a slot that this version cannot
    /// read are left out, as that may name any of them.
    pub(crate) fn unreferenced_templates(&self) -> BTreeSet<Key> {
        let all = Key::template(ServiceId(0), 0)..=Key::template(ServiceId(u128::MAX), u128::MAX);
        let present = self
            .entries
            .range(all)
            .filter(|(_, entry)| entry.register.removed().is_none());
        let mut unreferenced: BTreeSet<Key> = present.map(|(key, _)| *key).collect();

        for (service, _, slot) in self.all_slots() {
            for task in &slot.tasks {
                if let TemplateRef::Hash(hash) = task.template {
                    unreferenced.remove(&Key::template(service, hash));
                }
            }
        }

        let mut unreadable = BTreeSet::new();
        for key in &self.quarantined {
            if let Key::Slot(service, _) = *key {
                unreadable.insert(service);
            }
        }
        unreferenced.retain(|key| {
            key.template_of()
                .is_some_and(|service| !unreadable.contains(&service))
        });
        unreferenced
    }

    /// Returns the status that a node reports of itself.
    pub fn node_status(&self, node: NodeId) -> Option<&NodeStatus> {
        plain!(self.entries.get(&Key::NodeStatus(node))?, NodeStatus)
    }

    /// Returns the host name that a node reports of itself.
    pub fn hostname(&self, node: NodeId) -> Option<&str> {
        self.node_status(node)
            .map(|status| status.hostname.as_str())
    }

    /// Returns the host name of a node, or its ID if it has not reported its name yet.
    pub fn hostname_or_id(&self, node: NodeId) -> String {
        match self.hostname(node) {
            Some(hostname) => hostname.to_owned(),
            None => node.to_string(),
        }
    }

    /// Returns the status that a node reports of one of its tasks.
    pub fn report(&self, node: NodeId, task: TaskId) -> Option<&TaskReport> {
        plain!(self.entries.get(&Key::TaskStatus(node, task))?, TaskReport)
    }

    /// Returns all task statuses that a node reports.
    pub fn reports_of(&self, node: NodeId) -> impl Iterator<Item = (TaskId, &TaskReport)> {
        let all = Key::TaskStatus(node, TaskId(0))..=Key::TaskStatus(node, TaskId(u128::MAX));
        self.entries.range(all).filter_map(|(key, entry)| {
            let Key::TaskStatus(_, task) = key else {
                return None;
            };
            Some((*task, plain!(entry, TaskReport)?))
        })
    }
}

fn node_of(entry: &Entry) -> Option<(&NodeObject, &NodeSpec)> {
    if let Content::Node(node) = content(entry)? {
        Some((&node.0, &node.1))
    } else {
        None
    }
}

fn object_of(entry: &Entry) -> Option<(&ObjectHead, usize)> {
    if let Content::Object(head, bytes) = content(entry)? {
        Some((head, *bytes))
    } else {
        None
    }
}

fn service_of(entry: &Entry) -> Option<(&ServiceObject, &ServiceSpec)> {
    if let Content::Service(service) = content(entry)? {
        Some((&service.0, &service.1))
    } else {
        None
    }
}
