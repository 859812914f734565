//! The middleware around every request: API version, read-only check, routing to the Docker Engine, per-caller limits,
//! timeout, metrics and audit log.
//!
//! Events, followed output and `exec` have no timeout once their response has begun.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::{Query, Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use shoal_protocol::docker_api::NO_QUORUM;
use tracing::Instrument;

use super::api_version::{ApiVersion, max_version, split_version, strip_version};
use super::caller::{Caller, FromPeer};
use super::{audit, client_version, read_only, session, task_privacy};
use crate::docker_proxy::routing::{Target, target};
use crate::docker_proxy::{DockerProxy, overlay};
use crate::local::images::load::LoadQuery;
use crate::{Api, ApiError};

/// Timeout until a response begins, the request's body included.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The same timeout for large uploads, and for requests that wait for containers to stop.
const LONG_RESPONSE_TIMEOUT: Duration = Duration::from_mins(30);

/// Upper bound on the bytes of a path in the log; a path that this would cut inside a character is logged whole.
const PATH_BYTES_MAX: usize = 256;

/// Upper bound on the bytes kept of a plain text error; the rest is dropped.
const ERROR_BYTES_MAX: usize = 4096;

/// The lists that come from this node's copy of the replicated state.
const LISTINGS: [&str; 7] = [
    "/configs",
    "/networks",
    "/nodes",
    "/secrets",
    "/services",
    "/shoal/routes",
    "/tasks",
];

/// Passes a request to its handler. Everything that is logged for it, even by the event loop, carries its request ID.
pub(crate) async fn handle(State(api): State<Api>, request: Request, next: Next) -> Response {
    let path = request.uri().path();
    let span = tracing::info_span!(
        "request",
        id = api.request_count.fetch_add(1, Ordering::Relaxed) + 1,
        method = %request.method(),
        path = path.get(..PATH_BYTES_MAX).unwrap_or(path),
        node = request.extensions().get::<FromPeer>().map(|from| tracing::field::display(from.0)),
    );
    dispatch(api, request, next).instrument(span).await
}

async fn dispatch(api: Api, mut request: Request, next: Next) -> Response {
    let started = Instant::now();
    let method = request.method().clone();
    let caller = Caller::from_extensions(request.extensions());
    let change = audit::begin(&api, &caller, &mut request).await;

    let mut response = respond(&api, &caller, request, next).await;
    add_common_headers(&api, response.headers_mut());

    let status = response.status();
    if let Some(change) = change {
        change.finish(status);
    }

    let elapsed = started.elapsed();
    api.metrics.count_request(&method, status, elapsed);
    tracing::debug!(
        status = status.as_u16(),
        seconds = elapsed.as_secs_f64(),
        "request served"
    );
    response
}

/// Gets the response to a request from the engine or from a handler.
async fn respond(api: &Api, caller: &Caller, request: Request, next: Next) -> Response {
    // A session belongs to the connection, so it works on any socket and in any state of the node.
    if strip_version(request.uri()).is_ok_and(|uri| uri.path() == session::PATH) {
        return session::respond(&request).into_response();
    }

    let (engine, uri) = match route(api, caller, &request) {
        Ok(route) => route,
        Err(error) => return error.into_response(),
    };
    if !caller.read_only {
        return serve(api, engine, uri, request, next).await;
    }

    let path = uri.path().to_owned();
    if let Err(error) = task_privacy::check(api, &path).await {
        return error.into_response();
    }
    let response = serve(api, engine, uri, request, next).await;
    task_privacy::redact(api, &path, response)
        .await
        .into_response()
}

