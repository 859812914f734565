//! Writes the services of a plan, each once those that it depends on are ready.

use shoal_protocol::Level;
use shoal_protocol::docker_api::{Created, Updated};
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::value::UpdateState;

use super::handover::Holds;
use super::legacy_handover::Versions;
use super::objects::NewIds;
use super::{Abort, Executor, failed, print_line};
use crate::client::escape;
use crate::commands::stack::plan::{Action, RecordChange, ServiceStep, terms, versions};
use crate::commands::stack::wait::{self, Need};
use crate::commands::volume::estimate_pause;
use crate::error::CliError;
use crate::output::{is_for_people, warn};
use crate::progress::{Changed, Intent, Watchdog};
use crate::registry::{self, RegistryArgs};

impl Executor<'_> {
    /// Returns the services that are still to be waited for.
    pub(super) async fn write_services(
        &self,
        ids: &NewIds<'_>,
        watchdog: &Watchdog,
    ) -> Result<Vec<Changed>, Abort> {
        let holds = Holds::new(self.client);
        let written = tokio::select! {
            biased;
            written = self.write_in_order(&holds, ids, watchdog) => written,
            never = holds.renew() => match never {},
        };
        holds.end_all().await;

        // One-shot services, such as migrations, are waited for by the services that depend on them.
        let pairs = self.plan.services.iter().zip(written?);
        Ok(pairs
            .filter(|(step, _)| !step.is_one_shot)
            .map(|(_, changed)| changed)
            .collect())
    }

    async fn write_in_order(
        &self,
        holds: &Holds<'_>,
        ids: &NewIds<'_>,
        watchdog: &Watchdog,
    ) -> Result<Vec<Changed>, Abort> {
        let mut written = Vec::new();
        let mut versions = Versions::new();
        for (done, step) in self.plan.services.iter().enumerate() {
            self.wait_for_dependencies(step, &written, watchdog).await?;
            if step.action != Action::Keep {
                self.lock.confirm().await?;
            }

            let changed = self
                .take_step(done, holds, &mut versions, ids, watchdog)
                .await;
            written.push(changed.map_err(|error| Abort::of_step(error, done))?);
        }
        Ok(written)
    }

    async fn take_step(
        &self,
        done: usize,
        holds: &Holds<'_>,
        versions: &mut Versions,
        ids: &NewIds<'_>,
        watchdog: &Watchdog,
    ) -> Result<Changed, CliError> {
        let step = &self.plan.services[done];
        if holds.has_written(step) {
            self.expect_write(done);
            return self.end_hold(step, holds).await;
        }

        // Docker's request for an update can neither include other services nor skip the checks.
        let is_unchecked = self.args.skip_checks && step.action == Action::Update;
        if !step.takes_over() && step.copies.is_empty() && !is_unchecked {
            self.expect_write(done);
            return self
                .write_service(step, versions.get(&step.spec.name).copied(), ids)
                .await;
        }

        // Until this service is written, nothing serves in place of its predecessors.
        if self.cluster.has_level(Level::RELEASES) {
            let group = self.group_of(done, holds);
            self.hold_and_copy(&group, holds, watchdog).await?;
            self.expect_write(done);
            self.lock
                .defer_interrupt(self.write_group(&group, holds, ids))
                .await
        } else {
            self.stop_and_copy(step, versions, watchdog).await?;
            self.expect_write(done);
            self.lock
                .defer_interrupt(self.finish_step(step, versions, ids))
                .await
        }
    }

    /// Counts the next step as done for the message after Ctrl-C. The daemon completes a write even if its response
    /// cannot arrive.
    fn expect_write(&self, done: usize) {
        let mut message = vec!["Interrupted.".to_owned()];
        message.extend(self.plan.describe_interruption(done + 1));
        self.lock.set_interrupt_message(message);
    }

    /// Returns what a step waits for: the name of each service, what it needs of it, and whether that is required.
    fn needs_of<'s>(&self, step: &'s ServiceStep) -> Vec<(&'s str, Need, bool)> {
        let mut needs = Vec::new();
        for dependency in &step.after {
            needs.push((
                &*dependency.service,
                Need::Condition(dependency.condition),
                dependency.is_required,
            ));
        }

        let is_rollback = self.plan.record == RecordChange::Consume;
        for name in &step.needs {
            let is_awaited = self.plan.step(name).is_some_and(|other| {
                // Two new services may need each other to get ready, as a database does its initialiser.
                let are_new = step.action == Action::Create && other.action == Action::Create;
                other.spec.checks_readiness() && !other.is_one_shot && !are_new
            });
            let is_optional = step
                .after
                .iter()
                .any(|other| other.service == *name && !other.is_required);
            if is_awaited
                && !is_optional
                && (is_rollback || self.plan.release.members.contains_key(name))
                && !self.args.detach
            {
                needs.push((name, Need::NewVersion, !is_rollback));
            }
        }
        needs
    }

    /// Waits for the dependencies of the step that follows those `written`. Fails if a required one does not get ready.
    async fn wait_for_dependencies(
        &self,
        step: &ServiceStep,
        written: &[Changed],
        watchdog: &Watchdog,
    ) -> Result<(), Abort> {
        let name = &step.spec.name;
        let is_rest_unchanged = self.plan.services[written.len()..]
            .iter()
            .all(|step| step.action == Action::Keep);
        for (other, need, is_required) in self.needs_of(step) {
            let Some(other) = written.iter().find(|changed| changed.name == other) else {
                continue;
            };
            if need == Need::NewVersion && is_rest_unchanged {
                continue;
            }

            let wait = wait::for_dependency(self.client, name, other, need, watchdog);
            let Some(reason) = self.while_waiting(wait).await?? else {
                self.confirm_version(other).await?;
                continue;
            };

            if is_required {
                let state = if step.action == Action::Create {
                    "is not deployed"
                } else {
                    "is left as it was"
                };
                return Err(Abort::Services {
                    failures: vec![(other.clone(), format!("{name} {state}, as {reason}"))],
                    done: written.len(),
                });
            }
            warn(&[format!("continuing with {name}, although {reason}")]);
        }
        Ok(())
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

    pub(super) async fn write_service(
        &self,
        step: &ServiceStep,
        version: Option<u64>,
        ids: &NewIds<'_>,
    ) -> Result<Changed, CliError> {
        let (spec, auth) = self.prepare(step, ids).await?;
        self.announce(step)?;
        let Some(running) = self.cluster.services.get(&spec.name) else {
            return self.create_service(&spec, auth.as_deref()).await;
        };

        // The daemon does not reveal stored credentials, so they are sent for an unchanged service too.
        if step.action != Action::Keep || auth.is_some() {
            let version = version.unwrap_or(running.version.index);
            let spec = if step.action == Action::Keep {
                &running.spec
            } else {
                &spec
            };
            self.update_service(step, &running.id, version, spec, auth.as_deref())
                .await?;
        }

        // Only an update fails by being rolled back. An unchanged service may still show an earlier rollback.
        let intent = match step.action {
            Action::Update => Intent::Update,
            Action::Keep if running.update_state() == Some(UpdateState::Updating) => Intent::Update,
            Action::Keep | Action::Create | Action::Rollback => Intent::Unchanged,
        };
        Ok(Changed {
            id: running.id.clone(),
            name: spec.name,
            intent,
        })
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

    async fn create_service(
        &self,
        spec: &ServiceSpec,
        auth: Option<&str>,
    ) -> Result<Changed, CliError> {
        let name = &spec.name;
        let planned = self.plan.is_reviewed;
        let created: Created = self
            .client
            .post_as(auth, &format!("/services/create?planned={planned}"), spec)
            .await
            .map_err(failed("create service", name))?;
        self.warn_once(created.warnings);

        Ok(Changed {
            id: created.id,
            name: name.clone(),
            intent: Intent::Update,
        })
    }

    async fn update_service(
        &self,
        step: &ServiceStep,
        id: &str,
        version: u64,
        spec: &ServiceSpec,
        auth: Option<&str>,
    ) -> Result<(), CliError> {
        let name = &step.spec.name;
        let resolve_image = self.cluster.new_images.contains(name);
        let planned = self.plan.is_reviewed;
        let rollback = if step.action == Action::Rollback {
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
