//! Decides whether the tag of a service is resolved, and to which images. Pure.
//!
//! The caller runs [`prepare`], queries the nodes for [`Lookup::on_node_images`] and, if that asks for it, the registry
//! for [`Lookup::on_registry_digest`]. Before that, [`Lookup::is_loaded`] decides on an image of unknown origin.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use serde::{Deserialize, Serialize};
use shoal_protocol::image::{Reference, is_built, is_digest};
use shoal_protocol::spec::ServiceSpec;

/// The image that one node has under a tag. Nodes exchange it as JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct TaggedImage {
    /// The image ID; empty if the node does not have the tag.
    pub(super) id: String,
    /// True if the image has no registry digest, as after `docker load`.
    pub(super) is_loaded: bool,
    /// True if the node cannot tell whether the image came from a registry.
    pub(super) is_origin_unknown: bool,
    /// A digest of the configuration and the layers; empty if the ID already is such a digest. With containerd's image
    /// store, the ID also depends on how the layers are compressed.
    pub(super) content: String,
    /// A digest of the layers alone, which is the same with every engine.
    pub(super) layers: String,
    /// The creation time, in nanoseconds since 1970.
    pub(super) created: u64,
    /// True if all running containers of the service on the node use this image.
    pub(super) is_running: bool,
}

impl TaggedImage {
    fn is_same_image(&self, other: &Self) -> bool {
        self.id == other.id || (!self.content.is_empty() && self.content == other.content)
    }

    fn has_other_layers(&self, other: &Self) -> bool {
        !self.layers.is_empty() && !other.layers.is_empty() && self.layers != other.layers
    }

    /// Engines differ in the precision of this time.
    fn created_seconds(&self) -> u64 {
        self.created / 1_000_000_000
    }
}

/// Whether a registry has an image that a node has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum InRegistry {
    Yes,
    No,
    /// The registry is unreachable, or denies access.
    Unknown,
}

/// A [`TaggedImage`] and the node that reported it.
#[derive(Debug, Clone)]
pub(super) struct NodeImage {
    pub(super) hostname: String,
    /// Architecture and engine. Image IDs are comparable only between nodes on which both are equal.
    pub(super) platform: (String, String),
    pub(super) tagged: TaggedImage,
}

/// Why a tag is resolved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Trigger {
    /// The write creates or replaces tasks anyway.
    NewTasks,
    /// The write replaces tasks only if there is a new image.
    Redeploy,
}

/// A tag that has to be resolved.
#[derive(Debug)]
pub(super) struct Lookup {
    /// The image reference, as `NAME:TAG`.
    pub(super) tag: String,
    trigger: Trigger,
    /// The images to which the service is pinned so far.
    pinned: Vec<String>,
}

/// What follows the query of the nodes.
#[derive(Debug)]
pub(super) enum Step {
    Done(Resolution),
    QueryRegistry,
}

/// The images to store in the spec, and a warning for the client.
#[derive(Debug)]
pub(super) struct Resolution {
    pub(super) images: Vec<String>,
    pub(super) warning: Option<String>,
}

/// Returns true if a spec already has valid resolved images, which is the case when a client restores it.
pub(super) fn is_restored(spec: &ServiceSpec) -> bool {
    let container = &spec.task_template.container_spec;
    let Some(tag) = Reference::parse(&container.image).map(Reference::with_default_tag) else {
        return false;
    };

    let prefix = format!("{tag}@");
    let images = &container.resolved_images;
    !images.is_empty()
        && images
            .iter()
            .all(|image| is_digest(image.trim_prefix(&prefix)))
}

