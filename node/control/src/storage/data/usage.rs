//! Finds the services that mount a volume, and the volumes left over from a service or stack that still exists.
//!
//! `prune` removes neither kind. A volume is left over once an edit gives its service other storage, or its service
//! leaves the stack. It may hold the only copy of the data, and a rollback would mount it again.

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::object::network::NetworkRequest;
use shoal_protocol::spec::image_volumes::{Owner, keeper};
use shoal_protocol::spec::{LABEL_STACK, Mount, ServiceSpec};
use shoal_protocol::volume::set_aside_from;
use shoal_protocol::{Kind, NodeId, ServiceId};

use super::{Service, image_volumes, slot_of_volume};
use crate::state::store::Store;

/// An index of the volumes that services mount.
pub struct Usage<'a> {
    store: &'a Store,
    /// The services that name a volume.
    by_name: BTreeMap<&'a str, Vec<Service<'a>>>,
    /// The mounts whose volume name is a template.
    templates: Vec<(Service<'a>, &'a Mount)>,
    /// The services, by the identifier in the names of their image volumes.
    by_keeper: BTreeMap<String, Vec<Service<'a>>>,
    /// The names of all services.
    names: BTreeMap<&'a str, ServiceId>,
    /// The stacks that have a service or a network. While its only service is replaced, a stack has just networks.
    stacks: BTreeSet<String>,
}

impl<'a> Usage<'a> {
    /// Indexes the services of a cluster.
    pub fn new(store: &'a Store) -> Self {
        let mut usage = Self {
            store,
            by_name: BTreeMap::new(),
            templates: Vec::new(),
            by_keeper: BTreeMap::new(),
            names: BTreeMap::new(),
            stacks: stacks_of_networks(store),
        };

        for (id, _, spec) in store.services() {
            let service = (id, spec);
            usage.names.insert(&spec.name, id);
            usage.stacks.extend(spec.stack().map(str::to_owned));

            let owner = Owner::of(id, &spec.name, &spec.labels);
            usage.by_keeper.entry(owner.id).or_default().push(service);

            let mounts = &spec.task_template.container_spec.mounts;
            for mount in mounts.iter().filter(|mount| mount.is_local_volume()) {
                if mount.source.contains("{{") {
                    usage.templates.push((service, mount));
                } else {
                    usage
                        .by_name
                        .entry(&mount.source)
                        .or_default()
                        .push(service);
                }
            }
        }
        usage
    }

    /// Returns the services whose tasks would mount a volume if they ran on its node.
    pub fn services(&self, node: NodeId, volume: &str) -> Vec<Service<'a>> {
        let mut found = self.by_name.get(volume).cloned().unwrap_or_default();
        for &(service, mount) in &self.templates {
            if slot_of_volume(self.store, service, mount, node, volume).is_some() {
                found.push(service);
            }
        }
        for &service in self.keepers(volume) {
            if image_volumes(self.store, service).contains_key(volume) {
                found.push(service);
            }
        }

        found.sort_by_key(|(_, spec)| &spec.name);
        found.dedup_by_key(|(id, _)| *id);
        found
    }

    /// Returns the service or stack from which a volume is left over, such as `stack shop`.
    pub fn left_by(&self, node: NodeId, volume: &str) -> Option<String> {
        let is_accounted_for = set_aside_from(volume).is_some()
            || self.is_of_one_task(volume)
            || !self.services(node, volume).is_empty();
        if is_accounted_for {
            return None;
        }

        if let Some(service) = self.former_service(volume) {
            return Some(format!("service {service}"));
        }

        // Clients prefix the names of a stack's services and volumes with the name of the stack.
        let writers = self.store.volume(volume).map(|record| &record.services);
        let names = writers.into_iter().flatten().map(String::as_str);
        let stack = names.chain([volume]).find_map(|name| self.stack_of(name))?;
        Some(format!("stack {stack}"))
    }

    /// Returns true if `prune` has to keep a volume. Its node need not have reported it yet.
    pub fn is_protected(&self, node: NodeId, volume: &str) -> bool {
        set_aside_from(volume).is_some()
            || !self.services(node, volume).is_empty()
            || self.left_by(node, volume).is_some()
    }

    /// Returns the services whose identifier is in the name of a volume that is kept for an image.
    fn keepers(&self, volume: &str) -> &[Service<'a>] {
        match keeper(volume).and_then(|id| self.by_keeper.get(id)) {
            Some(services) => services,
            None => &[],
        }
    }

    /// Returns true if a volume may be named after a task, so that no later task would find it.
    fn is_of_one_task(&self, volume: &str) -> bool {
        self.templates.iter().any(|(_, mount)| {
            let (prefix, _) = mount.source.split_once("{{").unwrap_or_default();
            mount.storage().is_none() && !prefix.is_empty() && volume.starts_with(prefix)
        })
    }

    /// Returns the name of an existing service that is known to have written to a volume.
    fn former_service(&self, volume: &str) -> Option<&'a str> {
        if let Some(record) = self.store.volume(volume) {
            let mut names = record.services.iter();
            if let Some(name) = names.find(|name| self.names.contains_key(name.as_str())) {
                return Some(name);
            }
        }
        if let Some((_, spec)) = self.keepers(volume).first() {
            return Some(&spec.name);
        }

        let mut services = self.store.services();
        let (_, _, spec) = services.find(|(_, object, _)| {
            let previous = object.previous_spec.as_deref();
            // The substring search avoids parsing most specs.
            previous.is_some_and(|json| json.contains(volume) && writes(json, volume))
        })?;
        Some(&spec.name)
    }

    /// Returns the stack whose name prefixes `name`. Stack names may contain `_` too, so the longest match wins.
    fn stack_of(&self, name: &str) -> Option<&String> {
        let mut ends = name.rmatch_indices('_');
        ends.find_map(|(end, _)| self.stacks.get(&name[..end]))
    }
}

fn stacks_of_networks(store: &Store) -> BTreeSet<String> {
    let mut stacks = BTreeSet::new();
    for (_, network, _) in store.objects(Kind::Network) {
        if let Ok(mut spec) = serde_json::from_str::<NetworkRequest>(&network.spec) {
            stacks.extend(spec.labels.remove(LABEL_STACK));
        }
    }
    stacks
}

/// Returns true if the serialised spec `json` writes to `volume`.
fn writes(json: &str, volume: &str) -> bool {
    ServiceSpec::read(json).is_ok_and(|spec| {
        spec.data_mounts()
            .any(|mount| mount.storage.name() == volume)
    })
}
