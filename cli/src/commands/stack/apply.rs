//! Executes a plan, or prints it for `--dry-run`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::time::Duration;

use serde_json::Value;
use shoal_protocol::Kind;
use shoal_protocol::docker_api::{Created, File, FileBody, NetworkCreated, Service, Updated};
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::units::{Nanos, UnitError};

use super::binds::{NewStorage, local};
use super::build::Images;
use super::cluster::Cluster;
use super::lock::{self, Lock, Purpose};
use super::outcome::{self, Outcome};
use super::plan::{
    self, Action, Plan, RecordChange, Removal, ServiceStep, diff, handover, terms, versions,
};
use super::{failure, history, migrate_data, rm, rollback_record, wait};
use crate::client::{Client, escape};
use crate::commands::cluster::node_loss;
use crate::commands::route::{self, deployed::Routes};
use crate::commands::volume::{self, estimate_pause};
use crate::error::CliError;
use crate::output::{is_for_people, print, warn};
use crate::progress::{self, Changed, Intent, Watchdog};
use crate::registry::{self, RegistryArgs};
use crate::table::printable;

/// Flags of the commands that carry out a plan.
#[derive(Debug, clap::Args)]
pub(super) struct ApplyArgs {
    /// Exit immediately instead of waiting for the stack services to converge
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_value = "false", default_missing_value = "true")]
    detach: bool,
    /// Show what would change, and change nothing
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
    /// Fail if the services have not converged in this time (e.g. 90s or 5m; 0 for no limit)
    #[arg(long, value_parser = duration, default_value = "0", value_name = "DURATION")]
    timeout: Duration,
    /// Send registry authentication details to Swarm agents
    #[arg(long)]
    pub(super) with_registry_auth: bool,
}

impl ApplyArgs {
    /// Runs `work` while holding the lock of a stack. A dry run takes no lock.
    pub(super) async fn locked(
        &self,
        client: &Client,
        stack: &str,
        purpose: Purpose,
        work: impl AsyncFnOnce(&Lock<'_>) -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        let purpose = if self.dry_run { Purpose::Look } else { purpose };
        lock::hold(client, stack, purpose, self.wait_limit(), work).await
    }

    /// Returns how long to wait for another deployment.
    pub(super) fn wait_limit(&self) -> Duration {
        if self.timeout.is_zero() {
            lock::WAIT_MAX
        } else {
            self.timeout
        }
    }
}

/// Parses a duration. A number alone means seconds, as for Compose's timeouts.
fn duration(text: &str) -> Result<Duration, UnitError> {
    match text.parse::<u32>() {
        Ok(seconds) => Ok(Duration::from_secs(seconds.into())),
        Err(_) => text.parse().map(|Nanos(nanos)| Duration::from_nanos(nanos)),
    }
}

/// A plan with the snapshot that it was made from.
pub(super) struct Executor<'a> {
    pub(super) client: &'a Client,
    pub(super) args: &'a ApplyArgs,
    pub(super) plan: &'a Plan,
    pub(super) cluster: &'a Cluster,
    pub(super) lock: &'a Lock<'a>,
}

/// The IDs of the secrets and configs that were just created.
type NewIds<'a> = BTreeMap<(Kind, &'a str), String>;

/// The new versions of the services that were stopped or have released a route before their own step.
type Versions = BTreeMap<String, u64>;