/// Replaces the resolved images in `spec` by those of the `previous` spec, or clears them if the image name changed.
/// Returns the lookup that the write needs, if any.
///
/// `requested` is whether the client wants a new image even if nothing else replaces tasks. It defaults to true for
/// a write that changes nothing. A new service is left unpinned if the client declines.
pub(super) fn prepare(
    spec: &mut ServiceSpec,
    previous: Option<&ServiceSpec>,
    requested: Option<bool>,
) -> Option<Lookup> {
    let container = &mut spec.task_template.container_spec;
    let same_image = previous
        .map(|old| &old.task_template.container_spec)
        .filter(|old| old.image == container.image);
    let pinned = same_image
        .map(|old| old.resolved_images.clone())
        .unwrap_or_default();
    container.resolved_images.clone_from(&pinned);

    let reference = Reference::parse(&container.image)?;
    if reference.digest.is_some() || is_digest(&container.image) {
        return None;
    }

    let trigger = match previous {
        None if requested == Some(false) => return None,
        None => Trigger::NewTasks,
        Some(old) if !old.has_same_tasks(spec) => Trigger::NewTasks,
        Some(old) if requested.unwrap_or_else(|| old.as_shown() == spec.as_shown()) => {
            Trigger::Redeploy
        }
        Some(_) => return None,
    };
    Some(Lookup {
        tag: reference.with_default_tag().to_string(),
        trigger,
        pinned,
    })
}

impl Lookup {
    /// Decides whether an image of unknown origin counts as loaded, so that it is preferred to the registry's.
    pub(super) fn is_loaded(&self, in_registry: InRegistry) -> bool {
        match in_registry {
            InRegistry::Yes => false,
            InRegistry::No => true,
            // During a registry's outage, an image that was pulled long ago must not replace a newer one from there.
            InRegistry::Unknown => self.pinned.iter().all(|image| is_digest(image)),
        }
    }

    /// Decides from the images that the nodes have under the tag.
    pub(super) fn on_node_images(&self, nodes: &[NodeImage]) -> Step {
        // Pinning a service for the first time replaces its tasks, so a redeploy does that only for a different image.
        let is_unpinned_redeploy = self.trigger == Trigger::Redeploy && self.pinned.is_empty();
        let all_run_it = nodes.iter().all(|node| node.tagged.is_running);

        match newest_loaded(nodes) {
            Some((images, outdated)) if !outdated.is_empty() => {
                let remedy = "they get no new tasks of the service; run 'shoal image load --all' to update them";
                let warning = format!(
                    "these nodes have a different image {}: {}; {remedy}",
                    self.tag,
                    outdated.join(", ")
                );
                Step::Done(Resolution {
                    images,
                    warning: Some(warning),
                })
            }
            Some(_) if is_unpinned_redeploy && all_run_it => Step::Done(self.unchanged()),
            Some((images, _)) => Step::Done(Resolution {
                images,
                warning: None,
            }),
            None if is_unpinned_redeploy => Step::Done(self.unchanged()),
            None => Step::QueryRegistry,
        }
    }

    /// Decides from the registry's response.
    pub(super) fn on_registry_digest(&self, digest: Result<String, impl Display>) -> Resolution {
        let tag = &self.tag;
        match digest {
            Ok(digest) if is_digest(&digest) => Resolution {
                images: vec![format!("{tag}@{digest}")],
                warning: None,
            },
            Err(error) if !self.pinned.is_empty() => {
                let warning =
                    format!("the service keeps its image, as {tag} could not be accessed: {error}");
                Resolution {
                    warning: Some(warning),
                    ..self.unchanged()
                }
            }
            // Without a pin, each node resolves the tag itself. Clients that query the registry already warn of that.
            Ok(_) | Err(_) => self.unchanged(),
        }
    }

    /// Returns a warning if nodes that did not respond may have an image that the resolution should have considered.
    pub(super) fn silence_warning(
        &self,
        resolution: &Resolution,
        unresponsive: &[String],
    ) -> Option<String> {
        let is_from_registry = resolution.images.iter().any(|image| !is_digest(image));
        if unresponsive.is_empty() || is_from_registry || is_built(&self.tag) {
            return None;
        }

        Some(format!(
            "these nodes did not report their image {}: {}; they may reject the service's tasks, and a newer image \
             there is ignored; deploy again when they respond",
            self.tag,
            unresponsive.join(", ")
        ))
    }

