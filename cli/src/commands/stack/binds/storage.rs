//! Chooses where the source of each bind mount is stored in the cluster. Pure.
//!
//! Data that the cluster already has come first, whichever client deploys and whatever it has at the path. Then come
//! paths that the nodes have, and only then the client's files.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use shoal_compose::Stack;
use shoal_protocol::docker_api::Node;
use shoal_protocol::object::DATA_BYTES_LIMIT;
use shoal_protocol::spec::mount::{MountKind, clean_path};
use shoal_protocol::spec::{Mount, ServiceSpec};
use shoal_protocol::units::bytes_size;

use super::local::{SETTINGS_BYTES_MAX, SETTINGS_FILES_MAX};
use super::source::{Content, Source, Sources, base_name, object_name, parents};
use crate::commands::stack::cluster::Cluster;

/// The label of a secret that was made from a mounted file. Its value is the key of the source.
pub(crate) const SOURCE_LABEL: &str = "shoal.stack.source";

/// Where a source is stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Storage {
    /// At this path of the nodes.
    Host(String),
    /// In a directory that a node creates at the path of the source.
    NewDirectory,
    /// In a secret for each file.
    Secrets,
    Volume(Volume),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Volume {
    pub(super) name: String,
    /// The path of the source in the volume; empty for all of it.
    pub(super) subpath: String,
    /// True if the client's files are mounted over the volume, as secrets.
    pub(super) has_overlay: bool,
    pub(super) is_new: bool,
}

/// Returns the storage of each source by path, and warnings.
pub(super) fn choose(
    stack: &Stack,
    sources: &Sources,
    cluster: &Cluster,
) -> Result<(BTreeMap<String, Storage>, Vec<String>), String> {
    let running = || {
        cluster
            .services_of(&stack.name)
            .map(|service| &service.spec.task_template.container_spec)
    };
    let mounted = running()
        .flat_map(|container| &container.mounts)
        .map(|mount| &mount.source);
    let files = running()
        .flat_map(|container| container.files())
        .filter_map(|file| cluster.file(file.kind, file.name));
    let mut chooser = Chooser {
        stack,
        cluster,
        volumes: cluster.volumes.keys().chain(mounted).collect(),
        sent: files
            .filter_map(|file| file.spec.labels.get(SOURCE_LABEL))
            .collect(),
        predecessors: predecessors(stack, sources, cluster),
        warnings: Vec::new(),
    };
    let mut chosen = BTreeMap::new();
    for (path, source) in sources {
        let is_in_host_directory = parents(path).any(|parent| match chosen.get(parent) {
            Some(Storage::Host(host)) => host == parent && sources[parent].is_in_project(),
            Some(Storage::NewDirectory) => true,
            Some(Storage::Secrets | Storage::Volume(_)) | None => false,
        });
        let storage = chooser.choose(source, is_in_host_directory);
        chosen.insert(
            path.clone(),
            storage.map_err(|reason| format!("failed to mount {}: {reason}", source.key))?,
        );
    }
    Ok((chosen, chooser.warnings))
}

/// Returns the mount that a deployed service has at a target.
pub(super) fn running_mount<'a>(
    cluster: &'a Cluster,
    service: &str,
    target: &str,
) -> Option<&'a Mount> {
    cluster
        .spec(service)?
        .task_template
        .container_spec
        .mounts
        .iter()
        .find(|mount| mount.target == target)
}

/// Returns the deployed mounts whose place each source takes, by its path. If its services or targets were renamed,
/// these are the writable mounts that have left the file and have the same target or the same service.
pub(super) fn predecessors<'a>(
    stack: &Stack,
    sources: &'a Sources,
    cluster: &'a Cluster,
) -> BTreeMap<&'a str, Vec<&'a Mount>> {
    fn mounts(spec: &ServiceSpec) -> impl Iterator<Item = ([&str; 2], &Mount)> {
        spec.task_template
            .container_spec
            .mounts
            .iter()
            .map(|mount| ([&*spec.name, &*mount.target], mount))
    }
    let wanted: BTreeSet<_> = stack
        .services
        .iter()
        .flat_map(|service| mounts(&service.spec))
        .map(|(at, _)| at)
        .collect();
    let active = cluster
        .services_of(&stack.name)
        .filter(|service| !stack.inactive.services.contains(&service.spec.name));
    let mut dropped: BTreeMap<&str, Vec<&Mount>> = BTreeMap::new();
    for (at, mount) in active.flat_map(|service| mounts(&service.spec)) {
        if !wanted.contains(&at) && !mount.read_only {
            at.into_iter()
                .for_each(|name| dropped.entry(name).or_default().push(mount));
        }
    }
    let find = |source: &Source| {
        let places = || {
            source
                .mounts
                .iter()
                .map(|(index, bind)| [&*stack.services[*index].spec.name, &*bind.target])
        };
        let mut found: Vec<&Mount> = places()
            .filter_map(|[name, target]| running_mount(cluster, name, target))
            .collect();
        if found.is_empty() {
            found.extend(
                places()
                    .flatten()
                    .filter_map(|name| dropped.get(name))
                    .flatten(),
            );
            found.retain(|mount| {
                mount.kind != MountKind::Bind || base_name(&mount.source) == base_name(&source.key)
            });
        }
        found
    };
    sources
        .iter()
        .map(|(path, source)| (path.as_str(), find(source)))
        .collect()
}

