//! Gives a routed, stateless service guarded updates, unless its file or its deployed spec says otherwise.
//!
//! A stateful service does not get them by default: its new version may be converting the data when it is stopped.

use std::collections::BTreeSet;

use shoal_compose::StackService;
use shoal_protocol::Level;
use shoal_protocol::docker_api::Service;
use shoal_protocol::http::labels;
use shoal_protocol::spec::guard::{GUARDED, IMPLIED_ORDER, ORDER_ONLY, SWARM, UPDATE};
use shoal_protocol::spec::{FailureAction, ServiceSpec, UpdateConfig, UpdateOrder};

use super::diff::Change;
use super::{Action, Plan, ServiceStep};
use crate::commands::stack::cluster::Cluster;
use crate::commands::stack::outcome;

/// Sets the label and the defaults of a service whose current spec is `running`. Returns true if it keeps Swarm's
/// settings only because it was deployed with them, and the user has not been told yet.
pub(super) fn apply(
    service: &mut StackService,
    running: Option<&ServiceSpec>,
    cluster: &Cluster,
    plan: &mut Plan,
) -> bool {
    let spec = &service.spec;
    let is_site = labels::of_routes(&spec.labels).next().is_some()
        && !spec.mode.is_job()
        && !service.is_one_shot;
    let is_explicit = spec.labels.contains_key(UPDATE);
    if is_site && !is_explicit && cluster.has_level(Level::GUARDED_UPDATES) {
        if !spec.suits_default_guard() {
            if running.is_none_or(ServiceSpec::is_guarded)
                && let Some(mount) = spec.data_mounts().next()
            {
                plan.notes.push(format!(
                    "{} writes to {}, so its updates are not guarded; mount that with ':ro', or {}",
                    spec.name,
                    mount.target,
                    opt_in()
                ));
            }
            return false;
        }

        // A deployed service keeps its label, or Swarm's settings if it has none. One that had data until now was
        // unguarded for that reason, so it gets the default like a new one.
        let inherited = match running {
            Some(running) if running.labels.contains_key(UPDATE) => {
                Some(running.labels[UPDATE].as_str())
            }
            Some(running) if running.suits_default_guard() => None,
            Some(_) | None => Some(GUARDED),
        };
        let Some(value) = inherited else { return true };
        service
            .spec
            .labels
            .insert(UPDATE.to_owned(), value.to_owned());
    }

    if service.spec.is_guarded() {
        fill_defaults(service, is_explicit);
    }
    false
}

/// Sets what a guarded update needs, where the file is silent: the new task starts first, and a failure is rolled back.
fn fill_defaults(service: &mut StackService, is_guard_explicit: bool) {
    let spec = &mut service.spec;
    let one_at_a_time = UpdateConfig {
        parallelism: 1,
        ..UpdateConfig::default()
    };

    let update = spec.update_config.get_or_insert(one_at_a_time.clone());
    if !service.explicit.failure_action {
        update.failure_action = FailureAction::Rollback;
    }
    // In the host's network, the new task would compete with the old one for its ports.
    if !service.explicit.order && !service.has_host_network {
        update.order = UpdateOrder::StartFirst;
        let implied = if is_guard_explicit {
            ORDER_ONLY
        } else {
            "true"
        };
        spec.labels
            .insert(IMPLIED_ORDER.to_owned(), implied.to_owned());
    }
    if !service.explicit.rollback_order {
        spec.rollback_config.get_or_insert(one_at_a_time).order = update.order;
    }
}

/// Replaces the tasks of a guarded service whose routes get new ports. Otherwise a mistyped port would apply at once.
pub(super) fn try_new_ports(step: &mut ServiceStep, running: &Service, cluster: &Cluster) {
    let has_new_ports = !routed_ports(&step.spec).is_subset(&routed_ports(&running.spec));
    let has_same_tasks = step
        .spec
        .as_shown()
        .has_same_tasks(&running.spec.as_shown());
    let is_guarded = step.spec.is_guarded() && running.spec.is_guarded();

    if is_guarded && has_new_ports && has_same_tasks && outcome::is_steady(running, cluster) {
        step.spec.task_template.force_update =
            running.spec.task_template.force_update.wrapping_add(1);
        step.changes.push(Change::Other(
            "its tasks are replaced, to try the new port".to_owned(),
        ));
    }
}

