//! `GET /system/df`: the disk space that images, containers and volumes use on this node.

use std::collections::{BTreeMap, BTreeSet};

use axum::Json;
use axum::extract::{Query, State};
use serde_json::{Value, json};
use shoal_containers::driver::inventory::{ContainerInfo, ImageDetails};
use shoal_containers::driver::volumes::VolumeInfo;
use shoal_protocol::docker_api::Image;
use shoal_protocol::spec::mount::MountKind;

use super::containers::list::sort_newest_first;
use crate::{Api, ApiError, render};

/// The types that `type=` can restrict the response to. It may be repeated.
const TYPES: [&str; 4] = ["build-cache", "container", "image", "volume"];

/// `GET /system/df`.
pub(super) async fn show(
    State(api): State<Api>,
    Query(query): Query<Vec<(String, String)>>,
) -> Result<Json<Value>, ApiError> {
    let types: BTreeSet<String> = query
        .into_iter()
        .filter(|(name, _)| name == "type")
        .map(|(_, value)| value)
        .collect();
    if let Some(unknown) = types.iter().find(|kind| !TYPES.contains(&kind.as_str())) {
        return Err(ApiError::invalid(format!("unknown object type: {unknown}")));
    }
    let [wants_containers, wants_images, wants_volumes] =
        ["container", "image", "volume"].map(|kind| types.is_empty() || types.contains(kind));

    // Containers are always fetched, as images and volumes report how many use them.
    let inventory = api.backend.inventory().await?;
    let mut containers = inventory.containers(wants_containers).await?;
    sort_newest_first(&mut containers);
    let images = if wants_images {
        inventory.image_details().await?
    } else {
        Vec::new()
    };
    let volumes = if wants_volumes {
        api.backend.volumes().await?.volumes(true).await?
    } else {
        Vec::new()
    };

    let listed = if wants_containers {
        &containers[..]
    } else {
        &[]
    };
    let now = api.backend.now();
    let summaries: Vec<_> = listed
        .iter()
        .map(|container| render::container_summary(container, now))
        .collect();
    let volumes: Vec<_> = volumes
        .iter()
        .map(|volume| render::volume(volume, Some(ref_count(volume, &containers))))
        .collect();
    Ok(Json(json!({
        "LayersSize": layer_sizes(&images).values().sum::<u64>(),
        "Images": render_images(&images, &containers),
        "Containers": summaries,
        "Volumes": volumes,
        "BuildCache": [],
    })))
}

/// Returns the size of each layer in bytes. Several images may share a layer.
pub(super) fn layer_sizes(images: &[ImageDetails]) -> BTreeMap<&str, u64> {
    images
        .iter()
        .flat_map(|image| &image.layers)
        .map(|(layer, bytes)| (layer.as_str(), *bytes))
        .collect()
}

fn render_images(images: &[ImageDetails], containers: &[ContainerInfo]) -> Vec<Image> {
    let mut ref_counts: BTreeMap<&str, usize> = BTreeMap::new();
    for (layer, _) in images.iter().flat_map(|image| &image.layers) {
        *ref_counts.entry(layer).or_default() += 1;
    }

    let mut rendered = Vec::with_capacity(images.len());
    for image in images {
        let shared = image
            .layers
            .iter()
            .filter(|(layer, _)| ref_counts[layer.as_str()] > 1);
        let shared_size = shared.map(|(_, bytes)| bytes.cast_signed()).sum();
        let users = containers
            .iter()
            .filter(|container| container.image_id == image.info.id)
            .count();
        rendered.push(Image {
            shared_size,
            containers: users as i64,
            ..render::image_summary(&image.info)
        });
    }
    rendered
}

/// Returns the number of containers that mount a volume.
fn ref_count(volume: &VolumeInfo, containers: &[ContainerInfo]) -> usize {
    containers
        .iter()
        .filter(|container| mounts_volume(container, &volume.name))
        .count()
}

fn mounts_volume(container: &ContainerInfo, name: &str) -> bool {
    let mounts = &container.plan.spec.mounts;
    mounts
        .iter()
        .any(|mount| mount.kind == MountKind::Volume && mount.source == name)
}
