//! Gives each service the default update settings of a stack, unless its file or its deployed spec says otherwise.
//!
//! A stateful service is not guarded by default: its new version may be converting the data when it is stopped.

use std::collections::{BTreeMap, BTreeSet};

use shoal_compose::{Stack, StackService};
use shoal_protocol::docker_api::Service;
use shoal_protocol::http::labels;
use shoal_protocol::spec::guard::{
    AUTO, GUARDED, IMPLIED_ORDER, IMPLIED_PARALLELISM, ORDER_ONLY, SWARM, UPDATE,
};
use shoal_protocol::spec::{FailureAction, ServiceSpec, UpdateConfig, UpdateOrder};

use crate::cluster::Cluster;
use crate::diff::Change;
use crate::draft::{Action, Draft, ServiceStep};

/// For each service with a route, the services that it depends on, directly or not.
pub(crate) type Sites = BTreeMap<String, BTreeSet<String>>;

pub(crate) fn sites(stack: &Stack) -> Sites {
    let mut sites = Sites::new();
    for site in stack
        .services
        .iter()
        .filter(|service| has_routes(&service.spec))
    {
        let mut needed = BTreeSet::from_iter(site.needs.clone());
        // Services are listed after their dependencies, so one reverse pass finds the transitive ones too.
        for service in stack.services.iter().rev() {
            if needed.contains(&service.spec.name) {
                needed.extend(service.needs.clone());
            }
        }
        sites.insert(site.spec.name.clone(), needed);
    }
    sites
}

pub(crate) fn has_routes(spec: &ServiceSpec) -> bool {
    labels::of_routes(&spec.labels).next().is_some()
}

/// Sets the label and the defaults of a service. Returns true if it keeps Swarm's settings only because it was deployed
/// with them, and the user has not been told yet.
pub(crate) fn apply(
    service: &mut StackService,
    sites: &Sites,
    cluster: &Cluster,
    draft: &mut Draft,
) -> bool {
    let spec = &service.spec;
    let running = cluster.spec(&spec.name);
    let chosen = spec.labels.get(UPDATE).cloned();
    let is_explicit = chosen.as_ref().is_some_and(|value| value != AUTO);

    if !is_explicit && !spec.mode.is_job() && !service.is_one_shot {
        let default = default_label(service, sites);
        let value = match running.map(|running| (running, running.labels.get(UPDATE))) {
            _ if chosen.is_some() => default,
            Some((_, Some(label))) if label == SWARM => SWARM,
            // A site that had data until now was unguarded for that reason, so it gets the default like a new one.
            Some((running, None)) if running.suits_default_guard() || default != GUARDED => {
                return true;
            }
            Some(_) | None => default,
        };

        if running.is_none_or(ServiceSpec::is_guarded) {
            draft.notes.extend(note_on_data(spec));
        }
        service
            .spec
            .labels
            .insert(UPDATE.to_owned(), value.to_owned());
    }

    if service.spec.is_guarded() {
        fill_defaults(service, is_explicit);
        if !service.explicit.pace {
            service
                .spec
                .labels
                .insert(IMPLIED_PARALLELISM.to_owned(), "true".to_owned());
        }
    }
    false
}

/// Returns the label of a new service.
fn default_label(service: &StackService, sites: &Sites) -> &'static str {
    let spec = &service.spec;
    let is_site = sites.contains_key(&spec.name);
    let is_backend = sites.values().any(|needed| needed.contains(&spec.name));

    if (is_site || is_backend) && spec.suits_default_guard() {
        GUARDED
    } else {
        AUTO
    }
}

fn note_on_data(spec: &ServiceSpec) -> Option<String> {
    let is_unguarded_site = has_routes(spec) && !spec.suits_default_guard();
    let mount = spec.data_mounts().next().filter(|_| is_unguarded_site)?;
    Some(format!(
        "{} writes to {}, so its updates are not guarded; mount that with ':ro', or add '{UPDATE}: {GUARDED}' to its \
         deploy.labels",
        spec.name, mount.target
    ))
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
pub(crate) fn try_new_ports(step: &mut ServiceStep, running: &Service, cluster: &Cluster) {
    let has_new_ports = !routed_ports(&step.spec).is_subset(&routed_ports(&running.spec));
    let has_same_tasks = step
        .spec
        .as_shown()
        .has_same_tasks(&running.spec.as_shown());
    let is_guarded = step.spec.is_guarded() && running.spec.is_guarded();

    if is_guarded && has_new_ports && has_same_tasks && cluster.is_steady(&running.spec.name) {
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

/// Labels the changed services among those that have `inherited` Swarm's settings, so that each gets the hint once.
pub(crate) fn offer(inherited: &[String], draft: &mut Draft) {
    let mut names = Vec::new();
    for step in &mut draft.services {
        if step.action != Action::Keep && inherited.contains(&step.spec.name) {
            step.spec.labels.insert(UPDATE.to_owned(), SWARM.to_owned());
            names.push(step.spec.name.as_str());
        }
    }

    let subject = match names[..] {
        [] => return,
        [name] => format!("{name} keeps its"),
        _ => format!("{} keep their", names.join(", ")),
    };
    draft.notes.push(format!(
        "{subject} update settings; to have releases checked, and undone if they fail, add '{UPDATE}: {AUTO}' to \
         deploy.labels"
    ));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixture::Fixture;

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
        let auto = "auto stop-first pause stop-first";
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
            (site("a", "", "volumes: ['./data:/data'],"), auto),
            ("services: {web: {image: a}}".to_owned(), auto),
        ] {
            let mut fixture = Fixture::new();
            fixture.deploy(&file);
            assert_eq!(settings(&fixture), want, "{file}");
            assert_eq!(fixture.deploy(&file), [""; 0], "{file}");
        }
    }

    #[test]
    fn an_existing_site_keeps_its_settings_and_is_told_once() {
        let mut fixture = Fixture::new();
        fixture.deploy_as_docker_does(&site("a", "", ""));
        assert_eq!(fixture.deploy(&site("a", "", "")), [""; 0]);

        assert!(fixture.deploy(&site("b", "", ""))[0].contains("add 'shoal.update: auto'"));
        assert!(
            !fixture
                .deploy(&site("c", "", ""))
                .concat()
                .contains("shoal.update")
        );
        assert_eq!(settings(&fixture), "swarm stop-first pause stop-first");

        fixture.deploy(&site("c", "", "labels: {shoal.update: auto},"));
        assert_eq!(
            settings(&fixture),
            "guarded start-first? rollback start-first"
        );
    }

    #[test]
    fn a_site_lacks_the_default_only_while_it_has_data() {
        let mut fixture = Fixture::new();
        fixture.deploy(&site("a", "", ""));
        let lines = fixture.deploy(&site("a", "", "volumes: ['./data:/data'],"));

        assert!(
            lines.concat().contains("its updates are not guarded"),
            "{lines:?}"
        );
        assert_eq!(settings(&fixture), "auto stop-first pause stop-first");

        fixture.deploy(&site("a", "", ""));
        assert!(settings(&fixture).starts_with("guarded"));
    }
}