fn routed_ports(spec: &ServiceSpec) -> BTreeSet<u16> {
    let routes = labels::parse(&spec.labels).unwrap_or_default();
    routes.iter().map(|route| route.port).collect()
}

/// Suggests guarded updates with a service's next change, and labels the service so that this happens only once.
pub(super) fn offer(step: &mut ServiceStep, plan: &mut Plan) {
    if step.action == Action::Keep {
        return;
    }

    step.spec.labels.insert(UPDATE.to_owned(), SWARM.to_owned());
    plan.notes.push(format!(
        "{} keeps its update settings; for its old version to serve until a new one has proved itself, {}",
        step.spec.name,
        opt_in()
    ));
}

fn opt_in() -> String {
    format!("add '{UPDATE}: {GUARDED}' to its deploy.labels")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::stack::testing::Fixture;

    fn site(image: &str, deploy: &str, more: &str) -> String {
        format!(
            "services: {{web: {{image: {image}, {more} deploy: {{{deploy} labels: {{shoal.http.80: a.test}}}}}}}}"
        )
    }

    /// Returns the label, the order, whether that is implied, the failure action and the order of a rollback.
    fn settings(fixture: &Fixture) -> String {
        let spec = fixture.cluster.spec("s_web").unwrap();
        let update = spec.update_policy();
        format!(
            "{} {}{} {} {}",
            spec.labels.get(UPDATE).map_or("-", String::as_str),
            update.order.name(),
            if spec.labels.contains_key(IMPLIED_ORDER) {
                "?"
            } else {
                ""
            },
            update.failure_action.name(),
            spec.rollback_policy().order.name()
        )
    }

    #[test]
    fn a_new_stateless_site_is_guarded_and_explicit_settings_win() {
        let swarm = "- stop-first pause stop-first";
        for (file, want) in [
            (
                site("a", "", ""),
                "guarded start-first? rollback start-first",
            ),
            (
                site("a", "update_config: {delay: 1s},", ""),
                "guarded start-first? rollback start-first",
            ),
            (
                site("a", "update_config: {order: start-first},", ""),
                "guarded start-first rollback start-first",
            ),
            (
                site(
                    "a",
                    "update_config: {order: stop-first, failure_action: pause},",
                    "",
                ),
                "guarded stop-first pause stop-first",
            ),
            (
                site("a", "", "labels: {shoal.update: swarm},"),
                "swarm stop-first pause stop-first",
            ),
            (site("a", "", "volumes: ['./data:/data'],"), swarm),
            ("services: {web: {image: a}}".to_owned(), swarm),
        ] {
            let mut fixture = Fixture::upgraded();
            fixture.deploy(&file);
            assert_eq!(settings(&fixture), want, "{file}");
            assert_eq!(fixture.deploy(&file), [""; 0], "{file}");
        }
    }

    #[test]
    fn an_existing_site_keeps_its_settings_and_is_told_once() {
        let mut fixture = Fixture::new();
        fixture.deploy(&site("a", "", ""));
        fixture.cluster.level = Some(Level::CURRENT);
        assert_eq!(fixture.deploy(&site("a", "", "")), [""; 0]);

        assert!(fixture.deploy(&site("b", "", ""))[0].contains("add 'shoal.update: guarded'"));
        assert!(
            !fixture
                .deploy(&site("c", "", ""))
                .concat()
                .contains("shoal.update")
        );
        assert_eq!(settings(&fixture), "swarm stop-first pause stop-first");

        fixture.deploy(&site("c", "", "labels: {shoal.update: guarded},"));
        assert_eq!(
            settings(&fixture),
            "guarded start-first? rollback start-first"
        );
    }

    #[test]
    fn a_site_lacks_the_default_only_while_it_has_data() {
        let mut fixture = Fixture::upgraded();
        fixture.deploy(&site("a", "", ""));
        let lines = fixture.deploy(&site("a", "", "volumes: ['./data:/data'],"));

        assert!(
            lines.concat().contains("its updates are not guarded"),
            "{lines:?}"
        );
        assert_eq!(settings(&fixture), "- stop-first pause stop-first");

        fixture.deploy(&site("a", "", ""));
        assert!(settings(&fixture).starts_with("guarded"));
    }
}
