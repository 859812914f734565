//! `/services`: lists, inspects, creates, updates and removes services.

use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use serde::Deserialize;
use shoal_protocol::docker_api::{Created, Updated};
use shoal_protocol::spec::{ServiceSpec, rebalance};
use shoal_protocol::write::{CredentialsChange, Write};
use shoal_protocol::{Level, ServiceId, labels};

use self::stack_session::StackSession;
use crate::local::registry;
use crate::render::{self, Extras};
use crate::server::filters::Filters;
use crate::server::query;
use crate::snapshot::{Selector, ServiceView, SnapshotQuery};
use crate::{Api, ApiError, logs, name_generator};

mod extensions;
pub(crate) mod release;
pub(crate) mod resolve_image;
pub(crate) mod stack_session;

/// Returns the routes below `/services`.
pub(super) fn routes() -> Router<Api> {
    Router::new()
        .route("/services", get(list))
        .route("/services/create", post(create))
        .route("/services/{id}", get(inspect).delete(remove))
        .route("/services/{id}/update", post(update))
        .route("/services/{id}/logs", get(logs::service_logs))
}

/// The supported filter keys of listings.
const FILTERS: [&str; 5] = ["id", "label", "mode", "name", "runtime"];

#[derive(Debug, Deserialize)]
pub(crate) struct ListQuery {
    filters: Option<String>,
    status: Option<String>,
    #[serde(rename = "resolvedImages")]
    resolved_images: Option<String>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct InspectQuery {
    #[serde(rename = "insertDefaults")]
    insert_defaults: Option<String>,
    status: Option<String>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct CreateQuery {
    #[serde(rename = "resolveImage")]
    resolve_image: Option<String>,
    /// True if the client has shown the warnings of `/shoal/plan` for this write.
    planned: Option<String>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct UpdateQuery {
    version: Option<String>,
    rollback: Option<String>,
    #[serde(rename = "registryAuthFrom")]
    registry_auth_from: Option<String>,
    #[serde(rename = "resolveImage")]
    resolve_image: Option<String>,
    /// True if the client has shown the warnings of `/shoal/plan` for this write.
    planned: Option<String>,
}

/// `GET /services`.
pub(crate) async fn list(
    State(api): State<Api>,
    Query(query): Query<ListQuery>,
    session: Option<Extension<StackSession>>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let filters = Filters::parse(query.filters.as_deref(), &FILTERS)?;
    if let Some(session) = session {
        session.handle_listing(&headers, &filters);
    }

    let status = query::is_true(query.status.as_deref());
    let selection = SnapshotQuery {
        services: Selector::All,
        counts: status,
        ..SnapshotQuery::default()
    };
    let snapshot = api.backend.snapshot(selection).await?;

    let extras = Extras {
        status,
        defaults: false,
        resolved_images: query::is_true(query.resolved_images.as_deref()),
    };
    let services: Vec<_> = snapshot
        .services
        .iter()
        .filter(|service| matches_filters(service, &filters))
        .map(|service| render::service(service, extras))
        .collect();
    render::listing(&services)
}

fn matches_filters(service: &ServiceView, filters: &Filters) -> bool {
    let mode = service.spec.mode.kind().name();
    filters.any("id", |id| service.id.to_string().starts_with(id))
        && filters.any("name", |name| service.spec.name.starts_with(name))
        && filters.any("mode", |wanted| wanted == mode)
        && filters.any("runtime", |runtime| runtime == "container")
        && filters.labels("label", &service.spec.labels)
}

/// `GET /services/{id}`.
pub(crate) async fn inspect(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<InspectQuery>,
) -> Result<Json<impl serde::Serialize>, ApiError> {
    let status = query::is_true(query.status.as_deref());
    let (_, service) = api.service(&name, status).await?;
    let extras = Extras {
        status,
        defaults: query::is_true(query.insert_defaults.as_deref()),
        resolved_images: false,
    };
    Ok(Json(render::service(&service, extras)))
}

/// `POST /services/create`.
pub(crate) async fn create(
    State(api): State<Api>,
    Query(query): Query<CreateQuery>,
    session: Option<Extension<StackSession>>,
    headers: HeaderMap,
    body: String,
) -> Result<(StatusCode, Json<Created>), ApiError> {
    let login = registry::auth_header(&headers)?;
    let mut spec: ServiceSpec = query::json_body(&body)?;
    let id = ServiceId(rand::random());
    if spec.name.is_empty() {
        spec.name = name_generator::generate(id.0);
    }

    let mut spec = api.validate_spec(spec, None).await?;
    labels::check_service(&spec, None)?;
    let requested = optional_flag(query.resolve_image.as_deref());
    let image_warning = api
        .resolve_image(id, &mut spec, None, requested, login.auth.as_ref())
        .await?;

    let session = session
        .map(|Extension(session)| session)
        .unwrap_or_default();
    api.label_takeovers(&session, &mut spec).await?;
    let data_warnings = api
        .data_warnings(id, &spec, query.planned.as_deref())
        .await?;

    let credentials = match login.auth {
        Some(auth) => api.seal_credentials(id, &auth).await?,
        None => None,
    };
    let write = Write::CreateService {
        id,
        spec: spec.to_json(),
        credentials,
    };
    let written = api.backend.write(write).await?;
    api.wait_for_service(id, written.index).await;
    api.confirm_sharing(&session, &spec).await?;

    let warnings = login
        .warning
        .into_iter()
        .chain(image_warning)
        .chain(data_warnings)
        .chain(written.warnings)
        .collect();
    let created = Created {
        id: id.to_string(),
        warnings,
    };
    Ok((StatusCode::CREATED, Json(created)))
}

/// `POST /services/{id}/update`.
pub(crate) async fn update(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<UpdateQuery>,
    session: Option<Extension<StackSession>>,
    headers: HeaderMap,
    body: String,
) -> Result<Json<Updated>, ApiError> {
    let login = registry::auth_header(&headers)?;
    let version = query::version("service", query.version.as_deref())?;
    let rollback = is_rollback(query.rollback.as_deref())?;
    let mut spec: ServiceSpec = query::json_body(&body)?;

    let (_, service) = api.service(&name, false).await?;
    let kept_warning = extensions::keep_omitted(&mut spec, &service.spec, &headers, &body);
    let kept_warning = if rollback { None } else { kept_warning };

    let session = session
        .map(|Extension(session)| session)
        .unwrap_or_default();
    let (spec, image_warning) = if rollback {
        // The lease holder uses its own previous spec, or reports that there is none.
        let previous = service.object.previous_spec.as_deref();
        (previous.and_then(|json| ServiceSpec::read(json).ok()), None)
    } else {
        let mut spec = api.validate_spec(spec, Some(&service.spec)).await?;
        labels::check_service(&spec, Some(&service.spec))?;
        let requested = optional_flag(query.resolve_image.as_deref());
        let image_warning = api
            .resolve_image(
                service.id,
                &mut spec,
                Some(&service.spec),
                requested,
                login.auth.as_ref(),
            )
            .await?;
        api.label_takeovers(&session, &mut spec).await?;
        (Some(spec), image_warning)
    };
    let data_warnings = match &spec {
        Some(spec) => {
            api.data_warnings(service.id, spec, query.planned.as_deref())
                .await?
        }
        None => Vec::new(),
    };

    let auth_from = query.registry_auth_from.as_deref().unwrap_or_default();
    let credentials = match (login.auth, auth_from) {
        (Some(auth), _) => CredentialsChange::Set(api.seal_credentials(service.id, &auth).await?),
        (None, "" | "spec") => CredentialsChange::Keep,
        (None, "previous-spec") => CredentialsChange::Previous,
        (None, _) => return Err(ApiError::invalid("unsupported registryAuthFrom value")),
    };
    let write = Write::UpdateService {
        id: service.id,
        version,
        spec: match &spec {
            Some(spec) if !rollback => spec.to_json(),
            Some(_) | None => String::new(),
        },
        rollback,
        credentials,
    };
    let written = api.backend.write(write).await?;
    api.wait_for_service(service.id, written.index).await;
    if let Some(spec) = &spec {
        api.confirm_sharing(&session, spec).await?;
    }

    let warnings: Vec<_> = login
        .warning
        .into_iter()
        .chain(kept_warning)
        .chain(image_warning)
        .chain(data_warnings)
        .chain(written.warnings)
        .collect();
    Ok(Json(Updated {
        warnings: Some(warnings).filter(|warnings| !warnings.is_empty()),
    }))
}

/// Parses the `rollback` parameter of an update.
fn is_rollback(value: Option<&str>) -> Result<bool, ApiError> {
    match value.unwrap_or_default() {
        "" | "none" => Ok(false), // Docker's client sends "none" with each update since version 29
        "previous" => Ok(true),
        other => Err(ApiError::invalid(format!(
            "unrecognized rollback option {other}"
        ))),
    }
}

/// Parses a boolean parameter whose absence differs from `false`.
fn optional_flag(value: Option<&str>) -> Option<bool> {
    value.map(|text| query::is_true(Some(text)))
}

/// `DELETE /services/{id}`.
pub(crate) async fn remove(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<StatusCode, ApiError> {
    let (_, service) = api.service(&name, false).await?;
    api.backend
        .write(Write::RemoveService { id: service.id })
        .await?;
    api.wait_for_service(service.id, 0).await;
    Ok(StatusCode::OK)
}

impl Api {
    /// Returns the warnings about a service's data, unless the client has already received them with a plan.
    async fn data_warnings(
        &self,
        id: ServiceId,
        spec: &ServiceSpec,
        planned: Option<&str>,
    ) -> Result<Vec<String>, ApiError> {
        if query::is_true(planned) {
            return Ok(Vec::new());
        }
        self.backend.data_warnings(id, spec.clone()).await
    }

    /// Checks a client's spec, and returns it with the identifiers of its networks.
    pub(crate) async fn validate_spec(
        &self,
        spec: ServiceSpec,
        before: Option<&ServiceSpec>,
    ) -> Result<ServiceSpec, ApiError> {
        if rebalance::is_changed(&spec, before) {
            rebalance::validate(&spec)?;
        }
        if let Some(setting) = spec.task_template.container_spec.host_namespace() {
            let level = self.backend.snapshot(SnapshotQuery::default()).await?.level;
            level.require(Level::HOST_NAMESPACES, setting)?;
        }

        self.check_routes(&spec, before).await?;
        self.with_network_ids(spec.checked()?).await
    }
}
