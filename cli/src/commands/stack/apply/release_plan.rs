//! Translates the plan of a command into that of the state machine which carries it out.

use std::collections::BTreeSet;

use shoal_compose::Condition;
use shoal_protocol::spec::FailureAction;
use shoal_protocol::spec::schedule::Schedule;
use shoal_release::{Change, Dependency, Need, Pull, Purpose, RouteRules, Step};

use super::Executor;
use super::driver::OUTAGE_MAX;
use super::objects::NewIds;
use crate::commands::route::deployed::Baseline;
use crate::commands::stack::plan::{Action, RecordChange, ServiceStep, handover, versions};
use crate::error::CliError;
use crate::registry::is_on_a_node;

impl Executor<'_> {
    /// Returns the plan of the release, as the client would drive it. `ids` are those of the files that it has created.
    pub(super) async fn release_plan(
        &self,
        baseline: &Baseline,
        ids: &NewIds<'_>,
    ) -> Result<shoal_release::Plan, CliError> {
        let sent_files = versions::sent_names(self.cluster, &self.plan.new_files);
        let steps = self
            .plan
            .services
            .iter()
            .map(|step| self.release_step(step, ids));
        let mut plan = shoal_release::Plan {
            steps: steps.collect(),
            sent_files: sent_files.into_iter().map(str::to_owned).collect(),
            pruned: handover::pruned_services(self.plan),
            purpose: if self.is_rollback() {
                Purpose::Rollback
            } else {
                Purpose::Deployment
            },
            skips_checks: self.args.skip_checks,
            is_detached: self.args.detach,
            timeout: self.args.limit(),
            outage_max: Some(OUTAGE_MAX),
            ..shoal_release::Plan::default()
        };

        for spec in self.idle_steps().map(|step| &step.spec) {
            let image = &spec.task_template.container_spec.image;
            plan.pulls.push(Pull {
                service: spec.name.clone(),
                is_required: !is_on_a_node(self.client, image).await?,
            });
        }
        if self.is_checked() {
            self.add_checks(&mut plan, baseline);
        }
        Ok(plan)
    }

    /// Lets a release be judged by its routes, and undone if it fails.
    fn add_checks(&self, plan: &mut shoal_release::Plan, baseline: &Baseline) {
        let release = &self.plan.release;
        let mut exempt =
            BTreeSet::from_iter(plan.pruned.iter().map(|removal| removal.name.clone()));
        for spec in plan.steps.iter().map(|step| &step.spec) {
            if spec.update_policy().failure_action == FailureAction::Continue {
                exempt.insert(spec.name.clone());
            }
        }

        let has_changes = plan.steps.iter().any(|step| step.change.has_new_spec());
        let statuses = baseline.statuses.iter();
        plan.routes = RouteRules {
            worked: baseline.statuses.keys().cloned().collect(),
            statuses: statuses
                .filter_map(|(name, status)| Some((name.clone(), (*status)?)))
                .collect(),
            sites: release.sites.clone(),
            exempt,
            warms_up: has_changes || !release.members.is_empty(),
        };

        // A rollback only returns to the version that it has replaced if that was serving.
        if self.is_rollback() && !baseline.is_working {
            return;
        }

        // The cluster's own rollback has no guard. While the site works, the earlier version has to prove itself.
        for step in &mut plan.steps {
            if step.change == Change::Rollback
                && step.spec.is_guarded()
                && self.cluster.is_steady(&step.spec.name)
            {
                step.change = Change::Update;
            }
        }
        plan.members.clone_from(&release.members);
    }

    pub(super) fn is_rollback(&self) -> bool {
        self.plan.record == RecordChange::Consume
    }

    /// Returns the steps whose image no task pulls now. The login may have expired by the time that one does.
    fn idle_steps(&self) -> impl Iterator<Item = &ServiceStep> {
        self.plan.services.iter().filter(|step| {
            let spec = &step.spec;
            let is_new = step.action != Action::Keep || self.plan.release.has_member(&spec.name);
            matches!(Schedule::of(spec), Ok(Some(_))) || (is_new && spec.tasks_at_once() == Some(0))
        })
    }

    fn release_step(&self, step: &ServiceStep, ids: &NewIds<'_>) -> Step {
        let name = step.spec.name.as_str();
        let before = self.cluster.services.get(name);
        let mut partners = self
            .plan
            .services
            .iter()
            .flat_map(|other| other.handover.partners());
        // The daemon does not reveal stored credentials, so they are sent for an unchanged service too.
        let has_requests = self.args.with_registry_auth
            || !step.handover.is_empty()
            || partners.any(|other| other == name);

        let (change, mut spec) = match before {
            Some(running) if step.action == Action::Keep && has_requests => {
                (Change::Refresh, running.spec.clone())
            }
            Some(_) | None => (step.action.into(), step.spec.clone()),
        };
        // Secrets and configs that this deployment creates had no ID when the plan was made.
        for (kind, name, id) in versions::references(&mut spec) {
            if let Some(new) = ids.get(&(kind, name)) {
                id.clone_from(new);
            }
        }

        Step {
            spec,
            before: before.map(|service| (service.version.index, service.spec.clone())),
            change,
            dependencies: self.dependencies(step),
            is_migration: step.is_one_shot,
            handover: step.handover.clone(),
        }
    }

    fn dependencies(&self, step: &ServiceStep) -> Vec<Dependency> {
        let mut dependencies = Vec::new();
        for dependency in &step.after {
            dependencies.push(Dependency {
                service: dependency.service.clone(),
                need: match dependency.condition {
                    Condition::Started => Need::Started,
                    Condition::Healthy => Need::Healthy,
                    Condition::Completed => Need::Completed,
                },
                is_required: dependency.is_required,
            });
        }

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
                && (self.is_rollback() || self.plan.release.has_member(name))
            {
                dependencies.push(Dependency {
                    service: name.clone(),
                    need: Need::NewVersion,
                    is_required: !self.is_rollback(),
                });
            }
        }
        dependencies
    }
}