/// Passes an allowed request to the `engine`, or else to its handler. `uri` has no version.
async fn serve(
    api: &Api,
    engine: Option<Arc<DockerProxy>>,
    uri: Uri,
    mut request: Request,
    next: Next,
) -> Response {
    if let Some(engine) = engine {
        return overlay::forward(api, &engine, uri.path(), request)
            .await
            .into_response();
    }

    if let Some((version, _)) = split_version(request.uri().path()) {
        let api_version = ApiVersion(version.to_owned());
        request.extensions_mut().insert(api_version);
    }
    let is_listing = request.method() == Method::GET && LISTINGS.contains(&uri.path());
    *request.uri_mut() = uri;

    let mut response = run_handler(api, request, next).await.into_response();
    if is_listing && response.status().is_success() && api.backend.lacks_quorum().await {
        response
            .headers_mut()
            .insert(NO_QUORUM, HeaderValue::from_static("1"));
    }
    text_error_to_json(response).await
}

/// Adds the headers that describe the daemon, which every response has.
fn add_common_headers(api: &Api, headers: &mut HeaderMap) {
    let engine = api
        .backend
        .engine()
        .and_then(|engine| engine.cached_version());
    let version = max_version(engine.as_ref().map(|engine| engine.version.as_str()));
    if let Ok(version) = HeaderValue::from_str(version) {
        headers.insert("api-version", version);
    }

    // Responses of the engine keep its own values.
    for (name, value) in [
        ("ostype", "linux"),
        ("docker-experimental", "false"),
        (
            "server",
            concat!("shoal/", env!("CARGO_PKG_VERSION"), " (linux)"),
        ),
    ] {
        headers
            .entry(name)
            .or_insert(HeaderValue::from_static(value));
    }
}

/// Returns the engine if it serves a request, and the request's URI without the version. Fails if the request is not
/// allowed.
fn route(
    api: &Api,
    caller: &Caller,
    request: &Request,
) -> Result<(Option<Arc<DockerProxy>>, Uri), ApiError> {
    let uri = strip_version(request.uri())?;
    client_version::check(request.method(), request.headers())?;
    if caller.read_only {
        read_only::check(request.method(), uri.path())?;
        read_only::check_query(&uri)?;
    }
    Ok((engine_for(api, request, &uri)?, uri))
}

/// Returns the engine if it serves this request. `uri` has no version.
fn engine_for(
    api: &Api,
    request: &Request,
    uri: &Uri,
) -> Result<Option<Arc<DockerProxy>>, ApiError> {
    let Some(engine) = api.backend.engine() else {
        return Ok(None);
    };
    if request.extensions().get::<FromPeer>().is_some() {
        return Ok(None);
    }
    match target(request.method(), uri.path())? {
        Target::Cluster | Target::Both => return Ok(None),
        Target::Engine => {}
    }

    // The engine cannot load an image on other nodes.
    let is_cluster_load = uri.path() == "/images/load"
        && Query::<LoadQuery>::try_from_uri(uri).is_ok_and(|Query(query)| query.is_for_all_nodes());
    if is_cluster_load {
        return Ok(None);
    }
    Ok(Some(engine))
}

/// Turns plain text errors, which come from below the handlers, into the JSON that clients expect.
async fn text_error_to_json(response: Response) -> Response {
    let is_error = response.status().is_client_error() || response.status().is_server_error();
    let content_type = response.headers().get(header::CONTENT_TYPE);
    let is_text = content_type.is_some_and(|value| value.as_bytes().starts_with(b"text/plain"));
    if !is_error || !is_text {
        return response;
    }

    let status = response.status();
    let text = axum::body::to_bytes(response.into_body(), ERROR_BYTES_MAX)
        .await
        .unwrap_or_default();
    ApiError::new(status, String::from_utf8_lossy(&text)).into_response()
}

async fn run_handler(api: &Api, request: Request, next: Next) -> Result<Response, ApiError> {
    // The permit is held until the response begins. Streaming bodies are bounded by the limit on connections.
    let quota_key = Caller::from_extensions(request.extensions()).quota_key();
    let Some(_permit) = api.request_permits.try_acquire(quota_key) else {
        return Err(ApiError::unavailable(super::refusal::message(
            "requests",
            crate::REQUEST_LIMITS,
        )));
    };

    let path = request.uri().path();
    if api.backend.is_locked() && !is_allowed_while_locked(path) {
        return Err(ApiError::locked());
    }
    if let Some(missing) = api.backend.waiting_for()
        && !is_system_path(path)
    {
        return Err(ApiError::waiting(&missing));
    }

    let limit = if is_long_running(path) {
        LONG_RESPONSE_TIMEOUT
    } else {
        RESPONSE_TIMEOUT
    };
    with_timeout(limit, request, |request| next.run(request)).await
}

