//! Turns the `pre_start` steps of a service into migrations: services that run once, in their order, before it is
//! created or updated. Source: compose-spec, `05-services.md`, "pre_start".

use std::collections::BTreeMap;

use serde_json::{Value as Json, json};

use crate::error::Fault;
use crate::merge::expand_depends_on;
use crate::tree::{entries, entries_mut, remove, text};

/// The keys of a service that its steps do not inherit. The others, such as networks, volumes and secrets, they do.
const NOT_INHERITED: [&str; 12] = [
    "build",
    "command",
    "container_name",
    "deploy",
    "entrypoint",
    "expose",
    "labels",
    "ports",
    "restart",
    "scale",
    "stdin_open",
    "tty",
];

/// Adds a service for each step. Returns the key of each new service, with that of the service which it precedes.
pub(super) fn expand(tree: &mut Json, project: &str) -> Result<BTreeMap<String, String>, Fault> {
    let mut added = Vec::new();
    for (key, service) in entries_mut(tree, "services") {
        let Json::Array(steps) = remove(service, "pre_start") else {
            continue;
        };

        for (index, step) in steps.iter().enumerate() {
            let migration = migration(project, key, service, step)
                .map_err(|fault| fault.at(index).within("pre_start").in_service(key))?;
            let name = format!("{key}-pre-start-{}", index + 1);
            // Later steps inherit this dependency.
            expand_depends_on(&mut service["depends_on"]);
            service["depends_on"][&name] = json!({"condition": "service_completed_successfully"});
            added.push((name, key.clone(), migration));
        }
    }

    let mut parents = BTreeMap::new();
    for (name, parent, migration) in added {
        if !tree["services"][&name].is_null() {
            let text =
                format!("a step needs the name {name}, which a service has; rename that service");
            return Err(Fault::new(text).within("pre_start").in_service(&parent));
        }
        tree["services"][&name] = migration;
        parents.insert(name, parent);
    }
    Ok(parents)
}

/// Returns the definition of the service that runs one step.
fn migration(project: &str, key: &str, service: &Json, step: &Json) -> Result<Json, Fault> {
    if step["per_replica"] == true {
        let text = "a step runs once for the whole service: remove this key, or put the command into the image's entrypoint";
        return Err(Fault::new(text).within("per_replica"));
    }
    if step["command"].is_null() && step["image"].is_null() {
        return Err(Fault::new(
            "a step needs a command or an image, or it would run the service itself",
        ));
    }

    let mut migration = inherited(service);
    if !step["image"].is_null() {
        remove(&mut migration, "user"); // another image has its own
    } else if service["image"].is_null() {
        migration["image"] = format!("{project}-{key}").to_lowercase().into(); // the name of its build
    }

    for name in ["command", "image", "privileged", "user", "working_dir"] {
        if !step[name].is_null() {
            migration[name] = step[name].clone();
        }
    }
    for (name, value) in entries(&step["environment"]) {
        migration["environment"][name] = value.clone();
    }
    Ok(migration)
}

/// Returns what a step has in common with its service. It must not be found under the service's names.
fn inherited(service: &Json) -> Json {
    let mut migration = service.clone();
    for name in NOT_INHERITED {
        remove(&mut migration, name);
    }
    migration["healthcheck"] = json!({"disable": true});

    for name in ["placement", "resources"] {
        if !service["deploy"][name].is_null() {
            migration["deploy"][name] = service["deploy"][name].clone();
        }
    }
    for (_, attachment) in entries_mut(&mut migration, "networks") {
        remove(attachment, "aliases");
    }

    // An anonymous volume belongs to one replica.
    if let Some(Json::Array(mounts)) = migration.get_mut("volumes") {
        mounts.retain(|mount| mount["type"] != "volume" || !text(&mount["source"]).is_empty());
    }
    migration
}
