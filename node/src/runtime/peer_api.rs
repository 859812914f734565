//! The node-to-node HTTP API: its client, its server, and the allowlist of routes that peers may call.

use std::fmt::Display;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::Request;
use axum::http::Method;
use axum::response::{IntoResponse, Response};
use hyper_util::rt::TokioIo;
use shoal_api::server::listen;
use shoal_api::{ApiError, FromPeer};
use shoal_control::membership::dialer::HANDSHAKE_TIMEOUT;
use shoal_protocol::NodeId;
use shoal_protocol::credentials::token::Role;

use crate::transport::{PeerStream, TransportHandle};

/// How long a request waits for a link: as long as a handshake may take.
const LINK_WAIT_MAX: Duration = HANDSHAKE_TIMEOUT;

const LINK_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The fixed paths of the allowlist, by method and caller. See [`is_allowed_for_peer`].
const GET_BY_ANY_NODE: [&str; 7] = [
    "/shoal/data",
    "/shoal/disks",
    "/shoal/links",
    "/shoal/networks/check",
    "/shoal/problems",
    "/shoal/stats",
    "/shoal/volumes",
];
const GET_BY_MANAGERS: [&str; 5] = [
    "/shoal/images",
    "/shoal/inventory",
    "/shoal/paths",
    "/shoal/routes/log",
    "/shoal/tagged",
];
const POST_BY_ANY_NODE: [&str; 4] = [
    "/shoal/self/drain",
    "/shoal/self/resume",
    "/shoal/standby/round",
    "/shoal/standby/flush",
];

/// Sends a request to the API of another node. Returns as soon as the response begins.
pub(super) async fn call_peer(
    transport: &TransportHandle,
    node: NodeId,
    request: Request,
) -> Result<Response, ApiError> {
    let stream = transport
        .open_api(node)
        .await
        .map_err(|error| unreachable(node, &error))?;
    send_request(stream, node, request).await
}

/// Like [`call_peer`], but waits for a link to the node while `is_ready` returns true, up to [`LINK_WAIT_MAX`].
///
/// A node is ready without a link while its daemon restarts, or when it has responded to a probe and is still being
/// dialled.
pub(super) async fn call_ready_peer<F: Future<Output = bool>>(
    transport: &TransportHandle,
    node: NodeId,
    request: Request,
    is_ready: impl Fn() -> F,
) -> Result<Response, ApiError> {
    let deadline = Instant::now() + LINK_WAIT_MAX;
    loop {
        let error = match transport.open_api(node).await {
            Ok(stream) => return send_request(stream, node, request).await,
            Err(error) => error,
        };
        if Instant::now() >= deadline || !is_ready().await {
            return Err(unreachable(node, &error));
        }

        tracing::debug!(%node, %error, "waiting for a link to a node that is ready");
        tokio::time::sleep(LINK_RETRY_INTERVAL).await;
    }
}

fn unreachable(node: NodeId, error: &dyn Display) -> ApiError {
    ApiError::unavailable(format!("node {node} cannot be reached: {error}"))
}

async fn send_request(
    stream: PeerStream,
    node: NodeId,
    request: Request,
) -> Result<Response, ApiError> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .map_err(|error| unreachable(node, &error))?;
    tokio::spawn(async move {
        // A failure of the connection shows in the response's body.
        let _ = connection.with_upgrades().await;
    });

    let response = sender
        .send_request(request)
        .await
        .map_err(|error| unreachable(node, &error))?;
    Ok(response.map(axum::body::Body::new))
}

/// Returns true if a peer may send this request. Everything else goes through the replicated state or a lease holder.
///
/// Any node may drain or resume itself. It may read links, disks, usage, network checks, layers by digest, the
/// manifests that it needs, the built images of its tasks, the list of volumes, volumes that are offered to it or of
/// which it is the standby, and task logs (a worker only those of its own services). It may ask its standby for a
/// replication cycle.
///
/// A manager may also read this node's problems and request log, list, load and pull images, manage volumes, and exec, attach or copy
/// files in task containers, or connect to their ports.
fn is_allowed_for_peer(method: &Method, path: &str, is_manager: bool) -> bool {
    let task_route = path
        .strip_prefix("/tasks/")
        .and_then(|rest| rest.split_once('/'))
        .map(|(_, what)| what);
    let is_exec = task_route.is_some_and(|what| {
        matches!(what, "exec" | "attach" | "resize" | "port-forward") || what.starts_with("exec/")
    });
    // Moves and promotions are requests of users to the cluster as a whole. Peers only perform their single steps.
    let is_volume = path
        .strip_prefix("/shoal/volumes/")
        .is_some_and(|rest| !rest.ends_with("/move") && !rest.ends_with("/promote"));
    let move_step = path
        .strip_prefix("/shoal/moves/")
        .and_then(|rest| rest.split_once('/'))
        .map(|(_, step)| step);

    match *method {
        // This is `docker cp`, which reads or writes any file in a container.
        Method::GET | Method::HEAD | Method::PUT if task_route == Some("archive") => is_manager,
        Method::GET => {
            let is_for_any_node = GET_BY_ANY_NODE.contains(&path)
                || path.starts_with("/shoal/layers/")
                || path.starts_with("/shoal/manifests/")
                || matches!(task_route, Some("image" | "logs"))
                || (path.starts_with("/shoal/services/") && path.ends_with("/logs"));
            let is_for_managers = GET_BY_MANAGERS.contains(&path) || is_volume || is_exec;
            is_for_any_node || (is_manager && is_for_managers)
        }
        Method::POST if path.starts_with("/shoal/services/") && path.ends_with("/pull") => {
            is_manager
        }
        Method::POST => {
            let is_for_any_node = POST_BY_ANY_NODE.contains(&path)
                || matches!(
                    move_step,
                    Some("files" | "give" | "confirm" | "decline" | "base" | "identity")
                );
            let is_for_managers =
                path == "/images/load" || is_volume || is_exec || move_step == Some("finish");
            is_for_any_node || (is_manager && is_for_managers)
        }
        Method::DELETE => is_manager && is_volume,
        _ => false,
    }
}

