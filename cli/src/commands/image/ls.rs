//! The commands `shoal image ls` and `shoal images`.

use std::collections::BTreeSet;

use futures::{StreamExt, stream};
use serde::Serialize;
use serde_json::Value;
use shoal_protocol::docker_api::{Image, Node, NodeState};
use shoal_protocol::text::natural_sort::sort_by_name;
use shoal_protocol::text::units::human_size;

use crate::client::{Client, escape};
use crate::error::CliError;
use crate::filter::query;
use crate::output::{ListArgs, Listing, listed_id, print, warn};
use crate::time;

/// Flags of `image ls`.
#[derive(Debug, clap::Args)]
pub(crate) struct LsArgs {
    #[command(flatten)]
    list: ListArgs,
}

/// A row of the listing, with Docker's field names.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Row {
    /// Always "N/A": Docker only counts containers for `system df`.
    containers: &'static str,
    created_at: String,
    created_since: String,
    digest: String,
    #[serde(rename = "ID")]
    id: String,
    /// Only set by `shoal images`.
    #[serde(skip_serializing_if = "Option::is_none")]
    node: Option<String>,
    repository: String,
    shared_size: &'static str,
    size: String,
    tag: String,
    unique_size: &'static str,
}

const LISTING: Listing = Listing {
    table: r"{{.Repository}}\t{{.Tag}}\t{{.ID}}\t{{.CreatedSince}}\t{{.Size}}",
    headings: &[
        ("ID", "IMAGE ID"),
        ("Node", "NODE"),
        ("Repository", "REPOSITORY"),
        ("Tag", "TAG"),
        ("Digest", "DIGEST"),
        ("CreatedSince", "CREATED"),
        ("CreatedAt", "CREATED AT"),
        ("Size", "SIZE"),
        ("Containers", "CONTAINERS"),
        ("SharedSize", "SHARED SIZE"),
        ("UniqueSize", "UNIQUE SIZE"),
    ],
};

const CLUSTER_LISTING: Listing = Listing {
    table: r"{{.Repository}}\t{{.Tag}}\t{{.ID}}\t{{.CreatedSince}}\t{{.Size}}\t{{.Node}}",
    ..LISTING
};

/// Maximum number of nodes that are queried concurrently.
const CONCURRENT_NODES_MAX: usize = 16;

/// Text for an unknown value.
const UNKNOWN: &str = "N/A";

/// Lists the images of this node.
pub(crate) async fn run(client: &Client, args: LsArgs) -> Result<(), CliError> {
    let images: Vec<Image> = client
        .get(&format!("/images/json?{}", query(&args.list.filter)))
        .await?;
    print(&render(images, &args.list, time::now_nanos())?)
}

/// Lists the images of all nodes that respond. A worker, or a node outside a cluster, lists only its own.
pub(crate) async fn run_on_all_nodes(client: &Client, args: LsArgs) -> Result<(), CliError> {
    if client.get::<Value>("/info").await?["Swarm"]["ControlAvailable"] != true {
        return run(client, args).await;
    }

    let mut nodes: Vec<Node> = client.get("/nodes").await?;
    sort_by_name(&mut nodes, |node| &node.description.hostname);
    let filters = query(&args.list.filter);
    let responses: Vec<_> = stream::iter(&nodes)
        .map(|node| images_of_node(client, node, &filters))
        .buffered(CONCURRENT_NODES_MAX)
        .collect()
        .await;

    let mut images = Vec::new();
    for (node, response) in nodes.iter().zip(responses) {
        let name = &node.description.hostname;
        match response {
            Ok(found) => images.extend(found.into_iter().map(|image| (image, Some(name.clone())))),
            Err(error @ (CliError::Unreachable { .. } | CliError::Daemon { status: 400, .. })) => {
                return Err(error);
            }
            Err(error) => warn(&[format!(
                "WARNING: failed to list the images of node {name}: {error}"
            )]),
        }
    }

    let text = render_as(&CLUSTER_LISTING, images, &args.list, time::now_nanos())?;
    print(&text)
}

async fn images_of_node(
    client: &Client,
    node: &Node,
    filters: &str,
) -> Result<Vec<Image>, CliError> {
    if node.status.state != NodeState::Ready {
        return Err(CliError::Failed("it is not ready".to_owned()));
    }
    let path = format!("/shoal/images?node={}&{filters}", escape(&node.id));
    client.get(&path).await
}

fn render(images: Vec<Image>, args: &ListArgs, now: i128) -> Result<String, CliError> {
    let images = images.into_iter().map(|image| (image, None)).collect();
    render_as(&LISTING, images, args, now)
}

