//! Decides which services make up a release, and which of them return to their previous version if it fails.

use shoal_compose::StackService;
use shoal_protocol::spec::image_volumes::DATA_OF;
use shoal_protocol::spec::schedule::Schedule;
use shoal_protocol::spec::{FailureAction, ServiceSpec};
use shoal_release::{Member, OnFailure};

use super::guard::{Sites, has_routes};
use super::{Action, Plan, ServiceStep, versions};
use crate::commands::stack::cluster::Cluster;
use crate::commands::stack::history_record;
use crate::commands::stack::release::Release;
use crate::commands::stack::rollback_record::{Previous, Record};

/// Decides what a failure does to a service whose defaults are filled in. `has_opted_in` is true if its file asks for a
/// guard.
pub(super) fn on_failure(service: &StackService, has_opted_in: bool) -> OnFailure {
    let spec = &service.spec;
    if !service.explicit.failure_action && !has_opted_in {
        return by_default(spec);
    }
    match spec.update_policy().failure_action {
        FailureAction::Rollback => OnFailure::Return,
        FailureAction::Pause | FailureAction::Continue => OnFailure::Configured,
    }
}

fn by_default(spec: &ServiceSpec) -> OnFailure {
    if !spec.checks_readiness() && !is_scheduled(spec) {
        OnFailure::Configured
    } else if spec.suits_default_guard() && !spec.labels.contains_key(DATA_OF) {
        OnFailure::ReturnIfStateless
    } else {
        OnFailure::Stateful
    }
}

impl Release {
    /// Finds the members in the deployment's rollback `record`.
    pub(super) fn new(record: &Record, sites: &Sites, plan: &Plan, cluster: &Cluster) -> Self {
        let mut release = Self::default();
        if !history_record::has_good_state(cluster, &plan.stack) {
            return release;
        }

        for previous in &record.services {
            let step = plan.step(&previous.name);
            let on_failure = match (step, &previous.spec) {
                (Some(step), None) if is_scheduled(&step.spec) => step.on_failure,
                _ if previous.runs_once => OnFailure::RanOnce,
                (Some(step), _) => step.on_failure,
                (None, Some(spec)) if spec.checks_readiness() => by_default(spec),
                (None, _) => OnFailure::Configured,
            };
            release.members.push(Member {
                name: previous.name.clone(),
                previous: previous
                    .spec
                    .clone()
                    .map(|spec| with_stored_files(spec, cluster)),
                on_failure,
            });

            let Some(step) = step.filter(|step| is_checked_version(step, previous, cluster)) else {
                continue;
            };
            if has_routes(&step.spec) {
                release.sites.insert(previous.name.clone());
            } else if step.spec.is_guarded() {
                let fronts = sites
                    .iter()
                    .filter(|(_, needed)| needed.contains(&previous.name));
                release.sites.extend(fronts.map(|(site, _)| site.clone()));
            }
        }

        for step in &plan.services {
            release.link(step, cluster);
        }
        release
    }

    /// Finds the members of a rollback. One that hands data, ports or routes back has none, and so is not undone.
    ///
    /// A stateful service returns too: the version that it returns to has last served on its data.
    pub(crate) fn of_rollback(plan: &Plan, cluster: &Cluster) -> Self {
        let mut release = Self::default();
        if plan.services.iter().any(|step| !step.handover.is_empty()) {
            return release;
        }

        for step in plan
            .services
            .iter()
            .filter(|step| step.action != Action::Keep)
        {
            release.members.push(Member {
                name: step.spec.name.clone(),
                previous: cluster.spec(&step.spec.name).cloned(),
                on_failure: match by_default(&step.spec) {
                    OnFailure::ReturnIfStateless | OnFailure::Stateful => OnFailure::Return,
                    other => other,
                },
            });
        }
        release
    }

    /// Lets all services of a handover stay if one of them does.
    fn link(&mut self, step: &ServiceStep, cluster: &Cluster) {
        let names = step.handover.partners().chain([step.spec.name.as_str()]);
        let (returning, staying): (Vec<&str>, Vec<&str>) =
            names.partition(|name| self.returns(name, cluster));
        if staying.is_empty() {
            return;
        }

        for member in &mut self.members {
            if returning.contains(&member.name.as_str()) {
                member.on_failure = OnFailure::Linked;
            }
        }
    }
}