/// Serves this node's API to another node over one connection.
pub(super) async fn serve_peer(stream: PeerStream, router: Router, from: NodeId, role: Role) {
    let guard = axum::middleware::from_fn(
        move |mut request: Request, next: axum::middleware::Next| async move {
            let path = request.uri().path();
            if !is_allowed_for_peer(request.method(), path, role == Role::Manager) {
                return ApiError::not_found("page", path).into_response();
            }
            request.extensions_mut().insert(FromPeer(from, role));
            next.run(request).await
        },
    );

    let gone = stream.gone();
    listen::serve_stream(stream, gone, router.layer(guard)).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Guards against CVE-2026-115539, in which a worker gains a manager's privileges.
    #[test]
    fn peers_may_call_only_allowed_routes() {
        for (method, path, manager, want) in [
            (Method::GET, "/tasks/abc/logs", false, true),
            (Method::GET, "/shoal/services/abc/logs", false, true),
            (Method::GET, "/shoal/disks", false, true),
            (Method::POST, "/tasks/abc/port-forward", true, true),
            (Method::POST, "/tasks/abc/port-forward", false, false),
            (Method::GET, "/shoal/links", false, true),
            (Method::GET, "/shoal/networks/check", false, true),
            (Method::GET, "/shoal/stats", false, true),
            (Method::GET, "/shoal/paths", true, true),
            (Method::GET, "/shoal/paths", false, false),
            (Method::GET, "/shoal/layers/sha256:aa", false, true),
            (Method::GET, "/shoal/manifests/sha256:aa", false, true),
            (Method::GET, "/shoal/inventory", false, false),
            (Method::GET, "/shoal/cluster-secret", true, false),
            (Method::GET, "/tasks/abc/image", false, true),
            (Method::POST, "/shoal/images/distribute", true, false),
            (Method::GET, "/images/get", true, false),
            (Method::GET, "/shoal/images", true, true),
            (Method::GET, "/shoal/images", false, false),
            (Method::POST, "/containers/create", true, false),
            (Method::GET, "/tasks/abc", true, false),
            (Method::GET, "/tasks/a/b/logs", true, false),
            (Method::GET, "/swarm", true, false),
            (Method::POST, "/images/load", false, false),
            (Method::POST, "/images/load", true, true),
            (Method::POST, "/tasks/abc/exec", false, false),
            (Method::POST, "/tasks/abc/exec", true, true),
            (Method::POST, "/tasks/abc/exec/def/start", false, false),
            (Method::POST, "/tasks/abc/exec/def/start", true, true),
            (Method::POST, "/tasks/abc/exec/def/resize", true, true),
            (Method::GET, "/tasks/abc/exec/def/json", false, false),
            (Method::GET, "/tasks/abc/exec/def/json", true, true),
            (Method::POST, "/tasks/abc/attach", true, true),
            (Method::POST, "/tasks/abc/attach", false, false),
            (Method::PUT, "/tasks/abc/archive", true, true),
            (Method::PUT, "/tasks/abc/archive", false, false),
            (Method::GET, "/tasks/abc/archive", false, false),
            (Method::GET, "/containers/abc/archive", true, false),
            (Method::POST, "/containers/abc/exec", true, false),
            (Method::POST, "/exec/def/start", true, false),
            (Method::POST, "/services/create", true, false),
            (Method::POST, "/shoal/self/drain", false, true),
            (Method::POST, "/shoal/self/resume", false, true),
            (Method::POST, "/shoal/self/promote", true, false),
            (Method::POST, "/nodes/abc/update", true, false),
            (Method::GET, "/shoal/volumes", false, true),
            (Method::GET, "/shoal/volumes/db/archive", false, false),
            (Method::GET, "/shoal/volumes/db/archive", true, true),
            (Method::POST, "/shoal/volumes/db/offer", false, false),
            (Method::POST, "/shoal/volumes/db/take", false, false),
            (Method::POST, "/shoal/volumes/db/move", true, false),
            (Method::DELETE, "/shoal/volumes/db", false, false),
            (Method::DELETE, "/shoal/volumes/db", true, true),
            (Method::DELETE, "/shoal/volumes/move", true, true),
            (Method::POST, "/shoal/volumes/db/promote", true, false),
            (Method::POST, "/shoal/standby/round", false, true),
            (Method::POST, "/shoal/standby/flush", false, true),
            (Method::POST, "/shoal/alerts/test", true, false),
            (Method::POST, "/shoal/moves/abc/files", false, true),
            (Method::POST, "/shoal/moves/abc/finish", false, false),
            (Method::POST, "/shoal/services/web/move", true, false),
            (Method::DELETE, "/services/web", true, false),
        ] {
            assert_eq!(
                is_allowed_for_peer(&method, path, manager),
                want,
                "{method} {path} {manager}"
            );
        }
    }
}
