//! Requests that change the roles of simulated nodes, and the replacement of the cluster's keys.

use shoal_control::core::{RequestId, keys};
use shoal_protocol::spec::NodeSpec;
use shoal_protocol::token::Role;
use shoal_protocol::write::{CredentialsChange, Write};
use shoal_protocol::{NodeId, ServiceId};

use super::Sim;
use super::certificates::root_name;

impl Sim {
    /// Makes the next key generation, encrypted for the linked managers, and requests that it is written.
    pub(super) fn rotate(&mut self, index: usize) {
        let host = &self.hosts[index];
        let Some(store) = host.control().map(|control| control.store()) else {
            return;
        };
        let Some(cluster) = store.cluster().filter(|cluster| self.opens(index, cluster)) else {
            return;
        };
        let linked = |id: NodeId| {
            let mut others = self
                .hosts
                .iter()
                .enumerate()
                .filter(|(_, host)| host.id == id && host.is_running());
            others.any(|(at, _)| self.linked(index, at))
        };
        let mut next = cluster.next_key_generation();
        next.root_pem = root_name(next.key_generation, host.id, self.now);
        let owners = keys::next_owners(store, |id| {
            (id == host.id || linked(id)).then(|| SEALED.to_vec())
        });
        next.keys = owners
            .into_iter()
            .map(|(id, sealed)| (id, sealed.unwrap_or_default()))
            .collect();
        self.counts.rotations += 1;
        self.request(
            index,
            Write::UpdateCluster {
                cluster: Box::new(next),
            },
        );
    }

    /// Sends a request to node `at` that gives `node` another role.
    pub fn set_role(&mut self, at: usize, node: usize, role: Role) -> Option<RequestId> {
        self.counts.roles += 1;
        self.change_node(at, node, |spec| spec.role = role)
    }

    /// Sends a request to node `at` that changes the record of `node`.
    pub fn change_node(
        &mut self,
        at: usize,
        node: usize,
        change: impl FnOnce(&mut NodeSpec),
    ) -> Option<RequestId> {
        let id = self.hosts[node].id;
        let store = self.hosts[at].control()?.store();
        let version = store.node(id)?.index;
        let mut spec = store.node_spec(id)?.clone();
        change(&mut spec);
        let spec = serde_json::to_string(&spec).ok()?;
        Some(self.request(at, Write::UpdateNode { id, version, spec }))
    }

    /// Sends a request to node `at` that replaces the tasks of a service.
    pub fn restart_service(&mut self, at: usize, id: ServiceId) -> Option<RequestId> {
        let object = self.hosts[at].control()?.store().service(id)?;
        let mut spec: serde_json::Value = serde_json::from_str(&object.spec).ok()?;
        spec["TaskTemplate"]["ForceUpdate"] = object.index.into();
        let version = object.index;
        let spec = spec.to_string();
        let credentials = CredentialsChange::Keep;
        Some(self.request(
            at,
            Write::UpdateService {
                id,
                version,
                spec,
                rollback: false,
                credentials,
            },
        ))
    }

    /// Returns the nodes that consider themselves managers.
    pub fn managers(&self) -> Vec<usize> {
        let acts = |at: &usize| {
            self.hosts[*at]
                .control()
                .is_some_and(|control| control.role() == Role::Manager)
        };
        (0..self.hosts.len()).filter(acts).collect()
    }
}

/// Stands for a key that is encrypted for a manager.
const SEALED: [u8; 1] = [1];
