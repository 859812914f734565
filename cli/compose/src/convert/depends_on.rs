//! `depends_on`: the order in which services are deployed, and the conditions that each waits for.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value as Json;

use super::Context;
use crate::error::Fault;
use crate::project::Project;
use crate::stack::{Condition, Dependency};
use crate::tree::{entries, text, texts};

const COMPLETED: &str = "service_completed_successfully";

/// Returns the keys of all services, each after those that it depends on or links to, and otherwise by name.
pub(super) fn sorted(tree: &Json) -> Result<Vec<&str>, Fault> {
    // `docker stack` allows services to link to each other.
    let sorted = topological_sort(&tree["services"], true)
        .or_else(|_| topological_sort(&tree["services"], false));
    sorted.map_err(|cycle| {
        Fault::new(format!(
            "these depend on each other in a circle: {}",
            cycle.join(", ")
        ))
        .within("services")
    })
}

/// Returns the conditions that a service waits for. The short syntax has none, and only orders services.
pub(super) fn conditions(context: &Context<'_>, key: &str, service: &Json) -> Vec<Dependency> {
    let mut conditions = Vec::new();
    for other in dependencies(service) {
        let settings = &service["depends_on"][other];
        let is_required = settings["required"] != false;
        if context.tree["services"].get(other).is_none() {
            let problem = match context.project.inactive.get(other) {
                Some(_) if !is_required => continue,
                Some(_) => "whose profile is not active; add --profile, or 'required: false'",
                None => "which is no service of this stack; remove it from depends_on",
            };
            context
                .reader
                .warn(format!("{key} depends on {other}, {problem}"));
        } else if !settings.is_null() {
            let condition = match text(&settings["condition"]) {
                "service_healthy" => Condition::Healthy,
                COMPLETED => Condition::Completed,
                _ => Condition::Started,
            };
            conditions.push(Dependency {
                service: context.name("services", other),
                condition,
                is_required,
            });
        }
    }
    conditions
}

/// Returns the services whose completion another one waits for, in any profile.
pub(super) fn one_shots(project: &Project) -> BTreeSet<&str> {
    let services = entries(&project.tree["services"]).chain(entries(&project.inactive));
    let dependencies = services.flat_map(|(_, service)| entries(&service["depends_on"]));
    dependencies
        .filter(|(_, settings)| settings["condition"] == COMPLETED)
        .map(|(key, _)| key)
        .collect()
}

fn dependencies(service: &Json) -> impl Iterator<Item = &str> {
    texts(&service["depends_on"]).chain(entries(&service["depends_on"]).map(|(key, _)| key))
}

/// Sorts by Kahn's algorithm. The error lists the services in and after a cycle.
fn topological_sort(services: &Json, follows_links: bool) -> Result<Vec<&str>, Vec<&str>> {
    let mut waiting: BTreeMap<&str, usize> = BTreeMap::new();
    let mut dependents: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (key, service) in entries(services) {
        let links = texts(&service["links"])
            .filter(|_| follows_links)
            .filter_map(|link| link.split(':').next());
        for other in dependencies(service)
            .chain(links)
            .filter(|other| services.get(other).is_some())
        {
            *waiting.entry(key).or_default() += 1;
            dependents.entry(other).or_default().push(key);
        }
    }
    let mut ready: BTreeSet<&str> = entries(services)
        .map(|(key, _)| key)
        .filter(|key| !waiting.contains_key(key))
        .collect();
    let mut sorted = Vec::new();
    while let Some(key) = ready.pop_first() {
        sorted.push(key);
        for dependent in dependents.remove(key).unwrap_or_default() {
            match waiting.remove(dependent) {
                Some(count @ 2..) => _ = waiting.insert(dependent, count - 1),
                _ => _ = ready.insert(dependent),
            }
        }
    }
    if waiting.is_empty() {
        Ok(sorted)
    } else {
        Err(waiting.into_keys().collect())
    }
}
