//! `/shoal/release`: the holds of a deployment, its changes of several services at once, and the state that it is
//! judged by.

use axum::Json;
use axum::extract::{Query, State};
use serde::Deserialize;
use shoal_protocol::ServiceId;
use shoal_protocol::docker_api::{
    Created, HoldRequest, ReleaseRequest, ReleasedService, ServiceStates,
};
use shoal_protocol::write::Write;
use shoal_protocol::write::handover::{ServiceBatch, ServiceChange};

use crate::local::registry;
use crate::server::query;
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

/// `POST /shoal/release/hold`.
pub(crate) async fn hold(State(api): State<Api>, body: String) -> Result<Json<()>, ApiError> {
    let HoldRequest {
        services,
        token,
        step,
    } = query::json_body(&body)?;

    let services = parse_ids(&services)?;
    api.backend
        .write(Write::Hold {
            services,
            token,
            step,
        })
        .await?;
    Ok(Json(()))
}

/// `POST /shoal/release`.
pub(crate) async fn write(State(api): State<Api>, body: String) -> Result<Json<Created>, ApiError> {
    let request: ReleaseRequest = query::json_body(&body)?;

    let mut batch = ServiceBatch {
        token: request.token,
        held: parse_ids(&request.held)?,
        skips_checks: request.skips_checks,
        ..ServiceBatch::default()
    };
    let mut warnings = Vec::new();
    for service in request.services {
        let is_deferred = service.is_deferred;
        let change = api.prepare_change(service, &mut warnings).await?;
        if is_deferred {
            batch.deferred.push(change.id);
        }
        batch.changes.push(change);
    }
    let Some(last) = batch.changes.last().map(|change| change.id) else {
        return Err(ApiError::invalid("a release needs at least one service"));
    };

    let written = api
        .backend
        .write(Write::ServiceBatch(Box::new(batch.clone())))
        .await?;
    for change in batch.changes {
        let index = if change.spec.is_some() {
            written.index
        } else {
            0
        };
        api.wait_for_service(change.id, index).await;
    }

    warnings.extend(written.warnings);
    Ok(Json(Created {
        id: last.to_string(),
        warnings,
    }))
}

fn parse_ids(ids: &[String]) -> Result<Vec<ServiceId>, ApiError> {
    ids.iter()
        .map(|id| id.parse().map_err(|_| ApiError::not_found("service", id)))
        .collect()
}

impl Api {
    /// Checks a spec, resolves its image and seals its login, as a single creation or update would.
    async fn prepare_change(
        &self,
        service: ReleasedService,
        warnings: &mut Vec<String>,
    ) -> Result<ServiceChange, ApiError> {
        let before = match service.id.as_str() {
            "" => None,
            id => Some(self.service(id, false).await?.1),
        };
        let mut change = ServiceChange {
            id: before
                .as_ref()
                .map_or(ServiceId(rand::random()), |before| before.id),
            version: before.is_some().then_some(service.version),
            spec: None,
            credentials: None,
        };
        let Some(spec) = service.spec else {
            return Ok(change);
        };

        let before = before.as_ref().map(|before| &before.spec);
        let login = registry::auth_value(service.registry_auth.as_deref().map(str::as_bytes))?;
        let mut spec = self.validate_spec(spec, before).await?;
        let image_warning = self
            .resolve_image(
                change.id,
                &mut spec,
                before,
                service.resolve_image,
                login.auth.as_ref(),
            )
            .await?;
        warnings.extend(login.warning.into_iter().chain(image_warning));

        change.spec = Some(spec.to_json());
        if let Some(auth) = login.auth {
            change.credentials = Some(self.seal_credentials(change.id, &auth).await?);
        }
        Ok(change)
    }
}
