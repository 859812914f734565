//! The plan of a deployment or rollback: everything it will do, checked against a snapshot of the cluster. Pure.
//!
//! `--dry-run` prints the plan, and `apply` executes the same one.

use std::collections::BTreeSet;

use shoal_compose::Dependency;
use shoal_protocol::Kind;
use shoal_protocol::docker_api::{CopySource, DataCopy, File, FileBody};
use shoal_protocol::object::network::NetworkRequest;
use shoal_protocol::spec::{ServiceSpec, sent_files};
use shoal_release::{Change, Handover, OnFailure};

use super::binds::{NewStorage, SOURCE_LABEL};
use super::release::Release;

mod checks;
pub(super) mod deployment;
pub(super) mod diff;
mod error;
mod exposed_secrets;
mod guard;
pub(super) mod handover;
#[cfg(test)]
mod handover_tests;
mod implied_restart;
mod migrations;
mod missing_variables;
mod networks;
mod release;
pub(super) mod review;
pub(super) mod rollback;
pub(super) mod terms;
#[cfg(test)]
mod tests;
pub(super) mod versions;
pub(super) mod volumes;

/// The steps of a deployment, in the order of the fields.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) stack: String,
    /// What the user has to know before anything is changed.
    pub(super) warnings: Vec<String>,
    /// How the file was interpreted, where that leads to a change.
    pub(super) notes: Vec<String>,
    pub(super) question: review::Question,
    /// Names of the services whose replicas begin to share their volumes, although no label in the file says so.
    pub(super) implied_sharing: BTreeSet<String>,
    /// Names of the services that are no longer in the file, but are not pruned.
    pub(super) departed: Vec<String>,
    /// The commit of the project's files; empty if there is none.
    pub(super) commit: String,
    pub(super) record: RecordChange,
    pub(super) release: Release,
    pub(super) networks: Vec<NetworkRequest>,
    pub(super) new_files: Vec<(Kind, FileBody)>,
    /// Existing secrets and configs with their new labels.
    pub(super) relabelled_files: Vec<(Kind, File)>,
    pub(super) storage: Vec<NewStorage>,
    pub(super) services: Vec<ServiceStep>,
    /// Services that are removed once all others have converged.
    pub(super) pruned: Vec<Removal>,
    /// Versions of secrets and configs that neither a service nor a rollback needs afterwards.
    pub(super) unused_files: Vec<Removal>,
}

/// What happens to the stack's rollback record.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum RecordChange {
    #[default]
    Keep,
    /// The record is replaced before the first change, by none if the new one is too large.
    Replace(Option<FileBody>),
    /// The record is removed after the last change.
    Consume,
}

/// What happens to one service.
#[derive(Debug, Default)]
pub(super) struct ServiceStep {
    /// Secrets and configs that do not exist yet have a placeholder as their ID.
    pub(super) spec: ServiceSpec,
    pub(super) action: Action,
    /// The reasons for an update, for the user.
    pub(super) changes: Vec<diff::Change>,
    pub(super) after: Vec<Dependency>,
    /// The services that have to serve their new version before this one is updated.
    pub(super) needs: Vec<String>,
    pub(super) on_failure: OnFailure,
    /// True if another service waits for this one to complete.
    pub(super) is_one_shot: bool,
    /// The deployed service of which this is the new name; empty if there is none.
    pub(super) renamed_from: String,
    /// True if `--migrate-data` would give it the volumes that are named after that service.
    pub(super) could_inherit: bool,
    pub(super) handover: Handover,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Action {
    #[default]
    Keep,
    Create,
    Update,
    /// Return to the service's previous spec, by its rollback policy.
    Rollback,
}

impl From<Action> for Change {
    fn from(action: Action) -> Self {
        match action {
            Action::Keep => Self::Keep,
            Action::Create => Self::Create,
            Action::Update => Self::Update,
            Action::Rollback => Self::Rollback,
        }
    }
}

/// An object that is to be removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Removal {
    /// The word for its kind in messages and API paths.
    pub(super) kind: &'static str,
    pub(super) name: String,
    pub(super) id: String,
}

impl Plan {
    pub(super) fn step(&self, name: &str) -> Option<&ServiceStep> {
        self.services.iter().find(|step| step.spec.name == name)
    }

