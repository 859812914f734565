//! Translates the plan of a command into that of the state machine which carries it out. Pure.

use std::collections::BTreeSet;

use shoal_compose::Condition;
use shoal_protocol::Level;
use shoal_protocol::spec::FailureAction;
use shoal_protocol::spec::schedule::Schedule;
use shoal_release::{Change, Dependency, Need, RouteRules, Step};

use super::Executor;
use crate::commands::route::deployed::Baseline;
use crate::commands::stack::plan::{Action, RecordChange, ServiceStep, versions};

impl Executor<'_> {
    /// Returns the plan of a release that requires no route, and is not undone.
    pub(super) fn release_plan(&self) -> shoal_release::Plan {
        let sent_files = versions::sent_names(self.cluster, &self.plan.new_files);
        shoal_release::Plan {
            steps: self
                .plan
                .services
                .iter()
                .map(|step| self.release_step(step))
                .collect(),
            members: Vec::new(),
            routes: RouteRules::default(),
            sent_files: sent_files.into_iter().map(str::to_owned).collect(),
            pulls_images: self.idle_steps().next().is_some(),
            is_detached: self.args.detach,
            timeout: self.args.limit(),
        }
    }

    /// Returns the plan of a release that is judged by its routes, and undone if it fails.
    pub(super) fn checked_release_plan(&self, baseline: &Baseline) -> shoal_release::Plan {
        let release = &self.plan.release;
        let mut exempt =
            BTreeSet::from_iter(self.plan.pruned.iter().map(|removal| removal.name.clone()));
        for spec in self.plan.services.iter().map(|step| &step.spec) {
            if spec.update_policy().failure_action == FailureAction::Continue {
                exempt.insert(spec.name.clone());
            }
        }

        let has_changes = self
            .plan
            .services
            .iter()
            .any(|step| step.action != Action::Keep);
        let routes = RouteRules {
            worked: baseline.statuses.keys().cloned().collect(),
            sites: release.sites.clone(),
            exempt,
            warms_up: has_changes || !release.members.is_empty(),
        };

        // A rollback only returns to the version that it has replaced if that was serving.
        let is_undone = !self.is_rollback() || baseline.is_working;
        let mut plan = shoal_release::Plan {
            routes,
            ..self.release_plan()
        };
        if !is_undone {
            return plan;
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
        plan
    }

    pub(super) fn is_rollback(&self) -> bool {
        self.plan.record == RecordChange::Consume
    }

    /// Returns the steps whose image no task pulls now. The login may have expired by the time that one does.
    pub(super) fn idle_steps(&self) -> impl Iterator<Item = &ServiceStep> {
        self.plan.services.iter().filter(|step| {
            let spec = &step.spec;
            let is_new = step.action != Action::Keep || self.plan.release.has_member(&spec.name);
            let is_idle = matches!(Schedule::of(spec), Ok(Some(_)))
                || (is_new && spec.tasks_at_once() == Some(0));
            is_idle && self.cluster.has_level(Level::RELEASES)
        })
    }

    fn release_step(&self, step: &ServiceStep) -> Step {
        let name = step.spec.name.as_str();
        let is_partner = self
            .plan
            .services
            .iter()
            .any(|other| other.partners().contains(name));
        let has_requests = self.args.with_registry_auth || step.is_handover() || is_partner;
        let before = self.cluster.services.get(name);

        Step {
            spec: step.spec.clone(),
            before: before.map(|service| (service.version.index, service.spec.clone())),
            change: match step.action {
                Action::Keep if has_requests => Change::Refresh,
                Action::Keep => Change::Keep,
                Action::Create => Change::Create,
                Action::Update => Change::Update,
                Action::Rollback => Change::Rollback,
            },
            dependencies: self.dependencies(step),
            is_migration: step.is_one_shot,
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
        if self.args.detach {
            return dependencies;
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
