//! `docker exec`: runs another process in a container of this node. Source: Docker Engine API v1.50, "Exec".
//!
//! As with Docker, a process keeps running when its client disconnects, and its later output is lost.

use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use hyper::upgrade::OnUpgrade;
use parking_lot::{Mutex, MutexGuard};
use serde::Deserialize;
use serde_json::{Value, json};
use shoal_containers::driver::exec::{Program, TerminalSize};
use shoal_containers::driver::inventory::{ContainerInfo, ContainerState};
use shoal_protocol::TaskId;
use shoal_protocol::spec::container::{CAPABILITY_ALL, capability};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;

use self::instances::{ExecState, Instance, Instances};
use crate::server::hijack::{
    CopyUntil, OutputOptions, ProcessStreams, copy_streams, detach_keys, hijack,
};
use crate::server::query;
use crate::{Api, ApiError};

pub(crate) mod instances;

/// Time for which an exec waits for the end of a pause, and the time between two looks.
const PAUSE_WAIT_MAX: Duration = Duration::from_secs(30);
const PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Upper bound on the bytes of a create request: twice the kernel's limit for one argument.
pub(crate) const BODY_BYTES_MAX: usize = 256 * 1024;

/// The exec instances of this node.
#[derive(Clone, Default)]
pub(crate) struct Execs(Arc<Mutex<Instances>>);

impl Execs {
    fn lock(&self) -> MutexGuard<'_, Instances> {
        self.0.lock()
    }
}

/// The body of a create request. Source: Docker Engine API v1.50, `ExecConfig`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ExecConfig {
    attach_stdin: bool,
    attach_stdout: bool,
    attach_stderr: bool,
    tty: bool,
    /// Rows and columns of the terminal.
    console_size: Option<(u16, u16)>,
    env: Vec<String>,
    cmd: Vec<String>,
    detach_keys: String,
    privileged: bool,
    user: String,
    working_dir: String,
}

/// The body of a start request. Source: Docker Engine API v1.50, `ExecStartConfig`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ExecStartConfig {
    detach: bool,
    tty: bool,
    /// Rows and columns of the terminal.
    console_size: Option<(u16, u16)>,
}

fn terminal_size((rows, columns): (u16, u16)) -> TerminalSize {
    TerminalSize { rows, columns }
}

/// `POST /containers/{id}/exec`.
pub(crate) async fn create(
    State(api): State<Api>,
    Path(name): Path<String>,
    body: String,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    create_in(&api, &name, &body, true).await
}

/// Creates an exec instance. `detects_detach` is false if the client detects its detach keys itself.
pub(crate) async fn create_in(
    api: &Api,
    name: &str,
    body: &str,
    detects_detach: bool,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    let config: ExecConfig = query::json_body(body)?;
    let container = unpaused_container(api, name).await?;
    check_exec(&container, name, &config)?;
    let keys = detach_keys(&config.detach_keys, config.tty && detects_detach)?;

    let program = Program {
        args: config.cmd,
        env: config.env,
        dir: config.working_dir,
        user: config.user,
        stdin: config.attach_stdin,
        stdout: config.attach_stdout,
        stderr: config.attach_stderr,
        terminal: config
            .tty
            .then(|| terminal_size(config.console_size.unwrap_or_default())),
    };
    let task = container.plan.task;
    let mut instance = Instance::new(
        container.id,
        task,
        program,
        config.privileged,
        Instant::now(),
    );
    instance.detach_keys = keys;

    let id = hex::encode(rand::random::<[u8; 32]>());
    api.execs.lock().add(id.clone(), instance);
    Ok((StatusCode::CREATED, Json(json!({"Id": id}))))
}

/// Returns a container once its pause has ended, or has outlasted [`PAUSE_WAIT_MAX`]. A replication cycle pauses the tasks
/// that write to a volume. Only a user pauses a standalone container, so that is not waited for.
async fn unpaused_container(api: &Api, name: &str) -> Result<ContainerInfo, ApiError> {
    let deadline = tokio::time::Instant::now() + PAUSE_WAIT_MAX;
    loop {
        let container = api.container(name).await?;
        if !container.is_paused
            || container.standalone.is_some()
            || tokio::time::Instant::now() >= deadline
        {
            return Ok(container);
        }
        tokio::time::sleep(PAUSE_POLL_INTERVAL).await;
    }
}

/// Fails if the container cannot run this process. `name` is the name by which the client refers to the container.
fn check_exec(container: &ContainerInfo, name: &str, config: &ExecConfig) -> Result<(), ApiError> {
    if !matches!(container.state, ContainerState::Running { .. }) {
        return Err(ApiError::new(
            StatusCode::CONFLICT,
            format!("container {} is not running", container.id),
        ));
    }
    if container.is_paused {
        let text = format!("Container {name} is paused, unpause the container before exec");
        return Err(ApiError::new(StatusCode::CONFLICT, text));
    }
    if config.cmd.is_empty() {
        return Err(ApiError::invalid("No exec command specified"));
    }

    // In a container with all capabilities, every process has them anyway, so `--privileged` adds nothing.
    let spec = &container.plan.spec;
    let has_all_capabilities = spec.privileged
        || spec
            .capability_add
            .iter()
            .any(|name| capability(name) == Some(CAPABILITY_ALL));
    if config.privileged && !has_all_capabilities {
        return Err(ApiError::unsupported_with_hint(
            "exec --privileged",
            "an exec process has the capabilities of its container; run 'docker service update --cap-add' to add more",
        ));
    }
    Ok(())
}

