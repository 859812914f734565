//! `docker cp`, `diff` and `export`: the filesystem of a container. Source: Docker Engine API v1.50, containers.

use std::io;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::{StreamExt, TryStreamExt};
use rustix::fs::FileType;
use serde::{Deserialize, Serialize};
use serde_json::json;
use shoal_containers::driver::container_ops::{Change, CopyOptions, PathStatus};

use crate::local::containers;
use crate::server::query::{is_true, parse_query};
use crate::{Api, ApiError};

/// The response header with the file status of the requested path.
const PATH_STAT_HEADER: &str = "x-docker-container-path-stat";

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct CopyQuery {
    #[serde(default)]
    path: String,
    no_overwrite_dir_non_dir: Option<String>,
    #[serde(rename = "copyUIDGID")]
    copy_uid_gid: Option<String>,
}

/// `HEAD`, `GET` and `PUT /containers/{id}/archive`.
pub(crate) async fn archive(
    State(api): State<Api>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    let query: CopyQuery = parse_query(&request)?;
    let path = query.path;
    if path.is_empty() {
        return Err(ApiError::invalid("bad parameter: path cannot be empty"));
    }

    let inventory = api.backend.inventory().await?;
    let task = containers::find(inventory.containers(false).await?, &name)?
        .plan
        .task;
    let Some(status) = inventory.stat_path(task, &path).await? else {
        return Err(ApiError::new(
            StatusCode::NOT_FOUND,
            format!("Could not find the file {path} in container {name}"),
        ));
    };
    let stat_header = [(PATH_STAT_HEADER, encode_path_stat(&status))];

    match *request.method() {
        Method::HEAD => Ok(stat_header.into_response()),
        Method::PUT => {
            let options = CopyOptions {
                no_overwrite_dir_non_dir: is_true(query.no_overwrite_dir_non_dir.as_deref()),
                copy_uid_gid: is_true(query.copy_uid_gid.as_deref()),
            };
            let archive = request
                .into_body()
                .into_data_stream()
                .map_err(io::Error::other)
                .boxed();
            inventory.copy_in(task, &path, archive, options).await?;
            Ok(StatusCode::OK.into_response())
        }
        _ => {
            let archive = Body::from_stream(inventory.copy_out(task, &path).await?);
            let content_type = [(header::CONTENT_TYPE, "application/x-tar")];
            Ok((stat_header, content_type, archive).into_response())
        }
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct FilesystemChange {
    path: String,
    kind: u8,
}

impl From<Change> for FilesystemChange {
    fn from(change: Change) -> Self {
        Self {
            path: format!("/{}", String::from_utf8_lossy(&change.path)),
            kind: change.kind as u8,
        }
    }
}

/// `GET /containers/{id}/changes`. Docker returns `null` if there are none.
pub(crate) async fn changes(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<Json<Option<Vec<FilesystemChange>>>, ApiError> {
    let inventory = api.backend.inventory().await?;
    let task = api.container(&name).await?.plan.task;
    let changes = inventory.changes(task).await?;
    if changes.is_empty() {
        return Ok(Json(None));
    }

    let changes = changes.into_iter().map(FilesystemChange::from).collect();
    Ok(Json(Some(changes)))
}

/// `GET /containers/{id}/export`.
pub(crate) async fn export(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<Response, ApiError> {
    let inventory = api.backend.inventory().await?;
    let task = api.container(&name).await?.plan.task;
    let archive = inventory.export(task).await?;

    let headers = [(header::CONTENT_TYPE, "application/x-tar")];
    Ok((headers, Body::from_stream(archive)).into_response())
}

fn encode_path_stat(status: &PathStatus) -> String {
    let stat_header = json!({
        "name": status.name,
        "size": status.bytes,
        "mode": go_mode(status.mode),
        "mtime": status.modified.to_string(),
        "linkTarget": status.link_target,
    });
    STANDARD.encode(stat_header.to_string())
}

/// Converts a stat(2) mode to Go's file mode. Source: Go, `io/fs.FileMode`.
fn go_mode(mode: u32) -> u32 {
    let kind = match FileType::from_raw_mode(mode) {
        FileType::Directory => 1 << 31,
        FileType::Symlink => 1 << 27,
        FileType::BlockDevice => 1 << 26,
        FileType::CharacterDevice => 1 << 26 | 1 << 21,
        FileType::Fifo => 1 << 25,
        FileType::Socket => 1 << 24,
        FileType::RegularFile | FileType::Unknown => 0,
    };

    let mut converted = kind | (mode & 0o777);
    // Setuid, setgid and sticky.
    for (bit, flag) in [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)] {
        if mode & bit != 0 {
            converted |= flag;
        }
    }
    converted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_have_the_bits_that_docker_sends() {
        for (what, mode, want) in [
            ("a file", 0o100_644, 420),
            ("a directory", 0o040_755, 2_147_484_141),
            ("/tmp", 0o041_777, 2_148_532_735),
            ("a link", 0o120_777, 134_218_239),
            ("su", 0o104_755, 8_389_101),
            ("/dev/null", 0o020_666, 69_206_454),
        ] {
            assert_eq!(go_mode(mode), want, "{what}");
        }
    }
}
