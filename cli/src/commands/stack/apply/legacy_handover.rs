//! Hands data, ports and routes over in a cluster below [`shoal_protocol::Level::RELEASES`], which cannot hold a service.
//!
//! The client writes interim specs, and restores the former ones after a failure. If it dies in between, a service stays
//! stopped until the command is repeated.

use std::collections::BTreeSet;
use std::time::Instant;

use shoal_protocol::docker_api::{Service, ServiceState, ServiceStates, Updated};
use shoal_protocol::spec::ServiceSpec;
use shoal_release::conflicts::stopped;
use shoal_release::{Cause, Handover, Plan, ServiceWrite, is_stopping, stop_limit};

use super::{Executor, failed};
use crate::client::escape;
use crate::commands::stack::migrate_data;
use crate::commands::stack::narrator::print_line;
use crate::commands::stack::plan::{self, handover};
use crate::error::CliError;
use crate::output::warn;
use crate::progress::POLL_INTERVAL;
use crate::progress::observer::{Observer, Scope};

/// The write of a step that takes something over, or whose service an earlier step has stopped.
pub(super) struct LegacyHandover<'a> {
    pub(super) executor: &'a Executor<'a>,
    pub(super) plan: &'a Plan,
    /// The services before the write.
    pub(super) states: &'a ServiceStates,
    pub(super) write: &'a ServiceWrite,
}

/// Returns true if the write of the step at `position` needs more than Docker's request.
pub(super) fn is_needed(plan: &Plan, position: usize) -> bool {
    let step = &plan.steps[position];
    let mut partners = plan.steps[..position]
        .iter()
        .flat_map(|step| step.handover.partners());
    !plan.has_holds && (!step.handover.is_empty() || partners.any(|name| name == step.spec.name))
}

impl LegacyHandover<'_> {
    /// Stops the former services, copies their data and writes the step. After a failure or Ctrl-C, it restarts them.
    pub(super) async fn run(&self) -> Result<(), CliError> {
        let lock = self.executor.lock;
        let work = async {
            // An abandoned request could still stop a service while it is being restarted.
            lock.defer_interrupt(self.stop()).await?;
            lock.until_interrupted(self.copy()).await
        };
        if let Err(error) = work.await {
            return Err(self.restart_stopped(error).await);
        }

        lock.defer_interrupt(async {
            match self.finish().await {
                Ok(()) => Ok(()),
                Err(error) => Err(self.restart_stopped(error).await),
            }
        })
        .await
    }

    fn handover(&self) -> &Handover {
        &self.plan.steps[self.write.step].handover
    }

    fn services<'n>(&self, names: impl Iterator<Item = &'n str>) -> Vec<&ServiceState> {
        let names = BTreeSet::from_iter(names);
        let services = self.states.services.iter();
        services
            .filter(|service| names.contains(&*service.spec.name))
            .collect()
    }

    async fn stop(&self) -> Result<(), CliError> {
        for service in self.services(self.handover().stopped()) {
            let name = &service.spec.name;
            if self.handover().stops.contains(name) {
                print_line(&format!("Stopping service {name}"))?;
            }
            let rewritten = self.rewrite(service, &stopped(&service.full_spec())).await;
            rewritten.map_err(failed("stop service", name))?;
        }
        Ok(())
    }

    async fn copy(&self) -> Result<(), CliError> {
        // Once a service is removed, the daemon no longer shows whether its tasks still run.
        for service in self.services(self.handover().stopped()) {
            self.until_stopped(service).await?;
        }

        for copy in &self.handover().copies {
            print_line(&format!("Copying {}", plan::describe_copy(copy)))?;
            let copied =
                migrate_data::copy(self.executor.client, copy, self.executor.args.quiet).await;
            copied.map_err(failed("copy data to volume", &copy.volume))?;
        }
        Ok(())
    }

    async fn until_stopped(&self, service: &ServiceState) -> Result<(), CliError> {
        let observer = Observer::new(self.executor.client, Scope::Service(&service.id));
        let since = Instant::now();
        while observer.read().await?.services.iter().any(is_stopping) {
            if since.elapsed() > stop_limit(service, self.plan.timeout) {
                return Err(CliError::Failed(
                    Cause::NotStopped(service.spec.name.clone()).to_string(),
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Removes the services that the step replaces, takes over routes, and writes the step's own service.
    async fn finish(&self) -> Result<(), CliError> {
        let step = &self.plan.steps[self.write.step];
        for removal in &step.handover.replaces {
            print_line(&format!("Removing service {}", removal.name))?;
        }
        self.executor
            .remove_services(&step.handover.replaces)
            .await?;

        for former in self.services(step.handover.takes_routes_of.iter().map(String::as_str)) {
            let spec = handover::without_routes(&former.full_spec(), [&step.spec].into_iter());
            let rewritten = self.rewrite(former, &spec).await;
            rewritten.map_err(failed("take a route from service", &spec.name))?;
        }

        // The service may have been stopped, so its replicas are not those of a user.
        let mut edit = self.write.edit.clone();
        edit.spec.clone_from(&step.spec);
        if let Some((id, version)) = &mut edit.target {
            *version = self.version(id).await?;
        }
        self.executor.write_service(&edit, self.plan.purpose).await
    }

    /// Restarts the services that were stopped for a step which has failed with `error`. Returns that error.
    async fn restart_stopped(&self, error: CliError) -> CliError {
        for service in self.services(self.handover().stopped()) {
            let (name, stack) = (&service.spec.name, &self.executor.plan.stack);
            warn(&[match self.rewrite(service, &service.full_spec()).await {
                Ok(()) => format!("restarted {name} with its previous spec"),
                Err(cause) => {
                    format!("failed to restart {name}: {cause}; run 'shoal stack rollback {stack}'")
                }
            }]);
        }
        error
    }

    /// Writes a spec that differs from the running one only in its number of tasks or its routes.
    async fn rewrite(&self, service: &ServiceState, spec: &ServiceSpec) -> Result<(), CliError> {
        let version = self.version(&service.id).await?;
        let path = format!(
            "/services/{}/update?version={version}&resolveImage=false",
            escape(&service.id)
        );
        self.executor
            .client
            .post::<_, Updated>(&path, spec)
            .await
            .map(drop)
    }

    /// Reads the version of a service again, as even a failed request may have changed it.
    async fn version(&self, id: &str) -> Result<u64, CliError> {
        let service: Service = self
            .executor
            .client
            .get(&format!("/services/{}", escape(id)))
            .await?;
        Ok(service.version.index)
    }
}
