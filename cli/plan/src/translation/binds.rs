//! Translates the bind mounts of a Compose file, which assume one machine, into objects of the cluster.
//!
//! Read-only files become secrets, since any of them may hold a password or a key: one for each file, or the parts of an
//! archive if they are large. A writable source becomes a volume into which its archive is merged, or a directory on one
//! node. Paths that exist on the nodes stay bind mounts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use shoal_compose::{NAMESPACE_LABEL, Stack};
use shoal_protocol::docker_api::{FileBody, NodeChoice, NodeRequest};
use shoal_protocol::object::{TEMPLATE_DRIVER, Templating};
use shoal_protocol::spec::mount::{MountKind, TmpfsOptions, VolumeOptions, clean_path};
use shoal_protocol::spec::{
    FileTarget, Mount, SecretReference, ServiceSpec, node_loss, sent_files,
};

use crate::cluster::Cluster;
use crate::translation::remarks::Remarks;

pub(crate) mod conflicts;
mod engine_files;
mod explain;
mod host_network;

mod placement;
mod sharing;

mod storage;
#[cfg(test)]
mod tests;

use conflicts::Merge;
use placement::PlacementError;
use sharing::SharingError;
use shoal_project::source::{Source, Sources, nested, object_name};
use shoal_project::{EntryKind, join};
use storage::SOURCE_LABEL;
use storage::{MountError, Storage, creates_source, running_mount};

/// A secret cannot be empty, so an empty file is sent as a template that expands to nothing.
const EMPTY_TEMPLATE: &[u8] = br#"{{""}}"#;

