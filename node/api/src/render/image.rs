//! Images in the format of Docker's API. Source: Docker Engine API v1.50.

use serde_json::{Value, json};
use shoal_containers::driver::ImageInfo;
use shoal_containers::driver::inventory::ImageDetails;
use shoal_protocol::WallTime;
use shoal_protocol::docker_api::Image;

use super::container::{ZERO_TIME, seconds};

/// Renders an image for a listing.
pub(crate) fn image_summary(image: &ImageInfo) -> Image {
    Image {
        id: image.id.clone(),
        repo_tags: image.tags.clone(),
        repo_digests: Some(image.digests.clone()).filter(|digests| !digests.is_empty()),
        created: seconds(image.created).cast_signed(),
        size: image.size,
        virtual_size: image.size,
        shared_size: -1,
        containers: -1,
        ..Image::default()
    }
}

/// Renders an image for `inspect`.
pub(crate) fn image(image: &ImageDetails) -> Value {
    let stored: Value = serde_json::from_str(&image.config).unwrap_or_default();
    let or_empty = |name: &str| stored[name].as_str().unwrap_or_default().to_owned();
    let layers: Vec<&String> = image.layers.iter().map(|(digest, _)| digest).collect();
    json!({
        "Id": image.info.id,
        "RepoTags": image.info.tags,
        "RepoDigests": image.info.digests,
        "Parent": "",
        "Comment": or_empty("comment"),
        "Created": or_empty("created"),
        "DockerVersion": "",
        "Author": or_empty("author"),
        "Config": stored["config"],
        "Architecture": or_empty("architecture"),
        "Variant": or_empty("variant"),
        "Os": or_empty("os"),
        "Size": image.info.size,
        "VirtualSize": image.info.size,
        "GraphDriver": {"Name": "overlay", "Data": null},
        "RootFS": {"Type": "layers", "Layers": layers},
        "Metadata": {"LastTagTime": ZERO_TIME},
    })
}

/// Renders the history of an image, newest first. Source: OCI image specification 1.1, `history`.
pub(crate) fn image_history(image: &ImageDetails) -> Vec<Value> {
    let stored: Value = serde_json::from_str(&image.config).unwrap_or_default();
    let mut sizes = image.layers.iter().map(|(_, bytes)| *bytes);
    let render = |step: &Value| {
        let text = |name: &str| step[name].as_str().unwrap_or_default();
        json!({
            "Id": "<missing>",
            "Created": seconds(WallTime::parse(text("created")).unwrap_or_default()),
            "CreatedBy": text("created_by"),
            "Comment": text("comment"),
            "Size": if step["empty_layer"] == true { 0 } else { sizes.next().unwrap_or(0) },
            "Tags": null,
        })
    };
    let mut steps: Vec<Value> = stored["history"]
        .as_array()
        .into_iter()
        .flatten()
        .map(render)
        .collect();
    steps.reverse();
    if let Some(last) = steps.first_mut() {
        (last["Id"], last["Tags"]) = (json!(image.info.id), json!(image.info.tags));
    }
    steps
}
