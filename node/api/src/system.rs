//! The system routes: ping, version, info, events and metrics.

use axum::Router;
use axum::routing::get;

use crate::{Api, events, metrics};

pub(crate) mod info;

/// Returns the routes about the daemon itself.
pub(super) fn routes() -> Router<Api> {
    Router::new()
        .route("/_ping", get(info::ping))
        .route("/version", get(info::version))
        .route("/info", get(info::info))
        .route("/events", get(events::subscribe))
        .route("/metrics", get(metrics::scrape))
}
