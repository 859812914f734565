//! The order in which services are deployed, and what each one waits for.

use std::collections::BTreeSet;

use serde_json::Value as Json;

use crate::convert::Namespace;
use crate::error::Fault;

/// What a service waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dependency {
    /// Name of the other service in the cluster.
    pub service: String,
    /// The state that it has to be in.
    pub condition: Condition,
    /// False if the service may go on without it.
    pub is_required: bool,
}

/// The states of a service that others may wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// Its tasks have started.
    Started,
    /// Its tasks run, and their health checks succeed.
    Healthy,
    /// A task has ended with success.
    Completed,
}

/// Returns the names of services in `depends_on`. The short form has no conditions: it only says what comes first.
fn named(service: &Json) -> impl Iterator<Item = (&str, Option<&Json>)> {
    let list = service["depends_on"].as_array().into_iter().flatten().filter_map(Json::as_str).map(|name| (name, None));
    let map = service["depends_on"].as_object().into_iter().flatten();
    list.chain(map.map(|(name, settings)| (name.as_str(), Some(settings))))
}

/// Returns all services, each after those that it depends on, and otherwise by name.
pub(crate) fn sorted(tree: &Json) -> Result<Vec<&str>, Fault> {
    let services = tree["services"].as_object();
    let mut left: BTreeSet<&str> =
        services.into_iter().flat_map(|services| services.keys()).map(String::as_str).collect();
    let mut sorted = Vec::new();
    while !left.is_empty() {
        let is_free = |name: &&&str| named(&tree["services"][**name]).all(|(other, _)| !left.contains(other));
        let Some(next) = left.iter().find(is_free).copied() else {
            let circle: Vec<&str> = left.into_iter().collect();
            return Err(Fault::new(0, format!("these depend on each other in a circle: {}", circle.join(", ")))
                .within("services"));
        };
        left.remove(next);
        sorted.push(next);
    }
    Ok(sorted)
}

/// Returns a warning for each service that is waited for, but not there.
pub(crate) fn unknown(tree: &Json) -> Vec<String> {
    let services = tree["services"].as_object().into_iter().flatten();
    let pairs = services.flat_map(|(name, service)| named(service).map(move |(other, _)| (name, other)));
    let missing = pairs.filter(|(_, other)| tree["services"].get(other).is_none());
    missing.map(|(name, other)| format!("{name} depends on {other}, which is no service of this stack")).collect()
}

/// Returns what a service waits for.
pub(crate) fn dependencies(space: &Namespace<'_>, tree: &Json, name: &str) -> Vec<Dependency> {
    let known = |name: &str| tree["services"].get(name).is_some();
    let with_condition = named(&tree["services"][name]).filter_map(|(name, settings)| Some((name, settings?)));
    let dependency = |(name, settings): (&str, &Json)| Dependency {
        service: space.scope(name),
        condition: match settings["condition"].as_str() {
            Some("service_healthy") => Condition::Healthy,
            Some("service_completed_successfully") => Condition::Completed,
            _ => Condition::Started,
        },
        is_required: settings["required"] != false,
    };
    with_condition.filter(|(name, _)| known(name)).map(dependency).collect()
}

/// Returns true if another service waits for the end of this one.
pub(crate) fn has_to_complete(tree: &Json, name: &str) -> bool {
    let services = tree["services"].as_object().into_iter().flat_map(|services| services.values());
    let mut all = services.flat_map(named);
    all.any(|(other, settings)| {
        other == name && settings.is_some_and(|settings| settings["condition"] == "service_completed_successfully")
    })
}
