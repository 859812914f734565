//! The audit log. A request that a read-only socket would refuse is logged before anything acts on it, so its line
//! survives a client that gives up and a daemon that dies. A change gets a second line with its result.
//!
//! The manual tells scripts to search for both messages, so they must not be reworded.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Query, Request};
use axum::http::{Method, StatusCode, Uri};
use futures::{StreamExt, stream};
use serde::Deserialize;
use shoal_control::task::lifecycle::ellipsize;
use shoal_protocol::{Kind, json};
use shoal_release::Submission;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::Span;

use super::api_version::strip_version;
use super::caller::{Caller, Identity};
use super::{read_only, session};
use crate::Api;

/// The log target that released versions have used, and that filters may name.
pub const TARGET: &str = "shoal_api::server::middleware";
/// Limits on the search for an object's name. Beyond them, a line has only the path.
const BODY_BYTES_MAX: usize = 2 << 20;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
const NAME_BYTES_MAX: usize = 512;
/// The status of a request whose client has gone, as in nginx.
const CLIENT_CLOSED: u16 = 499;

/// A request that may change something. Its result is logged when this is dropped.
pub(super) struct Change {
    span: Span,
    by: String,
    key: Option<String>,
    object: Option<String>,
    status: u16,
}

/// The member of a body that names its object.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Named {
    name: String,
}

/// Logs the arrival of a request if it is audited.
pub(super) async fn begin(api: &Api, caller: &Caller, request: &mut Request) -> Option<Change> {
    let uri = strip_version(request.uri()).unwrap_or_else(|_| request.uri().clone());
    let path = uri.path();
    let is_change = is_mutating(request.method(), path);
    if path == session::PATH || !(is_change || is_sensitive_read(caller, request.method(), path)) {
        return None;
    }

    // The search waits and buffers, so it counts towards the caller's limit on requests.
    let permit = api.request_permits.try_acquire(caller.quota_key());
    let object = if permit.is_none() {
        None
    } else if request.method() == Method::POST && is_named_in_body(path) && !caller.read_only {
        name_in_object(&peek_body(request.body_mut()).await)
    } else if request.method() == Method::POST
        && let Some(stack) = released_stack(path)
        && !caller.read_only
    {
        Some(names_in_release(
            stack,
            &peek_body(request.body_mut()).await,
        ))
    } else if let Some(name) = name_in_query(&uri) {
        Some(name)
    } else {
        timeout(LOOKUP_TIMEOUT, name_in_path(api, request.method(), path))
            .await
            .ok()
            .flatten()
    };
    let object = object.map(|name| ellipsize(&name, NAME_BYTES_MAX));
    let key = session::key(request.extensions())
        .map(|key| key.name.clone())
        .filter(|name| !name.is_empty());
    tracing::info!(target: TARGET, by = %caller, key, object, "received an audited request");

    is_change.then(|| Change {
        span: Span::current(),
        by: caller.to_string(),
        key,
        object,
        status: CLIENT_CLOSED,
    })
}

impl Change {
    pub(super) fn finish(mut self, status: StatusCode) {
        self.status = status.as_u16();
    }
}

impl Drop for Change {
    fn drop(&mut self) {
        let Self {
            span,
            by,
            key,
            object,
            status,
        } = &*self;
        span.in_scope(|| tracing::info!(target: TARGET, %by, status, key, object, "answered a request that may change something"));
    }
}

/// Returns false for requests that only read, and for those that wait for a container or report the size of a terminal.
fn is_mutating(method: &Method, path: &str) -> bool {
    let segments: Vec<&str> = path.split('/').skip(1).collect();
    let is_read = matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS);
    let is_passive = *method == Method::POST
        && matches!(
            segments[..],
            ["containers" | "exec" | "tasks", _, .., "wait" | "resize"]
        );
    !is_read && !is_passive
}

/// Returns true for a user's request for credentials or files. Nodes fetch copies and layers from each other all the time.
fn is_sensitive_read(caller: &Caller, method: &Method, path: &str) -> bool {
    let has_tokens = path == "/swarm" && !caller.read_only;
    method == Method::GET
        && !matches!(caller.identity, Identity::Node(_) | Identity::Daemon)
        && (has_tokens || read_only::check(method, path).is_err())
}

fn is_named_in_body(path: &str) -> bool {
    [
        "/services/create",
        "/secrets/create",
        "/configs/create",
        "/networks/create",
        "/volumes/create",
        "/shoal/volumes/create",
    ]
    .contains(&path)
}

/// Returns the stack to whose releases a path leads.
fn released_stack(path: &str) -> Option<&str> {
    path.strip_prefix("/shoal/stacks/")?
        .strip_suffix("/releases")
}

