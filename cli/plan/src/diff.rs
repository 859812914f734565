//! Describes the differences between two specs of a service.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde_json::{Value, json};
use shoal_protocol::spec::{ContainerSpec, ServiceSpec, sent_files};

/// A reason for an update.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// A field of Docker's API gets another value.
    Field {
        path: String,
        old: Value,
        new: Value,
    },
    Other(String),
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Field { path, old, new } => write!(f, "{path}: {old} -> {new}"),
            Self::Other(text) => f.write_str(text),
        }
    }
}

/// Returns each setting that differs. Variables come first, and without their values, since plans end up in CI logs.
pub(crate) fn changes(old: &ServiceSpec, new: &ServiceSpec) -> Vec<Change> {
    let mut specs = [old.as_shown(), new.as_shown()];
    let [old, new] = specs
        .each_ref()
        .map(|spec| &spec.task_template.container_spec);
    let mut changes = Vec::new();
    compare_entries(&variables(old), &variables(new), &mut changes);
    compare_entries(&files(old), &files(new), &mut changes);

    // These were compared above. The generic comparison would repeat them, and print the values of variables.
    for spec in &mut specs {
        let container = &mut spec.task_template.container_spec;
        container.env.clear();
        container.secrets.clear();
        container.configs.clear();
    }
    compare("", &json!(specs[0]), &json!(specs[1]), &mut changes);
    changes
}

fn variables(container: &ContainerSpec) -> BTreeMap<String, &String> {
    let mut variables = BTreeMap::new();
    for entry in &container.env {
        let name = entry.split_once('=').map_or(&**entry, |(name, _)| name);
        variables.insert(format!("variable {name}"), entry);
    }
    variables
}

/// Returns the secrets and configs by what they provide. The parts of an archive count as one.
fn files(container: &ContainerSpec) -> BTreeMap<String, Vec<impl PartialEq>> {
    let mut files: BTreeMap<String, Vec<_>> = BTreeMap::new();
    for file in container.files() {
        let path = file.path().unwrap_or_default();
        let mount = sent_files::archive_of_part(&path).and_then(|archive| {
            let mut mounts = container.mounts.iter();
            mounts.find(|mount| mount.archive() == Some(archive))
        });
        let name = match mount {
            Some(mount) => format!("content of {}", mount.target),
            None => format!("file {path}"),
        };
        files.entry(name).or_default().push(file);
    }
    files
}

fn compare_entries<T: PartialEq>(
    old: &BTreeMap<String, T>,
    new: &BTreeMap<String, T>,
    changes: &mut Vec<Change>,
) {
    for name in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
        match (old.get(name), new.get(name)) {
            (None, _) => changes.push(Change::Other(format!("{name} is added"))),
            (_, None) => changes.push(Change::Other(format!("{name} is removed"))),
            (old, new) if old != new => changes.push(Change::Other(format!("{name} changes"))),
            _ => {}
        }
    }
}

/// Adds a line for each value that differs. Lists are compared as a whole.
fn compare(path: &str, old: &Value, new: &Value, changes: &mut Vec<Change>) {
    match (old, new) {
        (old, new) if old == new => {}
        (Value::Object(old), Value::Object(new)) => {
            for name in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
                let dot = if path.is_empty() { "" } else { "." };
                let [old, new] = [old, new].map(|object| object.get(name).unwrap_or(&Value::Null));
                compare(&format!("{path}{dot}{name}"), old, new, changes);
            }
        }
        (old, new) => changes.push(Change::Field {
            path: path.to_owned(),
            old: old.clone(),
            new: new.clone(),
        }),
    }
}
