//! `GET /`: a read-only web page with the state of the cluster as this node sees it.
//!
//! The page is complete without scripts; then the browser reloads it. With scripts, a few lines fetch `/shoal/page`,
//! which is the same contents without the frame, every two seconds. The page loads nothing from other hosts.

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

use self::contents::{Contents, TASKS_MAX};
use self::html::Html;
use crate::server::frames;
use crate::snapshot::{Pick, PickTasks, Want};
use crate::{Api, ApiError, logs};

mod contents;
mod html;
mod usage;

/// Age up to which contents are reused. So the node renders them at most once in this time, however many browsers ask.
const FRESH: Duration = Duration::from_secs(1);

/// Number of lines that the page shows of a task's output.
const LOG_LINES: usize = 500;

const STYLE: &str = include_str!("page/page.css");
const SCRIPT: &str = include_str!("page/page.js");

/// The content security policy, which allows the page's own style and script and nothing else.
static POLICY: LazyLock<HeaderValue> = LazyLock::new(|| {
    let hash = |text: &str| format!("'sha256-{}'", STANDARD.encode(Sha256::digest(text)));
    let policy = format!(
        "default-src 'none'; style-src {}; script-src {}; connect-src 'self'; img-src data:; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'",
        hash(STYLE),
        hash(SCRIPT)
    );
    HeaderValue::from_str(&policy).expect("hashes in base64 can stand in a header")
});

/// What the requests of all browsers share.
#[derive(Debug, Default)]
pub(crate) struct Latest {
    /// The last rendered contents, which all requests within [`FRESH`] get.
    shown: Mutex<Option<(Instant, Shown)>>,
    readings: usage::Readings,
}

/// The rendered contents, with the HTTP status and the page's title.
#[derive(Debug, Clone)]
struct Shown {
    status: StatusCode,
    title: String,
    contents: String,
}

/// `GET /`.
pub(crate) async fn show(State(api): State<Api>) -> Response {
    let shown = latest(&api).await;
    let mut page = Html::default();
    page.markup("<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">")
        .markup("<meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">")
        .markup("<noscript><meta http-equiv=\"refresh\" content=\"5\"></noscript>")
        .markup("<link rel=\"icon\" href=\"data:,\"><title>")
        .text(&shown.title)
        .markup("</title><style>")
        .markup(STYLE)
        .markup("</style></head><body><header><h1>shoal</h1><span class=\"quiet\">as seen by ")
        .text(&shown.title)
        .markup("</span><span id=\"lost\" class=\"bad\" role=\"status\"></span></header><main>");
    let page = page.into_text()
        + &shown.contents
        + "</main><footer>Read-only. Use <code>shoal</code> to make changes.</footer><script>"
        + SCRIPT
        + "</script></body></html>\n";
    answer(shown.status, page)
}

/// `GET /shoal/page`.
pub(crate) async fn show_contents(State(api): State<Api>) -> Response {
    let shown = latest(&api).await;
    answer(shown.status, shown.contents)
}

/// `GET /shoal/page/log/{id}`: the end of a task's output, as text in which a browser runs nothing.
pub(crate) async fn show_log(State(api): State<Api>, Path(task): Path<String>) -> Result<Response, ApiError> {
    let lines = logs::last_lines(api, &task, LOG_LINES).await?;
    let text = lines.map_ok(|line| frames::unframe(&line).map(|(_, text)| text).unwrap_or_default());
    Ok((headers("text/plain; charset=utf-8"), Body::from_stream(text)).into_response())
}

fn answer(status: StatusCode, html: String) -> Response {
    (status, headers("text/html; charset=utf-8"), html).into_response()
}

fn headers(content: &'static str) -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content));
    headers.insert(header::CONTENT_SECURITY_POLICY, POLICY.clone());
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(header::X_FRAME_OPTIONS, HeaderValue::from_static("DENY"));
    headers.insert(header::REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    headers
}

/// Returns the contents, rendered again if they are too old. Concurrent requests wait for the same rendering.
async fn latest(api: &Api) -> Shown {
    let mut latest = api.page.shown.lock().await;
    if let Some((made, shown)) = &*latest
        && made.elapsed() < FRESH
    {
        return shown.clone();
    }
    let title = api.backend.node_status().hostname;
    let shown = match read_contents(api).await {
        Ok(contents) => Shown { status: StatusCode::OK, title, contents: contents.render().into_text() },
        Err(error) => {
            let mut html = Html::default();
            html.markup("<section><h2>The cluster cannot be shown</h2><p>")
                .text(&error.message)
                .markup("</p></section>");
            Shown { status: error.status, title, contents: html.into_text() }
        }
    };
    *latest = Some((Instant::now(), shown.clone()));
    shown
}

async fn read_contents(api: &Api) -> Result<Contents, ApiError> {
    let want = Want {
        nodes: Pick::All,
        services: Pick::All,
        counts: true,
        tasks: PickTasks::Foremost(TASKS_MAX),
        states: true,
        ..Want::default()
    };
    Ok(Contents {
        snapshot: api.backend.snapshot(want).await?,
        status: api.backend.status().await?,
        events: api.backend.events().listen().before,
        loads: usage::latest(api),
        now: api.backend.now(),
    })
}

/// Returns a number with its noun: `1 node`, `2 nodes`.
fn counted(count: impl Display + PartialEq<usize>, one: &'static str, many: &'static str) -> String {
    format!("{count} {}", if count == 1 { one } else { many })
}
