//! Decides which services make up a release, and which of them return to their previous version if it fails.

use shoal_compose::StackService;
use shoal_protocol::spec::{FailureAction, ServiceSpec};
use shoal_release::{Member, OnFailure};

use crate::cluster::Cluster;
use crate::deployment::guard::{Sites, has_routes};
use crate::draft::{Draft, ServiceStep};
use crate::history;
use crate::versions;

/// Decides what a failure does to a service whose defaults are filled in. `has_opted_in` is true if its file asks for a
/// guard. `listed` are all services of that file.
pub(crate) fn on_failure(
    service: &StackService,
    has_opted_in: bool,
    listed: &[ServiceSpec],
) -> OnFailure {
    let spec = &service.spec;
    if !service.explicit.failure_action && !has_opted_in {
        let only_shares_data = !spec.suits_default_guard() && !spec.has_own_data(listed.iter());
        return match OnFailure::by_default(spec) {
            OnFailure::Stateful if only_shares_data => OnFailure::Return,
            default => default,
        };
    }
    match spec.update_policy().failure_action {
        FailureAction::Rollback => OnFailure::Return,
        FailureAction::Pause | FailureAction::Continue => OnFailure::Configured,
    }
}

/// Makes the services that may run an unproven version after a draft its members, and finds the sites that show whether they
/// work. A stack that has never served has nothing to return to.
pub(crate) fn add(unproven: &[Member], sites: &Sites, draft: &mut Draft, cluster: &Cluster) {
    if !history::has_good_state(cluster, &draft.stack) {
        return;
    }

    for member in unproven {
        let step = draft.step(&member.name);
        let on_failure = match step {
            Some(step) if member.on_failure != OnFailure::RanOnce => step.on_failure,
            Some(_) | None => member.on_failure,
        };

        let shown_by = match step.filter(|step| is_checked_version(step, member, cluster)) {
            Some(step) if has_routes(&step.spec) => vec![member.name.clone()],
            Some(step) if step.spec.is_guarded() => {
                let fronts = sites
                    .iter()
                    .filter(|(_, needed)| needed.contains(&member.name));
                fronts.map(|(site, _)| site.clone()).collect()
            }
            Some(_) | None => Vec::new(),
        };
        draft.sites.extend(shown_by);
        draft.members.push(Member {
            name: member.name.clone(),
            previous: member
                .previous
                .clone()
                .map(|spec| with_stored_files(spec, cluster)),
            on_failure,
        });
    }

    for step in &draft.services {
        link(step, &mut draft.members, cluster);
    }
}

/// Lets all services of a handover stay if one of them does.
fn link(step: &ServiceStep, members: &mut [Member], cluster: &Cluster) {
    let names = step.handover.partners().chain([step.spec.name.as_str()]);
    let (returning, staying): (Vec<&str>, Vec<&str>) =
        names.partition(|name| returns(members, name, cluster));
    if staying.is_empty() {
        return;
    }

    for member in members {
        if returning.contains(&member.name.as_str()) {
            member.on_failure = OnFailure::Linked;
        }
    }
}

/// Returns true if a service returns to its previous version when the release fails, as far as is known before.
fn returns(members: &[Member], name: &str, cluster: &Cluster) -> bool {
    let has_data = cluster.states.get(name).is_some_and(|state| state.has_data);
    let mut members = members.iter();
    members
        .any(|member| member.name == name && member.on_failure.reason_to_stay(has_data).is_none())
}

/// Returns an earlier spec with the current version of each secret or config that was removed since.
fn with_stored_files(mut spec: ServiceSpec, cluster: &Cluster) -> ServiceSpec {
    let chosen = versions::successors(&spec, cluster);
    if !chosen.is_empty() {
        versions::resolve(&mut spec, &chosen, cluster);
    }
    spec
}

/// Returns true if a step gives a deployed service a new version that has to be checked.
fn is_checked_version(step: &ServiceStep, member: &Member, cluster: &Cluster) -> bool {
    let is_new = member.previous.as_ref().is_some_and(|old| {
        !old.as_shown().has_same_tasks(&step.spec.as_shown())
            || cluster.new_images.contains(&old.name)
    });
    is_new
        && step.spec.checks_readiness()
        && step.spec.update_policy().failure_action != FailureAction::Continue
}

#[cfg(test)]
mod tests {
    use crate::tests::fixture::Fixture;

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
        assert!(fixture.plan(&shop("a", 1)).unwrap().members.is_empty());
        fixture.release(&shop("a", 1), "");

        let release = fixture.plan(&shop("b", 1)).unwrap();
        let returning = release
            .members
            .iter()
            .map(|member| &member.name)
            .filter(|name| super::returns(&release.members, name, &fixture.cluster));
        assert_eq!(
            Vec::from_iter(returning),
            ["s_api", "s_app", "s_uploads", "s_worker"]
        );
        assert_eq!(Vec::from_iter(release.sites), ["s_proxy"]);
    }

    #[test]
    fn replicas_that_share_their_uploads_return_with_their_worker() {
        let file = |image, replicas| {
            format!(
                "volumes: {{uploads: {{}}, cache: {{}}}}
services:
  web: {{image: {image}, volumes: ['uploads:/data'], deploy: {{replicas: {replicas}, labels: {{shoal.http.80: a.test}}}}}}
  worker: {{image: {image}, volumes: ['uploads:/data']}}
  indexer: {{image: {image}, volumes: ['uploads:/data', 'cache:/cache']}}"
            )
        };

        for (replicas, want) in [(2, &["s_web", "s_worker"][..]), (1, &[])] {
            let mut fixture = Fixture::new();
            fixture.release(&file("a", replicas), "");
            assert_eq!(
                fixture.cluster.spec("s_web").unwrap().is_guarded(),
                replicas > 1
            );

            let release = fixture.plan(&file("b", replicas)).unwrap();
            let members = release.members.iter().map(|member| &member.name);
            let mut returning = Vec::from_iter(
                members.filter(|name| super::returns(&release.members, name, &fixture.cluster)),
            );
            returning.sort();
            assert_eq!(returning, want);
        }
    }

    #[test]
    fn a_new_scheduled_job_returns_too() {
        let mut fixture = Fixture::new();
        fixture.release(&shop("a", 1), "");

        let job = "\n  cron: {image: b, deploy: {mode: replicated-job, labels: {shoal.schedule: '0 0 * * *'}}}";
        let release = fixture.plan(&(shop("b", 1) + job)).unwrap();
        assert!(super::returns(&release.members, "s_cron", &fixture.cluster));
    }

    #[test]
    fn scaling_a_backend_does_not_require_its_site_to_work() {
        let mut fixture = Fixture::new();
        fixture.release(&shop("a", 1), "");
        assert!(fixture.plan(&shop("a", 5)).unwrap().sites.is_empty());
    }
}