/// An error from translating the bind mounts of a stack.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    #[error("failed to mount {key}: {cause}")]
    Mount { key: String, cause: Box<MountError> },
    #[error("{}", .0.join("\n"))]
    EngineFiles(Vec<String>),
    #[error(transparent)]
    Sharing(#[from] SharingError),
    #[error(transparent)]
    Placement(#[from] PlacementError),
}

/// What the translated mounts need besides specs and secrets.
#[derive(Debug, Default)]
pub(crate) struct Translation {
    pub(crate) created: Vec<NewStorage>,
    pub(crate) remarks: Remarks,
    /// The existing volumes whose sent files the deployment may change.
    pub(crate) merges: Vec<Merge>,
    /// Names of the services whose replicas share their volumes, although no label in the file says so.
    pub(crate) implied_sharing: BTreeSet<String>,
    /// The services that still need a node.
    groups: Vec<placement::Group>,
    /// Names of the services that share the host's network.
    together: BTreeSet<String>,
}

impl Translation {
    /// Returns the requests to the scheduler whose responses [`Translation::place`] needs.
    pub(crate) fn node_requests(&self, stack: &Stack) -> Vec<NodeRequest> {
        self.groups
            .iter()
            .map(|group| group.request(stack))
            .collect()
    }

    /// Assigns the services and their new storage to the nodes that the scheduler has chosen.
    pub(crate) fn place(
        &mut self,
        stack: &mut Stack,
        choices: &[NodeChoice],
        cluster: &Cluster,
    ) -> Result<(), BindError> {
        let mut placed: Vec<(String, String)> = Vec::new();
        for (group, choice) in std::mem::take(&mut self.groups).into_iter().zip(choices) {
            placed.extend(group.pin(stack, choice)?);
        }

        for new in &mut self.created {
            for node in &cluster.nodes {
                if placed.contains(&(new.source.clone(), node.id.clone())) {
                    new.nodes
                        .insert(node.id.clone(), node.description.hostname.clone());
                }
            }
        }

        let note = host_network::note(stack, &self.together, cluster);
        self.remarks.notes.extend(note);
        Ok(())
    }
}

/// A volume or host directory that does not exist yet.
#[derive(Debug, Default)]
pub struct NewStorage {
    /// The path that it stands for.
    pub(crate) source: String,
    /// `None` for a host directory.
    pub(crate) volume: Option<String>,
    /// The hostnames of its nodes by ID; empty for a volume, which its first task creates.
    pub(crate) nodes: BTreeMap<String, String>,
    /// True if the node of each task merges the client's files into the volume.
    pub(crate) is_merged: bool,
}

/// Returns the paths to look up on the nodes: the sources, and the paths that are currently mounted in their place.
pub(crate) fn host_paths(stack: &Stack, sources: &Sources, cluster: &Cluster) -> Vec<String> {
    let mut paths: BTreeSet<String> = sources.keys().cloned().collect();

    let predecessors = storage::predecessors(stack, sources, cluster);
    for mount in predecessors.into_values().flatten() {
        if mount.kind == MountKind::Bind {
            paths.insert(clean_path(&mount.source));
        }
    }

    for bind in stack.services.iter().flat_map(|service| &service.binds) {
        let path = clean_path(&bind.source);
        // A task gets the daemon's own socket in place of Docker's, and a template is expanded on its node.
        if !path.ends_with("/docker.sock") && !path.contains("{{") {
            paths.insert(path);
        }
    }

    // Only a node that responds is chosen for the services in the host's network, so at least one path is needed.
    if host_network::users(stack).len() > 1 {
        paths.insert("/".to_owned());
    }
    paths.into_iter().collect()
}

/// Rewrites the bind mounts of a stack, and adds the secrets that they need.
pub(crate) fn translate(
    stack: &mut Stack,
    sources: &Sources,
    cluster: &Cluster,
) -> Result<Translation, BindError> {
    let unusable = engine_files::unusable(stack, cluster);
    if !unusable.is_empty() {
        return Err(BindError::EngineFiles(Vec::from_iter(unusable)));
    }
    let chosen = storage::choose(stack, sources, cluster)?;

    let mut rewriter = Rewriter {
        stack: &stack.name,
        sources,
        chosen: &chosen,
        cluster,
        secrets: BTreeMap::new(),
    };
    for service in &mut stack.services {
        rewriter.rewrite(&mut service.spec);
    }
    stack.secrets.extend(rewriter.secrets.into_values());
    let implied_sharing = sharing::label(stack, cluster)?;

    let mut remarks = explain::explain(stack, sources, &chosen, cluster);
    let created = new_storage(sources, &chosen);
    // A volume is created by its first task, wherever that runs. Only a directory needs a node in advance.
    let needs_node = created
        .iter()
        .filter(|(_, new)| new.volume.is_none())
        .map(|(name, _)| *name)
        .collect();
    let together = host_network::sharers(stack, cluster, &mut remarks);
    let groups = placement::group(stack, &needs_node, &together, cluster)?;

    Ok(Translation {
        created: created.into_values().collect(),
        remarks,
        merges: conflicts::merges(sources, &chosen),
        implied_sharing,
        groups,
        together,
    })
}

/// Returns the directories and volumes that do not exist yet, by path or name.
fn new_storage<'a>(
    sources: &'a Sources,
    chosen: &'a BTreeMap<String, Storage>,
) -> BTreeMap<&'a str, NewStorage> {
    let mut created: BTreeMap<&str, NewStorage> = BTreeMap::new();
    for (path, source) in sources {
        match &chosen[path] {
            Storage::NewDirectory => {
                let new = NewStorage {
                    source: path.clone(),
                    ..NewStorage::default()
                };
                created.insert(path, new);
            }
            Storage::Volume(volume) if volume.is_new => {
                let new = NewStorage {
                    source: source.key.clone(),
                    volume: Some(volume.name.clone()),
                    nodes: BTreeMap::new(),
                    is_merged: volume.is_merged,
                };
                created.insert(&volume.name, new);
            }
            Storage::Host(_)
            | Storage::Absent
            | Storage::Secrets
            | Storage::Copy
            | Storage::Volume(_) => {}
        }
    }
    created
}

/// Replaces the bind mounts of specs with the storage that was chosen for their sources.
struct Rewriter<'a> {
    stack: &'a str,
    sources: &'a Sources,
    chosen: &'a BTreeMap<String, Storage>,
    cluster: &'a Cluster,
    /// The secrets for mounted files, by name.
    secrets: BTreeMap<String, FileBody>,
}

