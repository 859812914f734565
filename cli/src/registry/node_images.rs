//! Finds out whether the nodes have an image, and so need no registry for it.

use std::future::ready;

use futures::{StreamExt, stream};
use shoal_protocol::docker_api::{Image, Node, NodeState};
use shoal_protocol::image::{Reference, is_origin_unknown};

use crate::client::{Client, escape};
use crate::error::CliError;

/// Upper bound on the nodes that are queried concurrently.
const CONCURRENT_NODES_MAX: usize = 16;

/// Returns true if a node has an image.
pub(crate) async fn is_on_a_node(client: &Client, name: &str) -> Result<bool, CliError> {
    any_image(client, |image| has_name(image, name)).await
}

/// Returns true if a node has an image under this name that may have been loaded. One that was pulled does not count,
/// as its registry may have a newer one by now.
pub(crate) async fn is_loaded_on_a_node(client: &Client, name: &str) -> Result<bool, CliError> {
    any_image(client, |image| {
        has_name(image, name) && may_be_loaded(image)
    })
    .await
}

/// Returns true if an image of a ready node meets a condition. A node that does not respond counts as having none.
async fn any_image(client: &Client, condition: impl Fn(&Image) -> bool) -> Result<bool, CliError> {
    let mut nodes: Vec<Node> = client.get("/nodes").await?;
    nodes.retain(|node| node.status.state == NodeState::Ready);

    Ok(stream::iter(&nodes)
        .map(|node| images_of(client, node))
        .buffer_unordered(CONCURRENT_NODES_MAX)
        .any(|images| ready(images.iter().any(&condition)))
        .await)
}

async fn images_of(client: &Client, node: &Node) -> Vec<Image> {
    let path = format!("/shoal/images?node={}", escape(&node.id));
    client.get(&path).await.unwrap_or_default()
}

fn has_name(image: &Image, name: &str) -> bool {
    if let Some((_, digest)) = name.split_once('@') {
        let mut names = image.repo_digests.iter().flatten();
        return names.any(|name| name.ends_with(digest));
    }
    if name.starts_with("sha256:") {
        return image.id == name;
    }

    let tag = |name: &str| Reference::parse(name)?.tagged();
    image.repo_tags.iter().any(|other| tag(other) == tag(name))
}

fn may_be_loaded(image: &Image) -> bool {
    let digests = image.repo_digests.as_deref().unwrap_or_default();
    digests.is_empty() || is_origin_unknown(&image.id, digests)
}
