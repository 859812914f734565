//! Checks the requirements of a service's tasks that the scheduler does not know about: their image, the sources of
//! their bind mounts, and a manager for their secrets.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use shoal_protocol::credentials::token::Role;
use shoal_protocol::docker_api::LossReason;
use shoal_protocol::image::{Reference, is_built};
use shoal_protocol::spec::mount::MountKind;
use shoal_protocol::spec::{ContainerSpec, ServiceSpec};
use shoal_protocol::{NodeId, ServiceId};

use super::Scene;
use super::fate::Fate;
use crate::scheduler::{Filter, Node, Refusals, Request};
use crate::storage::images;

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
        let nodes: Vec<(NodeId, &Node)> = scene
            .cluster
            .nodes
            .iter()
            .filter(|(id, _)| survivors.contains(id))
            .map(|(id, node)| (*id, node))
            .collect();

        let names = names_of(container);
        // A node can get a missing image in three ways. Nodes without Docker Engine share pinned images with each
        // other, managers serve those that were built or loaded, and a registry has the rest.
        let is_shared = !images::pins(container).is_empty()
            && nodes
                .iter()
                .any(|&(id, node)| !node.has_engine && has_image(scene, id, &names));
        let is_on_manager = container.lacks_registry()
            && nodes
                .iter()
                .any(|&(id, node)| node.role == Role::Manager && has_image(scene, id, &names));

        let mut needs = Self {
            lacks_secrets: container.has_secrets()
                && nodes.iter().all(|(_, node)| node.role != Role::Manager),
            ..Self::default()
        };

        // Matching a node does not depend on the service's ID.
        let request = Request::new(ServiceId(0), &spec.task_template, &[]);
        for (id, node) in nodes {
            if !request.matches_node(id, node) {
                continue;
            }

            let gets_image =
                has_image(scene, id, &names) || is_on_manager || (is_shared && !node.has_engine);
            if let Some(path) = missing_bind_source(scene, id, container) {
                needs.unfit.insert(id, Lack::BindSource(path.clone()));
            } else if !gets_image && container.lacks_registry() {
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

    /// Returns why a task that no node accepts stays down. Of several causes, it names the one closest to a remedy.
    pub(super) fn explain(&self, refusals: &Refusals) -> Fate {
        if refused_by_any(
            refusals,
            &[Filter::Resources, Filter::HostPorts, Filter::MaxReplicas],
        ) {
            return Fate::down(
                LossReason::Room,
                refusals.to_string(),
                "add a node, or request less from each node",
            );
        }

        let is_constrained = refused_by_any(
            refusals,
            &[Filter::Constraints, Filter::Platform, Filter::Driver],
        );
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
            None if is_constrained => Fate::down(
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

/// Returns whether a node has an image under one of its `names`. A node without an inventory is assumed to have it.
fn has_image(scene: &Scene, node: NodeId, names: &BTreeSet<String>) -> bool {
    let inventory = scene.inventories.get(&node);
    inventory.is_none_or(|inventory| !inventory.images.is_disjoint(names))
}

/// Returns the first source of a container's bind mounts that a node is known to lack.
fn missing_bind_source<'a>(
    scene: &Scene,
    node: NodeId,
    container: &'a ContainerSpec,
) -> Option<&'a String> {
    let inventory = scene.inventories.get(&node)?;
    bind_sources(container).find(|path| inventory.missing_paths.contains(*path))
}

fn refused_by_any(refusals: &Refusals, filters: &[Filter]) -> bool {
    filters
        .iter()
        .any(|filter| refusals.refused_by(*filter) > 0)
}

/// Returns the names by which an [`Inventory`] may list the image of a container.
fn names_of(container: &ContainerSpec) -> BTreeSet<String> {
    let pins = images::pins(container);
    let mut names: BTreeSet<String> = pins
        .iter()
        .map(|pin| images::digest_of(pin).to_owned())
        .collect();

    // A tag may name other content on another node, so it does not count for a pinned image. The exception is the tag
    // of a built image, which is unique to its build.
    if pins.is_empty() || is_built(&container.image) {
        let tag = Reference::parse(&container.image)
            .and_then(|reference| reference.with_default_tag().tagged());
        names.extend(tag);
    }
    names
}
