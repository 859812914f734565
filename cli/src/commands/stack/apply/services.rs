//! Performs the writes of services that a release asks for.

use std::time::Duration;

use shoal_protocol::Level;
use shoal_protocol::docker_api::{Created, Updated};
use shoal_protocol::spec::ServiceSpec;
use shoal_release::{Change, ServiceWrite};

use super::handover::Holds;
use super::legacy_handover::Versions;
use super::objects::NewIds;
use super::{Executor, failed, print_line};
use crate::client::escape;
use crate::commands::stack::build::is_on_a_node;
use crate::commands::stack::plan::{Action, ServiceStep, terms, versions};
use crate::commands::volume::estimate_pause;
use crate::error::CliError;
use crate::output::{is_for_people, warn};
use crate::registry::{self, RegistryArgs};

/// Timeout for nodes to pull the image of a service without tasks.
const PULL_TIMEOUT: Duration = Duration::from_secs(15 * 60);

impl Executor<'_> {
    /// Returns true if the step at `position` takes something over, or an earlier one has written or stopped its service.
    pub(super) fn is_handover(
        &self,
        position: usize,
        holds: &Holds<'_>,
        versions: &Versions,
    ) -> bool {
        let step = &self.plan.services[position];
        step.is_handover() || holds.has_written(step) || versions.contains_key(&step.spec.name)
    }

    pub(super) async fn take_step(
        &self,
        write: &ServiceWrite,
        holds: &Holds<'_>,
        versions: &mut Versions,
        ids: &NewIds<'_>,
    ) -> Result<(), CliError> {
        let done = write.step;
        let step = &self.plan.services[done];
        if holds.has_written(step) {
            self.expect_write(done);
            return self.end_hold(step, holds).await;
        }
        if write.change == Change::Keep {
            return Ok(());
        }

        // Docker's request for an update can neither include other services nor skip the checks.
        let is_unchecked = self.args.skip_checks && write.change == Change::Update;
        if !step.is_handover() && !is_unchecked {
            self.expect_write(done);
            return self.write_service(write, versions, ids).await;
        }

        // Until this service is written, nothing serves in place of its predecessors.
        if self.cluster.has_level(Level::RELEASES) {
            let group = self.group_of(done, holds);
            self.hold_and_copy(&group, holds).await?;
            self.expect_write(done);
            self.lock
                .defer_interrupt(self.write_group(write, &group, holds, ids))
                .await
        } else {
            self.stop_and_copy(step, versions).await?;
            self.expect_write(done);
            self.lock
                .defer_interrupt(self.finish_step(write, versions, ids))
                .await
        }
    }

    /// Has nodes pull the images that no task pulls now.
    pub(super) async fn pull_idle_images(&self) -> Result<(), CliError> {
        for spec in self.idle_steps().map(|step| &step.spec) {
            let path = format!("/shoal/services/{}/pull", escape(&spec.name));
            // An image that was loaded on one node may not be available to the others.
            if let Err(error) = self.client.post_and_wait(&path, PULL_TIMEOUT).await
                && !is_on_a_node(self.client, &spec.task_template.container_spec.image).await?
            {
                return Err(CliError::Failed(format!(
                    "failed to pull the image of {}: {error}",
                    spec.name
                )));
            }
        }
        Ok(())
    }

    /// Counts the next step as done for the message after Ctrl-C. The daemon completes a write even if its response
    /// cannot arrive.
    fn expect_write(&self, done: usize) {
        let mut message = vec!["Interrupted.".to_owned()];
        message.extend(self.plan.describe_interruption(done + 1));
        self.lock.set_interrupt_message(message);
    }

    /// Returns the spec to write for a step, and the login to send with it.
    pub(super) async fn prepare(
        &self,
        step: &ServiceStep,
        ids: &NewIds<'_>,
    ) -> Result<(ServiceSpec, Option<String>), CliError> {
        let mut spec = step.spec.clone();
        // Secrets and configs that this deployment creates had no ID when the plan was made.
        for (kind, name, id) in versions::references(&mut spec) {
            if let Some(new) = ids.get(&(kind, name)) {
                id.clone_from(new);
            }
        }

        let flags = RegistryArgs {
            with_registry_auth: self.args.with_registry_auth
                && !self.cluster.kept_logins.contains(&spec.name),
            ..RegistryArgs::default()
        };
        let auth = registry::header(&spec.task_template.container_spec.image, flags).await?;
        estimate_pause(self.client, &spec, self.cluster.spec(&spec.name)).await;
        Ok((spec, auth))
    }

    /// `versions` has the services that this command has stopped. Their replicas are not those of a user.
    pub(super) async fn write_service(
        &self,
        write: &ServiceWrite,
        versions: &Versions,
        ids: &NewIds<'_>,
    ) -> Result<(), CliError> {
        let step = &self.plan.services[write.step];
        let (mut spec, auth) = self.prepare(step, ids).await?;
        self.announce(step)?;
        let (Some(running), Some(index)) = (self.cluster.services.get(&spec.name), write.index)
        else {
            return self.create_service(&spec, auth.as_deref()).await;
        };

        // The daemon does not reveal stored credentials, so they are sent for an unchanged service too.
        if write.change == Change::Refresh {
            if auth.is_none() {
                return Ok(());
            }
            spec.clone_from(&running.spec);
        }

        let version = versions.get(&spec.name).copied();
        if version.is_none() {
            write.keep_replicas(&mut spec);
        }
        self.update_service(
            write.change,
            &running.id,
            version.unwrap_or(index),
            &spec,
            auth.as_deref(),
        )
        .await
    }

    pub(super) fn announce(&self, step: &ServiceStep) -> Result<(), CliError> {
        let name = &step.spec.name;
        match self.cluster.services.get(name) {
            None => print_line(&format!("Creating service {name}"))?,
            Some(_) if step.action == Action::Keep => {}
            Some(_) if is_for_people() => print_line(&format!("Updating service {name}"))?,
            Some(running) => print_line(&format!("Updating service {name} (id: {})", running.id))?,
        }

        if !self.args.quiet {
            for change in terms::describe(&step.changes, is_for_people()) {
                warn(&[format!("  {change}")]);
            }
        }
        Ok(())
    }

    async fn create_service(&self, spec: &ServiceSpec, auth: Option<&str>) -> Result<(), CliError> {
        let name = &spec.name;
        let planned = self.plan.is_reviewed;
        let created: Created = self
            .client
            .post_as(auth, &format!("/services/create?planned={planned}"), spec)
            .await
            .map_err(failed("create service", name))?;
        self.warn_once(created.warnings);
        Ok(())
    }

    async fn update_service(
        &self,
        change: Change,
        id: &str,
        version: u64,
        spec: &ServiceSpec,
        auth: Option<&str>,
    ) -> Result<(), CliError> {
        let name = &spec.name;
        let resolve_image = self.cluster.new_images.contains(name);
        let planned = self.plan.is_reviewed;
        let rollback = if change == Change::Rollback {
            "&rollback=previous"
        } else {
            ""
        };
        let path = format!(
            "/services/{}/update?version={version}&resolveImage={resolve_image}&planned={planned}{rollback}",
            escape(id)
        );

        let updated: Updated = self
            .client
            .post_as(auth, &path, spec)
            .await
            .map_err(failed("update service", name))?;
        self.warn_once(updated.warnings.unwrap_or_default());
        Ok(())
    }

    /// Prints the daemon's warnings, except those that the plan has already given.
    pub(super) fn warn_once(&self, mut warnings: Vec<String>) {
        warnings.retain(|warning| !self.plan.warnings.contains(warning));
        warn(&warnings);
    }
}
