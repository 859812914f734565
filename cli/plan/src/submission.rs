//! Turns a draft into the plan of a release, and into all else that its submission stores.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_compose::Condition;
use shoal_protocol::Kind;
use shoal_protocol::image::without_digest;
use shoal_protocol::spec::schedule::Schedule;
use shoal_protocol::spec::{FailureAction, ServiceSpec};
use shoal_protocol::stack::{Request, RouteStatuses};
use shoal_release::{
    Change, Dependency, Need, Plan, Pull, Purpose, Route, RouteRules, Step, Submission,
};

use crate::cluster::Cluster;
use crate::draft::{Action, Draft, ServiceStep};
use crate::{succession, versions};

/// The flags that every kind of release has.
#[derive(Debug, Clone, Copy, Default)]
pub struct Settings {
    /// True if the release is neither judged by its routes nor undone.
    pub skips_checks: bool,
    /// True if the client sends its logins, which an unchanged service gets too.
    pub sends_logins: bool,
    /// The user's limit for all services to converge.
    pub timeout: Option<Duration>,
}

/// What the client has created and found out since it got the draft.
#[derive(Debug, Default)]
pub struct Preparation {
    /// The IDs of the new secrets and configs, by their kinds and names.
    pub file_ids: BTreeMap<(Kind, String), String>,
    /// The routes of the stack that work now.
    pub routes: RouteStatuses,
    /// The images among those of [`Draft::idle_specs`] that a node has.
    pub present_images: BTreeSet<String>,
}

impl Draft {
    /// Returns the specs whose image no task pulls now. The login may have expired by the time that one does.
    pub fn idle_specs(&self) -> impl Iterator<Item = &ServiceSpec> {
        let idle = self.services.iter().filter(|step| {
            let is_new = step.action != Action::Keep || self.has_member(&step.spec.name);
            matches!(Schedule::of(&step.spec), Ok(Some(_)))
                || (is_new && step.spec.tasks_at_once() == Some(0))
        });
        idle.map(|step| &step.spec)
    }

    /// Returns the submission of the command `request`, without logins.
    pub fn submission(
        &self,
        request: Request,
        settings: Settings,
        prepared: &Preparation,
        cluster: &Cluster,
    ) -> Submission {
        let sent_files = versions::sent_names(cluster, &self.new_files);
        let steps = self
            .services
            .iter()
            .map(|step| self.plan_step(step, settings, prepared, cluster));
        let pulls = self.idle_specs().map(|spec| Pull {
            service: spec.name.clone(),
            is_required: !prepared
                .present_images
                .contains(&spec.task_template.container_spec.image),
        });

        let mut plan = Plan {
            steps: steps.collect(),
            sent_files: sent_files.into_iter().map(str::to_owned).collect(),
            pulls: pulls.collect(),
            pruned: self.pruned.clone(),
            obsolete: self.obsolete.clone(),
            purpose: self.purpose,
            skips_checks: settings.skips_checks,
            timeout: settings.timeout,
            ..Plan::default()
        };
        succession::inherit(&mut plan, cluster);

        let routes = self.required_routes(&prepared.routes, cluster);
        if !settings.skips_checks && self.purpose != Purpose::Removal {
            let is_working = !routes.is_empty() && routes.len() == prepared.routes.len();
            self.add_checks(&mut plan, &routes, is_working, cluster);
        }

        // A rollback that can be undone has the version that last served among its members.
        let is_unproven = self
            .rollback
            .as_ref()
            .is_some_and(|members| !members.is_empty())
            && (self.purpose == Purpose::Deployment || plan.members.is_empty());
        Submission {
            version: cluster.record.version,
            request: Request {
                changes: self.summary(cluster),
                commit: self.commit.clone().unwrap_or(request.commit),
                ..request
            },
            plan,
            rollback: self.rollback.clone(),
            is_unproven,
            routes,
            logins: BTreeMap::new(),
            new_images: cluster.new_images.clone(),
        }
    }

    /// Returns the routes that have to work afterwards. Neither a retry nor a rollback may succeed because the deployment
    /// before it has broken the site.
    fn required_routes(&self, working: &RouteStatuses, cluster: &Cluster) -> RouteStatuses {
        let mut routes = working.clone();
        if self.purpose == Purpose::Rollback || !cluster.record.unproven.is_empty() {
            routes.extend(cluster.record.routes.clone());
        }
        // The earlier version may lack a page.
        if self.purpose == Purpose::Rollback {
            routes.values_mut().for_each(|status| *status = None);
        }
        routes
    }

