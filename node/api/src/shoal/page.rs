//! `GET /`: a read-only web page with the state of the cluster as this node sees it.
//!
//! The page works without JavaScript, in which case the browser reloads it. Otherwise a short script fetches
//! `/shoal/page`, the same contents without the frame, every two seconds. The page loads nothing from other hosts.

use std::fmt::Display;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::TryStreamExt;
use sha2::{Digest, Sha256};
use tokio::sync::Mutex;

use self::contents::Contents;
use self::html::Html;
use self::tasks::TASKS_MAX;
use super::status;
use crate::server::frames;
use crate::snapshot::{Selector, SnapshotQuery, TaskSelector};
use crate::{Api, ApiError, logs};

mod cells;
mod contents;
mod events;
mod html;
mod nodes;
mod releases;
mod routes;
mod services;
mod standby;
mod tasks;
mod usage;

/// How long rendered contents are reused. The node renders them at most once in this time, for any number of browsers.
const CACHE_TTL: Duration = Duration::from_secs(1);

/// Number of lines that the page shows of a task's output.
const LOG_LINES: usize = 500;

const STYLE: &str = include_str!("page/page.css");
const SCRIPT: &str = include_str!("page/page.js");

/// The content security policy, which allows the page's own style and script and nothing else.
static CONTENT_SECURITY_POLICY: LazyLock<HeaderValue> = LazyLock::new(|| {
    let policy = format!(
        "default-src 'none'; style-src {}; script-src {}; connect-src 'self'; img-src data:; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'",
        hash_source(STYLE),
        hash_source(SCRIPT)
    );
    HeaderValue::from_str(&policy).expect("base64 is valid in a header value")
});

/// Returns the expression by which a content security policy allows this inline style or script.
fn hash_source(text: &str) -> String {
    format!("'sha256-{}'", STANDARD.encode(Sha256::digest(text)))
}

/// The cache that all requests for the page share.
#[derive(Debug, Default)]
pub(crate) struct PageCache {
    /// The last rendered contents, which all requests within [`CACHE_TTL`] get.
    rendered: Mutex<Option<(Instant, Rendered)>>,
    usage: usage::UsageCache,
}

/// The rendered contents, with the HTTP status and the page's title.
#[derive(Debug, Clone)]
struct Rendered {
    status: StatusCode,
    title: String,
    contents: String,
}

/// `GET /`.
pub(crate) async fn show(State(api): State<Api>) -> Response {
    let rendered = render_cached(&api).await;

    let mut page = Html::default();
    page.markup("<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">")
        .markup("<meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">")
        .markup("<noscript><meta http-equiv=\"refresh\" content=\"5\"></noscript>")
        .markup("<link rel=\"icon\" href=\"data:,\"><title>")
        .text(&rendered.title)
        .markup("</title><style>")
        .markup(STYLE)
        .markup("</style></head><body><p id=\"lost\" class=\"notice\" role=\"alert\"></p>")
        .markup("<header><h1>shoal</h1><span class=\"quiet\">as seen by ")
        .text(&rendered.title)
        .markup("</span></header><main>");

    let page = page.into_text()
        + &rendered.contents
        + "</main><footer>Read-only. Use <code>shoal</code> to make changes.</footer><script>"
        + SCRIPT
        + "</script></body></html>\n";
    html_response(rendered.status, page)
}

/// `GET /shoal/page`.
pub(crate) async fn show_contents(State(api): State<Api>) -> Response {
    let rendered = render_cached(&api).await;
    html_response(rendered.status, rendered.contents)
}

/// `GET /shoal/page/log/{id}`: the tail of a task's log, as plain text.
pub(crate) async fn show_log(
    State(api): State<Api>,
    Path(task): Path<String>,
) -> Result<Response, ApiError> {
    let lines = logs::tail(api, &task, LOG_LINES).await?;
    let text = lines.map_ok(|line| {
        frames::unframe(&line)
            .map(|(_, text)| text)
            .unwrap_or_default()
    });

    let body = Body::from_stream(text);
    Ok((headers("text/plain; charset=utf-8"), body).into_response())
}

fn html_response(status: StatusCode, html: String) -> Response {
    (status, headers("text/html; charset=utf-8"), html).into_response()
}

fn headers(content_type: &'static str) -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(
        header::CONTENT_SECURITY_POLICY,
        CONTENT_SECURITY_POLICY.clone(),
    );
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(
        header::X_CONTENT_TYPE_OPTIONS,
        HeaderValue::from_static("nosniff"),
    );
    headers.insert(header::X_FRAME_OPTIONS, HeaderValue::from_static("DENY"));
    headers.insert(
        header::REFERRER_POLICY,
        HeaderValue::from_static("no-referrer"),
    );
    headers
}

/// Returns the contents, rendered again if they are too old. Concurrent requests wait for the same rendering.
async fn render_cached(api: &Api) -> Rendered {
    let mut cached = api.page_cache.rendered.lock().await;
    if let Some((rendered_at, rendered)) = &*cached
        && rendered_at.elapsed() < CACHE_TTL
    {
        return rendered.clone();
    }

    let title = api.backend.node_status().hostname;
    let rendered = match read_contents(api).await {
        Ok(contents) => Rendered {
            status: StatusCode::OK,
            title,
            contents: contents.render().into_text(),
        },
        Err(error) => {
            let mut html = Html::default();
            html.markup("<section><h2>Failed to load the cluster state</h2><p>")
                .text(&error.message)
                .markup("</p></section>");
            Rendered {
                status: error.status,
                title,
                contents: html.into_text(),
            }
        }
    };

    *cached = Some((Instant::now(), rendered.clone()));
    rendered
}

async fn read_contents(api: &Api) -> Result<Contents, ApiError> {
    let selection = SnapshotQuery {
        nodes: Selector::All,
        services: Selector::All,
        counts: true,
        tasks: TaskSelector::Top(TASKS_MAX),
        states: true,
        ..SnapshotQuery::default()
    };

    Ok(Contents {
        status: status::report(api, true).await?,
        snapshot: api.backend.snapshot(selection).await?,
        events: api.backend.events().subscribe().history,
        usage: usage::latest(api),
        now: api.backend.now(),
    })
}

/// Returns a number with its noun: `1 node`, `2 nodes`.
fn pluralize(
    count: impl Display + PartialEq<usize>,
    one: &'static str,
    many: &'static str,
) -> String {
    format!("{count} {}", if count == 1 { one } else { many })
}
