//! `GET /shoal/services/{name}/logs`: the output of a service's removed tasks, from the archives of all nodes.
//!
//! Docker's route cannot include these lines: its client fails at the first one whose task it cannot inspect.

use std::future::ready;
use std::io;
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, Query, RawQuery, Request, State};
use axum::http::{StatusCode, header};
use axum::response::Response;
use futures::{StreamExt, TryStreamExt, stream};
use shoal_containers::driver::{LogLine, LogStream};
use shoal_protocol::{NodeId, ServiceId};
use tokio::time::timeout;

use super::{CONCURRENT_OPENS_MAX, LogOptions, LogsQuery, reader, stream_response};
use crate::error::read_error_message;
use crate::server::caller::FromPeer;
use crate::server::fan_out::target_nodes;
use crate::server::frames::{self, Frames};
use crate::snapshot::{NodeState, NodeView};
use crate::{Api, ApiError};

/// Timeout for another node to begin its response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for each line from another node, which may have much to skip before it.
const LINE_TIMEOUT: Duration = Duration::from_secs(60);

/// Streams the archives of all ready nodes, or only that of this node if the request comes from another node.
pub(crate) async fn read(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<LogsQuery>,
    RawQuery(raw_query): RawQuery,
    peer: Option<Extension<FromPeer>>,
) -> Result<Response, ApiError> {
    let options = LogOptions::parse(&query)?;
    let (snapshot, service) = api.service(&name, false).await?;
    let own = local(&api, snapshot.me, service.id, options);

    if let Some(Extension(from)) = peer {
        if api.backend.log_archive().list(service.id).is_empty() {
            return Ok(stream_response(stream::empty().boxed()));
        }
        api.authorize_peer_logs(from, service.id).await?;
        return Ok(stream_response(own));
    }

    let path = format!(
        "/shoal/services/{}/logs?{}",
        service.id,
        raw_query.unwrap_or_default()
    );
    let mut outputs = vec![own];
    for (node, is_me) in target_nodes(&api, false).await? {
        if !is_me && node.state == NodeState::Ready {
            let output = stream::once(remote(api.clone(), node, path.clone()));
            outputs.push(output.flatten().boxed());
        }
    }

    let frames = stream::iter(outputs).flatten_unordered(CONCURRENT_OPENS_MAX);
    Ok(stream_response(frames.boxed()))
}

fn local(api: &Api, me: NodeId, service: ServiceId, options: LogOptions) -> Frames {
    let archive = api.backend.log_archive();
    let mut logs = archive.list(service);
    logs.retain(|log| options.query.since.is_none_or(|since| since <= log.ended));

    let outputs = stream::iter(logs).then(move |log| {
        let archive = archive.clone();
        async move {
            let details = if options.details {
                format!(
                    "com.docker.swarm.node.id={me},com.docker.swarm.service.id={service},\
                     com.docker.swarm.task.id={},slot={} ",
                    log.task, log.slot
                )
            } else {
                String::new()
            };

            let lines = archive.read(&log, options.query).await?;
            let frames = lines
                .try_take_while(move |line| {
                    ready(Ok(options.until.is_none_or(|until| line.time <= until)))
                })
                .try_filter(move |line| ready(options.includes(line.stream)))
                .map_ok(move |line| {
                    let bytes = reader::prepend(&details, line.bytes);
                    reader::render(&LogLine { bytes, ..line }, options)
                });
            io::Result::Ok(frames)
        }
    });
    outputs.try_flatten().boxed()
}

/// Streams another node's archive. A failed request yields a notice, not an error: the node may never have run the
/// service.
async fn remote(api: Api, node: NodeView, path: String) -> Frames {
    let reason = match timeout(RESPONSE_TIMEOUT, request(&api, node.id, &path)).await {
        Ok(Ok(body)) => {
            let frames = stream::try_unfold(frames::split(body), |mut frames| async move {
                let frame = timeout(LINE_TIMEOUT, frames.try_next()).await??;
                Ok(frame.map(|frame| (frame, frames)))
            });
            return frames.boxed();
        }
        Ok(Err(error)) => error.message,
        Err(_) => format!("no response within {} s", RESPONSE_TIMEOUT.as_secs()),
    };

    let notice = format!(
        "shoal: failed to ask node {} for the output of removed tasks: {reason}\n",
        node.hostname()
    );
    stream::iter([Ok(frames::frame(LogStream::Stderr, &[notice.as_bytes()]))]).boxed()
}

async fn request(api: &Api, node: NodeId, path: &str) -> Result<Body, ApiError> {
    let request = Request::get(path)
        .header(header::HOST, "shoal")
        .body(Body::empty())
        .map_err(|error| ApiError::internal(error.to_string()))?;

    let response = api.backend.forward(node, request).await?;
    match response.status() {
        StatusCode::OK => Ok(response.into_body()),
        status => Err(ApiError::new(status, read_error_message(response).await)),
    }
}
