//! `depends_on`: the order in which services are deployed, and the conditions that each waits for.

use std::collections::{BTreeMap, BTreeSet};

use super::Context;
use crate::error::Fault;
use crate::model::{Project, Service, Services};
use crate::stack::{Condition, Dependency};

/// Returns the keys of all services, each after those that it depends on or links to, and otherwise by name.
pub(super) fn sorted(services: &Services) -> Result<Vec<&str>, Fault> {
    // `docker stack` allows services to link to each other.
    let sorted = topological_sort(services, true).or_else(|_| topological_sort(services, false));
    sorted.map_err(|cycle| {
        Fault::new(format!(
            "dependency cycle among these services: {}",
            cycle.join(", ")
        ))
        .within("services")
    })
}

/// Returns the conditions that a service waits for. The short syntax has none, and only orders services. Fails if a
/// required dependency is not deployed, as Compose does.
pub(super) fn conditions(
    context: &Context<'_>,
    service: &Service,
) -> Result<Vec<Dependency>, Fault> {
    let mut conditions = Vec::new();
    for (other, settings) in service.depends_on.entries() {
        let is_required = settings.is_none_or(|settings| settings.required != Some(false));
        if context.project.services.contains_key(other) {
            if let Some(settings) = settings {
                conditions.push(Dependency {
                    service: context.service_name(other),
                    condition: settings.condition,
                    is_required,
                });
            }
            continue;
        }

        if is_required {
            let reason = if context.project.inactive.contains_key(other) {
                format!("{other} is in no active profile; add --profile, or 'required: false'")
            } else {
                format!("{other} is not a service of this stack; correct the name, or remove it")
            };
            return Err(Fault::new(reason).within("depends_on"));
        }
    }
    Ok(conditions)
}

/// Returns the names of the services that a service depends on in any way.
pub(super) fn needs(context: &Context<'_>, service: &Service) -> Vec<String> {
    let mut keys = predecessors(service, true);
    keys.retain(|key| context.project.services.contains_key(*key));
    keys.into_iter()
        .map(|key| context.service_name(key))
        .collect()
}

/// Returns the services whose completion another one waits for, in any profile.
pub(super) fn one_shots(project: &Project) -> BTreeSet<&str> {
    project
        .all_services()
        .flat_map(|service| service.depends_on.entries())
        .filter(|(_, settings)| {
            settings.is_some_and(|settings| settings.condition == Condition::Completed)
        })
        .map(|(key, _)| key)
        .collect()
}

/// Sorts by Kahn's algorithm. The error lists the services in and after a cycle.
fn topological_sort(services: &Services, follows_links: bool) -> Result<Vec<&str>, Vec<&str>> {
    let mut waiting: BTreeMap<&str, usize> = BTreeMap::new();
    let mut dependents: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (key, service) in services {
        for other in predecessors(service, follows_links) {
            if services.contains_key(other) {
                *waiting.entry(key).or_default() += 1;
                dependents.entry(other).or_default().push(key);
            }
        }
    }

    let mut ready: BTreeSet<&str> = services
        .keys()
        .map(String::as_str)
        .filter(|key| !waiting.contains_key(key))
        .collect();
    let mut sorted = Vec::new();
    while let Some(key) = ready.pop_first() {
        sorted.push(key);
        for dependent in dependents.remove(key).unwrap_or_default() {
            let unmet = waiting.remove(dependent).unwrap_or(0);
            if unmet > 1 {
                waiting.insert(dependent, unmet - 1);
            } else {
                ready.insert(dependent);
            }
        }
    }

    if waiting.is_empty() {
        Ok(sorted)
    } else {
        Err(waiting.into_keys().collect())
    }
}

/// Returns the keys of the services that are deployed before this one.
fn predecessors(service: &Service, follows_links: bool) -> Vec<&str> {
    let dependencies = service.depends_on.entries();
    let mut keys: Vec<&str> = dependencies.into_iter().map(|(key, _)| key).collect();
    if follows_links {
        keys.extend(
            service
                .links
                .iter()
                .filter_map(|link| link.split(':').next()),
        );
    }
    keys
}
