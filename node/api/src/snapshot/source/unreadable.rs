//! Views of objects whose records this version cannot read. They are enough to list the object, to inspect its tasks
//! and to remove it.

use shoal_protocol::object::{Kind, ObjectHead};
use shoal_protocol::record::{Key, SlotName};
use shoal_protocol::spec::{
    Availability, Global, Mode, NodeSpec, Replicated, ServiceSpec, validate,
};
use shoal_protocol::value::{NodeObject, ServiceObject, Slot};
use shoal_protocol::{NodeId, ObjectId, ServiceId, WallTime};

use super::Source;

impl Source<'_> {
    /// Reconstructs what it can of a service from its tasks. Also returns the reason why its record cannot be read.
    pub(super) fn unreadable_service(
        &self,
        id: ServiceId,
    ) -> Option<(ServiceObject, ServiceSpec, String)> {
        let reason = self.store.unreadable(&Key::Service(id))?.to_string();
        let live: Vec<(SlotName, &Slot)> = self
            .store
            .slots(id)
            .filter(|(_, slot)| slot.current().next().is_some())
            .collect();

        let is_global = live
            .iter()
            .any(|(name, _)| matches!(name, SlotName::Node(_)));
        let mode = if is_global {
            Mode {
                global: Some(Global {}),
                ..Mode::default()
            }
        } else {
            Mode {
                replicated: Some(Replicated {
                    replicas: Some(live.len() as u64),
                }),
                ..Mode::default()
            }
        };

        let task = live.iter().find_map(|(_, slot)| slot.current().next());
        let template =
            task.and_then(|task| validate::read_template(self.store.template(id, task)?).ok());
        let spec = ServiceSpec {
            name: id.to_string(),
            mode,
            task_template: template.unwrap_or_default(),
            ..Default::default()
        };

        let object = ServiceObject {
            index: 0,
            created: WallTime(0),
            updated: WallTime(0),
            spec: serde_json::to_string(&spec).ok()?,
            previous_spec: None,
            rolled_back: false,
            ports: self.store.ports_of_tasks(id),
            credentials: None,
            previous_credentials: None,
            update: None,
            runs: None,
            rebalance: None,
            ingress_nodes: Vec::new(),
            dns_challenge: None,
            skips_checks: false,
            hold: None,
        };
        Some((object, spec, reason))
    }

    /// Reconstructs what it can of a node from the node's own status.
    pub(super) fn unreadable_node(&self, id: NodeId) -> Option<(NodeObject, NodeSpec)> {
        self.store.unreadable(&Key::Node(id))?;

        let role = self
            .store
            .node_status(id)
            .map(|status| status.granted.role)
            .unwrap_or_default();
        let spec = NodeSpec {
            role,
            availability: Availability::Pause,
            ..NodeSpec::default()
        };

        let object = NodeObject {
            index: 0,
            created: WallTime(0),
            updated: WallTime(0),
            spec: serde_json::to_string(&spec).ok()?,
        };
        Some((object, spec))
    }

    /// Returns a secret, config or network with its identifier as its name.
    pub(super) fn unreadable_object(&self, kind: Kind, id: ObjectId) -> Option<ObjectHead> {
        self.store.unreadable(&Key::Object(kind, id))?;
        let name = id.to_string();
        let spec = serde_json::json!({"Name": id}).to_string();
        Some(ObjectHead {
            index: 0,
            created: WallTime(0),
            updated: WallTime(0),
            key_generation: 0,
            name,
            spec,
        })
    }
}
