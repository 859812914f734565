//! Finds what the tasks of a service need that the scheduler does not know of: their image, the sources of their bind
//! mounts, and a manager for their secrets.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use shoal_protocol::docker_api::LossReason;
use shoal_protocol::image::{Reference, is_built};
use shoal_protocol::spec::mount::MountKind;
use shoal_protocol::spec::{ContainerSpec, ServiceSpec};
use shoal_protocol::token::Role;
use shoal_protocol::{Kind, NodeId, ServiceId};

use super::Scene;
use super::fate::Fate;
use crate::images;
use crate::scheduler::{Filter, Refusals, Request};

/// What a node has on its disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Inventory {
    /// The IDs, tags and digests of its images.
    pub images: BTreeSet<String>,
    /// The sources of bind mounts that it lacks.
    pub missing_paths: BTreeSet<String>,
}

/// What the survivors lack for one service.
#[derive(Debug, Default)]
pub(super) struct Needs {
    /// The survivors that satisfy its constraints but would reject its tasks.
    unfit: BTreeMap<NodeId, Lack>,
    /// Those that could get its image only from its registry.
    pub(super) pulling: BTreeSet<NodeId>,
    /// True if it has secrets, and no manager survives.
    pub(super) lacks_secrets: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Lack {
    Image(String),
    BindSource(String),
}

/// Returns the paths that have to exist on a node before a container starts there.
pub fn bind_sources(container: &ContainerSpec) -> impl Iterator<Item = &String> {
    let binds = container
        .mounts
        .iter()
        .filter(|mount| mount.kind == MountKind::Bind && !mount.creates_source());
    // A placeholder is filled in only on the node.
    binds
        .map(|mount| &mount.source)
        .filter(|source| !source.contains("{{"))
}

impl Needs {
    pub(super) fn find(scene: &Scene, spec: &ServiceSpec, survivors: &BTreeSet<NodeId>) -> Self {
        let container = &spec.task_template.container_spec;
        let nodes = || {
            scene
                .cluster
                .nodes
                .iter()
                .filter(|(id, _)| survivors.contains(id))
        };
        let names = names_of(container);
        let has_image = |id: &NodeId| {
            scene
                .inventories
                .get(id)
                .is_none_or(|has| !has.images.is_disjoint(&names))
        };

        let is_shared = !images::pins(container).is_empty()
            && nodes().any(|(id, node)| !node.has_engine && has_image(id));
        let is_on_manager = is_built(&container.image)
            && nodes().any(|(id, node)| node.role == Role::Manager && has_image(id));
        let has_registry = container.image_ids().is_empty() && !is_built(&container.image);

        let has_secrets = container.files().any(|file| file.kind == Kind::Secret);
        let mut needs = Self {
            lacks_secrets: has_secrets && nodes().all(|(_, node)| node.role != Role::Manager),
            ..Self::default()
        };
        let request = Request::new(ServiceId(0), &spec.task_template, &[]);
        for (&id, node) in nodes().filter(|(id, node)| request.matches_node(**id, node)) {
            let is_missing = |path: &&String| {
                scene
                    .inventories
                    .get(&id)
                    .is_some_and(|has| has.missing_paths.contains(*path))
            };
            let gets_image = has_image(&id) || is_on_manager || is_shared && !node.has_engine;

            if let Some(path) = bind_sources(container).find(is_missing) {
                needs.unfit.insert(id, Lack::BindSource(path.clone()));
            } else if !gets_image && !has_registry {
                needs.unfit.insert(id, Lack::Image(container.image.clone()));
            } else if !gets_image {
                needs.pulling.insert(id);
            }
        }
        needs
    }

    /// Returns the survivors that would reject the service's tasks.
    pub(super) fn unfit(&self) -> impl Iterator<Item = NodeId> {
        self.unfit.keys().copied()
    }

    /// Returns why a task that no node takes stays down. It names the cause that is nearest to a remedy.
    pub(super) fn explain(&self, refusals: &Refusals) -> Fate {
        let any = |filters: &[Filter]| {
            filters
                .iter()
                .any(|filter| refusals.refused_by(*filter) > 0)
        };
        if any(&[Filter::Resources, Filter::HostPorts, Filter::MaxReplicas]) {
            return Fate::down(
                LossReason::Room,
                refusals.to_string(),
                "add a node, or ask for less of each",
            );
        }
        match self.unfit.values().next() {
            Some(Lack::BindSource(path)) => Fate::down(
                LossReason::BindSource,
                format!("no other node has {path}"),
                "create it on another node, or use a config or a volume",
            ),
            Some(Lack::Image(image)) => Fate::down(
                LossReason::Image,
                format!("no other node has the image {image}"),
                "run 'shoal image load --all', or push it to a registry",
            ),
            None if any(&[Filter::Constraints, Filter::Platform, Filter::Driver]) => Fate::down(
                LossReason::Constraint,
                refusals.to_string(),
                "let a second node satisfy its constraints",
            ),
            None => Fate::down(
                LossReason::Room,
                refusals.to_string(),
                "add a node, or make one active",
            ),
        }
    }
}

/// Returns the names by which an [`Inventory`] may list the image of a container.
fn names_of(container: &ContainerSpec) -> BTreeSet<String> {
    let pins = images::pins(container);
    let digests = pins.iter().map(|pin| images::digest_of(pin).to_owned());
    let tag = Reference::parse(&container.image)
        .and_then(|reference| reference.with_default_tag().tagged());
    digests
        .chain(tag.filter(|_| pins.is_empty() || is_built(&container.image)))
        .collect()
}
