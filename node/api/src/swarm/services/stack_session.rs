//! Infers which services are in the file of `docker stack deploy`, so that a renamed one does not become a second
//! writer.
//!
//! Docker's client never sends the file. It lists the services of the stack, and then writes each service of the file,
//! changed or not, on the same connection and in any order. So a service that begins to write to the data of another
//! one gets the label [`REPLACES`](shoal_protocol::spec::data::REPLACES), and loses it once that other service has been
//! written too. Source: docker/cli, `cli/command/stack/swarm/deploy_composefile.go`, `deployServices`.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::http::HeaderMap;
use axum::http::header::USER_AGENT;
use parking_lot::Mutex;
use shoal_protocol::spec::data::replaced;
use shoal_protocol::spec::{LABEL_STACK, ServiceSpec};
use shoal_protocol::write::{CredentialsChange, Write};

use crate::server::filters::Filters;
use crate::snapshot::{Selector, ServiceView, SnapshotQuery};
use crate::{Api, ApiError};

/// The deployment that Docker's client has started on a connection. The listener adds it to each request.
#[derive(Debug, Clone, Default)]
pub(crate) struct StackSession(Arc<Mutex<Option<Deployment>>>);

#[derive(Debug, Clone)]
struct Deployment {
    stack: String,
    /// The services that the client has written so far.
    written: BTreeSet<String>,
}

impl StackSession {
    /// Starts a deployment if Docker's client lists the services of one stack.
    pub(super) fn handle_listing(&self, headers: &HeaderMap, filters: &Filters) {
        let agent = headers
            .get(USER_AGENT)
            .and_then(|agent| agent.to_str().ok());
        if !agent.is_some_and(|agent| agent.starts_with("Docker-Client/")) {
            return;
        }

        let prefix = format!("{LABEL_STACK}=");
        let labels = filters.values("label");
        if let Some(stack) = labels.iter().find_map(|label| label.strip_prefix(&prefix)) {
            *self.0.lock() = Some(Deployment {
                stack: stack.to_owned(),
                written: BTreeSet::new(),
            });
        }
    }

    fn deployment_of(&self, spec: &ServiceSpec) -> Option<Deployment> {
        let deployment = self.0.lock().clone()?;
        (spec.stack() == Some(&deployment.stack)).then_some(deployment)
    }
}

impl Api {
    /// Labels a service that is about to be written with the services whose data it takes over, as known so far.
    pub(super) async fn label_takeovers(
        &self,
        session: &StackSession,
        spec: &mut ServiceSpec,
    ) -> Result<(), ApiError> {
        let Some(deployment) = session.deployment_of(spec) else {
            return Ok(());
        };
        if spec.data_mounts().next().is_none() {
            return Ok(());
        }

        let services = self.services_of_stack(&deployment.stack).await?;
        let mut specs = Vec::new();
        for service in services {
            let previous = service.object.previous_spec.as_deref();
            let previous = previous.and_then(|json| ServiceSpec::read(json).ok());
            specs.push((ServiceSpec::clone(&service.spec), previous));
        }

        let mut names = replaced(&spec.labels);
        names.extend(find_takeovers(spec, &specs, &deployment.written));
        if !names.is_empty() {
            tracing::info!(
                service = spec.name,
                ?names,
                "service waits for other writers of its data"
            );
        }
        spec.set_replaced(names);
        Ok(())
    }

