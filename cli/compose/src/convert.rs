//! Converts a project into the objects of a stack, with the names and labels of `docker stack`.
//!
//! Services are built as the JSON that Docker's client sends, and then parsed as the daemon parses it. So a spec is the
//! same whichever client sent it, and what the daemon would refuse is refused before anything is created. Source:
//! docker/cli, `compose/convert`.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value as Json, json};
use shoal_protocol::Kind;
use shoal_protocol::units::Nanos;

use crate::error::Fault;
use crate::project::Project;
use crate::reader::Reader;
use crate::stack::{Inactive, NAMESPACE_LABEL, Stack};
use crate::tree::{entries, strings, text};

mod build;
mod container;
mod depends_on;
mod labels;
mod mounts;
mod networks;
mod ports;
mod secrets;
mod service;
mod unsupported;

/// What the conversion of one object needs to know about the project.
struct Context<'a> {
    reader: &'a Reader<'a>,
    project: &'a Project,
    /// The project's tree.
    tree: &'a Json,
    /// The services whose completion another one waits for.
    one_shots: BTreeSet<&'a str>,
    /// The names that `links` give a service, by the keys of the service and the network.
    link_aliases: BTreeMap<(&'a str, &'a str), BTreeSet<&'a str>>,
}

pub(crate) fn convert(reader: &Reader<'_>, project: &Project) -> Result<Stack, Fault> {
    if project.name.is_empty() {
        return Err(Fault::new(
            "failed to name the stack after its directory; give it a name",
        ));
    }
    let tree = &project.tree;
    let context = Context {
        reader,
        project,
        tree,
        one_shots: depends_on::one_shots(project),
        link_aliases: networks::link_aliases(reader, tree)?,
    };
    let mut services = Vec::new();
    let mut keys = BTreeMap::new();
    for key in depends_on::sorted(tree)? {
        let service = service::convert(&context, key).map_err(|fault| fault.in_service(key))?;
        if let Some(other) = keys.insert(service.spec.name.clone(), key) {
            return Err(same_name(other, &service.spec.name).in_service(key));
        }
        services.push(service);
    }
    let (networks, external_networks) = networks::convert(&context)?;
    Ok(Stack {
        name: project.name.clone(),
        directory: project.directory.clone(),
        networks,
        external_networks,
        secrets: secrets::convert(&context, Kind::Secret)?,
        configs: secrets::convert(&context, Kind::Config)?,
        services,
        inactive: inactive(&context),
    })
}

fn inactive(context: &Context<'_>) -> Inactive {
    let services = &context.project.inactive;
    let used = |section| {
        secrets::used_by(services, section)
            .into_iter()
            .map(|key| context.name(section, key))
            .collect()
    };
    Inactive {
        services: entries(services)
            .map(|(key, _)| context.name("services", key))
            .collect(),
        networks: networks::used_by(services)
            .into_iter()
            .map(|key| context.name("networks", key))
            .collect(),
        secrets: used("secrets"),
        configs: used("configs"),
    }
}

impl Context<'_> {
    /// Returns the name of an object in the cluster: its own, or its key after the stack's name.
    fn name(&self, section: &str, key: &str) -> String {
        let name = self.tree[section][key]["name"].as_str();
        let name = name.map_or_else(|| format!("{}_{key}", self.project.name), str::to_owned);
        // Compose allows dots, but in a cluster these names are DNS labels.
        if ["services", "networks"].contains(&section) {
            name.replace('.', "-")
        } else {
            name
        }
    }

    /// Returns the top-level definition of an object that a service refers to, and charges its use.
    fn definition(&self, section: &str, key: &str) -> Result<&Json, Fault> {
        let Some(object) = self.tree[section].get(key) else {
            let kind = section.trim_end_matches('s');
            return Err(Fault::new(format!(
                "undefined {kind} '{key}': define it under the top-level {section}"
            )));
        };
        let copied = if section == "volumes" {
            object
        } else {
            &object["name"]
        };
        self.reader.budget.charge(crate::budget::size(copied))?;
        Ok(object)
    }

    /// Returns these labels and that of the stack.
    fn labels(&self, labels: &Json) -> BTreeMap<String, String> {
        let mut labels = strings(labels);
        labels.insert(NAMESPACE_LABEL.to_owned(), self.project.name.clone());
        labels
    }

    /// Warns about the object with this key.
    fn warn(&self, key: &str, warning: &str) {
        self.reader.warn(format!("{key}: {warning}"));
    }
}

fn same_name(other: &str, name: &str) -> Fault {
    Fault::new(format!(
        "{other} is also named {name} in the cluster; rename one of them"
    ))
}

/// Returns the nanoseconds of a normalized duration; `null` if there is none.
fn nanos(duration: &Json) -> Json {
    json!(text(duration).parse::<Nanos>().ok().map(|nanos| nanos.0))
}
