//! Resolves the tag of a service's image when the service is written, so that all of its tasks run the same image, and
//! a new one under the same tag is a change like any other.
//!
//! Docker's client does this by default for registry images. Images from `docker load` are known only to the nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use futures::future::join_all;
use futures::{StreamExt, stream};
use serde::Deserialize;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use shoal_containers::driver::inventory::ContainerState;
use shoal_control::task::plan::LABEL_SERVICE;
use shoal_protocol::credentials::registry_auth::RegistryAuth;
use shoal_protocol::image::{is_built, is_origin_unknown};
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::{ServiceId, WallTime};
use tokio::time::timeout;

use self::decision::{InRegistry, Lookup, NodeImage, Step, TaggedImage};
use crate::docker_proxy::DockerProxy;
use crate::server::fan_out::{CONCURRENT_NODES_MAX, query_node, target_nodes};
use crate::snapshot::{NodeState, NodeView};
use crate::{Api, ApiError};

mod decision;

/// Timeouts for the queries of a node and of a registry. Every deployment waits for them, but the engine of a busy node
/// takes seconds.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a registry query that keeps running after its caller has stopped waiting.
const ABANDONED_QUERY_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Deserialize)]
pub(crate) struct TaggedQuery {
    tag: String,
    service: String,
}

/// `GET /shoal/tagged`: returns this node's image for a tag. Sent by managers.
pub(crate) async fn tagged(
    State(api): State<Api>,
    Query(query): Query<TaggedQuery>,
) -> Result<Json<[TaggedImage; 1]>, ApiError> {
    let service = query
        .service
        .parse()
        .map_err(|_| ApiError::invalid("service is not the ID of a service"))?;
    Ok(Json([api.local_tagged_image(&query.tag, service).await?]))
}