    pub(super) fn describe_notes(&self) -> Vec<String> {
        self.notes
            .iter()
            .map(|note| format!("note: {note}"))
            .collect()
    }

    /// Returns the services that the first `done` steps change.
    pub(super) fn written(&self, done: usize) -> Vec<&str> {
        changed_names(&self.services[..done])
    }

    /// Describes what the cluster will and will not finish if the client exits after `done` steps.
    pub(super) fn describe_interruption(&self, done: usize) -> Vec<String> {
        let written = self.written(done);
        let mut lines = Vec::new();
        if written.is_empty() {
            lines.push("No service was changed.".to_owned());
        } else {
            lines.push(format!(
                "The cluster continues with {}; 'shoal stack history {}' will show the result.",
                written.join(", "),
                self.stack
            ));
        }

        let left = changed_names(&self.services[done..]);
        if !left.is_empty() {
            lines.push(format!(
                "Not deployed: {}. Run the command again to finish.",
                left.join(", ")
            ));
        }
        for service in &self.pruned {
            lines.push(format!("{} is not removed yet", service.name));
        }
        lines
    }

    /// Returns a line for each note and each change.
    pub(super) fn describe(&self) -> Vec<String> {
        let mut lines = self.describe_notes();
        for new in &self.networks {
            lines.push(format!("create network {}", new.name));
        }
        for (kind, body) in &self.new_files {
            lines.push(format!("create {}", describe_file(*kind, body)));
        }
        for (kind, file) in &self.relabelled_files {
            lines.push(format!("update {} {}: Labels", kind.name(), file.spec.name));
        }
        for new in &self.storage {
            lines.push(format!("create {}", describe_storage(new)));
        }

        for step in &self.services {
            lines.extend(describe_step(step));
        }

        for removal in self.pruned.iter().chain(&self.unused_files) {
            lines.push(describe_removal(removal));
        }
        lines
    }
}

fn describe_step(step: &ServiceStep) -> Vec<String> {
    let name = &step.spec.name;
    let mut lines = Vec::new();
    for old in &step.handover.stops {
        lines.push(format!("stop service {old}"));
    }
    for old in &step.handover.replaces {
        lines.push(format!(
            "remove service {}, whose port or data {name} takes",
            old.name
        ));
    }
    for copy in &step.handover.copies {
        lines.push(format!("copy {}", describe_copy(copy)));
    }

    if step.action == Action::Create {
        lines.push(format!(
            "create service {name} from {}",
            step.spec.task_template.container_spec.image
        ));
    }
    for change in terms::describe(&step.changes) {
        lines.push(format!("update service {name}: {change}"));
    }
    lines
}

fn describe_removal(removal: &Removal) -> String {
    format!("remove {} {}", removal.kind, removal.name)
}

fn changed_names(steps: &[ServiceStep]) -> Vec<&str> {
    let changed = steps.iter().filter(|step| step.action != Action::Keep);
    changed.map(|step| &*step.spec.name).collect()
}

pub(super) fn describe_file(kind: Kind, body: &FileBody) -> String {
    let file = format!("{} {}", kind.name(), body.name);
    match body.labels.get(SOURCE_LABEL) {
        Some(source) if body.labels.contains_key(sent_files::LABEL) => {
            format!("{file} from {source}")
        }
        Some(source) => format!("{file} from {source} (read-only)"),
        None => file,
    }
}

/// Describes a copy for a plan or a progress line.
pub(super) fn describe_copy(copy: &DataCopy) -> String {
    let source = match &copy.source {
        CopySource::Volume(name) => format!("volume {name}"),
        CopySource::HostPath(path) => path.clone(),
    };
    let former = if copy.replaces {
        ", whose present files are set aside"
    } else {
        ""
    };
    format!(
        "{source} on node {} to volume {}{former}",
        copy.hostname, copy.volume
    )
}

pub(super) fn describe_storage(new: &NewStorage) -> String {
    let nodes: Vec<&str> = new.nodes.values().map(String::as_str).collect();
    let nodes = if nodes.is_empty() {
        String::new()
    } else {
        format!(" on {}", nodes.join(", "))
    };
    let Some(volume) = &new.volume else {
        return format!("directory {}{nodes} (empty)", new.source);
    };

    let content = if new.is_merged {
        "with your files"
    } else {
        "empty"
    };
    format!("volume {volume} for {} ({content})", new.source)
}