/// Returns the beginning of a body, which can still be read afterwards.
async fn peek_body(body: &mut Body) -> Vec<u8> {
    let deadline = Instant::now() + LOOKUP_TIMEOUT;
    let mut rest = std::mem::take(body).into_data_stream().fuse();
    let (mut read, mut text) = (Vec::new(), Vec::new());
    while text.len() < BODY_BYTES_MAX
        && let Ok(Some(chunk)) = timeout_at(deadline, rest.next()).await
    {
        let is_last = chunk.is_err();
        text.extend_from_slice(chunk.as_deref().unwrap_or_default());
        read.push(chunk);
        if is_last {
            break;
        }
    }
    *body = Body::from_stream(stream::iter(read).chain(rest));
    text
}

/// Returns the name of a stack, followed by those of the services that its submitted release writes or removes.
fn names_in_release(stack: &str, body: &[u8]) -> String {
    let Submission { plan, .. } = serde_json::from_slice(body).unwrap_or_default();
    let steps = plan
        .steps
        .iter()
        .filter(|step| step.change != shoal_release::Change::Keep);
    let replaced = plan.steps.iter().flat_map(|step| &step.handover.replaces);

    let mut names = vec![stack];
    names.extend(steps.map(|step| step.spec.name.as_str()));
    names.extend(
        replaced
            .chain(&plan.pruned)
            .map(|removal| removal.name.as_str()),
    );
    names.join(", ")
}

/// Returns the name in the JSON body of a request that creates an object.
fn name_in_object(body: &[u8]) -> Option<String> {
    let named: Named = json::read(str::from_utf8(body).ok()?).ok()?;
    Some(named.name)
}

/// Returns the object that the query names, as those of `docker run`, `docker pull` and `docker build` do.
fn name_in_query(uri: &Uri) -> Option<String> {
    let parameter = match uri.path() {
        "/containers/create" => "name",
        "/images/create" => "fromImage",
        "/build" => "t",
        "/commit" => "container",
        "/shoal/images/distribute" => "image",
        _ => return None,
    };
    let Query(mut query) = Query::<BTreeMap<String, String>>::try_from_uri(uri).ok()?;
    query.remove(parameter).filter(|name| !name.is_empty())
}

/// Returns the name of the object whose ID is in a path. After a removal, the ID would tell nothing.
async fn name_in_path(api: &Api, method: &Method, path: &str) -> Option<String> {
    let mut segments = path
        .strip_prefix("/shoal")
        .unwrap_or(path)
        .split('/')
        .skip(1);
    let (collection, id) = (segments.next()?, segments.next()?);

    Some(match collection {
        "services" => api.service(id, false).await.ok()?.1.spec.name,
        "secrets" => api.object(Kind::Secret, id).await.ok()?.head.name,
        "configs" => api.object(Kind::Config, id).await.ok()?.head.name,
        "networks" => api.object(Kind::Network, id).await.ok()?.head.name,
        "stacks" => id.to_owned(),
        "volumes" | "containers" if method != Method::POST || segments.next().is_some() => {
            id.to_owned()
        }
        "nodes" => api.node(id).await.ok()?.1.hostname().to_owned(),
        "tasks" => {
            let (_, task) = api.task(id).await.ok()?;
            api.service(&task.service.to_string(), false)
                .await
                .ok()?
                .1
                .spec
                .name
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_exempts_a_change() {
        for (method, path, want) in [
            (Method::DELETE, "/services/resize", true),
            (Method::DELETE, "/secrets/wait", true),
            (Method::DELETE, "/containers/wait", true),
            (Method::POST, "/shoal/stacks/wait", true),
            (Method::DELETE, "/images/team/wait", true),
            (Method::POST, "/containers/web/wait", false),
            (Method::POST, "/exec/abc/resize", false),
            (Method::POST, "/tasks/abc/exec/def/resize", false),
            (Method::GET, "/services", false),
        ] {
            assert_eq!(is_mutating(&method, path), want, "{method} {path}");
        }
    }

    #[test]
    fn a_release_names_its_stack_and_the_services_that_it_changes() {
        let mut submission = Submission::default();
        for (name, change) in [
            ("shop_web", shoal_release::Change::Update),
            ("shop_db", shoal_release::Change::Keep),
        ] {
            let mut step = shoal_release::Step {
                change,
                ..Default::default()
            };
            step.spec.name = name.to_owned();
            submission.plan.steps.push(step);
        }
        let body = serde_json::to_vec(&submission).unwrap();

        assert_eq!(released_stack("/shoal/stacks/shop/releases"), Some("shop"));
        assert_eq!(names_in_release("shop", &body), "shop, shop_web");
        assert_eq!(names_in_release("shop", b"{"), "shop");
    }

    #[test]
    fn a_container_or_an_image_is_named_in_the_query() {
        for (uri, want) in [
            ("/containers/create?name=web", Some("web")),
            ("/containers/create?name=", None),
            (
                "/images/create?fromImage=team%2Fapp&tag=1",
                Some("team/app"),
            ),
            ("/containers/old/rename?name=new", None),
        ] {
            assert_eq!(name_in_query(&uri.parse().unwrap()).as_deref(), want);
        }
    }
}