/// `GET /shoal/services/{name}/image`: reports whether a deployment would find a new image.
pub(crate) async fn changed(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<Json<Value>, ApiError> {
    let (_, service) = api.service(&name, false).await?;
    let mut spec = service.spec.clone();
    spec.task_template.container_spec.resolved_images.clear();
    let warning = api
        .resolve_image(service.id, &mut spec, Some(&service.spec), Some(true), None)
        .await?;

    let is_changed = !spec.has_same_tasks(&service.spec);
    Ok(Json(json!({"Changed": is_changed, "Warning": warning})))
}

impl Api {
    /// Sets the resolved images of a spec that is about to be written, and returns a warning for the client, if any.
    /// `previous` and `requested` are as in [`decision::prepare`].
    pub(crate) async fn resolve_image(
        &self,
        id: ServiceId,
        spec: &mut ServiceSpec,
        previous: Option<&ServiceSpec>,
        requested: Option<bool>,
        auth: Option<&RegistryAuth>,
    ) -> Result<Option<String>, ApiError> {
        if decision::is_restored(spec) {
            return Ok(None);
        }

        let Some(lookup) = decision::prepare(spec, previous, requested) else {
            return Ok(None);
        };

        let (mut nodes, unresponsive) = self.node_images(&lookup.tag, id).await?;
        self.determine_origins(&lookup, &mut nodes, auth).await;

        let resolution = match lookup.on_node_images(&nodes) {
            Step::Done(resolution) => resolution,
            Step::QueryRegistry => {
                lookup.on_registry_digest(self.query_registry(&lookup.tag, auth).await)
            }
        };

        let silence_warning = lookup.silence_warning(&resolution, &unresponsive);
        spec.task_template.container_spec.resolved_images = resolution.images;
        Ok(match (resolution.warning, silence_warning) {
            (Some(first), Some(second)) => Some(format!("{first}\n{second}")),
            (first, second) => first.or(second),
        })
    }

    /// Asks the registry about the images whose nodes cannot tell whether they were loaded or pulled.
    async fn determine_origins(
        &self,
        lookup: &Lookup,
        nodes: &mut [NodeImage],
        auth: Option<&RegistryAuth>,
    ) {
        let ids: BTreeSet<String> = nodes
            .iter()
            .filter(|node| node.tagged.is_origin_unknown)
            .map(|node| node.tagged.id.clone())
            .collect();
        let queries = ids
            .iter()
            .map(|id| self.is_in_registry(&lookup.tag, id, auth));
        let responses = join_all(queries).await;

        for (id, in_registry) in ids.iter().zip(responses) {
            let is_loaded = lookup.is_loaded(in_registry);
            tracing::debug!(
                tag = lookup.tag,
                id,
                ?in_registry,
                is_loaded,
                "determined the origin of an image"
            );
            for node in nodes.iter_mut().filter(|node| node.tagged.id == *id) {
                node.tagged.is_loaded = is_loaded;
            }
        }
    }

    async fn is_in_registry(&self, tag: &str, id: &str, auth: Option<&RegistryAuth>) -> InRegistry {
        match self.query_registry(&format!("{tag}@{id}"), auth).await {
            Ok(_) => InRegistry::Yes,
            Err(error) if error.status == StatusCode::NOT_FOUND => InRegistry::No,
            Err(_) => InRegistry::Unknown,
        }
    }

    /// Queries the ready nodes for their image under a tag. This node comes first. Also returns the host names of those
    /// that did not respond.
    async fn node_images(
        &self,
        tag: &str,
        service: ServiceId,
    ) -> Result<(Vec<NodeImage>, Vec<String>), ApiError> {
        let mut nodes = target_nodes(self, false).await?;
        nodes.retain(|(node, is_me)| *is_me || node.state == NodeState::Ready);
        nodes.sort_by_key(|(_, is_me)| !is_me);

        let queries = nodes
            .iter()
            .map(|(node, is_me)| self.query_tagged(node, *is_me, tag, service));
        let responses: Vec<_> = stream::iter(Vec::from_iter(queries))
            .buffered(CONCURRENT_NODES_MAX)
            .collect()
            .await;

        let (mut images, mut unresponsive) = (Vec::new(), Vec::new());
        for ((node, _), response) in nodes.into_iter().zip(responses) {
            let Some(status) = node.status else {
                continue;
            };
            match response {
                Ok(tagged) => {
                    let engine = if status.has_engine() {
                        status.engine
                    } else {
                        String::new()
                    };
                    images.push(NodeImage {
                        hostname: status.hostname,
                        platform: (status.architecture, engine),
                        tagged,
                    });
                }
                Err(error) => {
                    tracing::info!(node = status.hostname, tag, %error, "a node did not report its image");
                    unresponsive.push(status.hostname);
                }
            }
        }
        Ok((images, unresponsive))
    }

    async fn query_tagged(
        &self,
        node: &NodeView,
        is_me: bool,
        tag: &str,
        service: ServiceId,
    ) -> Result<TaggedImage, ApiError> {
        // References consist of characters that need no escaping.
        let path = format!("/shoal/tagged?tag={tag}&service={service}");
        let response = if is_me {
            timeout(NODE_TIMEOUT, self.local_tagged_image(tag, service)).await
        } else {
            timeout(NODE_TIMEOUT, query_node(self, node, &path)).await
        };
        response.unwrap_or_else(|_| Err(ApiError::unavailable("timed out waiting for a response")))
    }

    async fn local_tagged_image(
        &self,
        tag: &str,
        service: ServiceId,
    ) -> Result<TaggedImage, ApiError> {
        let found = match self.backend.engine() {
            Some(engine) => inspect_in_engine(&engine, tag).await?,
            None => self.inspect_in_store(tag).await?,
        };
        let Some(mut image) = found else {
            return Ok(TaggedImage {
                is_running: true,
                ..TaggedImage::default()
            });
        };

        let running = self.running_image_ids(service).await?;
        image.is_running = running.iter().all(|id| *id == image.id);
        Ok(image)
    }

    async fn inspect_in_store(&self, tag: &str) -> Result<Option<TaggedImage>, ApiError> {
        let images = self.backend.images().await?;
        let Some(image) = images
            .into_iter()
            .find(|image| image.tags.iter().any(|other| other == tag))
        else {
            return Ok(None);
        };

        // The fake driver has no inventory.
        let mut layers = String::new();
        if let Ok(inventory) = self.backend.inventory().await {
            let details = inventory.image(&image.id).await?;
            layers = digest_of(&details.layers.iter().map(|(digest, _)| &**digest).collect());
        }

        Ok(Some(TaggedImage {
            is_loaded: image.digests.is_empty(),
            created: image.created.0,
            id: image.id,
            layers,
            ..TaggedImage::default()
        }))
    }

    /// Returns the IDs of the images that the running containers of a service have on this node.
    async fn running_image_ids(&self, service: ServiceId) -> Result<Vec<String>, ApiError> {
        if let Some(engine) = self.backend.engine() {
            let filter = format!("%7B%22label%22%3A%5B%22{LABEL_SERVICE}%3D{service}%22%5D%7D");
            let list = engine
                .get_json(&format!("/containers/json?filters={filter}"))
                .await?;
            let ids = list
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(|container| container["ImageID"].as_str());
            return Ok(ids.map(str::to_owned).collect());
        }

        let mut containers = self.backend.inventory().await?.containers(false).await?;
        containers.retain(|container| {
            container.plan.service == service
                && matches!(container.state, ContainerState::Running { .. })
        });
        Ok(containers
            .into_iter()
            .map(|container| container.image_id)
            .collect())
    }

    /// Waits briefly for the digest of a tag. A slow query keeps running, so that its failure opens the registry
    /// client's circuit breaker. Otherwise every write in a cluster without internet access would wait for the timeout.
    async fn query_registry(
        &self,
        tag: &str,
        auth: Option<&RegistryAuth>,
    ) -> Result<String, ApiError> {
        let api = self.clone();
        let tag = tag.to_owned();
        let auth = auth.cloned();
        let query = async move { api.registry_digest(&tag, auth.as_ref()).await };
        let task = tokio::spawn(timeout(ABANDONED_QUERY_TIMEOUT, query));

        match timeout(REGISTRY_TIMEOUT, task).await {
            Ok(Ok(Ok(digest))) => digest,
            _ => Err(ApiError::unavailable("timed out waiting for a response")),
        }
    }

    async fn registry_digest(
        &self,
        tag: &str,
        auth: Option<&RegistryAuth>,
    ) -> Result<String, ApiError> {
        let response = self.distribution(tag, auth).await?;
        Ok(response["Descriptor"]["digest"]
            .as_str()
            .unwrap_or_default()
            .to_owned())
    }
}

/// Inspects one image. Listing all images is slow with containerd's store, which adds up their sizes.
async fn inspect_in_engine(
    engine: &DockerProxy,
    tag: &str,
) -> Result<Option<TaggedImage>, ApiError> {
    let image = match engine.get_json(&format!("/images/{tag}/json")).await {
        Err(error) if error.status == StatusCode::NOT_FOUND => return Ok(None),
        response => response?,
    };

    let id = image["Id"].as_str().unwrap_or_default();
    let digests = Vec::<String>::deserialize(&image["RepoDigests"]).unwrap_or_default();
    let created = image["Created"].as_str().and_then(WallTime::parse);
    Ok(Some(TaggedImage {
        id: id.to_owned(),
        is_loaded: digests.is_empty() || is_built(tag),
        is_origin_unknown: is_origin_unknown(id, &digests) && !is_built(tag),
        content: digest_of(&json!([image["Created"], image["Config"], image["RootFS"]])),
        layers: digest_of(&image["RootFS"]["Layers"]),
        created: created.map_or(0, |time| time.0),
        is_running: false,
    }))
}

fn digest_of(value: &Value) -> String {
    hex::encode(Sha256::digest(value.to_string()))
}
