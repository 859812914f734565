//! The draft of a plan: everything that a command will do, with the reasons, before its files and networks exist.

use shoal_protocol::labels::table::SOURCE;
use std::collections::BTreeSet;

use shoal_compose::Dependency;
use shoal_protocol::Kind;
use shoal_protocol::docker_api::{CopySource, DataCopy, File, FileBody};
use shoal_protocol::object::network::NetworkRequest;
use shoal_protocol::spec::{ServiceSpec, sent_files};
use shoal_release::{Change, Handover, Member, Obsolete, OnFailure, Purpose, Removal};

use crate::translation::binds::NewStorage;
use crate::translation::binds::conflicts::MergeCheck;
use crate::{diff, terms};

/// The steps of a deployment, in the order of the fields.
#[derive(Debug, Default)]
pub struct Draft {
    pub stack: String,
    /// What the user has to know before anything is changed.
    pub warnings: Vec<String>,
    /// How the file was interpreted, where that leads to a change.
    pub(crate) notes: Vec<String>,
    pub question: Question,
    /// Names of the services whose replicas begin to share their volumes, although no label in the file says so.
    pub(crate) implied_sharing: BTreeSet<String>,
    /// Names of the services that are no longer in the file, but are not pruned.
    pub(crate) departed: Vec<String>,
    /// What the nodes have to be asked about the files that tasks have written.
    pub merge_checks: Vec<MergeCheck>,
    /// The commit of the revision that a rollback restores.
    pub(crate) commit: Option<String>,
    pub purpose: Purpose,
    /// The services that succeed or are undone together, in the order of their changes. Empty if nothing would return.
    pub(crate) members: Vec<Member>,
    /// The sites that get a new version, or behind which a guarded service does. Only their routes show whether it works.
    pub(crate) sites: BTreeSet<String>,
    /// What a rollback restores from now on; `None` leaves that as it is.
    pub(crate) rollback: Option<Vec<Member>>,
    pub networks: Vec<NetworkRequest>,
    pub new_files: Vec<(Kind, FileBody)>,
    /// Existing secrets and configs with their new labels.
    pub relabelled_files: Vec<(Kind, File)>,
    pub storage: Vec<NewStorage>,
    pub services: Vec<ServiceStep>,
    /// Services that are removed once all others have converged.
    pub pruned: Vec<Removal>,
    /// The secrets, configs and networks that neither a service nor a rollback needs afterwards.
    pub obsolete: Vec<Obsolete>,
}

/// What the user has to decide about data that services would no longer see, or would write to concurrently.
#[derive(Debug, Default)]
pub struct Question {
    /// The changes of storage. They are among the warnings of the plan too.
    pub changes: Vec<String>,
    /// The changes of storage for which there is no copy.
    pub uncopied: Vec<String>,
    /// The services whose data `--migrate-data` would migrate.
    pub migratable: BTreeSet<String>,
    /// The storage that would get a further writer. Only a label in the file answers these.
    pub added_writers: Vec<String>,
}

/// What happens to one service.
#[derive(Debug, Default)]
pub struct ServiceStep {
    /// Secrets and configs that do not exist yet have a placeholder as their ID.
    pub spec: ServiceSpec,
    pub action: Action,
    /// The reasons for an update, for the user.
    pub changes: Vec<diff::Change>,
    pub(crate) after: Vec<Dependency>,
    /// The services that have to serve their new version before this one is updated.
    pub(crate) needs: Vec<String>,
    /// The services with its image that have to be ready for visitors before this one is written.
    pub(crate) follows: Vec<String>,
    pub(crate) on_failure: OnFailure,
    /// True if another service waits for this one to complete.
    pub(crate) is_one_shot: bool,
    /// The deployed service of which this is the new name; empty if there is none.
    pub(crate) renamed_from: String,
    /// True if `--migrate-data` would give it the volumes that are named after that service.
    pub(crate) could_inherit: bool,
    pub(crate) handover: Handover,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Action {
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

impl Draft {
    pub(crate) fn step(&self, name: &str) -> Option<&ServiceStep> {
        self.services.iter().find(|step| step.spec.name == name)
    }

    pub(crate) fn has_member(&self, name: &str) -> bool {
        self.members.iter().any(|member| member.name == name)
    }

    /// Adds a change of storage for which there is no copy.
    pub fn ask_without_copy(&mut self, message: String) {
        self.question.uncopied.push(message.clone());
        self.question.changes.push(message.clone());
        self.warnings.push(message);
    }

    /// Returns a line for each note.
    pub fn describe_notes(&self) -> Vec<String> {
        self.notes
            .iter()
            .map(|note| format!("note: {note}"))
            .collect()
    }

    /// Returns a line for each note and each change.
    pub fn describe(&self) -> Vec<String> {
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

        for service in &self.pruned {
            lines.push(format!("remove service {}", service.name));
        }
        for object in &self.obsolete {
            lines.push(format!("remove {} {}", object.kind.name(), object.name));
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

pub fn describe_file(kind: Kind, body: &FileBody) -> String {
    let file = format!("{} {}", kind.name(), body.name);
    match body.labels.get(SOURCE.name) {
        Some(source) if body.labels.contains_key(sent_files::LABEL) => {
            format!("{file} from {source}")
        }
        Some(source) => format!("{file} from {source} (read-only)"),
        None => file,
    }
}

/// Describes a copy for a plan or a progress line.
pub fn describe_copy(copy: &DataCopy) -> String {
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

pub fn describe_storage(new: &NewStorage) -> String {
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
