//! Translates the bind mounts of a Compose file, which assume one machine, into what a cluster has.
//!
//! Settings become secrets, since any file may hold a password or a key: one for each file, or the parts of an archive
//! if they are large or writable. Data become volumes, or directories on one node. Paths that the nodes have stay bind
//! mounts. Only [`read_sources`], [`local`] and [`archive`] do I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use shoal_compose::{NAMESPACE_LABEL, Stack};
use shoal_protocol::Level;
use shoal_protocol::docker_api::{FileBody, NodeChoice, NodeRequest};
use shoal_protocol::object::{DATA_BYTES_LIMIT, TEMPLATE_DRIVER, Templating};
use shoal_protocol::spec::mount::{MountKind, TmpfsOptions, VolumeOptions, clean_path};
use shoal_protocol::spec::{
    FileTarget, Mount, SecretReference, ServiceSpec, node_loss, sent_files, volume_sharing,
};

use super::cluster::Cluster;
use super::remarks::Remarks;
use super::suffixed_name;

mod archive;
mod explain;
mod host_network;
pub(super) mod local;
mod owners;
mod placement;
mod source;
mod storage;
#[cfg(test)]
mod tests;

use local::{Entry, EntryKind, join};
use source::{Source, Sources, mount_points, nested, object_name};
pub(super) use storage::SOURCE_LABEL;
use storage::{Edits, Storage, Volume, creates_source, running_mount};

/// Directories of the operating system. A file that mounts one means the node's, so the client's is never sent.
const SYSTEM_DIRECTORIES: [&str; 5] = ["/boot", "/etc", "/lib", "/usr", "/var"];
/// A secret cannot be empty, so an empty file is sent as a template that expands to nothing.
const EMPTY_TEMPLATE: &[u8] = br#"{{""}}"#;

/// What the translated mounts need beside specs and secrets.
#[derive(Debug, Default)]
pub(super) struct Translation {
    pub(super) created: Vec<NewStorage>,
    pub(super) remarks: Remarks,
    /// The services that still need a node.
    groups: Vec<placement::Group>,
    /// Names of the services that share the host's network.
    together: BTreeSet<String>,
}

impl Translation {
    /// Returns the questions to the scheduler that [`Translation::place`] needs answered.
    pub(super) fn node_requests(&self, stack: &Stack) -> Vec<NodeRequest> {
        self.groups
            .iter()
            .map(|group| group.request(stack))
            .collect()
    }

