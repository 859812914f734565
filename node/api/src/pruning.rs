//! What `docker system prune` asks for where no engine answers it: the images that no container uses. The containers
//! are those of tasks, which the cluster removes, and there is no build cache.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Query, State};
use serde::Deserialize;
use serde_json::{Value, json};
use shoal_containers::driver::DriverError;
use shoal_containers::driver::inventory::ImageDetails;
use shoal_protocol::WallTime;
use shoal_protocol::units::Nanos;

use super::disk_usage::layer_sizes;
use super::filters::Filters;
use super::images::removal;
use super::query::is_on;
use super::{Api, ApiError};

#[derive(Debug, Deserialize)]
pub(super) struct PruneQuery {
    filters: Option<String>,
}

/// `POST /images/prune`. As with Docker, images with a tag need the filter `dangling=false`.
pub(super) async fn images(State(api): State<Api>, Query(query): Query<PruneQuery>) -> Result<Json<Value>, ApiError> {
    let filters = Filters::parse(query.filters.as_deref(), &["dangling", "label", "until"])?;
    let takes_tagged = !filters.values("dangling").is_empty() && !filters.any("dangling", |value| is_on(Some(value)));
    let until = until(&filters, api.backend.now())?;
    let inventory = api.backend.inventory().await?;
    let before = inventory.image_details().await?;
    let is_chosen = |image: &&ImageDetails| {
        (takes_tagged || image.info.tags.is_empty())
            && until.is_none_or(|until| image.info.created <= until)
            && filters.labels("label", &labels(image))
    };
    let mut deleted = Vec::new();
    for image in before.iter().filter(is_chosen) {
        match api.backend.remove_image(&image.info.id, false).await {
            Ok(removed) => deleted.extend(removal(&removed)),
            // A container uses it, or somebody else has removed it meanwhile.
            Err(DriverError::Refused(_) | DriverError::NoSuchImage { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    let after = if deleted.is_empty() { before.clone() } else { inventory.image_details().await? };
    let deleted = Some(deleted).filter(|deleted| !deleted.is_empty());
    Ok(Json(json!({"ImagesDeleted": deleted, "SpaceReclaimed": reclaimed(&before, &after)})))
}

/// Returns the size of the layers that no image has any more.
fn reclaimed(before: &[ImageDetails], after: &[ImageDetails]) -> u64 {
    let left = layer_sizes(after);
    layer_sizes(before).into_iter().filter(|(layer, _)| !left.contains_key(layer)).map(|(_, bytes)| bytes).sum()
}

/// `POST /containers/prune`.
pub(super) async fn containers(Query(query): Query<PruneQuery>) -> Result<Json<Value>, ApiError> {
    Filters::parse(query.filters.as_deref(), &["label", "label!", "until"])?;
    Ok(Json(json!({"ContainersDeleted": null, "SpaceReclaimed": 0})))
}

/// `POST /build/prune`. Its filters select entries of a cache that is always empty.
pub(super) async fn build_cache() -> Json<Value> {
    Json(json!({"CachesDeleted": null, "SpaceReclaimed": 0}))
}

/// Parses the latest time of creation, which Docker's client sends as the user wrote it: as a time, seconds since 1970,
/// or an age such as `24h`.
fn until(filters: &Filters, now: WallTime) -> Result<Option<WallTime>, ApiError> {
    let values = filters.values("until");
    let text = match &values[..] {
        [] => return Ok(None),
        [text] => text,
        _ => return Err(ApiError::invalid("more than one until filter specified")),
    };
    let seconds = || text.parse::<u64>().ok()?.checked_mul(1_000_000_000).map(WallTime);
    let age = || text.parse::<Nanos>().ok().map(|Nanos(age)| WallTime(now.0.saturating_sub(age)));
    let time = WallTime::parse(text).or_else(seconds).or_else(age);
    let invalid = || ApiError::invalid(format!("invalid filter 'until={text}': expected a time or an age such as 24h"));
    time.map(Some).ok_or_else(invalid)
}

fn labels(image: &ImageDetails) -> BTreeMap<String, String> {
    let config: Value = serde_json::from_str(&image.config).unwrap_or_default();
    serde_json::from_value(config["config"]["Labels"].clone()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use shoal_containers::driver::ImageInfo;

    use super::*;

    #[test]
    fn only_layers_that_no_other_image_has_make_room() {
        let image = |layers: &[(&str, u64)]| ImageDetails {
            info: ImageInfo { id: String::new(), tags: Vec::new(), digests: Vec::new(), size: 0, created: WallTime(0) },
            config: String::new(),
            layers: layers.iter().map(|(layer, bytes)| ((*layer).to_owned(), *bytes)).collect(),
        };
        let (first, second) = (image(&[("base", 100), ("a", 10)]), image(&[("base", 100), ("b", 5)]));
        let both = [first.clone(), second.clone()];
        for (after, want) in [(&both[..], 0), (&both[1..], 10), (&both[..1], 5), (&[], 115)] {
            assert_eq!(reclaimed(&both, after), want);
        }
    }

    #[test]
    fn images_are_chosen_by_their_age_in_all_of_dockers_notations() {
        let now = WallTime(100_000_000_000);
        let read = |text: &str| until(&Filters::parse(Some(text), &["until"]).unwrap(), now);
        for (text, want) in [
            ("{}", Some(None)),
            (r#"{"until": ["10s"]}"#, Some(Some(90))),
            (r#"{"until": ["7"]}"#, Some(Some(7))),
            (r#"{"until": ["1970-01-01T00:00:07Z"]}"#, Some(Some(7))),
            (r#"{"until": ["24h"]}"#, Some(Some(0))),
            (r#"{"until": ["soon"]}"#, None),
            (r#"{"until": ["1s", "2s"]}"#, None),
        ] {
            let want = want.map(|time: Option<u64>| time.map(|seconds| WallTime(seconds * 1_000_000_000)));
            assert_eq!(read(text).ok(), want, "{text}");
        }
    }
}
