//! `docker attach`: connects a client to the standard streams of a container. Source: Docker Engine API v1.50,
//! `ContainerAttach` and `ContainerResize`.

use std::time::Duration;

use axum::extract::{Path, Request, State};
use axum::response::{IntoResponse, Response};
use futures::future::{OptionFuture, ready};
use futures::{FutureExt, StreamExt};
use hyper::upgrade::OnUpgrade;
use serde::Deserialize;
use shoal_containers::driver::container_ops::{AttachOptions, Attached};
use shoal_containers::driver::inventory::{ContainerInfo, ContainerState};
use shoal_containers::driver::{LogQuery, LogStream};
use shoal_protocol::{TaskId, WallTime};
use tokio::io::AsyncWriteExt;
use tokio_util::sync::CancellationToken;

use crate::local::containers;
use crate::local::exec::ResizeQuery;
use crate::server::frames::frame;
use crate::server::hijack::{
    CopyUntil, Duplex, OutputOptions, ProcessStreams, copy_streams, detach_keys, hijack,
};
use crate::server::listen::Hangup;
use crate::server::query::{is_true, parse_query};
use crate::server::relay::write_with_timeout;
use crate::{Api, ApiError};

/// Write timeout for a client that attached to a running container. The client that started the container has none: it
/// blocks the container's output as a pipe would.
pub(crate) const OBSERVER_WRITE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Deserialize)]
pub(crate) struct AttachQuery {
    /// Replays the past output.
    logs: Option<String>,
    /// Streams from now on.
    stream: Option<String>,
    stdin: Option<String>,
    stdout: Option<String>,
    stderr: Option<String>,
    #[serde(default, rename = "detachKeys")]
    detach_keys: String,
}

impl AttachQuery {
    pub(crate) fn options(&self) -> AttachOptions {
        let [stdin, stdout, stderr, from_start] =
            [&self.stdin, &self.stdout, &self.stderr, &self.logs]
                .map(|value| is_true(value.as_deref()));
        AttachOptions {
            stdin,
            stdout,
            stderr,
            from_start,
        }
    }
}

/// `POST /containers/{id}/attach`.
pub(crate) async fn attach(
    State(api): State<Api>,
    Path(name): Path<String>,
    mut request: Request,
) -> Result<Response, ApiError> {
    let query: AttachQuery = parse_query(&request)?;
    let inventory = api.backend.inventory().await?;
    let ContainerInfo {
        plan,
        standalone,
        state,
        ..
    } = containers::find(inventory.containers(false).await?, &name)?;
    let task = plan.task;
    let raw = plan.spec.tty;
    let options = query.options();
    let attaching = match standalone {
        _ if !is_true(query.stream.as_deref()) => ready(None).boxed(),
        Some(_) => api.container_manager().await?.attach(task, options).await?,
        None => ready(Some(inventory.attach(task, options).await?)).boxed(),
    };
    let keys = detach_keys(
        &query.detach_keys,
        raw && request.uri().path().starts_with("/containers/"),
    )?;
    let is_running = matches!(state, ContainerState::Running { .. });
    // Source: moby, `stream.Config.CopyStreams`.
    let until = if plan.spec.is_stdin_once() && !raw {
        CopyUntil::Disconnect
    } else {
        CopyUntil::StdinEof
    };
    let hangup = request.extensions().get::<Hangup>().cloned();
    let client = request.extensions_mut().remove::<OnUpgrade>();
    let is_observer = is_running && !(options.from_start && plan.spec.awaits_client());
    let write_timeout = is_observer.then_some(OBSERVER_WRITE_TIMEOUT);
    let output_options = OutputOptions {
        write_timeout,
        ..OutputOptions::new(raw, request.headers())
    };
    Ok(hijack(
        client,
        output_options,
        move |mut client| async move {
            // For a stopped container, replay the log now, without waiting for its next start.
            if options.from_start
                && !is_running
                && replay(&api, task, options, None, output_options, &mut client)
                    .await
                    .is_err()
            {
                return;
            }
            let attached = tokio::select! {
                attached = attaching => attached,
                Some(()) = OptionFuture::from(hangup.as_ref().map(Hangup::closed)) => None,
            };
            let since = attached.as_ref().map(|attached| attached.since);
            if options.from_start
                && is_running
                && replay(&api, task, options, since, output_options, &mut client)
                    .await
                    .is_err()
            {
                return;
            }
            let Some(Attached {
                stdin,
                stdout,
                stderr,
                ..
            }) = attached
            else {
                return drop(client.shutdown().await);
            };
            let exited = CancellationToken::new();
            let watch = async {
                let _ = inventory.wait(task, false).await;
                exited.cancel();
                std::future::pending().await
            };
            tokio::select! {
                () = copy_streams(ProcessStreams { stdin, stdout, stderr, exited: exited.clone(), until, detach_keys: keys }, client, output_options) => {}
                () = watch => {}
                Some(()) = OptionFuture::from(hangup.as_ref().map(Hangup::closed)) => {}
            }
        },
    ))
}

/// Replays the log of the selected streams, up to `until` if given. A container may have no log.
async fn replay(
    api: &Api,
    task: TaskId,
    options: AttachOptions,
    until: Option<WallTime>,
    output_options: OutputOptions,
    client: &mut Box<dyn Duplex>,
) -> std::io::Result<()> {
    let Ok(mut lines) = api.backend.logs(task, LogQuery::default()).await else {
        return Ok(());
    };
    while let Some(line) = lines
        .next()
        .await
        .transpose()
        .map_err(std::io::Error::other)?
    {
        if until.is_some_and(|until| line.time > until) {
            break;
        }
        let is_selected = match line.stream {
            LogStream::Stdout => options.stdout,
            LogStream::Stderr => options.stderr,
        };
        if is_selected {
            let bytes = if output_options.raw {
                line.bytes
            } else {
                frame(line.stream, &[&line.bytes])
            };
            write_with_timeout(client, &bytes, output_options.write_timeout).await?;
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
    let query: ResizeQuery = parse_query(&request)?;
    let inventory = api.backend.inventory().await?;
    let container = containers::find(inventory.containers(false).await?, &name)?;
    let terminal = inventory
        .attach(container.plan.task, AttachOptions::default())
        .await?
        .terminal;
    // As with Docker, a container without a terminal accepts any size.
    terminal
        .map(|terminal| query.apply(&terminal))
        .transpose()
        .map(|_| ().into_response())
}