impl Executor<'_> {
    /// Executes the plan. After a failure or an interruption, the changes so far stay and nothing is pruned.
    pub(super) async fn run(&self, images: Images) -> Result<(), CliError> {
        warn(&self.plan.warnings);
        let lines = [images.describe(), self.plan.describe(is_for_people())].concat();
        if lines.is_empty() {
            print_line("nothing to change")?;
        }
        if self.args.dry_run {
            return lines.iter().try_for_each(|line| print_line(line));
        }

        for note in self.plan.describe_notes() {
            print_line(&note)?;
        }
        images.send(self.client).await?;
        self.lock.confirm().await?;

        let responding = self.responding_routes().await;
        let entry = history::begin(self.client, self.plan, self.cluster).await;
        let result = self.make_changes(&responding).await;
        let outcome = *result.as_ref().unwrap_or(&Outcome::Failed);
        if let Some(entry) = entry {
            entry.finish(self.client, outcome).await;
        }

        if outcome == Outcome::Unhealthy {
            self.warn_of_unpruned();
            self.offer_rollback(self.plan.services.len(), &[]);
            let cause = "the site responded before this deployment, and fails now";
            return Err(CliError::Failed(cause.to_owned()));
        }
        result.map(drop)
    }

    fn specs(&self) -> impl Iterator<Item = &ServiceSpec> {
        self.plan.services.iter().map(|step| &step.spec)
    }

    fn changed_steps(&self) -> impl Iterator<Item = &ServiceStep> {
        let steps = self.plan.services.iter();
        steps.filter(|step| step.action != Action::Keep)
    }

    /// Returns the routes that respond now, and so must still respond afterwards.
    async fn responding_routes(&self) -> BTreeSet<String> {
        if self.args.detach {
            return BTreeSet::new();
        }
        route::deployed::responding(self.client, self.specs()).await
    }

    /// Makes the plan's changes and, unless detached, waits for the services. `responding` has the routes that
    /// responded beforehand: if one of them fails afterwards, nothing is pruned.
    async fn make_changes(&self, responding: &BTreeSet<String>) -> Result<Outcome, CliError> {
        // The rollback record is stored before any other change, so that a deployment that fails halfway can be undone.
        if let RecordChange::Replace(record) = &self.plan.record {
            if let Some(record) = record {
                self.create_file(Kind::Config, record).await?;
            }
            self.remove_records().await?;
        }
        let ids = self.create_objects().await?;

        let writes = self.changed_steps().count();
        let timeout = Some(self.args.timeout).filter(|timeout| !timeout.is_zero());
        let watchdog = Watchdog::new(timeout, writes);
        let written = self.write_services(&ids, &watchdog).await?;

        let mut routes = Routes::default();
        if !self.args.detach {
            let has_converged = self.wait_for_services(written, &watchdog).await?;
            if !has_converged {
                return Ok(Outcome::Detached);
            }

            routes = Routes::check(self.client, self.specs(), writes > 0, responding).await;
            if routes.has_regressed(responding) {
                routes.print(self.args.quiet);
                return Ok(Outcome::Unhealthy);
            }
        }

        self.lock.confirm().await?;
        self.clean_up().await?;
        if self.plan.is_reviewed && !self.args.detach {
            let volumes = volume::replace::known(self.client).await?;
            warn(&migrate_data::unannounced(
                self.plan,
                self.cluster,
                &volumes,
            ));
        }

        routes.print(self.args.quiet);
        Ok(if self.args.detach {
            Outcome::Detached
        } else {
            Outcome::Succeeded
        })
    }

    /// Waits until the services have converged to the plan's versions. Returns false if the user interrupts the wait.
    async fn wait_for_services(
        &self,
        written: Vec<Changed>,
        watchdog: &Watchdog,
    ) -> Result<bool, CliError> {
        let (steady, services): (Vec<Changed>, Vec<Changed>) = written
            .into_iter()
            .partition(|service| self.is_steady(&service.name));
        let done = self.plan.services.len();

        let outcome =
            progress::wait_for_stack(self.client, &services, watchdog, self.args.quiet).await;
        if !outcome.failures.is_empty() {
            return Err(self.report(&outcome.failures, done).await);
        }
        if outcome.is_interrupted {
            let stack = &self.plan.stack;
            eprintln!(
                "Operation continuing in background.\nUse `shoal stack ps {stack}` to check progress."
            );
            warn(&self.plan.describe_interruption(done));
            self.lock.set_interrupt_message(Vec::new());
            return Ok(false);
        }

        for service in services.iter().chain(&steady) {
            self.confirm_version(service).await?;
        }
        if !self.args.quiet {
            node_loss::mention(self.client, |name| {
                self.specs().any(|spec| spec.name == name)
            })
            .await?;
        }
        Ok(true)
    }

    async fn create_objects(&self) -> Result<NewIds<'_>, CliError> {
        for network in &self.plan.networks {
            print_line(&format!("Creating network {}", network.name))?;
            let created: NetworkCreated = self
                .client
                .post("/networks/create", network)
                .await
                .map_err(failed("create network", &network.name))?;
            if !created.warning.is_empty() {
                warn(&[created.warning]);
            }
        }

        let mut ids = NewIds::new();
        for (kind, body) in &self.plan.new_files {
            print_line(&format!("Creating {}", plan::describe_file(*kind, body)))?;
            ids.insert((*kind, &body.name), self.create_file(*kind, body).await?);
        }
        for (kind, file) in &self.plan.relabelled_files {
            print_line(&format!("Updating {} {}", kind.name(), file.spec.name))?;
            self.update_file(*kind, file).await?;
        }

        for storage in &self.plan.storage {
            print_line(&format!("Creating {}", plan::describe_storage(storage)))?;
            self.fill_volume(storage).await?;
        }
        Ok(ids)
    }

    async fn create_file(&self, kind: Kind, body: &FileBody) -> Result<String, CliError> {
        let path = format!("/{}s/create", kind.name());
        let created: Created = self
            .client
            .post(&path, body)
            .await
            .map_err(failed(&format!("create {}", kind.name()), &body.name))?;
        Ok(created.id)
    }

    async fn update_file(&self, kind: Kind, file: &File) -> Result<(), CliError> {
        let path = format!(
            "/{}s/{}/update?version={}",
            kind.name(),
            escape(&file.id),
            file.version.index
        );
        let updated: Result<Value, _> = self.client.post(&path, &file.spec).await;
        updated
            .map(drop)
            .map_err(failed(&format!("update {}", kind.name()), &file.spec.name))
    }

    async fn fill_volume(&self, storage: &NewStorage) -> Result<(), CliError> {
        let Some(volume) = &storage.volume else {
            return Ok(());
        };

        for node in storage.nodes.keys() {
            let archive =
                local::archive(&storage.entries).map_err(failed("read", &storage.source))?;
            let path = format!(
                "/shoal/volumes/{}/archive?node={}",
                escape(volume),
                escape(node)
            );
            let body = tokio::fs::File::from_std(archive);
            self.client
                .upload(hyper::Method::POST, &path, body)
                .await
                .map_err(failed("create volume", volume))?;
        }
        Ok(())
    }

    /// Writes each service once its dependencies are ready. Returns the services that are still to be waited for.
    async fn write_services(
        &self,
        ids: &NewIds<'_>,
        watchdog: &Watchdog,
    ) -> Result<Vec<Changed>, CliError> {
        let mut written: BTreeMap<&str, Changed> = BTreeMap::new();
        let mut versions = Versions::new();
        for (done, step) in self.plan.services.iter().enumerate() {
            let name = &step.spec.name;
            self.wait_for_dependencies(step, done, &written, watchdog)
                .await?;
            if step.action != Action::Keep {
                self.lock.confirm().await?;
            }

            self.hand_over(step, &mut versions, watchdog).await?;

            // The daemon completes a write even if Ctrl-C keeps its response from arriving.
            let mut message = vec!["Interrupted.".to_owned()];
            message.extend(self.plan.describe_interruption(done + 1));
            self.lock.set_interrupt_message(message);

            let writes = self.finish_step(step, &mut versions, ids);
            let changed = if step.takes_over() {
                // Until this service is written, nothing serves in place of its predecessors.
                self.lock.defer_interrupt(writes).await?
            } else {
                writes.await?
            };
            written.insert(name, changed);
        }

        let steps = self.plan.services.iter();
        Ok(steps
            // One-shot services, such as migrations, are waited for by the services that depend on them.
            .filter(|step| !step.is_one_shot)
            .filter_map(|step| written.remove(&*step.spec.name))
            .collect())
    }

    /// Removes the services that a step replaces, takes over routes, and writes the step's own service.
    async fn finish_step(
        &self,
        step: &ServiceStep,
        versions: &mut Versions,
        ids: &NewIds<'_>,
    ) -> Result<Changed, CliError> {
        self.remove(&step.replaces).await?;
        for former in &step.takes_routes_of {
            let rewritten = self.rewrite(former, versions).await;
            match rewritten.map_err(failed("take a route from service", &former.name)) {
                Ok(version) => versions.insert(former.name.clone(), version),
                Err(error) => return Err(self.restart_stopped(step, error).await),
            };
        }

        let version = versions.get(&step.spec.name).copied();
        match self.write_service(step, version, ids).await {
            Ok(changed) => Ok(changed),
            Err(error) => Err(self.restart_stopped(step, error).await),
        }
    }

    /// Waits for the dependencies of the step that follows `done` others. Fails if a required one does not get ready.
    async fn wait_for_dependencies(
        &self,
        step: &ServiceStep,
        done: usize,
        written: &BTreeMap<&str, Changed>,
        watchdog: &Watchdog,
    ) -> Result<(), CliError> {
        let name = &step.spec.name;
        for dependency in &step.after {
            let Some(other) = written.get(&*dependency.service) else {
                continue;
            };

            let failure =
                wait::for_dependency(self.client, name, other, dependency.condition, watchdog)
                    .await?;
            let Some(reason) = failure else {
                self.confirm_version(other).await?;
                continue;
            };

            if dependency.is_required {
                let state = if step.action == Action::Create {
                    "is not deployed"
                } else {
                    "is left as it was"
                };
                let failures = [(other, format!("{name} {state}, as {reason}"))];
                return Err(self.report(&failures, done).await);
            }
            warn(&[format!("continuing with {name}, although {reason}")]);
        }
        Ok(())
    }

    /// Returns true for an unchanged service that is healthy, and so need not be waited for.
    fn is_steady(&self, name: &str) -> bool {
        let mut steps = self.plan.services.iter();
        let running = self.cluster.services.get(name);
        steps.any(|step| step.spec.name == name && step.action == Action::Keep)
            && running.is_some_and(|service| outcome::is_steady(service, self.cluster))
    }

    /// Stops the services whose ports or data a step takes over, and copies its data.
    async fn hand_over(
        &self,
        step: &ServiceStep,
        versions: &mut Versions,
        watchdog: &Watchdog,
    ) -> Result<(), CliError> {
        // Once a service is removed, the daemon no longer shows whether its tasks still run.
        let replaced = step.replaces.iter().map(|removal| &removal.name);
        let former: Vec<&Service> = step
            .stops
            .iter()
            .chain(replaced)
            .map(|name| &self.cluster.services[name])
            .collect();

        // After a failure or Ctrl-C the step never runs, so the services that were stopped for it must be restarted.
        let work = async {
            // An abandoned request could still stop a service while it is being restarted.
            let stop = self.stop(step, &former, versions);
            self.lock.defer_interrupt(stop).await?;

            let copy = self.copy_data(step, &former, watchdog);
            self.lock.until_interrupted(copy).await
        };
        match work.await {
            Ok(()) => Ok(()),
            Err(error) => Err(self.restart_stopped(step, error).await),
        }
    }

    async fn stop(
        &self,
        step: &ServiceStep,
        former: &[&Service],
        versions: &mut Versions,
    ) -> Result<(), CliError> {
        for service in former {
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

    async fn copy_data(
        &self,
        step: &ServiceStep,
        former: &[&Service],
        watchdog: &Watchdog,
    ) -> Result<(), CliError> {
        for service in former {
            wait::until_stopped(self.client, service, watchdog).await?;
        }

        for copy in &step.copies {
            print_line(&format!("Copying {}", plan::describe_copy(copy)))?;
            let copied = migrate_data::copy(self.client, copy, self.args.quiet).await;
            copied.map_err(failed("copy data to volume", &copy.volume))?;
        }
        Ok(())
    }

    /// Restarts the services that were stopped for a step which has failed with `error`. Returns that error.
    async fn restart_stopped(&self, step: &ServiceStep, error: CliError) -> CliError {
        let replaced = step.replaces.iter().map(|removal| &removal.name);
        for name in step.stops.iter().chain(replaced) {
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

    async fn write_service(
        &self,
        step: &ServiceStep,
        version: Option<u64>,
        ids: &NewIds<'_>,
    ) -> Result<Changed, CliError> {
        let mut spec = step.spec.clone();
        // Secrets and configs that this deployment creates had no ID when the plan was made.
        for (kind, name, id) in versions::references(&mut spec) {
            if let Some(new) = ids.get(&(kind, name)) {
                id.clone_from(new);
            }
        }

        let name = &step.spec.name;
        let flags = RegistryArgs {
            with_registry_auth: self.args.with_registry_auth,
            ..RegistryArgs::default()
        };
        let auth = registry::header(&spec.task_template.container_spec.image, flags).await?;
        let running = self.cluster.services.get(name);
        estimate_pause(self.client, &spec, running.map(|service| &service.spec)).await;

        let Some(running) = running else {
            return self.create_service(&spec, auth.as_deref()).await;
        };
        self.announce_update(step, &running.id)?;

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
        let intent = if step.action == Action::Update {
            Intent::Update
        } else {
            Intent::Unchanged
        };
        Ok(Changed {
            id: running.id.clone(),
            name: name.clone(),
            intent,
        })
    }

    async fn create_service(
        &self,
        spec: &ServiceSpec,
        auth: Option<&str>,
    ) -> Result<Changed, CliError> {
        let name = &spec.name;
        print_line(&format!("Creating service {name}"))?;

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

    fn announce_update(&self, step: &ServiceStep, id: &str) -> Result<(), CliError> {
        if step.action == Action::Keep {
            return Ok(());
        }

        let name = &step.spec.name;
        if is_for_people() {
            print_line(&format!("Updating service {name}"))?;
        } else {
            print_line(&format!("Updating service {name} (id: {id})"))?;
        }

        if !self.args.quiet {
            for change in terms::describe(&step.changes, is_for_people()) {
                warn(&[format!("  {change}")]);
            }
        }
        Ok(())
    }

    /// Prints the daemon's warnings, except those that the plan has already given.
    fn warn_once(&self, mut warnings: Vec<String>) {
        warnings.retain(|warning| !self.plan.warnings.contains(warning));
        warn(&warnings);
    }

    /// Fails if a service that was waited for has a different version than the plan's. Clients that ignore the lock,
    /// such as Docker's, may have written one.
    async fn confirm_version(&self, changed: &Changed) -> Result<(), CliError> {
        let name = &changed.name;
        let path = format!("/services/{}", escape(&changed.id));
        let current: Service = self.client.get(&path).await?;

        let before = self.cluster.services.get(name);
        let is_written = before.is_none_or(|before| before.version != current.version);
        let mut planned = self.specs().filter(|spec| spec.name == *name);
        if is_written && planned.any(|spec| !diff::is_same_version(spec, &current.spec)) {
            self.warn_of_unpruned();
            return Err(CliError::Failed(format!(
                "this deployment was overtaken: another update or a rollback has given {name} another version; see \
                 'shoal service inspect --pretty {name}', and deploy again if this one is still wanted"
            )));
        }
        Ok(())
    }

    /// Prints diagnostics for the services that failed after `done` steps, and returns an error with their reasons.
    async fn report(&self, failures: &[(&Changed, String)], done: usize) -> CliError {
        let mut rolled_back = Vec::new();
        let mut reasons = Vec::new();
        for (service, reason) in failures {
            let explanation = failure::explain(self.client, service, self.cluster).await;
            warn(&explanation.lines);
            if explanation.is_rolled_back {
                rolled_back.push(&*service.name);
            }

            if is_for_people()
                && let Some(plain) = failure::in_plain_words(&service.name, reason, &explanation)
            {
                reasons.push(plain);
            } else {
                reasons.push(reason.clone());
            }
        }

        // A migration may have broken the previous version too.
        let routes = Routes::check(self.client, self.specs(), false, &BTreeSet::new()).await;
        routes.print(true);

        self.warn_of_unpruned();
        self.offer_rollback(done, &rolled_back);
        CliError::Failed(reasons.join("\n"))
    }

    /// Suggests the command that undoes the first `done` steps, unless it would find nothing to undo.
    fn offer_rollback(&self, done: usize, rolled_back: &[&str]) {
        let has_changes = self.plan.services[..done].iter().any(|step| {
            // A rollback does not restore the old spec of a one-shot service, as that would run it again.
            let runs_once = step.is_one_shot && step.action != Action::Create;
            step.action != Action::Keep && !runs_once && !rolled_back.contains(&&*step.spec.name)
        });
        if has_changes && matches!(self.plan.record, RecordChange::Replace(Some(_))) {
            let stack = &self.plan.stack;
            warn(&[format!(
                "To undo this deployment, run: shoal stack rollback {stack}"
            )]);
        }
    }

    fn warn_of_unpruned(&self) {
        for service in &self.plan.pruned {
            warn(&[format!("{} is not removed yet", service.name)]);
        }
    }

    /// Removes pruned services and unused files, and marks the rollback record as finished or removes it.
    async fn clean_up(&self) -> Result<(), CliError> {
        self.remove(&self.plan.pruned).await?;
        if self.plan.record == RecordChange::Consume {
            return self.remove_records().await;
        }

        // The snapshot in `self.cluster` predates the new rollback record and the services' new specs.
        let current = Cluster::read(self.client, &self.plan.stack).await?;
        self.mark_record_finished(&current).await?;
        self.remove_unused_files(&current).await
    }

    async fn mark_record_finished(&self, current: &Cluster) -> Result<(), CliError> {
        let Some(mut record) = rollback_record::stored(current, &self.plan.stack)
            .pop()
            .cloned()
        else {
            return Ok(());
        };

        let labels = &mut record.spec.labels;
        if labels.remove(rollback_record::UNFINISHED_LABEL).is_some() {
            self.update_file(Kind::Config, &record).await?;
        }
        Ok(())
    }

    async fn remove_unused_files(&self, current: &Cluster) -> Result<(), CliError> {
        // The daemon decides which spec a service can roll back to, and does not protect the files of that spec.
        let used: BTreeSet<&str> = current
            .services
            .values()
            .flat_map(|service| service.previous_spec.iter().chain([&service.spec]))
            .flat_map(|spec| versions::used_ids(spec, current))
            .collect();

        let mut unused = self.plan.unused_files.clone();
        unused.retain(|file| !used.contains(&*file.id));
        self.remove(&unused).await
    }

    async fn remove(&self, removals: &[Removal]) -> Result<(), CliError> {
        if rm::remove_all(self.client, removals).await? {
            return Ok(());
        }
        Err(CliError::Failed(format!(
            "failed to remove some resources from stack: {}",
            self.plan.stack
        )))
    }

    async fn remove_records(&self) -> Result<(), CliError> {
        for record in rollback_record::stored(self.cluster, &self.plan.stack) {
            self.client
                .delete(&format!("/configs/{}", escape(&record.id)))
                .await
                .map_err(failed("remove config", &record.spec.name))?;
        }
        Ok(())
    }
}

fn print_line(line: &str) -> Result<(), CliError> {
    print(&format!("{}\n", printable(line)))
}

fn failed<E: Display>(verb: &str, name: &str) -> impl FnOnce(E) -> CliError {
    move |error| CliError::Failed(format!("failed to {verb} {name}: {error}"))
}