    /// Records that a service is in the file, and lets the services that were written before it share its data.
    pub(super) async fn confirm_sharing(
        &self,
        session: &StackSession,
        spec: &ServiceSpec,
    ) -> Result<(), ApiError> {
        let Some(deployment) = session.deployment_of(spec) else {
            return Ok(());
        };
        if let Some(deployment) = session.0.lock().as_mut() {
            deployment.written.insert(spec.name.clone());
        }

        for service in self.services_of_stack(&deployment.stack).await? {
            let mut other = ServiceSpec::clone(&service.spec);
            let mut names = replaced(&other.labels);
            let is_shared = spec.data_mounts().any(|mount| other.writes_to(&mount));
            if !deployment.written.contains(&other.name) || !is_shared || !names.remove(&spec.name)
            {
                continue;
            }

            tracing::info!(
                service = other.name,
                with = spec.name,
                "one file lists both services, so they share their data"
            );
            other.set_replaced(names);
            let write = Write::UpdateService {
                id: service.id,
                version: service.object.index,
                spec: other.to_json(),
                rollback: false,
                credentials: CredentialsChange::Keep,
            };
            let written = self.backend.write(write).await?;
            self.wait_for_service(service.id, written.index).await;
        }
        Ok(())
    }

    async fn services_of_stack(&self, stack: &str) -> Result<Vec<ServiceView>, ApiError> {
        let query = SnapshotQuery {
            services: Selector::All,
            ..SnapshotQuery::default()
        };
        let mut services = self.backend.snapshot(query).await?.services;
        services.retain(|service| service.spec.stack() == Some(stack));
        Ok(services)
    }
}

/// Returns the services that must not write to the data of `spec` at the same time. `deployed` are the specs of the
/// stack, each with its previous one, and `written` the services that are known to be in the file.
fn find_takeovers(
    spec: &ServiceSpec,
    deployed: &[(ServiceSpec, Option<ServiceSpec>)],
    written: &BTreeSet<String>,
) -> BTreeSet<String> {
    let mut current = deployed.iter().map(|(current, _)| current);
    let before = current.find(|other| other.name == spec.name);
    let labelled = before
        .map(|before| replaced(&before.labels))
        .unwrap_or_default();

    let mut names = BTreeSet::new();
    for (other, previous) in deployed.iter().filter(|(other, _)| other.name != spec.name) {
        // A service in the file shares the data, unless it has just stopped using it and its old task may still run.
        let writer = if !written.contains(&other.name) {
            Some(other)
        } else if spec.data_mounts().any(|mount| other.writes_to(&mount)) {
            None
        } else {
            previous.as_ref()
        };

        let before = if labelled.contains(&other.name) {
            None
        } else {
            before
        };
        if let Some(writer) = writer
            && spec
                .new_data(before)
                .iter()
                .any(|mount| spec.takeover(writer, mount).is_some())
        {
            names.insert(other.name.clone());
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn service(name: &str, volume: &str, replaces: &str) -> ServiceSpec {
        let mount = json!({"Type": "volume", "Source": volume, "Target": "/data"});
        let container = json!({"Image": "postgres", "Mounts": [mount]});
        let spec = json!({"Name": name, "Labels": {"shoal.replaces": replaces}, "TaskTemplate": {"ContainerSpec": container}});
        ServiceSpec::read(&spec.to_string()).unwrap()
    }

    #[test]
    fn a_service_waits_for_writers_that_are_not_known_to_be_in_its_file() {
        let old = (service("db", "data", ""), None);
        let moved_on = (service("db", "other", ""), Some(service("db", "data", "")));
        let sharing = (service("pg", "data", ""), None);
        let waiting = (service("pg", "data", "db"), None);

        for (name, deployed, is_written, waits) in [
            ("a new name", vec![old.clone()], false, true),
            ("listed together", vec![old.clone()], true, false),
            ("handed over", vec![moved_on], true, true),
            ("shared already", vec![old.clone(), sharing], false, false),
            (
                "deployed again",
                vec![old.clone(), waiting.clone()],
                false,
                true,
            ),
            ("listed together later", vec![old, waiting], true, false),
        ] {
            let written = BTreeSet::from_iter(is_written.then(|| "db".to_owned()));
            let found = find_takeovers(&service("pg", "data", ""), &deployed, &written);
            assert_eq!(found.contains("db"), waits, "{name}");
        }
    }
}
