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
    let layers: Vec<&String> = image.layers.iter().map(|(digest, _)| digest).collect();

    json!({
        "Id": image.info.id,
        "RepoTags": image.info.tags,
        "RepoDigests": image.info.digests,
        "Parent": "",
        "Comment": string_field(&stored, "comment"),
        "Created": string_field(&stored, "created"),
        "DockerVersion": "",
        "Author": string_field(&stored, "author"),
        "Config": stored["config"],
        "Architecture": string_field(&stored, "architecture"),
        "Variant": string_field(&stored, "variant"),
        "Os": string_field(&stored, "os"),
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

    let mut steps = Vec::new();
    for step in stored["history"].as_array().into_iter().flatten() {
        let created = WallTime::parse(string_field(step, "created")).unwrap_or_default();
        let size = if step["empty_layer"] == true {
            0
        } else {
            sizes.next().unwrap_or(0)
        };
        steps.push(json!({
            "Id": "<missing>",
            "Created": seconds(created),
            "CreatedBy": string_field(step, "created_by"),
            "Comment": string_field(step, "comment"),
            "Size": size,
            "Tags": null,
        }));
    }

    steps.reverse();
    if let Some(newest) = steps.first_mut() {
        newest["Id"] = json!(image.info.id);
        newest["Tags"] = json!(image.info.tags);
    }
    steps
}

/// Returns a field of a JSON object; empty if it is missing or not a string.
fn string_field<'a>(object: &'a Value, name: &str) -> &'a str {
    object[name].as_str().unwrap_or_default()
}