pub(super) fn creates_source(mount: &Mount) -> bool {
    mount
        .bind_options
        .as_ref()
        .is_some_and(|options| options.create_mountpoint)
}

struct Chooser<'a> {
    stack: &'a Stack,
    cluster: &'a Cluster,
    /// Volumes that a node has or the stack mounts. The latter may be on a node that is down.
    volumes: BTreeSet<&'a String>,
    /// The keys of the sources that the stack now gets as secrets.
    sent: BTreeSet<&'a String>,
    predecessors: BTreeMap<&'a str, Vec<&'a Mount>>,
    warnings: Vec<String>,
}

impl Chooser<'_> {
    fn choose(&mut self, source: &Source, is_in_host_directory: bool) -> Result<Storage, String> {
        let content = source.content();
        let was_sent = self.sent.contains(&source.key);
        if was_sent && content == Content::Missing {
            return Err(format!(
                "the stack has files from it, but {} does not exist; restore it, or remove the mount",
                source.path
            ));
        }
        if let Some(path) = self.path_in_use(source) {
            return Ok(Storage::Host(path));
        }
        if let Some(volume) = self.existing_volume(source)? {
            return Ok(Storage::Volume(volume));
        }
        if !was_sent && self.is_on_nodes(source) {
            return Ok(Storage::Host(source.path.clone()));
        }
        let is_relative = source.mounts.iter().any(|(_, bind)| bind.is_relative);
        let storage = match content {
            Content::Unsendable => return Err(self.explain_unsendable(source)),
            Content::Missing if !source.mounts.iter().any(|(_, bind)| bind.create_host_path) => {
                return Err(
                    "it exists neither here nor on a node; create it, or set create_host_path"
                        .to_owned(),
                );
            }
            Content::Settings => Storage::Secrets,
            Content::Missing | Content::Empty if !is_relative || is_in_host_directory => {
                Storage::NewDirectory
            }
            Content::Missing | Content::Empty if !source.is_writable => Storage::Secrets,
            Content::Mixed => Storage::Volume(self.volume(source, Layout::Overlay)),
            Content::Data if source.is_file() => Storage::Volume(self.volume(source, Layout::File)),
            Content::Missing | Content::Empty | Content::Data => {
                Storage::Volume(self.volume(source, Layout::Directory))
            }
        };
        self.warn_of_abandoned_data(source);
        Ok(storage)
    }

    /// Returns false if a mount has never worked, because no node has its source.
    fn may_exist(&self, mount: &Mount) -> bool {
        let path = clean_path(&mount.source);
        creates_source(mount)
            || self
                .cluster
                .nodes
                .iter()
                .any(|node| self.cluster.has_path(node, &path) != Some(false))
    }

    /// Returns the path of the nodes that deployed services use for a source, if they are to go on using it. It differs
    /// from the source's own path if the stack was deployed from another directory.
    fn path_in_use(&mut self, source: &Source) -> Option<String> {
        let mut mounts = self.predecessors[&*source.path].clone();
        mounts.retain(|mount| mount.kind == MountKind::Bind && self.may_exist(mount));
        if mounts
            .iter()
            .any(|mount| clean_path(&mount.source) == source.path)
        {
            return Some(source.path.clone());
        }
        if !source.is_in_project() || source.content() == Content::Settings {
            return None;
        }
        let tail: Vec<&str> = source
            .key
            .split('/')
            .skip_while(|name| [".", "..", "~"].contains(name))
            .collect();
        let old = &mounts
            .iter()
            .find(|mount| Path::new(&mount.source).ends_with(tail.join("/")))?
            .source;
        let mut statuses = self
            .cluster
            .paths
            .values()
            .filter_map(|paths| paths.get(&source.path));
        if statuses.any(|status| status.missing_components == 0 && !status.is_empty_directory) {
            self.warn_of_abandoned_data(source);
            return Some(source.path.clone());
        }
        self.warnings.push(format!(
            "{} still means {old} on the nodes, where the stack was deployed from before; write that path in the file",
            source.key
        ));
        Some(clean_path(old))
    }

    /// Returns the volume that an earlier deployment made for a source or for a directory above it.
    fn existing_volume(&mut self, source: &Source) -> Result<Option<Volume>, String> {
        let content = source.content();
        let own = [Layout::Directory, Layout::File, Layout::Overlay]
            .map(|layout| self.volume(source, layout));
        let is_declared_read_only = source.mounts.iter().all(|(_, bind)| bind.read_only);
        if content == Content::Settings && is_declared_read_only {
            return Ok(None);
        }
        if let Some(volume) = own.into_iter().find(|volume| !volume.is_new) {
            match (content, volume.has_overlay) {
                (Content::Data | Content::Unsendable, true) => {
                    return Err("its files are sent with each deployment, but it now has data or large files too; \
                                move those out of it"
                        .to_owned());
                }
                (Content::Missing | Content::Empty, _)
                | (Content::Settings | Content::Mixed, true) => {}
                (
                    Content::Settings | Content::Mixed | Content::Data | Content::Unsendable,
                    false,
                ) => {
                    self.warnings.push(format!(
                        "{} is not sent, as its data are in volume {}; if it holds settings, mount it with :ro",
                        source.key, volume.name
                    ));
                }
            }
            return Ok(Some(volume));
        }
        if content == Content::Settings {
            return Ok(None);
        }
        let mut above =
            parents(&source.key).flat_map(|key| [(key, Layout::Directory), (key, Layout::Overlay)]);
        Ok(above.find_map(|(key, layout)| {
            let name = layout.volume_name(&self.stack.name, key);
            let subpath = source.key[key.len() + 1..].to_owned();
            self.volumes.contains(&name).then_some(Volume {
                name,
                subpath,
                has_overlay: false,
                is_new: false,
            })
        }))
    }

    fn volume(&self, source: &Source, layout: Layout) -> Volume {
        let name = layout.volume_name(&self.stack.name, &source.key);
        let subpath = if layout == Layout::File {
            base_name(&source.key)
        } else {
            ""
        }
        .to_owned();
        Volume {
            is_new: !self.volumes.contains(&name),
            name,
            subpath,
            has_overlay: layout == Layout::Overlay,
        }
    }

    /// Returns true if a source is a path of the nodes, as it is for Swarm.
    fn is_on_nodes(&self, source: &Source) -> bool {
        let specs = source
            .mounts
            .iter()
            .map(|(index, _)| &self.stack.services[*index].spec);
        let eligible: Vec<&Node> = specs
            .flat_map(|spec| self.cluster.eligible_nodes(spec))
            .collect();
        let any = |answer| {
            eligible
                .iter()
                .any(|node| self.cluster.has_path(node, &source.path) == Some(answer))
        };
        if self.cluster.nodes_with(&source.path).is_empty() {
            // Daemons before 0.3 do not answer, and the node for a service may not have joined yet.
            return self.cluster.paths.is_empty() || !source.is_in_project() && !any(false);
        }
        // A client that runs on a node has the project there alone, and the other nodes need its settings too.
        let is_needed_elsewhere = any(false) && (!source.is_writable || !any(true));
        !(source.is_in_project() && source.content() == Content::Settings && is_needed_elsewhere)
    }

    fn warn_of_abandoned_data(&mut self, source: &Source) {
        let has_data = |mount: &Mount| {
            mount.is_named_volume() || mount.kind == MountKind::Bind && self.may_exist(mount)
        };
        if let Some(old) = self.predecessors[&*source.path]
            .iter()
            .find(|mount| !mount.read_only && has_data(mount))
        {
            self.warnings.push(format!(
                "{} takes the place of {} at {}; what was written there is kept, but not copied",
                source.key, old.source, old.target
            ));
        }
    }

    fn explain_unsendable(&self, source: &Source) -> String {
        let cause = source.local.as_ref().err().cloned().unwrap_or_else(|| {
            format!(
                "settings may have {SETTINGS_FILES_MAX} files of less than {} each and {} in all, and links only to \
                 their own files",
                bytes_size(DATA_BYTES_LIMIT as u64),
                bytes_size(SETTINGS_BYTES_MAX)
            )
        });
        let (layout, packed) = match source.path.rsplit_once('/').filter(|_| source.is_file()) {
            Some((directory, name)) => (Layout::File, format!("'{directory}/' '{name}'")),
            None => (Layout::Directory, format!("'{}' .", source.path)),
        };
        format!(
            "no node has it, and it cannot be sent: {cause}; build it into the image, put it on the nodes, or copy it \
             once with: tar -cC {packed} | shoal volume restore {}",
            self.volume(source, layout).name
        )
    }
}

/// How a volume holds its source. It is part of the name, so that every client mounts the volume in the same way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Layout {
    Directory,
    /// The source is the only file of the volume.
    File,
    /// The volume holds what services write beside the client's files.
    Overlay,
}

impl Layout {
    fn volume_name(self, stack: &str, key: &str) -> String {
        let suffix = match self {
            Self::Directory => "",
            Self::File => "-file",
            Self::Overlay => "-rw",
        };
        object_name(stack, key) + suffix
    }
}
