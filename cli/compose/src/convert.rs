//! Converts a project into the objects of a stack, with the names and labels of `docker stack`.
//!
//! Specs are identical to those that Docker's client sends, and are validated as the daemon validates them, so an
//! invalid stack is refused before anything is created. Source: docker/cli, `compose/convert`.

use std::collections::{BTreeMap, BTreeSet};

use sha2::{Digest, Sha256};
use shoal_protocol::object;
use shoal_protocol::spec::validate::NAME_CHARS_MAX;

use crate::error::Fault;
use crate::model::{Labels, Project, Unsupported};
use crate::reader::Reader;
use crate::stack::{Inactive, NAMESPACE_LABEL, Stack, StackService};

mod build;
mod container;
mod depends_on;
mod devices;
mod differences;
mod labels;
mod mounts;
mod networks;
mod ports;
mod resources;
mod secrets;
mod service;

use secrets::Section;

/// What the conversion of one object needs to know about the project.
struct Context<'a> {
    reader: &'a Reader<'a>,
    project: &'a Project,
    /// The services whose completion another one waits for.
    one_shots: BTreeSet<&'a str>,
    link_aliases: networks::LinkAliases<'a>,
}

pub(crate) fn convert(reader: &Reader<'_>, project: &Project) -> Result<Stack, Fault> {
    if project.name.is_empty() {
        return Err(Fault::new(
            "failed to name the stack after its directory; give it a name",
        ));
    }

    let context = Context {
        reader,
        project,
        one_shots: depends_on::one_shots(project),
        link_aliases: networks::link_aliases(reader, &project.services)?,
    };
    let services = services(&context)?;
    let (networks, external_networks) = networks::convert(&context)?;

    Ok(Stack {
        name: project.name.clone(),
        directory: project.directory.clone(),
        networks,
        external_networks,
        secrets: secrets::convert(&context, Section::Secrets)?,
        configs: secrets::convert(&context, Section::Configs)?,
        services,
        inactive: inactive(&context),
    })
}

/// Converts the services in deployment order. Fails if two of them would have the same name in the cluster.
fn services(context: &Context<'_>) -> Result<Vec<StackService>, Fault> {
    let definitions = &context.project.services;
    let mut services = Vec::new();
    let mut keys_by_name = BTreeMap::new();

    for key in depends_on::sorted(definitions)? {
        let definition = &definitions[key];
        let written_as = definition.step_of.as_deref().unwrap_or(key);
        let service = service::convert(context, key, definition)
            .map_err(|fault| fault.in_service(written_as))?;
        if let Some(other) = keys_by_name.insert(service.spec.name.clone(), key) {
            return Err(same_name(other, &service.spec.name).in_service(key));
        }
        services.push(service);
    }
    Ok(services)
}

fn inactive(context: &Context<'_>) -> Inactive {
    let services = &context.project.inactive;
    Inactive {
        services: services
            .keys()
            .map(|key| context.service_name(key))
            .collect(),
        networks: networks::used_by(services)
            .into_iter()
            .map(|key| context.network_name(key))
            .collect(),
        secrets: inactive_files(context, Section::Secrets),
        configs: inactive_files(context, Section::Configs),
    }
}

/// Returns the cluster names of the secrets or configs that inactive services use.
fn inactive_files(context: &Context<'_>, section: Section) -> BTreeSet<String> {
    secrets::used_by(&context.project.inactive, section)
        .into_iter()
        .map(|key| context.file_name(section, key))
        .collect()
}

impl Context<'_> {
    /// Returns the name of a service in the cluster. Compose allows dots, but here the name is a DNS label.
    fn service_name(&self, key: &str) -> String {
        shortened(self.scoped(key).replace('.', "-"), NAME_CHARS_MAX)
    }

    /// Returns the name of a network in the cluster, which is a DNS label too.
    fn network_name(&self, key: &str) -> String {
        let network = self.project.networks.get(key);
        match network.and_then(|network| network.name.as_ref()) {
            Some(explicit) => explicit.replace('.', "-"),
            None => self.service_name(key),
        }
    }

    /// Returns the name of a secret or config in the cluster.
    fn file_name(&self, section: Section, key: &str) -> String {
        let file = section.objects(self.project).get(key);
        let explicit = file.and_then(|file| file.name.clone());
        explicit.unwrap_or_else(|| shortened(self.scoped(key), object::NAME_CHARS_MAX))
    }

    /// Returns the default name of an object: its key, prefixed with the name of the stack.
    fn scoped(&self, key: &str) -> String {
        format!("{}_{key}", self.project.name)
    }

    /// Returns `labels` with the stack's namespace label added.
    fn labels(&self, labels: &Labels) -> Labels {
        let mut labels = labels.clone();
        labels.insert(NAMESPACE_LABEL.to_owned(), self.project.name.clone());
        labels
    }

    /// Warns about the object with this key.
    fn warn(&self, key: &str, warning: &str) {
        self.reader.warn(format!("{key}: {warning}"));
    }

    /// Warns if the default name of an object was truncated.
    fn warn_if_shortened(&self, key: &str, name: &str) {
        if name.len() < self.scoped(key).len() {
            let warning = format!(
                "its name is too long for the cluster, where it is called {name}; to avoid that, give the stack a \
                 shorter name"
            );
            self.warn(key, &warning);
        }
    }

    /// Refuses, or warns of, the unsupported keys of the object with the key `owner`.
    fn check_support(&self, owner: &str, unsupported: &[Unsupported]) -> Result<(), Fault> {
        for entry in unsupported {
            match entry {
                Unsupported::Ignored { key, remedy } => {
                    self.warn(owner, &format!("ignoring {key}: {remedy}"));
                }
                Unsupported::Refused(fault) => return Err(fault.clone()),
            }
        }
        Ok(())
    }
}

/// Truncates a name that is too long, and appends a hash to keep it unique. Deployed objects are looked up by the
/// result, so the algorithm must never change.
fn shortened(name: String, chars_max: usize) -> String {
    if name.len() <= chars_max {
        return name;
    }
    let hash = hex::encode(&Sha256::digest(&name)[..4]);
    let start: String = name.chars().take(chars_max - hash.len() - 1).collect();
    format!("{start}-{hash}")
}

/// Returns the error for a service that refers to an object which the files do not define.
fn undefined(kind: &str, key: &str) -> Fault {
    Fault::new(format!(
        "undefined {kind} '{key}': define it under the top-level {kind}s"
    ))
}

fn same_name(other: &str, name: &str) -> Fault {
    Fault::new(format!(
        "{other} is also named {name} in the cluster; rename one of them"
    ))
}
