//! Resolves the tag of a service's image when the service is written, so that all of its tasks run the same image, and
//! a new one under the same tag is a change like any other.
//!
//! Docker's client does this for images of a registry, unless it is told not to. For those that were loaded, only the
//! nodes know.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, Query, State};
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use shoal_containers::driver::inventory::ContainerState;
use shoal_control::task::plan::LABEL_SERVICE;
use shoal_protocol::image::{Reference, is_digest};
use shoal_protocol::registry_auth::RegistryAuth;
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::{Level, ServiceId};
use tokio::time::timeout;

use crate::server::fan_out::{NODES_AT_ONCE, nodes_to_ask, query_node};
use crate::snapshot::{NodeState, NodeView, ServiceView, Want};
use crate::{Api, ApiError};

/// Time limits for the answers of a node and of a registry. A user waits for them with each deployment.
const NODE_MAX: Duration = Duration::from_secs(1);
const REGISTRY_MAX: Duration = Duration::from_secs(3);

/// The image that one node has under a tag.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Tagged {
    /// Empty if the node has none.
    id: String,
    /// True if no registry is known to have it.
    is_loaded: bool,
    /// Its time of creation in nanoseconds.
    created: u64,
    /// True if all containers that the service has on the node are known to run it.
    is_running: bool,
}

/// The answer of one node, with what is known of that node.
#[derive(Debug, Clone)]
struct Answer {
    hostname: String,
    /// Nodes of one kind have the same ID for the same image. Architectures differ, and so do the stores of engines.
    kind: (String, String),
    tagged: Tagged,
}

/// The reason for which a tag is resolved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Occasion {
    /// Tasks are made or replaced anyway.
    NewTasks,
    /// Tasks are replaced only if there is a new image.
    Deployment,
}

#[derive(Debug, Deserialize)]
pub(crate) struct TaggedQuery {
    tag: String,
    service: String,
}

/// `GET /shoal/tagged`, which managers ask of other nodes.
pub(crate) async fn tagged(
    State(api): State<Api>,
    Query(query): Query<TaggedQuery>,
) -> Result<Json<[Tagged; 1]>, ApiError> {
    let service = query.service.parse().map_err(|_| ApiError::invalid("service is not the ID of a service"))?;
    Ok(Json([api.tagged_here(&query.tag, service).await?]))
}

/// `GET /shoal/services/{name}/image`: tells whether a deployment would find a new image.
pub(crate) async fn changed(State(api): State<Api>, Path(name): Path<String>) -> Result<Json<Value>, ApiError> {
    let (_, service) = api.service(&name, false).await?;
    let mut spec = service.spec.clone();
    api.resolve_image(service.id, &mut spec, Some(&service), Some(true), None).await?;
    Ok(Json(json!({"Changed": !spec.has_same_tasks(&service.spec)})))
}

impl Api {
    /// Sets the resolved images of a spec that is about to be written. `is_asked` says whether the client wants a new
    /// image even if nothing else replaces tasks. If it does not say, a write that changes nothing counts as that wish.
    /// Returns warnings.
    pub(crate) async fn resolve_image(
        &self,
        id: ServiceId,
        spec: &mut ServiceSpec,
        before: Option<&ServiceView>,
        is_asked: Option<bool>,
        auth: Option<&RegistryAuth>,
    ) -> Result<Vec<String>, ApiError> {
        let container = &mut spec.task_template.container_spec;
        let same =
            before.map(|before| &before.spec.task_template.container_spec).filter(|old| old.image == container.image);
        container.resolved_images = same.map(|old| old.resolved_images.clone()).unwrap_or_default();
        let reference =
            Reference::parse(&container.image).filter(|named| named.digest.is_none() && !is_digest(&container.image));
        let Some(reference) = reference.map(Reference::with_default_tag) else { return Ok(Vec::new()) };
        let occasion = match before.map(|before| &before.spec).filter(|old| old.has_same_tasks(spec)) {
            None => Occasion::NewTasks,
            Some(old) if is_asked.unwrap_or_else(|| old.as_shown() == spec.as_shown()) => Occasion::Deployment,
            Some(_) => return Ok(Vec::new()),
        };
        if self.backend.snapshot(Want::default()).await?.level < Level::RESOLVED_IMAGES {
            return Ok(Vec::new());
        }
        let tag = reference.to_string();
        let resolved = &mut spec.task_template.container_spec.resolved_images;
        let answers = self.ask_nodes(&tag, id).await?;
        if let Some((ids, behind)) = loaded(&answers) {
            // Tasks from before the cluster resolved tags are not replaced for the image that they have.
            let is_news =
                !resolved.is_empty() || !behind.is_empty() || !answers.iter().all(|node| node.tagged.is_running);
            if occasion == Occasion::NewTasks || is_news {
                *resolved = ids;
            }
            let remedy = "so they get no new tasks of the service; use 'shoal image load --all'";
            let warning = format!("these nodes have another image {tag}: {}; {remedy}", behind.join(", "));
            return Ok(if behind.is_empty() { Vec::new() } else { vec![warning] });
        }
        if occasion == Occasion::Deployment && resolved.is_empty() {
            return Ok(Vec::new());
        }
        let late = |_| Err(ApiError::unavailable("no answer in time"));
        match timeout(REGISTRY_MAX, self.digest_of(&tag, auth)).await.unwrap_or_else(late) {
            Ok(digest) if is_digest(&digest) => *resolved = vec![format!("{tag}@{digest}")],
            Err(error) if !resolved.is_empty() => {
                return Ok(vec![format!("the service keeps its image, as {tag} could not be accessed: {error}")]);
            }
            // Each node takes what it has or gets. Clients that asked the registry themselves have warned of that.
            Ok(_) | Err(_) => {}
        }
        Ok(Vec::new())
    }

