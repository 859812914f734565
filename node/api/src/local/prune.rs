//! `docker system prune`: removes stopped standalone containers and unused images. The cluster removes the containers
//! of tasks, and there is no build cache.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use shoal_containers::driver::DriverError;
use shoal_containers::driver::inventory::ImageDetails;
use shoal_protocol::WallTime;
use shoal_protocol::text::units::Nanos;

use super::disk_usage::layer_sizes;
use super::images::delete_response;
use crate::render::container_state;
use crate::server::filters::Filters;
use crate::server::query::is_true;
use crate::snapshot::{Selector, SnapshotQuery};
use crate::{Api, ApiError};

/// The filter keys that prune requests have in common.
pub(crate) const FILTERS: [&str; 3] = ["label", "label!", "until"];

#[derive(Debug, Deserialize)]
pub(crate) struct PruneQuery {
    filters: Option<String>,
}

/// `POST /images/prune`. As with Docker, images with a tag need the filter `dangling=false`.
pub(crate) async fn images(
    State(api): State<Api>,
    Query(query): Query<PruneQuery>,
) -> Result<Json<Value>, ApiError> {
    let filters = Filters::parse(
        query.filters.as_deref(),
        &[&FILTERS[..], &["dangling"]].concat(),
    )?;
    let includes_tagged = !filters.values("dangling").is_empty()
        && !filters.any("dangling", |value| is_true(Some(value)));
    let is_selected = predicate(&filters, api.backend.now())?;

    // The spare of a loaded image has no tag, and may be its last copy. Outside a cluster there are no services.
    let all_services = SnapshotQuery {
        services: Selector::All,
        ..SnapshotQuery::default()
    };
    let snapshot = api.backend.snapshot(all_services).await;
    let services = snapshot
        .map(|snapshot| snapshot.services)
        .unwrap_or_default();
    let is_pinned = |id: &str| {
        let mut specs = services.iter().flat_map(|service| {
            [
                Some(&service.object.spec),
                service.object.previous_spec.as_ref(),
            ]
        });
        specs.any(|spec| spec.is_some_and(|spec| spec.contains(id)))
    };

    let inventory = api.backend.inventory().await?;
    let before = inventory.image_details().await?;
    let mut deleted = Vec::new();
    for image in &before {
        let is_dangling = image.info.tags.is_empty() && !is_pinned(&image.info.id);
        let is_prunable = includes_tagged || is_dangling;
        if !is_prunable || !is_selected(image.info.created, &image.labels()) {
            continue;
        }
        match api.remove_image(&image.info.id, false).await {
            Ok(removed) => {
                tracing::debug!(image = %image.info.id, "pruned an image");
                deleted.extend(delete_response(&removed));
            }
            // A container uses it, or it was removed in the meantime.
            Err(DriverError::Refused(_) | DriverError::NoSuchImage { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }

    let after = if deleted.is_empty() {
        before.clone()
    } else {
        inventory.image_details().await?
    };
    let deleted = Some(deleted).filter(|deleted| !deleted.is_empty());
    Ok(Json(
        json!({"ImagesDeleted": deleted, "SpaceReclaimed": reclaimed(&before, &after)}),
    ))
}

/// Returns the size of the layers that no image uses any longer.
fn reclaimed(before: &[ImageDetails], after: &[ImageDetails]) -> u64 {
    let remaining = layer_sizes(after);
    layer_sizes(before)
        .into_iter()
        .filter(|(layer, _)| !remaining.contains_key(layer))
        .map(|(_, bytes)| bytes)
        .sum()
}

/// `POST /containers/prune`.
pub(crate) async fn containers(
    State(api): State<Api>,
    Query(query): Query<PruneQuery>,
) -> Result<Json<Value>, ApiError> {
    let filters = Filters::parse(query.filters.as_deref(), &FILTERS)?;
    let is_selected = predicate(&filters, api.backend.now())?;

    let mut deleted = Vec::new();
    let mut bytes = 0;
    for container in api.backend.inventory().await?.containers(true).await? {
        let is_stopped = matches!(container_state(&container), "created" | "exited");
        if container.standalone.is_none()
            || !is_stopped
            || !is_selected(container.created, &container.plan.spec.labels)
        {
            continue;
        }

        match api
            .remove_standalone(container.plan.task, false, false)
            .await
        {
            Ok(()) => {
                tracing::debug!(container = %container.id, "pruned a container");
                bytes += container.sizes.map_or(0, |sizes| sizes.written_bytes);
                deleted.push(container.id);
            }
            // It was started or removed in the meantime.
            Err(ApiError {
                status: StatusCode::CONFLICT | StatusCode::NOT_FOUND,
                ..
            }) => {}
            Err(error) => return Err(error),
        }
    }

    let deleted = Some(deleted).filter(|deleted| !deleted.is_empty());
    Ok(Json(
        json!({"ContainersDeleted": deleted, "SpaceReclaimed": bytes}),
    ))
}

/// Returns a predicate that applies [`FILTERS`] to an object's creation time and labels.
pub(crate) fn predicate(
    filters: &Filters,
    now: WallTime,
) -> Result<impl Fn(WallTime, &BTreeMap<String, String>) -> bool, ApiError> {
    let until = until(filters, now)?;
    let has_exclusions = !filters.values("label!").is_empty();
    Ok(move |created, labels: &BTreeMap<String, String>| {
        let is_excluded = has_exclusions && filters.labels("label!", labels);
        until.is_none_or(|until| created <= until)
            && filters.labels("label", labels)
            && !is_excluded
    })
}

/// `POST /build/prune`. Its filters select entries of a cache that is always empty.
pub(crate) async fn build_cache() -> Json<Value> {
    Json(json!({"CachesDeleted": null, "SpaceReclaimed": 0}))
}

/// Parses the `until` filter, the latest creation time. Docker's client sends it as the user wrote it: as a time,
/// seconds since 1970, or an age such as `24h`.
fn until(filters: &Filters, now: WallTime) -> Result<Option<WallTime>, ApiError> {
    let values = filters.values("until");
    let text = match &values[..] {
        [] => return Ok(None),
        [text] => text,
        _ => return Err(ApiError::invalid("more than one until filter specified")),
    };

    if let Some(time) = WallTime::parse_loosely(text) {
        return Ok(Some(time));
    }
    match text.parse::<Nanos>() {
        Ok(Nanos(age)) => Ok(Some(WallTime(now.0.saturating_sub(age)))),
        Err(_) => Err(ApiError::invalid(format!(
            "invalid filter 'until={text}': expected a time or an age such as 24h"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use shoal_containers::driver::ImageInfo;

    use super::*;

    #[test]
    fn shared_layers_do_not_count_as_reclaimed() {
        let image = |layers: &[(&str, u64)]| ImageDetails {
            info: ImageInfo {
                id: String::new(),
                tags: Vec::new(),
                digests: Vec::new(),
                size: 0,
                created: WallTime(0),
            },
            config: String::new(),
            layers: layers
                .iter()
                .map(|(layer, bytes)| ((*layer).to_owned(), *bytes))
                .collect(),
        };
        let first = image(&[("base", 100), ("a", 10)]);
        let second = image(&[("base", 100), ("b", 5)]);
        let both = [first.clone(), second.clone()];
        for (after, want) in [
            (&both[..], 0),
            (&both[1..], 10),
            (&both[..1], 5),
            (&[], 115),
        ] {
            assert_eq!(reclaimed(&both, after), want);
        }
    }

    #[test]
    fn until_accepts_all_of_dockers_notations() {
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
            let want =
                want.map(|time: Option<u64>| time.map(|seconds| WallTime(seconds * 1_000_000_000)));
            assert_eq!(read(text).ok(), want, "{text}");
        }
    }
}