/// Returns an earlier spec with the current version of each secret or config that was removed since.
fn with_stored_files(mut spec: ServiceSpec, cluster: &Cluster) -> ServiceSpec {
    let chosen = versions::successors(&spec, cluster);
    if !chosen.is_empty() {
        versions::resolve(&mut spec, &chosen, cluster);
    }
    spec
}

fn is_scheduled(spec: &ServiceSpec) -> bool {
    matches!(Schedule::of(spec), Ok(Some(_)))
}

/// Returns true if a step gives a deployed service a new version that has to be checked.
fn is_checked_version(step: &ServiceStep, previous: &Previous, cluster: &Cluster) -> bool {
    let is_new = previous.spec.as_ref().is_some_and(|old| {
        !old.as_shown().has_same_tasks(&step.spec.as_shown())
            || cluster.new_images.contains(&old.name)
    });
    is_new
        && step.spec.checks_readiness()
        && step.spec.update_policy().failure_action != FailureAction::Continue
}

#[cfg(test)]
mod tests {
    use crate::commands::stack::testing::Fixture;

    fn shop(image: &str, replicas: u32) -> String {
        let data = "volumes: ['data:/data']";
        format!(
            "volumes: {{data: {{}}}}
services:
  proxy: {{image: p, depends_on: [app], labels: {{shoal.http.80: a.test}}}}
  app: {{image: {image}, depends_on: {{migrate: {{condition: service_completed_successfully}}}}, links: [api, db]}}
  api: {{image: {image}, deploy: {{replicas: {replicas}}}}}
  migrate: {{image: {image}}}
  worker: {{image: {image}}}
  db: {{image: {image}, {data}}}
  uploads: {{image: {image}, {data}, labels: {{shoal.update: guarded}}}}
  paused: {{image: {image}, deploy: {{update_config: {{failure_action: pause}}}}}}
  swarm: {{image: {image}, labels: {{shoal.update: swarm}}}}"
        )
    }

    #[test]
    fn the_stateless_dependencies_of_a_site_are_guarded() {
        let mut fixture = Fixture::new();
        fixture.deploy(&shop("a", 1));

        let guarded = fixture
            .cluster
            .services
            .iter()
            .filter(|(_, service)| service.spec.is_guarded());
        assert_eq!(
            Vec::from_iter(guarded.map(|(name, _)| name)),
            ["s_api", "s_app", "s_proxy", "s_uploads"]
        );
    }

    #[test]
    fn stateless_services_return_and_explicit_settings_win() {
        let mut fixture = Fixture::new();
        assert!(
            fixture
                .plan(&shop("a", 1))
                .unwrap()
                .release
                .members
                .is_empty()
        );
        fixture.release(&shop("a", 1), "");

        let release = fixture.plan(&shop("b", 1)).unwrap().release;
        let returning = release
            .members
            .iter()
            .map(|member| &member.name)
            .filter(|name| release.returns(name, &fixture.cluster));
        assert_eq!(
            Vec::from_iter(returning),
            ["s_api", "s_app", "s_uploads", "s_worker"]
        );
        assert_eq!(Vec::from_iter(release.sites), ["s_proxy"]);
    }

    #[test]
    fn a_new_scheduled_job_returns_too() {
        let mut fixture = Fixture::new();
        fixture.release(&shop("a", 1), "");

        let job = "\n  cron: {image: b, deploy: {mode: replicated-job, labels: {shoal.schedule: '0 0 * * *'}}}";
        let release = fixture.plan(&(shop("b", 1) + job)).unwrap().release;
        assert!(release.returns("s_cron", &fixture.cluster));
    }

    #[test]
    fn scaling_a_backend_does_not_require_its_site_to_work() {
        let mut fixture = Fixture::new();
        fixture.release(&shop("a", 1), "");
        assert!(
            fixture
                .plan(&shop("a", 5))
                .unwrap()
                .release
                .sites
                .is_empty()
        );
    }
}
