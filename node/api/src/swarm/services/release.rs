//! `/shoal/release/state`: the facts by which a release is judged.

use axum::Json;
use axum::extract::{Query, State};
use serde::Deserialize;
use shoal_protocol::docker_api::ServiceStates;

use crate::{Api, ApiError};

#[derive(Debug, Deserialize)]
pub(crate) struct StateQuery {
    stack: Option<String>,
    /// The ID of a service.
    service: Option<String>,
}

/// `GET /shoal/release/state`. A service that does not exist is left out.
pub(crate) async fn state(
    State(api): State<Api>,
    Query(query): Query<StateQuery>,
) -> Result<Json<ServiceStates>, ApiError> {
    let service = query.service.map(|id| id.parse()).transpose();
    let service =
        service.map_err(|_| ApiError::invalid("the parameter service has to be a full ID"))?;
    if query.stack.is_none() && service.is_none() {
        return Err(ApiError::invalid(
            "name a stack or a service, as in ?stack=NAME",
        ));
    }
    api.backend
        .service_states(query.stack, service)
        .await
        .map(Json)
}