    fn unchanged(&self) -> Resolution {
        Resolution {
            images: self.pinned.clone(),
            warning: None,
        }
    }
}

/// Returns the IDs of the newest image for each platform, and the host names of the nodes that have a different image.
/// Ties go to the first node. Returns `None` if no node has the tag, or if all newest images came from a registry.
fn newest_loaded(nodes: &[NodeImage]) -> Option<(Vec<String>, Vec<&str>)> {
    let with_image: Vec<&NodeImage> = nodes
        .iter()
        .filter(|node| !node.tagged.id.is_empty())
        .collect();
    let newest = newest_by_platform(&with_image);
    if !newest.values().any(|image| image.is_loaded) {
        return None;
    }

    let mut ids = BTreeSet::new();
    for node in &with_image {
        if let Some(image) = newest.get(&node.platform)
            && image.is_same_image(&node.tagged)
        {
            ids.insert(node.tagged.id.clone());
        }
    }

    let outdated = with_image
        .into_iter()
        .filter(|node| !ids.contains(&node.tagged.id))
        .map(|node| &*node.hostname)
        .collect();
    Some((ids.into_iter().collect(), outdated))
}

/// Returns the newest image of each platform. A platform is omitted if its image has different layers than the newest
/// image of its architecture.
fn newest_by_platform<'a>(
    nodes: &[&'a NodeImage],
) -> BTreeMap<&'a (String, String), &'a TaggedImage> {
    let mut newest: BTreeMap<&(String, String), &TaggedImage> = BTreeMap::new();
    for node in nodes {
        let best = newest.entry(&node.platform).or_insert(&node.tagged);
        if node.tagged.created > best.created {
            *best = &node.tagged;
        }
    }

    // All nodes with one engine may have missed an image that those with another have.
    let mut newest_of_architecture: BTreeMap<&str, &TaggedImage> = BTreeMap::new();
    for node in nodes {
        let image = newest[&node.platform];
        let best = newest_of_architecture
            .entry(&node.platform.0)
            .or_insert(image);
        if image.created_seconds() > best.created_seconds() {
            *best = image;
        }
    }

    newest.retain(|(architecture, _), image| {
        !image.has_other_layers(newest_of_architecture[&**architecture])
    });
    newest
}

#[cfg(test)]
mod tests {
    use super::Trigger::{NewTasks, Redeploy};
    use super::*;

    #[test]
    fn a_tag_is_resolved_for_new_tasks_and_for_a_redeploy() {
        let spec = |image: &str, pinned: &str| {
            let mut spec = ServiceSpec::default();
            spec.task_template.container_spec.image = image.to_owned();
            spec.task_template.container_spec.resolved_images = vec![pinned.to_owned()];
            spec
        };
        let old = spec("web", "old");
        let same = spec("web", "from the client");
        let relabelled = ServiceSpec {
            labels: [("a".to_owned(), "b".to_owned())].into(),
            ..same.clone()
        };
        let mut other_user = same.clone();
        other_user.task_template.container_spec.user = "nobody".to_owned();
        for (name, new, previous, requested, want_trigger, want_pinned) in [
            ("a new service", &same, None, None, Some(NewTasks), ""),
            (
                "a new service, and the client declines",
                &same,
                None,
                Some(false),
                None,
                "",
            ),
            (
                "another tag",
                &spec("web:2", "old"),
                Some(&old),
                None,
                Some(NewTasks),
                "",
            ),
            (
                "tasks are replaced anyway",
                &other_user,
                Some(&old),
                Some(false),
                Some(NewTasks),
                "old",
            ),
            ("no change", &same, Some(&old), None, Some(Redeploy), "old"),
            (
                "no change, and the client declines",
                &same,
                Some(&old),
                Some(false),
                None,
                "old",
            ),
            ("only a label", &relabelled, Some(&old), None, None, "old"),
            (
                "only a label, and the client asks",
                &relabelled,
                Some(&old),
                Some(true),
                Some(Redeploy),
                "old",
            ),
            (
                "a digest",
                &spec(&format!("web@{}", digest()), "old"),
                Some(&old),
                Some(true),
                None,
                "",
            ),
            ("an image ID", &spec(&digest(), "old"), None, None, None, ""),
        ] {
            let mut new = new.clone();
            let trigger = prepare(&mut new, previous, requested).map(|lookup| lookup.trigger);
            let pinned = new.task_template.container_spec.resolved_images.concat();
            assert_eq!((trigger, &*pinned), (want_trigger, want_pinned), "{name}");
        }
    }

