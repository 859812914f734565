//! Waits until the services of a plan have converged, and watches the release as a whole meanwhile.

use std::future::pending;
use std::time::Duration;

use shoal_protocol::docker_api::{Service, Task};
use shoal_protocol::spec::schedule::Schedule;
use shoal_protocol::value::UpdateState;
use shoal_protocol::{Level, TaskState};
use tokio::time::sleep;

use super::{Abort, Executor, failed};
use crate::client::escape;
use crate::commands::route::deployed::{Baseline, Routes};
use crate::commands::stack::build::is_on_a_node;
use crate::commands::stack::outcome;
use crate::commands::stack::plan::{Action, diff};
use crate::error::CliError;
use crate::output::warn;
use crate::progress::{self, Changed, Intent, Watchdog};
use crate::time::parse_rfc3339;

/// Time between two looks at the release.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);

/// Timeout for nodes to pull the image of a service without tasks.
const PULL_TIMEOUT: Duration = Duration::from_secs(15 * 60);

impl Executor<'_> {
    /// Waits until the services have converged to the plan's versions. Returns false if the user interrupts the wait.
    pub(super) async fn wait_for_services(
        &self,
        written: &[Changed],
        baseline: &Baseline,
        watchdog: &Watchdog,
    ) -> Result<bool, Abort> {
        let mut services = written.to_vec();
        services.retain(|service| !self.is_steady(&service.name));
        let done = self.plan.services.len();

        let converged = progress::wait_for_stack(
            self.client,
            &services,
            watchdog,
            |service| self.is_undone_by(service),
            self.args.quiet,
        );
        let outcome = tokio::select! {
            biased;
            outcome = converged => outcome,
            failure = self.late_crash(&services) => return Err(Abort::Services { failures: vec![failure], done }),
            abort = self.broken_front(&services, baseline) => return Err(abort),
        };

        if !outcome.failures.is_empty() {
            let failures = outcome
                .failures
                .into_iter()
                .map(|(service, reason)| (service.clone(), reason))
                .collect();
            return Err(Abort::Services { failures, done });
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

        for service in written {
            self.confirm_version(service).await?;
        }
        Ok(true)
    }

    /// Completes if a new task crashes after its own update has completed, while others are still watched.
    async fn late_crash(&self, services: &[Changed]) -> (Changed, String) {
        let watched = Vec::from_iter(services.iter().filter(|service| self.is_watched(service)));
        loop {
            sleep(WATCH_INTERVAL).await;
            for &changed in &watched {
                if let Ok((service, tasks)) = progress::read(self.client, changed).await
                    && let Some(task) = crash_after_update(&service, &tasks)
                {
                    let reason = format!(
                        "{}: the new version has crashed: {}",
                        changed.name, task.status.err
                    );
                    return (changed.clone(), reason);
                }
            }
        }
    }

    /// Returns true for an updated service, unless its user has said which failures count.
    fn is_watched(&self, service: &Changed) -> bool {
        let has_own_limits = self.plan.step(&service.name).is_some_and(|step| {
            step.spec.chosen_monitor().is_some()
                || !step.spec.update_policy().is_exceeded_by(1, usize::MAX)
        });
        service.intent == Intent::Update && self.is_undone_by(service) && !has_own_limits
    }

    /// Completes if a site keeps failing with a new backend, whose old tasks may then still be in reserve.
    async fn broken_front(&self, services: &[Changed], baseline: &Baseline) -> Abort {
        let fronts = &self.plan.release.fronts;
        if fronts.is_empty() || !self.is_checked() {
            return pending().await;
        }

        // Until each service has a new task, the old and the new version may well not fit together.
        for service in services
            .iter()
            .filter(|service| service.intent == Intent::Update)
        {
            while !self.has_started(service).await {
                sleep(progress::POLL_INTERVAL).await;
            }
        }

        loop {
            let fronts = self
                .routed_specs()
                .filter(|spec| fronts.contains(&spec.name));
            let routes = Routes::check(self.client, fronts, true, baseline).await;
            if let Some(cause) = routes.rejection(baseline) {
                return Abort::Routes { routes, cause };
            }
            sleep(WATCH_INTERVAL).await;
        }
    }

    async fn has_started(&self, changed: &Changed) -> bool {
        let Ok((service, tasks)) = progress::read(self.client, changed).await else {
            return false;
        };
        let is_idle = service.schedule().is_some() || service.spec.tasks_at_once() == Some(0);
        is_idle
            || tasks
                .iter()
                .any(|task| matches!(task.status.state, TaskState::Running | TaskState::Complete))
    }

    /// Has nodes pull the images that no task pulls now. The login may have expired by the time that one does.
    pub(super) async fn pull_idle_images(&self) -> Result<(), CliError> {
        if !self.cluster.has_level(Level::RELEASES) {
            return Ok(());
        }

        for step in &self.plan.services {
            let spec = &step.spec;
            let is_new =
                step.action != Action::Keep || self.plan.release.members.contains_key(&spec.name);
            let is_idle = matches!(Schedule::of(spec), Ok(Some(_)))
                || (is_new && spec.tasks_at_once() == Some(0));
            if !is_idle {
                continue;
            }

            let path = format!("/shoal/services/{}/pull", escape(&spec.name));
            // An image that was loaded on one node may not be available to the others.
            if let Err(error) = self.client.post_and_wait(&path, PULL_TIMEOUT).await
                && !is_on_a_node(self.client, &spec.task_template.container_spec.image).await?
            {
                return Err(failed("pull the image of", &spec.name)(error));
            }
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

    /// Fails if a service that was waited for has a different version than the plan's. Clients that ignore the lock,
    /// such as Docker's, may have written one.
    pub(super) async fn confirm_version(&self, changed: &Changed) -> Result<(), CliError> {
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
}

/// Returns a task of a service's current version that has failed since its update completed.
fn crash_after_update<'a>(service: &Service, tasks: &'a [Task]) -> Option<&'a Task> {
    let update = service
        .update_status
        .as_ref()
        .filter(|update| update.state == UpdateState::Completed)?;
    let completed = parse_rfc3339(update.completed_at.as_deref()?)?;
    tasks.iter().find(|task| {
        task.status.state == TaskState::Failed
            && parse_rfc3339(&task.status.timestamp) >= Some(completed)
    })
}
