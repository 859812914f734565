//! `docker attach`: connects a client to the standard streams of a container. Source: Docker Engine API v1.50,
//! `ContainerAttach` and `ContainerResize`.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, Request, State};
use axum::response::{IntoResponse, Response};
use futures::future::{BoxFuture, pending, ready};
use futures::{FutureExt, StreamExt};
use hyper::upgrade::OnUpgrade;
use serde::Deserialize;
use shoal_containers::driver::container_ops::{AttachOptions, Attached};
use shoal_containers::driver::inventory::{ContainerInfo, ContainerState, Inventory};
use shoal_containers::driver::{LogQuery, LogStream};
use shoal_protocol::text::detach_keys::DetachKeys;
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
        AttachOptions {
            stdin: is_true(self.stdin.as_deref()),
            stdout: is_true(self.stdout.as_deref()),
            stderr: is_true(self.stderr.as_deref()),
            from_start: is_true(self.logs.as_deref()),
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
    let options = query.options();
    let attaching = match standalone {
        _ if !is_true(query.stream.as_deref()) => ready(None).boxed(),
        Some(_) => api.container_manager().await?.attach(task, options).await?,
        None => ready(Some(inventory.attach(task, options).await?)).boxed(),
    };

    let raw = plan.spec.tty;
    let detects_detach = raw && request.uri().path().starts_with("/containers/");
    let detach_keys = detach_keys(&query.detach_keys, detects_detach)?;
    // Source: moby, `stream.Config.CopyStreams`.
    let until = if plan.spec.is_stdin_once() && !raw {
        CopyUntil::Disconnect
    } else {
        CopyUntil::StdinEof
    };

    let is_running = matches!(state, ContainerState::Running { .. });
    let is_observer = is_running && !(options.from_start && plan.spec.awaits_client());
    let output_options = OutputOptions {
        write_timeout: is_observer.then_some(OBSERVER_WRITE_TIMEOUT),
        ..OutputOptions::new(raw, request.headers())
    };

    let session = Session {
        api,
        inventory,
        task,
        is_running,
        options,
        output_options,
        until,
        detach_keys,
        hangup: request.extensions().get::<Hangup>().cloned(),
    };
    let upgrade = request.extensions_mut().remove::<OnUpgrade>();
    Ok(hijack(upgrade, output_options, move |client| {
        session.serve(attaching, client)
    }))
}

/// The attachment of one client to a container.
struct Session {
    api: Api,
    inventory: Arc<dyn Inventory>,
    task: TaskId,
    /// True if the container was running when the request arrived.
    is_running: bool,
    options: AttachOptions,
    output_options: OutputOptions,
    until: CopyUntil,
    detach_keys: Option<DetachKeys>,
    hangup: Option<Hangup>,
}

impl Session {
    /// Replays the log if the client asked for it, then copies the streams that `attaching` yields.
    async fn serve(
        self,
        attaching: BoxFuture<'static, Option<Attached>>,
        mut client: Box<dyn Duplex>,
    ) {
        // For a stopped container, replay the log now, without waiting for its next start.
        if self.options.from_start
            && !self.is_running
            && self.replay(None, &mut client).await.is_err()
        {
            return;
        }

        let attached = tokio::select! {
            attached = attaching => attached,
            () = client_closed(self.hangup.as_ref()) => None,
        };

        // For a running container, replay the log up to where the attached streams begin.
        let since = attached.as_ref().map(|attached| attached.since);
        if self.options.from_start
            && self.is_running
            && self.replay(since, &mut client).await.is_err()
        {
            return;
        }

        let Some(attached) = attached else {
            let _ = client.shutdown().await;
            return;
        };

        let exited = CancellationToken::new();
        let streams = ProcessStreams {
            stdin: attached.stdin,
            stdout: attached.stdout,
            stderr: attached.stderr,
            exited: exited.clone(),
            until: self.until,
            detach_keys: self.detach_keys,
        };
        // Never completes, so that `copy_streams` can send the remaining output after the exit.
        let watch_exit = async {
            let _ = self.inventory.wait(self.task, false).await;
            exited.cancel();
            pending().await
        };
        tokio::select! {
            () = copy_streams(streams, client, self.output_options) => {}
            () = watch_exit => {}
            () = client_closed(self.hangup.as_ref()) => {}
        }
    }

    /// Replays the log of the selected streams, up to `until` if given. A container may have no log.
    async fn replay(
        &self,
        until: Option<WallTime>,
        client: &mut Box<dyn Duplex>,
    ) -> io::Result<()> {
        let Ok(mut lines) = self.api.backend.logs(self.task, LogQuery::default()).await else {
            return Ok(());
        };

        while let Some(line) = lines.next().await {
            let line = line.map_err(io::Error::other)?;
            if until.is_some_and(|until| line.time > until) {
                break;
            }
            let is_selected = match line.stream {
                LogStream::Stdout => self.options.stdout,
                LogStream::Stderr => self.options.stderr,
            };
            if !is_selected {
                continue;
            }

            let bytes = if self.output_options.raw {
                line.bytes
            } else {
                frame(line.stream, &[&line.bytes])
            };
            write_with_timeout(client, &bytes, self.output_options.write_timeout).await?;
        }
        Ok(())
    }
}

/// Completes when the client has closed its connection; never if that cannot be detected.
async fn client_closed(hangup: Option<&Hangup>) {
    match hangup {
        Some(hangup) => hangup.closed().await,
        None => pending().await,
    }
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
    if let Some(terminal) = terminal {
        query.apply(&terminal)?;
    }
    Ok(().into_response())
}