/// `POST /exec/{id}/start`.
pub(crate) async fn start(
    State(api): State<Api>,
    Path(id): Path<String>,
    client: Option<Extension<OnUpgrade>>,
    headers: axum::http::HeaderMap,
    body: String,
) -> Result<Response, ApiError> {
    let config: ExecStartConfig = query::json_body(&body)?;
    let (task, mut program) = api.execs.lock().start(&id, Instant::now())?;
    if let (Some(terminal), Some(console_size)) = (&mut program.terminal, config.console_size) {
        *terminal = terminal_size(console_size);
    }

    if config.detach {
        (program.stdin, program.stdout, program.stderr) = (false, false, false);
        // Spawned, so that the outcome is recorded even if the client disconnects in the meantime.
        let streams = tokio::spawn(launch(api, id, task, program))
            .await
            .map_err(|error| ApiError::internal(error.to_string()))??;
        tokio::spawn(copy_streams(
            streams,
            tokio::io::empty(),
            OutputOptions::default(),
        ));
        return Ok(StatusCode::OK.into_response());
    }

    let launched = launch(api, id, task, program);
    let client = client.map(|Extension(client)| client);
    let output_options = OutputOptions::new(config.tty, &headers);
    Ok(hijack(client, output_options, move |client| {
        serve_client(launched, client, output_options)
    }))
}

/// Starts a process and connects a client to it. Clients expect the reason for a failure in the output.
async fn serve_client(
    launched: impl Future<Output = Result<ProcessStreams, ApiError>>,
    client: impl AsyncRead + AsyncWrite,
    output_options: OutputOptions,
) {
    let streams = launched
        .await
        .or_else(|error| ProcessStreams::from_message(&format!("{error}\r\n")));
    match streams {
        Ok(streams) => copy_streams(streams, client, output_options).await,
        Err(error) => tracing::warn!(%error, "failed to send the error of an exec to its client"),
    }
}

/// Starts a process and records its state until it exits.
async fn launch(
    api: Api,
    id: String,
    task: TaskId,
    program: Program,
) -> Result<ProcessStreams, ApiError> {
    let launched = match api.backend.execute(task, &program).await {
        Ok(launched) => launched,
        Err(error) => {
            api.execs
                .lock()
                .set_exited(&id, error.exec_exit_code(), Instant::now());
            return Err(error.into());
        }
    };
    api.execs
        .lock()
        .set_running(&id, launched.pid, launched.terminal.map(Arc::new));

    let exited = CancellationToken::new();
    let keys = api.execs.lock().detach_keys(&id);
    let streams = ProcessStreams {
        stdin: launched.stdin,
        stdout: launched.stdout,
        stderr: launched.stderr,
        exited: exited.clone(),
        until: CopyUntil::ProcessExit,
        detach_keys: keys,
    };

    tokio::spawn(async move {
        // The exit code is recorded before the client sees the end of the stream, because it asks for the code then.
        let code = launched.exit_code.await;
        api.execs.lock().set_exited(&id, code, Instant::now());
        exited.cancel();
    });
    Ok(streams)
}

#[derive(Debug, Deserialize)]
pub(crate) struct ResizeQuery {
    h: u16,
    w: u16,
}

impl ResizeQuery {
    /// Resizes a terminal.
    pub(crate) fn apply(&self, terminal: &impl AsFd) -> Result<StatusCode, ApiError> {
        terminal_size((self.h, self.w))
            .apply_to(terminal)
            .map_err(|error| {
                ApiError::internal(format!("failed to resize the terminal: {error}"))
            })?;
        Ok(StatusCode::OK)
    }
}

/// `POST /exec/{id}/resize`.
pub(crate) async fn resize(
    State(api): State<Api>,
    Path(id): Path<String>,
    Query(query): Query<ResizeQuery>,
) -> Result<StatusCode, ApiError> {
    // Clients send the size as soon as their connection is upgraded, when the process may still be starting.
    let launched = api.execs.lock().get(&id)?.launched();
    launched.await;

    let state = api.execs.lock().get(&id)?.state.clone();
    let ExecState::Running { terminal, .. } = state else {
        return Err(ApiError::new(
            StatusCode::CONFLICT,
            format!("exec {id} is not running"),
        ));
    };
    let terminal =
        terminal.ok_or_else(|| ApiError::invalid(format!("exec {id} has no terminal")))?;
    query.apply(&terminal)
}

/// `GET /exec/{id}/json`.
pub(crate) async fn inspect(
    State(api): State<Api>,
    Path(id): Path<String>,
) -> Result<Json<Value>, ApiError> {
    Ok(Json(api.execs.lock().get(&id)?.render(&id)))
}
