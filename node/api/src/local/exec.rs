//! `docker exec` in containers of this node's own tasks, where no Docker Engine answers it. Source: Docker Engine API
//! v1.50, "Exec".
//!
//! As with Docker, a program keeps running when its client disconnects, and its later output is lost.

use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Instant;

use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use hyper::upgrade::OnUpgrade;
use parking_lot::{Mutex, MutexGuard};
use serde::Deserialize;
use serde_json::{Value, json};
use shoal_containers::driver::exec::{Program, Size};
use shoal_containers::driver::inventory::ContainerState;
use shoal_protocol::TaskId;
use shoal_protocol::spec::container::{CAPABILITY_ALL, capability};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;

use self::instances::{Instance, Instances, Stage};
use crate::server::hijack::{Delivery, Ends, Until, carry, detach_keys, hijack};
use crate::server::query;
use crate::{Api, ApiError};

pub(crate) mod instances;

/// Upper bound on the bytes of a request to create a program. The kernel accepts no argument longer than half of it.
pub(crate) const BODY_BYTES_MAX: usize = 256 * 1024;

/// The programs that clients created on this node.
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
struct Creation {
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
struct Start {
    detach: bool,
    tty: bool,
    /// Rows and columns of the terminal.
    console_size: Option<(u16, u16)>,
}

fn size((rows, columns): (u16, u16)) -> Size {
    Size { rows, columns }
}

/// `POST /containers/{id}/exec`.
pub(crate) async fn create(
    State(api): State<Api>,
    Path(name): Path<String>,
    body: String,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    create_in(&api, &name, &body, true).await
}

/// Creates a program in a container. Without `watches_keys`, its client looks for its detach keys itself.
pub(crate) async fn create_in(
    api: &Api,
    name: &str,
    body: &str,
    watches_keys: bool,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    let wanted: Creation = query::body(body)?;
    let container = api.container(name).await?;
    if !matches!(container.state, ContainerState::Running { .. }) {
        return Err(ApiError::new(StatusCode::CONFLICT, format!("container {} is not running", container.id)));
    }
    if container.is_paused {
        let text = format!("Container {name} is paused, unpause the container before exec");
        return Err(ApiError::new(StatusCode::CONFLICT, text));
    }
    if wanted.cmd.is_empty() {
        return Err(ApiError::invalid("No exec command specified"));
    }
    // In a container with all capabilities, every program has them anyway, so `--privileged` adds nothing.
    let has_all = container.plan.spec.capability_add.iter().any(|name| capability(name) == Some(CAPABILITY_ALL));
    if wanted.privileged && !has_all {
        let instead = "a program has the rights of its container, which 'docker service update --cap-add' extends";
        return Err(ApiError::meaningless("exec --privileged", instead));
    }
    let keys = detach_keys(&wanted.detach_keys, wanted.tty && watches_keys)?;
    let program = Program {
        args: wanted.cmd,
        env: wanted.env,
        dir: wanted.working_dir,
        user: wanted.user,
        stdin: wanted.attach_stdin,
        stdout: wanted.attach_stdout,
        stderr: wanted.attach_stderr,
        terminal: wanted.tty.then(|| size(wanted.console_size.unwrap_or_default())),
    };
    let task = container.plan.task;
    let mut instance = Instance::new(container.id, task, program, wanted.privileged, Instant::now());
    instance.keys = keys;
    let id = hex::encode(rand::random::<[u8; 32]>());
    api.execs.lock().add(id.clone(), instance);
    Ok((StatusCode::CREATED, Json(json!({"Id": id}))))
}

/// `POST /exec/{id}/start`.
pub(crate) async fn start(
    State(api): State<Api>,
    Path(id): Path<String>,
    client: Option<Extension<OnUpgrade>>,
    headers: axum::http::HeaderMap,
    body: String,
) -> Result<Response, ApiError> {
    let wanted: Start = query::body(&body)?;
    let (task, mut program) = api.execs.lock().start(&id, Instant::now())?;
    if let (Some(terminal), Some(given)) = (&mut program.terminal, wanted.console_size) {
        *terminal = size(given);
    }
    if wanted.detach {
        (program.stdin, program.stdout, program.stderr) = (false, false, false);
    }
    let launched = launch(api, id, task, program);
    if wanted.detach {
        // Spawned, so that the outcome is recorded even if the client disconnects meanwhile.
        let ends = tokio::spawn(launched).await.map_err(|error| ApiError::internal(error.to_string()))??;
        tokio::spawn(carry(ends, tokio::io::empty(), Delivery::default()));
        return Ok(StatusCode::OK.into_response());
    }
    let client = client.map(|Extension(client)| client);
    let delivery = Delivery::new(wanted.tty, &headers);
    Ok(hijack(client, delivery, move |client| attend(launched, client, delivery)))
}

/// Starts a program and connects a client with it. Clients expect the reason for a failure in the output.
async fn attend(
    launched: impl Future<Output = Result<Ends, ApiError>>,
    client: impl AsyncRead + AsyncWrite,
    delivery: Delivery,
) {
    match launched.await.or_else(|error| Ends::saying(&format!("{error}\r\n"))) {
        Ok(ends) => carry(ends, client, delivery).await,
        Err(error) => tracing::warn!(%error, "failed to tell a client why its program did not start"),
    }
}

/// Starts a program and records its stages until it ends.
async fn launch(api: Api, id: String, task: TaskId, program: Program) -> Result<Ends, ApiError> {
    let launched = match api.backend.execute(task, &program).await {
        Ok(launched) => launched,
        Err(error) => {
            api.execs.lock().ended(&id, code_of(&error.to_string()), Instant::now());
            return Err(error.into());
        }
    };
    api.execs.lock().runs(&id, launched.pid, launched.terminal.map(Arc::new));
    let ended = CancellationToken::new();
    let stdin = launched.stdin;
    let stdout = launched.stdout;
    let stderr = launched.stderr;
    let keys = api.execs.lock().keys(&id);
    let ends = Ends { stdin, stdout, stderr, ended: ended.clone(), until: Until::Ended, keys };
    tokio::spawn(async move {
        // The exit code is recorded before the client sees the end of the stream, because it asks for the code then.
        let code = launched.ended.await;
        api.execs.lock().ended(&id, code, Instant::now());
        ended.cancel();
    });
    Ok(ends)
}

/// Returns the exit code for a program that could not be executed. Source: moby, `translateContainerdStartErr`.
fn code_of(error: &str) -> i32 {
    let is_missing = ["executable file not found", "no such file or directory"].iter().any(|text| error.contains(text));
    if is_missing { 127 } else { 126 }
}

#[derive(Debug, Deserialize)]
pub(crate) struct ResizeQuery {
    h: u16,
    w: u16,
}

impl ResizeQuery {
    /// Gives a terminal this size.
    pub(crate) fn give(&self, terminal: &impl AsFd) -> Result<StatusCode, ApiError> {
        let given = size((self.h, self.w)).give(terminal).map(|()| StatusCode::OK);
        given.map_err(|error| ApiError::internal(format!("failed to resize the terminal: {error}")))
    }
}

/// `POST /exec/{id}/resize`.
pub(crate) async fn resize(
    State(api): State<Api>,
    Path(id): Path<String>,
    Query(query): Query<ResizeQuery>,
) -> Result<StatusCode, ApiError> {
    // Clients send the size as soon as their connection is upgraded, when the program may still be starting.
    let launched = api.execs.lock().get(&id)?.launched();
    launched.await;
    let stage = api.execs.lock().get(&id)?.stage.clone();
    let Stage::Running { terminal, .. } = stage else {
        return Err(ApiError::new(StatusCode::CONFLICT, format!("exec {id} is not running")));
    };
    query.give(&terminal.ok_or_else(|| ApiError::invalid(format!("exec {id} has no terminal")))?)
}

/// `GET /exec/{id}/json`.
pub(crate) async fn inspect(State(api): State<Api>, Path(id): Path<String>) -> Result<Json<Value>, ApiError> {
    Ok(Json(api.execs.lock().get(&id)?.render(&id)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_that_are_never_executed_have_dockers_exit_codes() {
        for (error, want) in [
            ("exec: \"nosuch\": executable file not found in $PATH: unknown", 127),
            ("exec: \"/nosuch\": stat /nosuch: no such file or directory: unknown", 127),
            ("exec: \"/etc/passwd\": permission denied: unknown", 126),
            ("unable to find user nosuch: no matching entries in passwd file", 126),
        ] {
            assert_eq!(code_of(error), want, "{error}");
        }
    }
}
