//! `docker attach`, `shoal attach` and `shoal run -it`: the streams of a container's own program, on this node or, by
//! its task, on any. Source: Docker Engine API v1.50, `ContainerAttach` and `ContainerResize`.
//!
//! `shoal` looks for its detach keys itself, so the paths of tasks have none.

use axum::extract::{Path, Query, Request, State};
use axum::response::{IntoResponse, Response};
use futures::future::{OptionFuture, ready};
use futures::{FutureExt, StreamExt};
use hyper::upgrade::OnUpgrade;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use shoal_containers::driver::by_hand::{Attached, Wish};
use shoal_containers::driver::inventory::{ContainerInfo, ContainerState};
use shoal_containers::driver::{LogQuery, LogStream};
use shoal_protocol::{TaskId, TaskState, WallTime};
use tokio::io::AsyncWriteExt;
use tokio_util::sync::CancellationToken;

use crate::carry::{Duplex, Ends, Until, carry, detach_keys, hijack};
use crate::exec::ResizeQuery;
use crate::frames::frame;
use crate::listen::Hangup;
use crate::query::is_on;
use crate::snapshot::TaskView;
use crate::{Api, ApiError, at_task, containers};

#[derive(Debug, Deserialize)]
struct AttachQuery {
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
    fn wish(&self) -> Wish {
        let [stdin, stdout, stderr, from_start] =
            [&self.stdin, &self.stdout, &self.stderr, &self.logs].map(|value| is_on(value.as_deref()));
        Wish { stdin, stdout, stderr, from_start }
    }
}

/// `POST /tasks/{id}/attach` and `POST /tasks/{id}/resize`.
pub(super) async fn of_task(
    State(api): State<Api>,
    Path(task): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    at_task::answer(&api, &task, request, |name, task, request| of_own_task(api.clone(), name, task, request)).await
}

async fn of_own_task(api: Api, name: String, task: TaskView, request: Request) -> Result<Response, ApiError> {
    // An engine would wait for the next start of a container that has ended.
    let container = at_task::container(&task).filter(|_| task.state() == TaskState::Running);
    let container = container.ok_or_else(|| at_task::not_running(&name, &task))?;
    let is_resize = request.uri().path().ends_with("/resize");
    match api.backend.engine() {
        Some(engine) => {
            let path = format!("/containers/{container}/{}", if is_resize { "resize" } else { "attach" });
            engine.pass(at_task::redirect(request, &path)?).await
        }
        None if is_resize => resize(State(api), Path(container), request).await,
        None => attach(State(api), Path(container), request).await,
    }
}

/// `POST /containers/{id}/attach`.
pub(super) async fn attach(
    State(api): State<Api>,
    Path(name): Path<String>,
    mut request: Request,
) -> Result<Response, ApiError> {
    let query: AttachQuery = query_of(&request)?;
    let inventory = api.backend.inventory().await?;
    let ContainerInfo { plan, standing, state, .. } = containers::find(inventory.containers(false).await?, &name)?;
    let (task, raw, wish) = (plan.task, plan.spec.tty, query.wish());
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
    Ok(hijack(client, raw, move |mut client| async move {
        // The stored lines of a container that does not run are there before its next start.
        if wish.from_start && !runs {
            replay(&api, task, wish, None, raw, &mut client).await;
        }
        let attached = tokio::select! {
            attached = attaching => attached,
            Some(()) = OptionFuture::from(hangup.as_ref().map(Hangup::gone)) => None,
        };
        if wish.from_start && runs {
            replay(&api, task, wish, attached.as_ref().map(|attached| attached.since), raw, &mut client).await;
        }
        let Some(Attached { stdin, stdout, stderr, .. }) = attached else { return drop(client.shutdown().await) };
        let ended = CancellationToken::new();
        let watch = async {
            let _ = inventory.wait(task, false).await;
            ended.cancel();
            std::future::pending().await
        };
        tokio::select! {
            () = carry(Ends { stdin, stdout, stderr, ended: ended.clone(), until, keys }, client, raw) => {}
            () = watch => {}
            Some(()) = OptionFuture::from(hangup.as_ref().map(Hangup::gone)) => {}
        }
    }))
}

/// Sends the stored lines of the wished streams, up to a time if there is one. A container may store none.
async fn replay(api: &Api, task: TaskId, wish: Wish, until: Option<WallTime>, raw: bool, client: &mut Box<dyn Duplex>) {
    let Ok(mut lines) = api.backend.logs(task, LogQuery::default()).await else { return };
    while let Some(Ok(line)) = lines.next().await {
        let is_wished = match line.stream {
            LogStream::Stdout => wish.stdout,
            LogStream::Stderr => wish.stderr,
        };
        let bytes = if raw { line.bytes } else { frame(line.stream, &[&line.bytes]) };
        if until.is_some_and(|until| line.time > until) || is_wished && client.write_all(&bytes).await.is_err() {
            break;
        }
    }
    let _ = client.flush().await;
}

/// `POST /containers/{id}/resize`.
pub(super) async fn resize(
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

fn query_of<T: DeserializeOwned>(request: &Request) -> Result<T, ApiError> {
    Query::try_from_uri(request.uri()).map(|Query(query)| query).map_err(|error| ApiError::invalid(error.body_text()))
}
