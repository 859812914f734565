//! Hands data, ports and routes over in a cluster below [`shoal_protocol::Level::RELEASES`], which cannot hold a service.
//!
//! The client writes interim specs, and restores the former ones after a failure. If it dies in between, a service stays
//! stopped until the command is repeated.

use std::collections::BTreeMap;

use shoal_protocol::docker_api::{Service, Updated};
use shoal_protocol::spec::ServiceSpec;
use shoal_release::ServiceWrite;

use super::objects::NewIds;
use super::{Executor, failed, print_line};
use crate::client::escape;
use crate::commands::stack::plan::{ServiceStep, handover};
use crate::error::CliError;
use crate::output::warn;

/// The new versions of the services that were stopped or have released a route before their own step.
pub(super) type Versions = BTreeMap<String, u64>;

impl Executor<'_> {
    /// Stops the services whose ports or data a step takes over, and copies its data.
    pub(super) async fn stop_and_copy(
        &self,
        step: &ServiceStep,
        versions: &mut Versions,
    ) -> Result<(), CliError> {
        // After a failure or Ctrl-C the step never runs, so the services that were stopped for it must be restarted.
        let work = async {
            // An abandoned request could still stop a service while it is being restarted.
            let stop = self.stop(step, versions);
            self.lock.defer_interrupt(stop).await?;

            let copy = self.copy_data(step);
            self.lock.until_interrupted(copy).await
        };
        match work.await {
            Ok(()) => Ok(()),
            Err(error) => Err(self.restart_stopped(step, error).await),
        }
    }

    /// Removes the services that a step replaces, takes over routes, and writes the step's own service.
    pub(super) async fn finish_step(
        &self,
        write: &ServiceWrite,
        versions: &mut Versions,
        ids: &NewIds<'_>,
    ) -> Result<(), CliError> {
        let step = &self.plan.services[write.step];
        self.remove(&step.replaces).await?;
        for former in &step.takes_routes_of {
            let rewritten = self.rewrite(former, versions).await;
            match rewritten.map_err(failed("take a route from service", &former.name)) {
                Ok(version) => versions.insert(former.name.clone(), version),
                Err(error) => return Err(self.restart_stopped(step, error).await),
            };
        }

        match self.write_service(write, versions, ids).await {
            Ok(()) => Ok(()),
            Err(error) => Err(self.restart_stopped(step, error).await),
        }
    }

    async fn stop(&self, step: &ServiceStep, versions: &mut Versions) -> Result<(), CliError> {
        for service in self.stopped_for(step) {
            let name = &service.spec.name;
            if step.stops.contains(name) {
                print_line(&format!("Stopping service {name}"))?;
            }
            let version = self
                .rewrite(&handover::stopped(&service.spec), versions)
                .await;
            versions.insert(name.clone(), version.map_err(failed("stop service", name))?);
        }
        Ok(())
    }

    /// Restarts the services that were stopped for a step which has failed with `error`. Returns that error.
    async fn restart_stopped(&self, step: &ServiceStep, error: CliError) -> CliError {
        for name in step.stopped() {
            let message = match self.restore(&self.cluster.services[name]).await {
                Ok(()) => format!("restarted {name} with its previous spec"),
                Err(cause) => format!(
                    "failed to restart {name}: {cause}; run 'shoal stack rollback {}'",
                    self.plan.stack
                ),
            };
            warn(&[message]);
        }
        error
    }

    /// Restores the spec of a service. Its version is read again, as a failed request may still have changed it.
    async fn restore(&self, service: &Service) -> Result<(), CliError> {
        let path = format!("/services/{}", escape(&service.id));
        let version = self.client.get::<Service>(&path).await?.version.index;
        let versions = Versions::from([(service.spec.name.clone(), version)]);
        self.rewrite(&service.spec, &versions).await.map(drop)
    }

    /// Writes a spec that differs from the running one only in its number of tasks or its routes. Returns the service's
    /// new version.
    async fn rewrite(&self, spec: &ServiceSpec, versions: &Versions) -> Result<u64, CliError> {
        let running = &self.cluster.services[&spec.name];
        let path = format!("/services/{}", escape(&running.id));
        let version = versions.get(&spec.name).unwrap_or(&running.version.index);

        let update = format!("{path}/update?version={version}&resolveImage=false");
        let _: Updated = self.client.post(&update, spec).await?;
        Ok(self.client.get::<Service>(&path).await?.version.index)
    }
}