fn render_as(
    listing: &Listing,
    mut images: Vec<(Image, Option<String>)>,
    args: &ListArgs,
    now: i128,
) -> Result<String, CliError> {
    images.sort_by(|(a, _), (b, _)| {
        b.created
            .cmp(&a.created)
            .then_with(|| a.repo_tags.cmp(&b.repo_tags))
    });

    if args.is_quiet() {
        let mut seen = BTreeSet::new();
        return Ok(images
            .iter()
            .filter(|(image, _)| seen.insert(&image.id))
            .map(|(image, _)| listed_id(&image.id, args.no_trunc) + "\n")
            .collect());
    }

    let mut rows = Vec::new();
    for (image, node) in &images {
        for reference in names(image) {
            let (repository, tag) = reference.rsplit_once(':').unwrap_or((&reference, "<none>"));
            let age = now - i128::from(image.created) * time::SECOND_NANOS;
            let digest = image
                .repo_digests
                .iter()
                .flatten()
                .find_map(|digest| digest.strip_prefix(repository)?.strip_prefix('@'));

            rows.push(Row {
                containers: UNKNOWN,
                created_at: time::utc(image.created),
                digest: digest.unwrap_or("<none>").to_owned(),
                shared_size: UNKNOWN,
                unique_size: UNKNOWN,
                created_since: format!("{} ago", time::human_duration(age)),
                id: listed_id(&image.id, args.no_trunc),
                node: node.clone(),
                repository: repository.to_owned(),
                size: human_size(image.size),
                tag: tag.to_owned(),
            });
        }
    }
    listing.render(&rows, &args.format)
}

/// Returns the tags of an image. An image that was pulled only by digest is listed under its repository instead.
fn names(image: &Image) -> BTreeSet<String> {
    if !image.repo_tags.is_empty() {
        return image.repo_tags.iter().cloned().collect();
    }

    let repositories = image
        .repo_digests
        .iter()
        .flatten()
        .filter_map(|digest| digest.split('@').next());
    let names: BTreeSet<String> = repositories
        .map(|repository| format!("{repository}:<none>"))
        .collect();
    if names.is_empty() {
        BTreeSet::from(["<none>:<none>".to_owned()])
    } else {
        names
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot;
    use serde_json::json;

    #[test]
    fn images_are_listed_as_docker_lists_them() {
        let images: Vec<Image> = shoal_protocol::json::read_value(json!([{"Containers": -1, "Created": 1_795_397_304,
            "Id": "sha256:6ded1c4b78b0807eeafc0ac0b7a6b1ba5bdcbb51d4a01117bf63e41a7093550e", "RepoDigests": null,
            "RepoTags": ["lab/web:1"], "Size": 2_697_900}]))
        .unwrap();
        let args = ListArgs {
            quiet: false,
            no_trunc: false,
            filter: Vec::new(),
            format: "table".to_owned(),
        };
        let now = 1_795_404_504 * time::SECOND_NANOS;
        let text = render(images.clone(), &args, now).unwrap();
        snapshot::check("output/image-ls.txt", &text);
        let json = render(
            images.clone(),
            &ListArgs {
                format: "json".to_owned(),
                filter: Vec::new(),
                ..args
            },
            now,
        )
        .unwrap();
        snapshot::check("output/image-ls.json", &json);
        let want = [
            "REPOSITORY   TAG       IMAGE ID       CREATED       SIZE",
            "lab/web      1         6ded1c4b78b0   2 hours ago   2.7MB",
        ];
        assert_eq!(text.lines().collect::<Vec<_>>(), want);
        let args = ListArgs {
            format: "{{.CreatedAt}} {{.Digest}} {{.Containers}}".to_owned(),
            ..args
        };
        assert_eq!(
            render(images, &args, now).unwrap(),
            "2026-11-23 01:28:24 +0000 UTC <none> N/A\n"
        );
    }

    #[test]
    fn images_have_the_name_that_is_known() {
        let digest = |name: &str| format!("{name}@sha256:{}", "ab".repeat(32));
        for (tags, digests, want) in [
            (
                &["a:1", "b:2"][..],
                &["a", "r:5000/c"][..],
                &["a:1", "b:2"][..],
            ),
            (&[], &["r:5000/c", "a"], &["a:<none>", "r:5000/c:<none>"]),
            (&[], &[], &["<none>:<none>"]),
        ] {
            let image = Image {
                repo_tags: tags.iter().map(ToString::to_string).collect(),
                repo_digests: Some(digests.iter().map(|name| digest(name)).collect()),
                ..Image::default()
            };
            assert!(names(&image).iter().eq(want), "{tags:?} {digests:?}");
        }
    }
}
