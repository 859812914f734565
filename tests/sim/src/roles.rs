//! Requests that change the roles of simulated nodes, and the replacement of the cluster's keys.

use rand::RngExt;
use rand::rngs::StdRng;
use shoal_control::core::{RequestId, keys};
use shoal_protocol::ServiceId;
use shoal_protocol::credentials::token::Role;
use shoal_protocol::spec::{Availability, NodeSpec};
use shoal_protocol::write::Write;

use super::certificates::root_name;
use super::{Sim, Situation, update};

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

        let mut next = cluster.next_key_generation();
        next.root_pem = root_name(next.key_generation, host.id, self.now);
        let owners = keys::next_owners(store, |id| {
            let peer = *self.indices.get(&id)?;
            let is_linked = self.hosts[peer].is_running() && self.linked(index, peer);
            (peer == index || is_linked).then(|| SEALED.to_vec())
        });
        next.keys = owners
            .into_iter()
            .map(|(id, sealed)| (id, sealed.unwrap_or_default()))
            .collect();

        self.cover(Situation::KeysRotated);
        self.request(
            index,
            Write::UpdateCluster {
                cluster: Box::new(next),
            },
        );
    }

    /// Sends a request to node `at` that gives `node` another role.
    pub fn set_role(&mut self, at: usize, node: usize, role: Role) -> Option<RequestId> {
        self.cover(Situation::RoleChangeRequested);
        self.change_node(at, node, |spec| spec.role = role)
    }

    /// Sends a request to node `at` that promotes a random node or, less often, demotes it.
    pub(super) fn set_random_role(&mut self, at: usize, random: &mut StdRng) {
        let node = random.random_range(0..self.len());
        let role = if random.random_range(0..3) == 0 {
            Role::Worker
        } else {
            Role::Manager
        };
        self.set_role(at, node, role);
    }

    /// Sends a request to node `at` that sets the availability of `node`, unless it has that already.
    pub(super) fn ensure_availability(
        &mut self,
        at: usize,
        node: usize,
        availability: Availability,
    ) {
        let spec = self.hosts[at].store().node_spec(self.hosts[node].id);
        if spec.is_some_and(|spec| spec.availability != availability) {
            self.change_node(at, node, |spec| spec.availability = availability);
        }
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
        let write = update(id, object.index, &spec);
        Some(self.request(at, write))
    }

    /// Returns the nodes that consider themselves managers.
    pub fn managers(&self) -> Vec<usize> {
        self.hosts_where(|host| {
            host.control()
                .is_some_and(|control| control.role() == Role::Manager)
        })
    }
}

/// Stands for a key that is encrypted for a manager.
const SEALED: [u8; 1] = [1];