    /// Lets a release be judged by its routes, and undone if it fails.
    fn add_checks(
        &self,
        plan: &mut Plan,
        routes: &RouteStatuses,
        is_working: bool,
        cluster: &Cluster,
    ) {
        let mut exempt =
            BTreeSet::from_iter(plan.pruned.iter().map(|removal| removal.name.clone()));
        for spec in plan.steps.iter().map(|step| &step.spec) {
            if spec.update_policy().failure_action == FailureAction::Continue {
                exempt.insert(spec.name.clone());
            }
        }

        let mut sites = self.sites.clone();
        if self.purpose == Purpose::Deployment {
            sites.extend(with_new_routes(plan, cluster));
        }
        if let Some(predecessor) = cluster
            .record
            .running
            .as_ref()
            .filter(|_| !plan.inherited.is_empty())
        {
            sites.extend(predecessor.sites.clone());
        }

        let statuses = routes
            .iter()
            .filter_map(|(name, status)| Some((name.clone(), (*status)?)));
        plan.routes = RouteRules {
            worked: routes.keys().cloned().collect(),
            statuses: statuses.collect(),
            sites,
            exempt,
            are_all_judged: true,
            warms_up: plan.steps.iter().any(|step| step.change.has_new_spec())
                || !self.members.is_empty(),
        };

        // A rollback only returns to the version that it has replaced if that was serving.
        if self.purpose == Purpose::Rollback && !is_working {
            return;
        }
        // The cluster's own rollback has no guard. While the site works, the earlier version has to prove itself.
        for step in &mut plan.steps {
            if step.change == Change::Rollback
                && step.spec.is_guarded()
                && cluster.is_steady(&step.spec.name)
            {
                step.change = Change::Update;
            }
        }
        plan.members.clone_from(&self.members);
    }

    fn plan_step(
        &self,
        step: &ServiceStep,
        settings: Settings,
        prepared: &Preparation,
        cluster: &Cluster,
    ) -> Step {
        let name = step.spec.name.as_str();
        let before = cluster.services.get(name);
        let mut partners = self
            .services
            .iter()
            .flat_map(|other| other.handover.partners());
        // The daemon does not reveal stored credentials, so they are sent for an unchanged service too.
        let has_requests = settings.sends_logins
            || !step.handover.is_empty()
            || partners.any(|other| other == name);
        let (change, mut spec) = match before {
            Some(running) if step.action == Action::Keep && has_requests => {
                (Change::Refresh, running.spec.clone())
            }
            Some(_) | None => (step.action.into(), step.spec.clone()),
        };

        for (kind, name, id) in versions::references(&mut spec) {
            if let Some(new) = prepared.file_ids.get(&(kind, name.clone())) {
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
        let is_rollback = self.purpose == Purpose::Rollback;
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
            let is_awaited = self.step(name).is_some_and(|other| {
                // Two new services may need each other to get ready, as a database does its initialiser.
                let are_new = step.action == Action::Create && other.action == Action::Create;
                other.spec.checks_readiness() && !other.is_one_shot && !are_new
            });
            let is_optional = step
                .after
                .iter()
                .any(|other| other.service == *name && !other.is_required);

            if is_awaited && !is_optional && (is_rollback || self.has_member(name)) {
                dependencies.push(Dependency {
                    service: name.clone(),
                    need: Need::NewVersion,
                    is_required: !is_rollback,
                });
            }
        }

        dependencies.extend(step.follows.iter().map(|name| Dependency {
            service: name.clone(),
            need: Need::Ready,
            is_required: true,
        }));
        dependencies
    }

    /// Lists the services that change, and their new images. Other values are omitted, as they may be passwords.
    fn summary(&self, cluster: &Cluster) -> String {
        let mut changes = Vec::new();
        for step in &self.services {
            let name = &step.spec.name;
            let verb = match step.action {
                Action::Keep => continue,
                Action::Create => "create",
                Action::Update | Action::Rollback => "update",
            };

            let image = &step.spec.task_template.container_spec.image;
            let before = cluster
                .spec(name)
                .map(|spec| &spec.task_template.container_spec.image);
            if before == Some(image) && !cluster.new_images.contains(name) {
                changes.push(format!("{verb} {name}"));
            } else {
                changes.push(format!("{verb} {name} ({})", without_digest(image)));
            }
        }

        let replaced = self
            .services
            .iter()
            .flat_map(|step| &step.handover.replaces);
        changes.extend(
            replaced
                .chain(&self.pruned)
                .map(|removal| format!("remove {}", removal.name)),
        );

        // Its result is that of the release which it finishes.
        let running = cluster
            .record
            .running
            .as_ref()
            .map(|running| running.entry.revision);
        if let Some(revision @ 1..) = running.filter(|_| changes.is_empty()) {
            changes.push(format!("take over revision {revision}"));
        }
        changes.join(", ")
    }
}

/// Returns the names of the services to which a plan gives a route that no service has now.
fn with_new_routes(plan: &Plan, cluster: &Cluster) -> BTreeSet<String> {
    let deployed = cluster
        .services
        .values()
        .flat_map(|service| Route::of(&service.spec));
    let deployed = BTreeSet::from_iter(deployed.map(|route| route.name()));

    let planned = plan.steps.iter().flat_map(|step| Route::of(&step.spec));
    let new = planned.filter(|route| !deployed.contains(&route.name()));
    new.map(|route| route.service).collect()
}