impl Rewriter<'_> {
    fn rewrite(&mut self, spec: &mut ServiceSpec) {
        let container = &mut spec.task_template.container_spec;
        let mounts = std::mem::take(&mut container.mounts);
        let mut targets: BTreeSet<String> = mounts
            .iter()
            .map(|mount| clean_path(&mount.target))
            .collect();
        targets.extend(container.files().filter_map(|file| file.path()));

        for mount in mounts {
            match self.sources.get(&clean_path(&mount.source)) {
                Some(source) if mount.kind == MountKind::Bind => {
                    self.replace_bind(spec, source, &mount, &targets)
                }
                Some(_) | None => spec.task_template.container_spec.mounts.push(mount),
            }
        }
    }

    /// Replaces a bind mount, including the sources below it. `targets` are all paths that the service mounts.
    fn replace_bind(
        &mut self,
        spec: &mut ServiceSpec,
        source: &Source,
        bind: &Mount,
        targets: &BTreeSet<String>,
    ) {
        let target = clean_path(&bind.target);
        let hidden = HiddenPaths::below(&target, targets);
        self.add(spec, source, bind.clone(), &hidden);

        // A host directory already contains the sources below it. Any other storage lacks them, as the scan leaves them
        // out, so they need mounts of their own.
        if matches!(
            self.chosen[&source.path],
            Storage::Host(_) | Storage::NewDirectory
        ) {
            return;
        }

        for (name, inner) in nested(self.sources, &source.path) {
            let mount = Mount {
                source: inner.path.clone(),
                target: join(&target, name),
                ..bind.clone()
            };
            if !hidden.contains(&mount.target) {
                self.add(spec, inner, mount, &hidden);
            }
        }
    }

    /// Adds the mounts and secrets that provide one source.
    fn add(
        &mut self,
        spec: &mut ServiceSpec,
        source: &Source,
        mut mount: Mount,
        hidden: &HiddenPaths<'_>,
    ) {
        let mounts = &mut spec.task_template.container_spec.mounts;
        match &self.chosen[&source.path] {
            Storage::Host(path) => {
                if *path != source.path {
                    mount.source.clone_from(path);
                }

                // A directory that an earlier deployment created keeps the option. Dropping it would replace the tasks.
                let running = running_mount(self.cluster, &spec.name, &mount.target);
                if running.is_some_and(|running| {
                    running.source == mount.source && creates_source(running)
                }) {
                    mount.bind_options.get_or_insert_default().create_mountpoint = true;
                }
                mounts.push(mount);
            }
            Storage::NewDirectory => {
                mount.bind_options.get_or_insert_default().create_mountpoint = true;
                mounts.push(mount);
            }
            Storage::Absent => {}
            Storage::Secrets => {
                for name in tmpfs_directories(source) {
                    let target = join(&mount.target, name);
                    if !hidden.contains(&target) {
                        mounts.push(empty_directory(target));
                    }
                }
                self.add_secrets(spec, source, &mount.target, hidden);
            }
            Storage::Copy => {
                // The empty name makes the volume anonymous, so each task gets its own.
                mounts.push(volume_mount(mount, "", "", self.archive_labels(source)));
                self.add_archive(spec, source);
            }
            Storage::Volume(volume) => {
                let labels = if volume.is_merged {
                    self.archive_labels(source)
                } else {
                    self.labels(source)
                };
                mounts.push(volume_mount(mount, &volume.name, &volume.subpath, labels));

                if volume.is_merged {
                    self.add_archive(spec, source);
                }
                wait_for_node(spec, volume.is_merged, self.cluster);
            }
        }
    }

    /// Adds the parts of a source's archive, unless the service already has them for another mount.
    fn add_archive(&mut self, spec: &mut ServiceSpec, source: &Source) {
        let archive = object_name(self.stack, &source.key);
        let references = &mut spec.task_template.container_spec.secrets;

        for (number, (name, part)) in (1..).zip(source.parts(self.stack)) {
            if references
                .iter()
                .any(|reference| reference.secret_name == name)
            {
                continue;
            }

            let labels = self.archive_labels(source);
            self.secrets
                .entry(name.clone())
                .or_insert_with(|| FileBody {
                    name: name.clone(),
                    labels,
                    data: Some(STANDARD.encode(part)),
                    ..FileBody::default()
                });

            let file = FileTarget {
                name: sent_files::part_target(&archive, number),
                uid: "0".to_owned(),
                gid: "0".to_owned(),
                mode: Some(0o400),
            };
            references.push(SecretReference {
                file: Some(file),
                secret_id: String::new(),
                secret_name: name,
            });
        }
    }

    /// Adds a secret for each file of a source that is visible below `target`.
    fn add_secrets(
        &mut self,
        spec: &mut ServiceSpec,
        source: &Source,
        target: &str,
        hidden: &HiddenPaths<'_>,
    ) {
        for entry in source.entries() {
            let path = clean_path(&join(target, &entry.name));
            let EntryKind::Loaded(data) = &entry.kind else {
                continue;
            };
            if hidden.contains(&path) {
                continue;
            }

            let name = object_name(self.stack, &join(&source.key, &entry.name));
            let labels = self.labels(source);
            self.secrets
                .entry(name.clone())
                .or_insert_with(|| file_secret(name.clone(), labels, data));

            // The owner of a world-readable file does not matter, and would differ from client to client.
            let is_world_readable = entry.mode & 0o004 != 0;
            let (uid, gid) = if is_world_readable {
                (0, 0)
            } else {
                (entry.uid, entry.gid)
            };
            let file = FileTarget {
                name: path,
                uid: uid.to_string(),
                gid: gid.to_string(),
                mode: Some(entry.mode & 0o555),
            };
            let reference = SecretReference {
                file: Some(file),
                secret_id: String::new(),
                secret_name: name,
            };
            spec.task_template.container_spec.secrets.push(reference);
        }
    }

    fn labels(&self, source: &Source) -> BTreeMap<String, String> {
        [
            (NAMESPACE_LABEL.to_owned(), self.stack.to_owned()),
            (SOURCE_LABEL.to_owned(), source.key.clone()),
        ]
        .into()
    }

    fn archive_labels(&self, source: &Source) -> BTreeMap<String, String> {
        let mut labels = self.labels(source);
        labels.insert(
            sent_files::LABEL.to_owned(),
            object_name(self.stack, &source.key),
        );
        labels
    }
}