    /// Gives the services and their new storage the nodes that the scheduler has chosen.
    pub(super) fn place(
        &mut self,
        stack: &mut Stack,
        choices: &[NodeChoice],
        cluster: &Cluster,
    ) -> Result<(), String> {
        let mut placed: Vec<(String, String)> = Vec::new();
        for (index, group) in std::mem::take(&mut self.groups).into_iter().enumerate() {
            placed.extend(group.pin(stack, choices.get(index))?);
        }

        for new in &mut self.created {
            let name = new.volume.as_ref().unwrap_or(&new.source);
            for node in &cluster.nodes {
                if placed.contains(&(name.clone(), node.id.clone())) {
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
pub(super) struct NewStorage {
    /// The path that it stands for.
    pub(super) source: String,
    /// `None` for a host directory.
    pub(super) volume: Option<String>,
    /// Host names of its nodes by ID; empty if the scheduler chooses.
    pub(super) nodes: BTreeMap<String, String>,
    /// The first content of a volume. Without any, the first task creates the storage.
    pub(super) entries: Vec<Entry>,
    /// True if the node of each task merges the client's files into the volume.
    pub(super) is_merged: bool,
}

/// Collects the sources of a stack's bind mounts, with what this machine has there.
pub(super) fn read_sources(stack: &Stack, cluster: &Cluster) -> Sources {
    let mut sources = source::sources(stack);
    let paths: Vec<String> = sources.keys().cloned().collect();
    let excluded = paths.iter().map(String::as_str).collect();
    for source in sources.values_mut() {
        let path = Path::new(&source.path);
        let is_system = SYSTEM_DIRECTORIES
            .iter()
            .any(|directory| path.starts_with(directory));
        if source.is_in_project() || path.is_file() || path.is_dir() && !is_system {
            source.local = local::scan(&source.path, &excluded).map_err(|error| error.to_string());
        }
        if cfg!(target_os = "macos") {
            owners::give_to_containers(source, stack);
        }
    }

    if cluster
        .level
        .is_some_and(|level| level >= Level::SENT_FILES)
    {
        for path in &paths {
            if sources[path].has_files_to_send() {
                let packed =
                    archive::pack(&sources[path], &sources).map_err(|error| error.to_string());
                sources
                    .entry(path.clone())
                    .and_modify(|source| source.archive = Some(packed));
            }
        }
    }
    sources
}

/// Returns the paths that the nodes have to be asked for: the sources, and those that are mounted in their place now.
pub(super) fn host_paths(stack: &Stack, sources: &Sources, cluster: &Cluster) -> Vec<String> {
    let running = storage::predecessors(stack, sources, cluster)
        .into_values()
        .flatten();
    let running = running
        .filter(|mount| mount.kind == MountKind::Bind)
        .map(|mount| clean_path(&mount.source));
    // A task gets the daemon's own socket in place of Docker's, and a template is expanded on its node.
    let written = stack
        .services
        .iter()
        .flat_map(|service| &service.binds)
        .map(|bind| clean_path(&bind.source));
    let written = written.filter(|path| !path.ends_with("/docker.sock") && !path.contains("{{"));
    // Only a node that answers is chosen for the services in the host's network.
    let any = (host_network::users(stack).len() > 1).then(|| "/".to_owned());
    running
        .chain(written)
        .chain(any)
        .chain(sources.keys().cloned())
        .collect::<BTreeSet<_>>()
        .into_iter()
        .collect()
}

/// Rewrites the bind mounts of a stack, and adds the secrets that they need.
pub(super) fn translate(
    stack: &mut Stack,
    sources: &Sources,
    cluster: &Cluster,
) -> Result<Translation, String> {
    share_named_volumes(stack, cluster);
    let (chosen, warnings) = storage::choose(stack, sources, cluster)?;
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
    let mut remarks = Remarks {
        warnings,
        ..Remarks::default()
    };
    remarks.extend(explain::explain(stack, sources, &chosen, cluster));

    let mut created: BTreeMap<&str, NewStorage> = BTreeMap::new();
    for (path, source) in sources {
        match &chosen[path] {
            Storage::NewDirectory => {
                created.insert(
                    path,
                    NewStorage {
                        source: path.clone(),
                        ..NewStorage::default()
                    },
                );
            }
            Storage::Volume(volume) if volume.is_new => {
                let new = NewStorage {
                    source: source.key.clone(),
                    volume: Some(volume.name.clone()),
                    nodes: BTreeMap::new(),
                    entries: first_content(source, volume, sources),
                    is_merged: volume.edits == Edits::Merged,
                };
                created.insert(&volume.name, new);
            }
            Storage::Host(_) | Storage::Secrets | Storage::Copy | Storage::Volume(_) => {}
        }
    }
    let needs_node = created
        .iter()
        .filter(|(_, new)| new.volume.is_none() || !new.entries.is_empty());
    let needs_node = needs_node.map(|(name, _)| *name).collect();
    let together = host_network::sharers(stack, cluster, &mut remarks);
    let groups = placement::group(stack, &needs_node, &together, cluster)?;
    Ok(Translation {
        created: created.into_values().collect(),
        remarks,
        groups,
        together,
    })
}

/// Returns what the client copies into a new volume.
fn first_content(source: &Source, volume: &Volume, sources: &Sources) -> Vec<Entry> {
    if volume.edits == Edits::Merged {
        return Vec::new();
    }
    let mut entries = source.entries().to_vec();
    for entry in &mut entries {
        entry.name = join(&volume.subpath, &entry.name);
        if volume.edits == Edits::Overlaid && entry.kind != EntryKind::Directory {
            entry.kind = EntryKind::Loaded(Vec::new());
        }
    }
    entries.extend(mount_points(sources, source));
    entries
}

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
        let targets = mounts.iter().map(|mount| clean_path(&mount.target));
        let targets: BTreeSet<String> = targets
            .chain(container.files().filter_map(|file| file.path()))
            .collect();
        for mount in mounts {
            let source = self
                .sources
                .get(&clean_path(&mount.source))
                .filter(|_| mount.kind == MountKind::Bind);
            let Some(source) = source else {
                spec.task_template.container_spec.mounts.push(mount);
                continue;
            };
            // The service's other mounts hide the parts of this one that lie below them.
            let own = clean_path(&mount.target);
            let inner: Vec<&String> = targets
                .iter()
                .filter(|other| other.starts_with(&format!("{own}/")))
                .collect();
            let is_visible =
                |path: &str| !inner.iter().any(|other| Path::new(path).starts_with(other));
            self.add(spec, source, mount.clone(), &is_visible);
            if matches!(
                self.chosen[&source.path],
                Storage::Secrets | Storage::Copy | Storage::Volume(_)
            ) {
                for (name, source) in nested(self.sources, &source.path) {
                    let mount = Mount {
                        source: source.path.clone(),
                        target: join(&own, name),
                        ..mount.clone()
                    };
                    if is_visible(&mount.target) {
                        self.add(spec, source, mount, &is_visible);
                    }
                }
            }
        }
    }

    /// Adds what takes the place of one bind mount.
    fn add(
        &mut self,
        spec: &mut ServiceSpec,
        source: &Source,
        mut mount: Mount,
        is_visible: &dyn Fn(&str) -> bool,
    ) {
        let mounts = &mut spec.task_template.container_spec.mounts;
        match &self.chosen[&source.path] {
            Storage::Host(path) => {
                if *path != source.path {
                    mount.source.clone_from(path);
                }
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
            Storage::Secrets => {
                // A bind mount hides the image's files, and may have directories that no secret's path implies.
                let parents: BTreeSet<&str> = source
                    .entries()
                    .iter()
                    .flat_map(|entry| source::parents(&entry.name))
                    .collect();
                let directories = source
                    .entries()
                    .iter()
                    .skip(1)
                    .filter(|entry| entry.kind == EntryKind::Directory);
                let empty = directories
                    .map(|entry| &*entry.name)
                    .filter(|name| !parents.contains(name));
                let targets = (!source.is_file()).then_some("").into_iter().chain(empty);
                let targets = targets.map(|name| join(&mount.target, name));
                mounts.extend(
                    targets
                        .filter(|target| is_visible(target))
                        .map(empty_directory),
                );
                self.add_secrets(spec, source, &mount.target, is_visible);
            }
            Storage::Copy => {
                mounts.push(volume_mount(mount, "", "", self.archive_labels(source)));
                self.add_archive(spec, source);
            }
            Storage::Volume(volume) => {
                let labels = match volume.edits {
                    Edits::Merged => self.archive_labels(source),
                    Edits::Never | Edits::Overlaid => self.labels(source),
                };
                mounts.push(volume_mount(
                    mount.clone(),
                    &volume.name,
                    &volume.subpath,
                    labels,
                ));
                stay_with_volumes(spec);
                match volume.edits {
                    Edits::Never => {}
                    Edits::Overlaid => self.add_secrets(spec, source, &mount.target, is_visible),
                    Edits::Merged => self.add_archive(spec, source),
                }
            }
        }
    }

    /// Adds the parts of a source's archive, unless the service has them for another mount.
    fn add_archive(&mut self, spec: &mut ServiceSpec, source: &Source) {
        let archive = object_name(self.stack, &source.key);
        let references = &mut spec.task_template.container_spec.secrets;
        let parts = source
            .packed()
            .unwrap_or_default()
            .chunks(DATA_BYTES_LIMIT - 1);
        for (number, part) in (1..).zip(parts) {
            let name = suffixed_name(&archive, &format!(".part{number}"));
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

    fn add_secrets(
        &mut self,
        spec: &mut ServiceSpec,
        source: &Source,
        target: &str,
        is_visible: &dyn Fn(&str) -> bool,
    ) {
        for entry in source.entries() {
            let path = clean_path(&join(target, &entry.name));
            let (EntryKind::Loaded(data), true) = (&entry.kind, is_visible(&path)) else {
                continue;
            };
            let name = object_name(self.stack, &join(&source.key, &entry.name));
            let labels = self.labels(source);
            self.secrets
                .entry(name.clone())
                .or_insert_with(|| FileBody {
                    name: name.clone(),
                    labels,
                    templating: data.is_empty().then(|| Templating {
                        name: TEMPLATE_DRIVER.to_owned(),
                        ..Default::default()
                    }),
                    data: Some(STANDARD.encode(if data.is_empty() {
                        EMPTY_TEMPLATE
                    } else {
                        data
                    })),
                    ..FileBody::default()
                });
            // The owner of a file that all may read does not matter, and would differ from client to client.
            let owner = |id: u32| if entry.mode & 0o004 == 0 { id } else { 0 }.to_string();
            let file = FileTarget {
                name: path,
                uid: owner(entry.uid),
                gid: owner(entry.gid),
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

/// Returns the mount of a volume in the place of a bind mount.
fn volume_mount(bind: Mount, name: &str, subpath: &str, labels: BTreeMap<String, String>) -> Mount {
    let options = VolumeOptions {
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

/// Keeps replicas on the node of their named volumes. Those that have a volume each already keep their data.
fn share_named_volumes(stack: &mut Stack, cluster: &Cluster) {
    if cluster.level.is_some_and(|level| level < Level::DATA_RULES) {
        return;
    }
    for spec in stack
        .services
        .iter_mut()
        .filter(|service| service.shares_volumes(cluster.spec(&service.spec.name)))
        .map(|service| &mut service.spec)
    {
        let is_split = cluster
            .spec(&spec.name)
            .is_some_and(|old| !old.shares_volumes() && old.common_mounts().next().is_some());
        if !is_split && !spec.split_volumes().is_empty() {
            spec.labels.insert(
                volume_sharing::VOLUMES.to_owned(),
                volume_sharing::SHARED.to_owned(),
            );
        }
    }
}

/// Has all replicas see the same files, and never start without them, unless the file says otherwise.
fn stay_with_volumes(spec: &mut ServiceSpec) {
    let Some(tasks) = spec.tasks_at_once() else {
        return;
    };
    if tasks > 1 {
        spec.labels
            .entry(volume_sharing::VOLUMES.to_owned())
            .or_insert_with(|| volume_sharing::SHARED.to_owned());
    }
    if !node_loss::has_policy(&spec.labels) {
        spec.labels.insert(
            node_loss::ON_NODE_LOSS.to_owned(),
            node_loss::WAIT.to_owned(),
        );
    }
}