    #[test]
    fn loaded_images_are_pinned_and_others_need_the_registry() {
        // `want` is the pinned image and whether there is a warning, or `None` for a query of the registry.
        for (name, trigger, pinned, ids, is_running, want) in [
            (
                "new tasks",
                NewTasks,
                None,
                &["a"][..],
                true,
                Some(("a", false)),
            ),
            (
                "a newer image",
                Redeploy,
                Some("old"),
                &["a"],
                true,
                Some(("a", false)),
            ),
            (
                "unpinned tasks already run it",
                Redeploy,
                None,
                &["a"],
                true,
                Some(("", false)),
            ),
            (
                "unpinned tasks run another",
                Redeploy,
                None,
                &["a"],
                false,
                Some(("a", false)),
            ),
            (
                "the nodes disagree",
                Redeploy,
                None,
                &["a", "b"],
                true,
                Some(("a", true)),
            ),
            ("no node has it", NewTasks, None, &[""], true, None),
            (
                "pulled and pinned",
                Redeploy,
                Some("old"),
                &["pulled"],
                true,
                None,
            ),
            (
                "pulled and unpinned",
                Redeploy,
                None,
                &["pulled"],
                true,
                Some(("", false)),
            ),
        ] {
            let node = |id: &&str| NodeImage {
                hostname: String::new(),
                platform: Default::default(),
                tagged: TaggedImage {
                    id: (*id).to_owned(),
                    is_loaded: *id != "pulled",
                    created: 0,
                    is_running,
                    ..TaggedImage::default()
                },
            };
            let got = match lookup(trigger, pinned)
                .on_node_images(&ids.iter().map(node).collect::<Vec<_>>())
            {
                Step::Done(resolution) => {
                    Some((resolution.images.concat(), resolution.warning.is_some()))
                }
                Step::QueryRegistry => None,
            };
            assert_eq!(
                got,
                want.map(|(image, warns)| (image.to_owned(), warns)),
                "{name}"
            );
        }
    }

    #[test]
    fn only_a_valid_digest_replaces_the_pinned_image() {
        for (name, pinned, response, want) in [
            (
                "a digest",
                Some("old"),
                Ok(digest()),
                (&*format!("web:1@{}", digest()), false),
            ),
            (
                "a malformed digest",
                Some("old"),
                Ok("x".to_owned()),
                ("old", false),
            ),
            ("an error", Some("old"), Err("timed out"), ("old", true)),
            (
                "an error without a pin",
                None,
                Err("timed out"),
                ("", false),
            ),
        ] {
            let got = lookup(NewTasks, pinned).on_registry_digest(response);
            assert_eq!(
                (&*got.images.concat(), got.warning.is_some()),
                want,
                "{name}"
            );
        }
    }

