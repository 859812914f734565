//! `/shoal/stacks/{name}`: the record of a stack, and what clients report to it besides their submissions.

use axum::Json;
use axum::extract::{Path, Query, State};
use serde::Deserialize;
use shoal_protocol::Level;
use shoal_protocol::docker_api::{ReleaseStatus, StackReleases};
use shoal_protocol::stack::{Copies, Request};
use shoal_protocol::write::Write;
use shoal_protocol::write::stack::StackChange;
use shoal_release::StackState;

use crate::server::query;
use crate::snapshot::SnapshotQuery;
use crate::{Api, ApiError};

pub(super) mod submission;

/// Upper bounds in bytes on the texts that a record stores. A longer name is refused, and the others are cut.
const NAME_BYTES_MAX: usize = 255;
const TEXT_BYTES_MAX: usize = 500;
const CHANGES_BYTES_MAX: usize = 1000;

/// Names the command that a report is about.
#[derive(Debug, Deserialize)]
pub(super) struct CommandQuery {
    release: String,
}

/// `GET /shoal/stacks/{name}`. A stack without a record has an empty one.
pub(super) async fn state(
    State(api): State<Api>,
    Path(stack): Path<String>,
) -> Result<Json<StackState>, ApiError> {
    let stored = api.backend.stack(stack).await?;
    StackState::of(&stored)
        .map(Json)
        .map_err(|error| ApiError::internal(error.to_string()))
}

/// `GET /shoal/stacks/{name}/releases`.
pub(super) async fn list(
    State(api): State<Api>,
    Path(stack): Path<String>,
) -> Result<Json<StackReleases>, ApiError> {
    api.backend.stack_releases(stack).await.map(Json)
}

/// `POST /shoal/stacks/{name}/commands`. Afterwards this node has all earlier writes, so the client plans from those.
pub(super) async fn begin(
    State(api): State<Api>,
    Path(stack): Path<String>,
    body: String,
) -> Result<Json<()>, ApiError> {
    let mut request: Request = query::json_body(&body)?;
    shorten(&mut request);

    let id = ReleaseStatus::format_id(request.id);
    write(&api, stack.clone(), StackChange::Begin(request)).await?;
    api.wait_for_command(&stack, &id).await;
    Ok(Json(()))
}

/// `POST /shoal/stacks/{name}/abandon?release=ID`. The body is the cause as a string.
pub(super) async fn abandon(
    State(api): State<Api>,
    Path(stack): Path<String>,
    Query(command): Query<CommandQuery>,
    body: String,
) -> Result<Json<()>, ApiError> {
    let mut cause: String = query::json_body(&body)?;
    cut(&mut cause, TEXT_BYTES_MAX);
    write(
        &api,
        stack,
        StackChange::Abandon {
            id: command.id()?,
            cause,
        },
    )
    .await
    .map(Json)
}

/// `POST /shoal/stacks/{name}/copies?release=ID`.
pub(super) async fn report_copies(
    State(api): State<Api>,
    Path(stack): Path<String>,
    Query(command): Query<CommandQuery>,
    body: String,
) -> Result<Json<()>, ApiError> {
    let mut copies: Copies = query::json_body(&body)?;
    cut(&mut copies.error, TEXT_BYTES_MAX);
    write(
        &api,
        stack,
        StackChange::ReportCopies {
            id: command.id()?,
            copies,
        },
    )
    .await
    .map(Json)
}

impl CommandQuery {
    fn id(&self) -> Result<u64, ApiError> {
        u64::from_str_radix(&self.release, 16)
            .map_err(|_| ApiError::not_found("release", &self.release))
    }
}

async fn write(api: &Api, name: String, change: StackChange) -> Result<(), ApiError> {
    if name.len() > NAME_BYTES_MAX {
        return Err(ApiError::invalid(format!(
            "the name of a stack has at most {NAME_BYTES_MAX} bytes"
        )));
    }

    // A holder with the previous version could not even decode the write.
    let level = api.backend.snapshot(SnapshotQuery::default()).await?.level;
    level.require(Level::STACK_RECORDS, "changing a stack with 'shoal stack'")?;
    api.backend
        .write(Write::Stack {
            name,
            change: Box::new(change),
        })
        .await?;
    Ok(())
}

/// Bounds the texts of a request. One that names too many services counts as one for the whole stack.
fn shorten(request: &mut Request) {
    cut(&mut request.author, TEXT_BYTES_MAX);
    cut(&mut request.commit, NAME_BYTES_MAX);
    cut(&mut request.changes, CHANGES_BYTES_MAX);
    if request
        .services
        .iter()
        .map(|name| name.len() + 1)
        .sum::<usize>()
        > TEXT_BYTES_MAX
    {
        request.services.clear();
    }
}

fn cut(text: &mut String, bytes: usize) {
    if text.len() > bytes {
        text.truncate(text.floor_char_boundary(bytes));
        text.push('…');
    }
}