fn is_long_running(path: &str) -> bool {
    let paths = ["/images/load", "/images/create", "/commit", "/swarm/leave"];
    let suffixes = [
        "/archive",
        "/changes",
        "/stop",
        "/restart",
        "/pull",
        "/releases",
    ];
    paths.contains(&path) || suffixes.iter().any(|suffix| path.ends_with(suffix))
}

/// Handles a request, or fails if the response does not begin within `limit`.
async fn with_timeout<F>(
    limit: Duration,
    request: Request,
    respond: impl FnOnce(Request) -> F,
) -> Result<Response, ApiError>
where
    F: Future<Output = Response>,
{
    let is_awaited = Arc::new(AtomicBool::new(false));
    let request = request.map(|body| {
        Body::new(TrackedBody {
            body,
            is_awaited: is_awaited.clone(),
        })
    });

    tokio::time::timeout(limit, respond(request))
        .await
        .map_err(|_| timeout_error(limit, is_awaited.load(Ordering::Relaxed)))
}

/// Returns the error for a timeout. It blames the client if its body had not arrived, and this node otherwise.
fn timeout_error(limit: Duration, body_is_awaited: bool) -> ApiError {
    let seconds = limit.as_secs();
    if body_is_awaited {
        let text = format!("the request's body did not arrive within {seconds} s");
        ApiError::new(StatusCode::REQUEST_TIMEOUT, text)
    } else {
        ApiError::unavailable(format!("no response within {seconds} s"))
    }
}

/// A request's body that records whether its reader is waiting for more data.
struct TrackedBody {
    body: Body,
    is_awaited: Arc<AtomicBool>,
}

impl hyper::body::Body for TrackedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        self.is_awaited
            .store(polled.is_pending(), Ordering::Relaxed);
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Returns true for the paths that a locked node serves: system information, unlocking and membership.
fn is_allowed_while_locked(path: &str) -> bool {
    let swarm = [
        "/swarm/unlock",
        "/swarm/leave",
        "/swarm/init",
        "/swarm/join",
    ];
    swarm.contains(&path) || is_system_path(path)
}

/// Returns true for the paths that are served even while the node is locked or pending.
fn is_system_path(path: &str) -> bool {
    ["/_ping", "/version", "/info", "/metrics"].contains(&path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_slow_request_body_has_an_error_of_its_own() {
        let limit = Duration::from_millis(20);
        let silent = || Body::from_stream(futures::stream::pending::<std::io::Result<Bytes>>());
        let read = |request: Request| async {
            let _ = axum::body::to_bytes(request.into_body(), 100).await;
            std::future::pending().await
        };
        let refused = |body: Body| async {
            with_timeout(limit, Request::new(body), read)
                .await
                .unwrap_err()
        };
        let slow_client = refused(silent()).await;
        let slow_node = refused(Body::from("whole")).await;
        assert_eq!(slow_client.status, StatusCode::REQUEST_TIMEOUT);
        assert_eq!(
            slow_client.message,
            "the request's body did not arrive within 0 s"
        );
        assert_eq!(slow_node.status, StatusCode::SERVICE_UNAVAILABLE);
        // A body that the handler does not read causes no timeout of the client.
        let unread = with_timeout(limit, Request::new(silent()), |_| std::future::pending())
            .await
            .unwrap_err();
        assert_eq!(unread.status, StatusCode::SERVICE_UNAVAILABLE);
        let at_once = |_| std::future::ready(StatusCode::OK.into_response());
        assert_eq!(
            with_timeout(limit, Request::new(silent()), at_once)
                .await
                .unwrap()
                .status(),
            StatusCode::OK
        );
    }
}