/// The targets of a service's other mounts that lie below one mount, and so hide parts of it.
struct HiddenPaths<'a>(Vec<&'a String>);

impl<'a> HiddenPaths<'a> {
    fn below(target: &str, all_targets: &'a BTreeSet<String>) -> Self {
        let prefix = format!("{target}/");
        let inner = all_targets
            .iter()
            .filter(|other| other.starts_with(&prefix));
        Self(inner.collect())
    }

    fn contains(&self, path: &str) -> bool {
        self.0
            .iter()
            .any(|hidden| Path::new(path).starts_with(hidden))
    }
}

/// Returns the directories of a source that need a tmpfs if its files are secrets: its root, because a bind mount hides
/// the image's files, and its empty directories, which no secret's path implies.
fn tmpfs_directories(source: &Source) -> Vec<&str> {
    let parents: BTreeSet<&str> = source
        .entries()
        .iter()
        .flat_map(|entry| shoal_project::source::parents(&entry.name))
        .collect();

    let mut directories = Vec::new();
    if !source.is_file() {
        directories.push("");
    }
    for entry in source.entries().iter().skip(1) {
        if entry.kind == EntryKind::Directory && !parents.contains(&*entry.name) {
            directories.push(&entry.name);
        }
    }
    directories
}

/// Returns the secret that holds the content of one file.
fn file_secret(name: String, labels: BTreeMap<String, String>, content: &[u8]) -> FileBody {
    let (data, templating) = if content.is_empty() {
        let templating = Templating {
            name: TEMPLATE_DRIVER.to_owned(),
            ..Default::default()
        };
        (EMPTY_TEMPLATE, Some(templating))
    } else {
        (content, None)
    };

    FileBody {
        name,
        labels,
        templating,
        data: Some(STANDARD.encode(data)),
        ..FileBody::default()
    }
}

/// Returns the volume mount that replaces a bind mount.
fn volume_mount(bind: Mount, name: &str, subpath: &str, labels: BTreeMap<String, String>) -> Mount {
    let options = VolumeOptions {
        // A bind mount hides the image's files at its target, so they must not be copied into the volume.
        no_copy: true,
        labels,
        subpath: subpath.to_owned(),
        ..VolumeOptions::default()
    };
    Mount {
        kind: MountKind::Volume,
        source: name.to_owned(),
        bind_options: None,
        volume_options: Some(options),
        ..bind
    }
}

fn empty_directory(target: String) -> Mount {
    let tmpfs_options = Some(TmpfsOptions {
        mode: 0o755,
        ..TmpfsOptions::default()
    });
    Mount {
        kind: MountKind::Tmpfs,
        target,
        read_only: true,
        tmpfs_options,
        ..Mount::default()
    }
}

/// Makes a service wait for the node of a project's directory whatever the cluster's policy is, unless the file has a
/// policy. Sent files do not tie a service to a node until a task writes, so they only keep a wait that is deployed.
fn wait_for_node(spec: &mut ServiceSpec, has_sent_files: bool, cluster: &Cluster) {
    let running = cluster.spec(&spec.name);
    let deployed = running.and_then(|running| running.labels.get(node_loss::ON_NODE_LOSS));
    let waits = !has_sent_files || deployed.is_some_and(|policy| policy == node_loss::WAIT);

    if waits && spec.tasks_at_once().is_some() && !node_loss::has_policy(&spec.labels) {
        spec.labels.insert(
            node_loss::ON_NODE_LOSS.to_owned(),
            node_loss::WAIT.to_owned(),
        );
    }
}
