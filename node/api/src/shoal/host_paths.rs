//! `GET /shoal/paths`: reports which nodes have the sources of bind mounts, for the plan of a deployment.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use axum::extract::{Query, State};
use axum::http::Uri;
use axum::{Extension, Json};
use futures::{StreamExt, stream};
use serde::Deserialize;
use shoal_protocol::docker_api::{NodePaths, PathStatus};
use shoal_protocol::spec::mount::PATH_BYTES_MAX;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::server::caller::FromPeer;
use crate::server::fan_out::{CONCURRENT_NODES_MAX, query_node, target_nodes};
use crate::{Api, ApiError};

/// Timeout for this node's file systems.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// Limits the threads that an unresponsive network file system can block. Further lookups wait.
static LOOKUPS: Semaphore = Semaphore::const_new(8);

#[derive(Debug, Deserialize)]
pub(super) struct PathsQuery {
    /// A JSON list.
    paths: String,
}

/// Responds for all nodes, or for this node alone if the request is from another node.
pub(super) async fn list(
    State(api): State<Api>,
    Query(query): Query<PathsQuery>,
    peer: Option<Extension<FromPeer>>,
    uri: Uri,
) -> Result<Json<Vec<NodePaths>>, ApiError> {
    let paths = parse(&query.paths)?;
    let request = format!("/shoal/paths?{}", uri.query().unwrap_or_default());
    let nodes = target_nodes(&api, peer.is_some()).await?;

    let entries = stream::iter(nodes).map(async |(node, is_me)| {
        let response = if is_me {
            look_up(paths.clone()).await
        } else {
            query_node(&api, &node, &request).await
        };
        let entry = response.unwrap_or_else(|error| NodePaths {
            error: error.message,
            ..NodePaths::default()
        });
        NodePaths {
            id: node.id.to_string(),
            ..entry
        }
    });
    Ok(Json(entries.buffered(CONCURRENT_NODES_MAX).collect().await))
}

fn parse(json: &str) -> Result<Vec<String>, ApiError> {
    if let Ok(paths) = serde_json::from_str::<Vec<String>>(json)
        && paths.len() <= NodePaths::PATHS_MAX
        && paths.iter().all(|path| is_valid(path))
    {
        return Ok(paths);
    }
    Err(ApiError::invalid(format!(
        "paths must be a JSON list of at most {} absolute paths",
        NodePaths::PATHS_MAX
    )))
}

fn is_valid(path: &str) -> bool {
    path.starts_with('/') && path.len() <= PATH_BYTES_MAX && !path.contains('\0')
}

/// Returns the status of these paths on this node.
pub(super) async fn look_up(paths: Vec<String>) -> Result<NodePaths, ApiError> {
    let paths = timeout(LOOKUP_TIMEOUT, statuses(paths))
        .await
        .map_err(|_| ApiError::unavailable("a file system timed out"))??;
    Ok(NodePaths {
        paths,
        ..NodePaths::default()
    })
}

async fn statuses(paths: Vec<String>) -> Result<BTreeMap<String, PathStatus>, ApiError> {
    let permit = LOOKUPS.acquire().await;
    let lookup = tokio::task::spawn_blocking(move || {
        // The thread owns the permit, as it may remain blocked after the timeout.
        let _permit = permit;
        paths
            .iter()
            .map(|path| (path.clone(), status(Path::new(path))))
            .collect()
    });
    lookup
        .await
        .map_err(|error| ApiError::internal(error.to_string()))
}

fn status(path: &Path) -> PathStatus {
    PathStatus {
        missing_components: path.ancestors().take_while(|path| is_missing(path)).count(),
        is_empty_directory: fs::read_dir(path)
            .is_ok_and(|mut entries| entries.all(|entry| entry.is_ok_and(is_hidden))),
    }
}

/// A path that cannot be examined counts as present, so that nothing is created in its place.
fn is_missing(path: &Path) -> bool {
    fs::symlink_metadata(path)
        .is_err_and(|error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory))
}

fn is_hidden(entry: fs::DirEntry) -> bool {
    entry.file_name().as_encoded_bytes().starts_with(b".")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_tells_how_much_of_a_path_exists() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("data")).unwrap();
        fs::write(dir.path().join("data/.gitkeep"), "").unwrap();
        for (name, missing_components, is_empty_directory) in [
            ("", 0, false),
            ("data", 0, true),
            ("data/.gitkeep", 0, false),
            ("data/a/b", 2, false),
        ] {
            assert_eq!(
                status(&dir.path().join(name)),
                PathStatus {
                    missing_components,
                    is_empty_directory
                },
                "{name}"
            );
        }
    }

    #[test]
    fn only_a_short_list_of_absolute_paths_is_accepted() {
        assert_eq!(parse(r#"["/a"]"#).unwrap(), ["/a"]);
        for json in [
            "/a",
            r#"["a"]"#,
            r#"["/\u0000"]"#,
            &format!("{:?}", ["/a"; NodePaths::PATHS_MAX + 1]),
        ] {
            assert!(parse(json).is_err(), "{json}");
        }
    }
}
