//! `POST /shoal/stacks/{name}/releases`: hands a release to the cluster.
//!
//! A submission does all that the write of a service needs from nodes and registries, so that the lease holder only has to
//! write the specs.

use shoal_protocol::write::WriteError;
use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use futures::{StreamExt, TryStreamExt, stream};
use shoal_identity::Purpose;
use shoal_protocol::ServiceId;
use shoal_protocol::docker_api::{Created, ReleaseStatus};
use shoal_protocol::object::Sealed;
use shoal_protocol::spec::ServiceSpec;
use shoal_release::{Change, Step, StoredPlan, Submission, new_service_id};

use super::{shorten, write};
use crate::local::registry;
use crate::snapshot::{Selector, ServiceView, SnapshotQuery};
use crate::{Api, ApiError};

/// Upper bound on the steps whose images are resolved at once.
const CONCURRENT_STEPS_MAX: usize = 8;

/// What preparing a step has produced.
#[derive(Default)]
struct Prepared {
    spec: Option<ServiceSpec>,
    login: Option<Option<Sealed>>,
    warnings: Vec<String>,
}

/// `POST /shoal/stacks/{name}/releases`.
pub(crate) async fn submit(
    State(api): State<Api>,
    Path(stack): Path<String>,
    body: String,
) -> Result<Json<Created>, ApiError> {
    api.require_manager().await?;
    let selection = SnapshotQuery {
        services: Selector::All,
        ..SnapshotQuery::default()
    };
    let snapshot = api.backend.snapshot(selection).await?;

    // The parser's own error could quote a login.
    let mut submission: Submission = serde_json::from_str(&body).map_err(|error| {
        ApiError::invalid(format!(
            "the submission is malformed near byte {}; update the client",
            error.column()
        ))
    })?;
    shorten(&mut submission.request);
    check_stack(&submission, &stack)?;
    // An outdated plan may name objects that are gone, which is no reason to give up.
    if api.backend.stack(stack.clone()).await?.record.version > submission.version {
        return Err(WriteError::OutOfSequence.into());
    }

    let services = snapshot
        .services
        .iter()
        .map(|service| (service.spec.name.as_str(), service));
    let (stored, warnings) = api.prepare_plan(&submission, &services.collect()).await?;
    let id = ReleaseStatus::format_id(submission.request.id);
    let change = submission.into_change(&stack, &stored);
    let change =
        change.map_err(|error| ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, error.to_string()))?;
    write(&api, stack, change).await?;
    Ok(Json(Created { id, warnings }))
}

/// A release only observes the services of its stack, so it would never see the write of another.
fn check_stack(submission: &Submission, stack: &str) -> Result<(), ApiError> {
    let mut specs = submission.plan.steps.iter().map(|step| &step.spec);
    match specs.find(|spec| spec.stack() != Some(stack)) {
        Some(spec) => Err(ApiError::invalid(format!(
            "service {} does not belong to stack {stack}",
            spec.name
        ))),
        None => Ok(()),
    }
}

impl Api {
    /// Returns the plan with its specs as they are written, and the warnings about them.
    async fn prepare_plan(
        &self,
        submission: &Submission,
        services: &BTreeMap<&str, &ServiceView>,
    ) -> Result<(StoredPlan, Vec<String>), ApiError> {
        let mut stored = StoredPlan {
            plan: submission.plan.clone(),

            ..StoredPlan::default()
        };

        let steps = submission.plan.steps.iter().map(|step| {
            let running = services.get(step.spec.name.as_str()).copied();
            self.prepare_step(submission, step, running)
        });
        let steps = stream::iter(Vec::from_iter(steps)).buffered(CONCURRENT_STEPS_MAX);
        let prepared: Vec<Prepared> = steps.try_collect().await?;

        let mut warnings = Vec::new();
        for (step, prepared) in stored.plan.steps.iter_mut().zip(prepared) {
            if let Some(spec) = prepared.spec {
                step.spec = spec;
            }
            if let Some(login) = prepared.login {
                stored.logins.insert(step.spec.name.clone(), login);
            }
            warnings.extend(prepared.warnings);
        }

        // An undo creates a replaced service again, under another identifier.
        let replaced = submission
            .plan
            .steps
            .iter()
            .flat_map(|step| &step.handover.replaces);
        for service in replaced.filter_map(|removal| services.get(removal.name.as_str())) {
            let name = &service.spec.name;
            let login = self
                .copy_login(service, new_service_id(submission.request.id, name))
                .await?;
            stored.restored_logins.insert(name.clone(), login);
        }
        Ok((stored, warnings))
    }

    /// Checks a spec, resolves its image and seals its login, as a single creation or update would.
    async fn prepare_step(
        &self,
        submission: &Submission,
        step: &Step,
        running: Option<&ServiceView>,
    ) -> Result<Prepared, ApiError> {
        let name = &step.spec.name;
        let running = running.filter(|_| step.before.is_some());
        let id = running.map_or(new_service_id(submission.request.id, name), |service| {
            service.id
        });
        let login = registry::auth_value(submission.logins.get(name).map(String::as_bytes))?;

        let mut prepared = Prepared {
            warnings: Vec::from_iter(login.warning),
            ..Prepared::default()
        };
        if let Some(auth) = &login.auth {
            prepared.login = Some(self.seal_credentials(id, auth).await?);
        }

        let before = running.map(|service| &service.spec);
        if !step.change.has_new_spec() {
            prepared.spec = before.filter(|_| step.change == Change::Refresh).cloned();
            return Ok(prepared);
        }

        let spec = self.validate_spec(step.spec.clone(), before).await;
        let mut spec = spec.map_err(|error| {
            ApiError::new(error.status, format!("service {name}: {}", error.message))
        })?;
        let requested = before.map(|_| submission.new_images.contains(name));
        let warning = self
            .resolve_image(id, &mut spec, before, requested, login.auth.as_ref())
            .await?;
        prepared.warnings.extend(warning);
        prepared.spec = Some(spec);
        Ok(prepared)
    }

    /// Returns the login of a service, sealed for another one.
    async fn copy_login(
        &self,
        service: &ServiceView,
        to: ServiceId,
    ) -> Result<Option<Sealed>, ApiError> {
        let Some(sealed) = service.object.credentials.clone() else {
            return Ok(None);
        };
        let login = self.backend.unseal_credentials(service.id, sealed).await?;
        Ok(Some(
            self.backend.seal(Purpose::Credentials(to), login).await?,
        ))
    }
}