    /// Asks this node and others what they have under a tag. This node's answer comes first.
    async fn ask_nodes(&self, tag: &str, service: ServiceId) -> Result<Vec<Answer>, ApiError> {
        let mut nodes = nodes_to_ask(self, false).await?;
        nodes.retain(|(node, is_me)| *is_me || node.state == NodeState::Ready);
        nodes.sort_by_key(|(_, is_me)| !is_me);
        // References consist of characters that need no escaping.
        let path = format!("/shoal/tagged?tag={tag}&service={service}");
        let ask = async |(node, is_me): (NodeView, bool)| {
            let asked = async {
                if is_me { self.tagged_here(tag, service).await } else { query_node(self, &node, &path).await }
            };
            let tagged = timeout(NODE_MAX, asked).await.ok()?.ok()?;
            let status = node.status?;
            let engine = if status.has_engine() { status.engine } else { String::new() };
            Some(Answer { hostname: status.hostname, kind: (status.architecture, engine), tagged })
        };
        Ok(join_all(nodes.into_iter().take(NODES_AT_ONCE).map(ask)).await.into_iter().flatten().collect())
    }

    async fn tagged_here(&self, tag: &str, service: ServiceId) -> Result<Tagged, ApiError> {
        let images = self.backend.images().await?;
        let Some(image) = images.into_iter().find(|image| image.tags.iter().any(|other| other == tag)) else {
            return Ok(Tagged { is_running: true, ..Tagged::default() });
        };
        let is_running = self.images_of_containers(service).await?.iter().all(|id| *id == image.id);
        Ok(Tagged { is_loaded: image.digests.is_empty(), created: image.created.0, id: image.id, is_running })
    }

    /// Returns the IDs of the images that the running containers of a service have on this node.
    async fn images_of_containers(&self, service: ServiceId) -> Result<Vec<String>, ApiError> {
        if let Some(engine) = self.backend.engine() {
            let filter = format!("%7B%22label%22%3A%5B%22{LABEL_SERVICE}%3D{service}%22%5D%7D");
            let list = engine.get_json(&format!("/containers/json?filters={filter}")).await?;
            let ids = list.as_array().into_iter().flatten().filter_map(|container| container["ImageID"].as_str());
            return Ok(ids.map(str::to_owned).collect());
        }
        let mut containers = self.backend.inventory().await?.containers(false).await?;
        containers.retain(|own| own.plan.service == service && matches!(own.state, ContainerState::Running { .. }));
        Ok(containers.into_iter().map(|container| container.image_id).collect())
    }

    async fn digest_of(&self, tag: &str, auth: Option<&RegistryAuth>) -> Result<String, ApiError> {
        let Some(engine) = self.backend.engine() else {
            return Ok(self.backend.inventory().await?.resolve(tag, auth).await?.descriptor.digest);
        };
        let answer = engine.pass_for_value(crate::local::registry::question(tag, auth)?).await?;
        Ok(answer["Descriptor"]["digest"].as_str().unwrap_or_default().to_owned())
    }
}

/// Chooses the image that a tag stands for: for each kind of node the newest, and among equals that of the first node.
/// Returns their IDs and the nodes that have another one; `None` if the image is one of a registry, or nowhere.
fn loaded(answers: &[Answer]) -> Option<(Vec<String>, Vec<&str>)> {
    let having = || answers.iter().filter(|answer| !answer.tagged.id.is_empty());
    let mut newest: BTreeMap<&(String, String), &Tagged> = BTreeMap::new();
    for answer in having() {
        let best = newest.entry(&answer.kind).or_insert(&answer.tagged);
        if answer.tagged.created > best.created {
            *best = &answer.tagged;
        }
    }
    let ids: BTreeSet<String> = newest.values().map(|tagged| tagged.id.clone()).collect();
    let behind = having().filter(|answer| !ids.contains(&answer.tagged.id)).map(|answer| &*answer.hostname).collect();
    newest.values().any(|tagged| tagged.is_loaded).then(|| (ids.into_iter().collect(), behind))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tag_stands_for_the_newest_image_that_was_loaded() {
        for (name, nodes, want) in [
            ("all have the same", &[("a", 1, "amd64"), ("a", 1, "amd64")][..], Some("a |")),
            ("one has none", &[("", 0, "amd64"), ("a", 1, "amd64")], Some("a |")),
            ("this node was away", &[("a", 1, "amd64"), ("b", 2, "amd64")], Some("b | n1")),
            ("builds without a time", &[("b", 0, "amd64"), ("a", 0, "amd64")], Some("b | n2")),
            ("two architectures", &[("b", 2, "amd64"), ("a", 1, "arm64")], Some("a b |")),
            ("the newest is a registry's", &[("a", 1, "amd64"), ("pulled", 2, "amd64")], None),
            ("nowhere", &[("", 0, "amd64")], None),
        ] {
            let answer = |(number, (id, created, architecture)): (u32, &(&str, u64, &str))| Answer {
                hostname: format!("n{number}"),
                kind: ((*architecture).to_owned(), String::new()),
                tagged: Tagged {
                    id: (*id).to_owned(),
                    is_loaded: *id != "pulled",
                    created: *created,
                    is_running: true,
                },
            };
            let answers: Vec<Answer> = (1..).zip(nodes).map(answer).collect();
            let got = loaded(&answers).map(|(ids, behind)| format!("{} | {}", ids.join(" "), behind.join(" ")));
            assert_eq!(got.as_deref().map(str::trim), want, "{name}");
        }
    }
}