    #[test]
    fn a_tag_stands_for_the_newest_image_that_was_loaded() {
        for (name, nodes, want) in [
            (
                "all have the same",
                &[("a", 1, "amd64"), ("a", 1, "amd64")][..],
                Some("a |"),
            ),
            (
                "one has none",
                &[("", 0, "amd64"), ("a", 1, "amd64")],
                Some("a |"),
            ),
            (
                "this node was away",
                &[("a", 1, "amd64"), ("b", 2, "amd64")],
                Some("b | n1"),
            ),
            (
                "builds without a time",
                &[("b", 0, "amd64"), ("a", 0, "amd64")],
                Some("b | n2"),
            ),
            (
                "two architectures",
                &[("b", 2, "amd64"), ("a", 1, "arm64")],
                Some("a b |"),
            ),
            (
                "the newest is a registry's",
                &[("a", 1, "amd64"), ("pulled", 2, "amd64")],
                None,
            ),
            (
                "the same content in two kinds of image store",
                &[
                    ("a-1", 1, "amd64"),
                    ("a-2", 1, "amd64"),
                    ("b-1", 0, "amd64"),
                ],
                Some("a-1 a-2 | n3"),
            ),
            ("nowhere", &[("", 0, "amd64")], None),
        ] {
            let image =
                |(number, (id, created, architecture)): (u32, &(&str, u64, &str))| NodeImage {
                    hostname: format!("n{number}"),
                    platform: ((*architecture).to_owned(), String::new()),
                    tagged: TaggedImage {
                        id: (*id).to_owned(),
                        is_loaded: *id != "pulled",
                        created: *created,
                        is_running: true,
                        content: id.split_once('-').unwrap_or_default().0.to_owned(),
                        ..TaggedImage::default()
                    },
                };
            let images: Vec<NodeImage> = (1..).zip(nodes).map(image).collect();
            let got = newest_loaded(&images)
                .map(|(ids, outdated)| format!("{} | {}", ids.join(" "), outdated.join(" ")));
            assert_eq!(got.as_deref().map(str::trim), want, "{name}");
        }
    }

    #[test]
    fn nodes_with_another_engine_are_outdated_if_their_layers_are_older() {
        let node = |engine: &str, layers: &str, seconds: u64| NodeImage {
            hostname: engine.to_owned(),
            platform: ("amd64".to_owned(), engine.to_owned()),
            tagged: TaggedImage {
                id: format!("{engine}-{layers}"),
                layers: layers.to_owned(),
                created: seconds * 1_000_000_000,
                is_loaded: true,
                ..TaggedImage::default()
            },
        };
        for (layers, seconds, want) in [
            ("b", 2, "docker-b embedded-b |"),
            ("a", 1, "docker-b | embedded"),
            ("c", 3, "embedded-c | docker"),
            ("", 1, "docker-b embedded- |"),
        ] {
            let nodes = [node("docker", "b", 2), node("embedded", layers, seconds)];
            let (ids, outdated) = newest_loaded(&nodes).unwrap();
            assert_eq!(
                format!("{} | {}", ids.join(" "), outdated.join(" ")).trim(),
                want
            );
        }
    }

    #[test]
    fn silent_nodes_are_named_unless_the_image_is_from_a_registry() {
        let silent = ["n2".to_owned()];
        for (image, silent, warns) in [
            (digest(), &silent[..], true),
            (digest(), &[], false),
            (format!("web:1@{}", digest()), &silent, false),
        ] {
            let lookup = lookup(Redeploy, Some(&image));
            assert_eq!(
                lookup
                    .silence_warning(&lookup.unchanged(), silent)
                    .is_some(),
                warns,
                "{image}"
            );
        }
    }

    #[test]
    fn an_image_of_unknown_origin_is_loaded_unless_it_may_be_an_old_one_of_the_registry() {
        let (id, from_registry) = (digest(), format!("web:1@{}", digest()));
        for (pinned, in_registry, want) in [
            (None, InRegistry::Yes, false),
            (None, InRegistry::Unknown, true),
            (Some(&*id), InRegistry::Unknown, true),
            (Some(&*from_registry), InRegistry::No, true),
            (Some(&*from_registry), InRegistry::Unknown, false),
        ] {
            let got = lookup(Redeploy, pinned).is_loaded(in_registry);
            assert_eq!(got, want, "{pinned:?} {in_registry:?}");
        }
    }

    fn lookup(trigger: Trigger, pinned: Option<&str>) -> Lookup {
        Lookup {
            tag: "web:1".to_owned(),
            trigger,
            pinned: pinned.map(str::to_owned).into_iter().collect(),
        }
    }

    fn digest() -> String {
        format!("sha256:{}", "ab".repeat(32))
    }
}
