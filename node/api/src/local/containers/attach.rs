//! `docker attach`, `shoal attach` and `shoal run -it`: the streams of a container's own program, on this node or, by
//! its task, on any. Source: Docker Engine API v1.50, `ContainerAttach` and `ContainerResize`.
//!
//! `shoal` looks for its detach keys itself, so the paths of tasks have none.

use std::time::Duration;

use axum::extract::{Path, Request, State};
use axum::response::{IntoResponse, Response};
use futures::future::{OptionFuture, ready};
use futures::{FutureExt, StreamExt};
use hyper::upgrade::OnUpgrade;
use serde::Deserialize;
use shoal_containers::driver::by_hand::{Attached, Wish};
use shoal_containers::driver::inventory::{ContainerInfo, ContainerState};
use shoal_containers::driver::{LogQuery, LogStream};
use shoal_protocol::{TaskId, WallTime};
use tokio::io::AsyncWriteExt;
use tokio_util::sync::CancellationToken;

use crate::listen::Hangup;
use crate::local::containers;
use crate::local::exec::ResizeQuery;
use crate::server::frames::frame;
use crate::server::hijack::{Delivery, Duplex, Ends, Until, carry, detach_keys, hijack};
use crate::server::query::{is_on, query_of};
use crate::server::relay::write_within;
use crate::{Api, ApiError};

/// Time for which a client that only watches may hold up a container by taking no output. The client that has started
/// the container may do so for as long as it is there, as with a pipe.
pub(crate) const WATCHER_STALL_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, Deserialize)]
pub(crate) struct AttachQuery {
    /// Asks for the output so far.
    logs: Option<String>,
    /// Asks for the streams from now on.
    stream: Option<String>,
    stdin: Option<String>,
    stdout: Option<String>,
    stderr: Option<String>,
    #[serde(default, rename = "detachKeys")]
    detach_keys: String,
}

impl AttachQuery {
    pub(crate) fn wish(&self) -> Wish {
        let [stdin, stdout, stderr, from_start] =
            [&self.stdin, &self.stdout, &self.stderr, &self.logs].map(|value| is_on(value.as_deref()));
        Wish { stdin, stdout, stderr, from_start }
    }
}

/// `POST /containers/{id}/attach`.
pub(crate) async fn attach(
    State(api): State<Api>,
    Path(name): Path<String>,
    mut request: Request,
) -> Result<Response, ApiError> {
    let query: AttachQuery = query_of(&request)?;
    let inventory = api.backend.inventory().await?;
    let ContainerInfo { plan, standing, state, .. } = containers::find(inventory.containers(false).await?, &name)?;
    let task = plan.task;
    let raw = plan.spec.tty;
    let wish = query.wish();
    let attaching = match standing {
        _ if !is_on(query.stream.as_deref()) => ready(None).boxed(),
        Some(_) => api.keeper().await?.attach(task, wish).await?,
        None => ready(Some(inventory.attach(task, wish).await?)).boxed(),
    };
    let keys = detach_keys(&query.detach_keys, raw && request.uri().path().starts_with("/containers/"))?;
    let runs = matches!(state, ContainerState::Running { .. });
    // Source: moby, `stream.Config.CopyStreams`.
    let until = if plan.spec.is_stdin_once() && !raw { Until::Gone } else { Until::InputEnded };
    let hangup = request.extensions().get::<Hangup>().cloned();
    let client = request.extensions_mut().remove::<OnUpgrade>();
    let is_watcher = runs && !(wish.from_start && plan.spec.awaits_client());
    let stall_max = is_watcher.then_some(WATCHER_STALL_MAX);
    let delivery = Delivery { stall_max, ..Delivery::new(raw, request.headers()) };
    Ok(hijack(client, delivery, move |mut client| async move {
        // The stored lines of a container that does not run are there before its next start.
        if wish.from_start && !runs && replay(&api, task, wish, None, delivery, &mut client).await.is_err() {
            return;
        }
        let attached = tokio::select! {
            attached = attaching => attached,
            Some(()) = OptionFuture::from(hangup.as_ref().map(Hangup::gone)) => None,
        };
        let since = attached.as_ref().map(|attached| attached.since);
        if wish.from_start && runs && replay(&api, task, wish, since, delivery, &mut client).await.is_err() {
            return;
        }
        let Some(Attached { stdin, stdout, stderr, .. }) = attached else { return drop(client.shutdown().await) };
        let ended = CancellationToken::new();
        let watch = async {
            let _ = inventory.wait(task, false).await;
            ended.cancel();
            std::future::pending().await
        };
        tokio::select! {
            () = carry(Ends { stdin, stdout, stderr, ended: ended.clone(), until, keys }, client, delivery) => {}
            () = watch => {}
            Some(()) = OptionFuture::from(hangup.as_ref().map(Hangup::gone)) => {}
        }
    }))
}

/// Sends the stored lines of the wished streams, up to a time if there is one. A container may store none.
async fn replay(
    api: &Api,
    task: TaskId,
    wish: Wish,
    until: Option<WallTime>,
    delivery: Delivery,
    client: &mut Box<dyn Duplex>,
) -> std::io::Result<()> {
    let Ok(mut lines) = api.backend.logs(task, LogQuery::default()).await else { return Ok(()) };
    while let Some(line) = lines.next().await.transpose().map_err(std::io::Error::other)? {
        if until.is_some_and(|until| line.time > until) {
            break;
        }
        let is_wished = match line.stream {
            LogStream::Stdout => wish.stdout,
            LogStream::Stderr => wish.stderr,
        };
        if is_wished {
            let bytes = if delivery.raw { line.bytes } else { frame(line.stream, &[&line.bytes]) };
            write_within(client, &bytes, delivery.stall_max).await?;
        }
    }
    Ok(())
}

/// `POST /containers/{id}/resize`.
pub(crate) async fn resize(
    State(api): State<Api>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    let query: ResizeQuery = query_of(&request)?;
    let inventory = api.backend.inventory().await?;
    let container = containers::find(inventory.containers(false).await?, &name)?;
    let terminal = inventory.attach(container.plan.task, Wish::default()).await?.terminal;
    // As with Docker, a container without a terminal takes any size.
    terminal.map(|terminal| query.give(&terminal)).transpose().map(|_| ().into_response())
}
