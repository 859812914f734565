//! The labels of HTTP routes.

use std::collections::BTreeMap;

use serde_json::Value as Json;
use shoal_protocol::http::labels::{self, PREFIX};

use super::Context;
use crate::tree::entries;

/// Replaces the file's keys of secrets by their names in the cluster, and warns of routes in the wrong place.
pub(super) fn convert(
    context: &Context<'_>,
    key: &str,
    service: &Json,
    all: &mut BTreeMap<String, String>,
) {
    labels::rename_secrets(all, |secret| {
        context.tree["secrets"]
            .get(secret)
            .map(|_| context.name("secrets", secret))
    });
    if let Some((label, _)) =
        entries(&service["labels"]).find(|(label, _)| label.starts_with(PREFIX))
    {
        context.warn(
            key,
            &format!("{label} has no effect as a label of containers; move it to deploy.labels"),
        );
    }
}
