//! Finds out whether the nodes can get an image without a build.

use std::future::ready;

use futures::{StreamExt, stream};
use shoal_protocol::docker_api::{Image, Node, NodeState};
use shoal_protocol::spec::ServiceSpec;

use super::{image_of, source};
use crate::client::{Client, escape};
use crate::error::CliError;
use crate::registry::{self, RegistryArgs};

/// Upper bound on the nodes that are queried concurrently.
const CONCURRENT_NODES_MAX: usize = 16;

/// Returns the registry's error if neither it nor a node has the image of a spec. If the flags forbid querying the
/// registry, the image counts as present.
pub(super) async fn why_missing(
    client: &Client,
    spec: &ServiceSpec,
    flags: RegistryArgs,
) -> Result<Option<String>, CliError> {
    let Some(tag) = source::tag(image_of(spec)) else {
        return Ok(None);
    };

    let auth = registry::header(&tag, flags).await?;
    let mut template = spec.task_template.clone();
    let Some(unpinned) = registry::Resolver::default()
        .pin(client, &mut template, flags, auth.as_deref())
        .await?
    else {
        return Ok(None);
    };

    if is_on_a_node(client, &tag).await? {
        return Ok(None);
    }
    Ok(Some(unpinned.cause))
}

/// Returns true if a node has an image. A node that does not respond counts as not having it.
pub(crate) async fn is_on_a_node(client: &Client, image: &str) -> Result<bool, CliError> {
    let mut nodes: Vec<Node> = client.get("/nodes").await?;
    nodes.retain(|node| node.status.state == NodeState::Ready);
    Ok(stream::iter(&nodes)
        .map(|node| has_image(client, node, image))
        .buffer_unordered(CONCURRENT_NODES_MAX)
        .any(ready)
        .await)
}

async fn has_image(client: &Client, node: &Node, image: &str) -> bool {
    let path = format!("/shoal/images?node={}", escape(&node.id));
    let images: Vec<Image> = client.get(&path).await.unwrap_or_default();

    if let Some((_, digest)) = image.split_once('@') {
        let mut names = images
            .iter()
            .flat_map(|image| image.repo_digests.iter().flatten());
        return names.any(|name| name.ends_with(digest));
    }

    if image.starts_with("sha256:") {
        return images.iter().any(|stored| stored.id == image);
    }

    let tag = source::tag(image);
    let mut names = images.iter().flat_map(|image| &image.repo_tags);
    names.any(|name| source::tag(name) == tag)
}
