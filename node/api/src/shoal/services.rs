//! `/shoal/services/{name}/run` and `/rebalance`: starts a scheduled job now, and rebalances a service's tasks.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use shoal_protocol::docker_api::{RebalanceStatus, Service};
use shoal_protocol::value::Rebalance;
use shoal_protocol::write::Write;

use crate::render::{self, Extras};
use crate::{Api, ApiError};

/// `POST /shoal/services/{name}/run`: returns the service with the run that was started.
pub(super) async fn run(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<Json<Service>, ApiError> {
    let (_, service) = api.service(&name, false).await?;

    let written = api.backend.write(Write::RunJob { id: service.id }).await?;
    api.wait_until_service(service.id, |object| object.covers(written.index))
        .await;

    let (_, service) = api.service(&service.id.to_string(), false).await?;
    if !service.object.covers(written.index) {
        return Err(ApiError::unavailable(
            "the run was started, but it has not been replicated to this node yet",
        ));
    }
    Ok(Json(render::service(&service, Extras::default())))
}

/// `GET /shoal/services/{name}/rebalance`.
pub(super) async fn rebalance_status(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<Json<RebalanceStatus>, ApiError> {
    let (_, service) = api.service(&name, false).await?;
    Ok(Json(api.backend.rebalance_status(service.id).await?))
}

/// `POST /shoal/services/{name}/rebalance`: starts a rebalancing, or takes over the one that the label has started.
pub(super) async fn rebalance(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<Json<RebalanceStatus>, ApiError> {
    let (_, service) = api.service(&name, false).await?;
    let id = service.id;
    let refusal = api.backend.rebalance_status(id).await?.refusal;
    if !refusal.is_empty() {
        return Err(ApiError::new(
            StatusCode::CONFLICT,
            format!("{} is not rebalanced: {refusal}", service.spec.name),
        ));
    }

    let before = service.object.rebalance;
    let after = match before.clone() {
        Some(active) if active.is_active() => Rebalance {
            is_requested: true,
            ..active
        },
        Some(_) | None => Rebalance::new(true),
    };
    if before.as_ref() != Some(&after) {
        let write = Write::Rebalance {
            id,
            version: service.object.index,
            before: before.clone(),
            after: after.into(),
        };
        api.backend.write(write).await?;
        api.wait_until_service(id, |object| object.rebalance != before)
            .await;
    }

    Ok(Json(api.backend.rebalance_status(id).await?))
}
