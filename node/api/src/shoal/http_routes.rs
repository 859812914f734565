//! `/shoal/routes`: the HTTP routes, and their certificates.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use shoal_protocol::http::{CheckRequest, CheckResult, RouteStatus, labels};
use shoal_protocol::spec::ServiceSpec;

use crate::server::query;
use crate::{Api, ApiError};

/// `GET /shoal/routes`.
pub(super) async fn list(State(api): State<Api>) -> Result<Json<Vec<RouteStatus>>, ApiError> {
    Ok(Json(api.backend.status().await?.routes))
}

/// `GET /shoal/routes/ca`.
pub(super) async fn private_root(State(api): State<Api>) -> Result<String, ApiError> {
    let missing =
        "the cluster has no private CA yet; it is created for the first route with tls=internal";
    api.backend
        .private_root()
        .await?
        .ok_or_else(|| ApiError::new(StatusCode::NOT_FOUND, missing))
}

/// `POST /shoal/routes/check`.
pub(super) async fn check(
    State(api): State<Api>,
    body: String,
) -> Result<Json<CheckResult>, ApiError> {
    let request: CheckRequest = query::json_body(&body)?;
    match api.backend.check_route(&request).await? {
        Some(result) => Ok(Json(result)),
        None => Err(ApiError::new(
            StatusCode::NOT_FOUND,
            format!("route {}{} not found", request.host, request.path),
        )),
    }
}

/// `POST /shoal/routes/renew`.
pub(super) async fn renew(State(api): State<Api>, body: String) -> Result<StatusCode, ApiError> {
    api.backend
        .renew_certificates(query::json_body(&body)?)
        .await?;
    Ok(StatusCode::ACCEPTED)
}

impl Api {
    /// Validates the routes of a spec if they have changed. The holder of the catalog lease cannot do this: it may run
    /// an earlier version, and it does not decrypt secrets.
    pub(crate) async fn check_routes(
        &self,
        spec: &ServiceSpec,
        before: Option<&ServiceSpec>,
    ) -> Result<(), ApiError> {
        if let Some(before) = before
            && labels::of_routes(&before.labels).eq(labels::of_routes(&spec.labels))
        {
            return Ok(());
        }

        let routes =
            labels::parse(&spec.labels).map_err(|error| ApiError::invalid(error.to_string()))?;
        if routes.is_empty() {
            return Ok(());
        }
        self.backend.check_route_secrets(&routes).await
    }
}
