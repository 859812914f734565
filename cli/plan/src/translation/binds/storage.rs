//! Chooses where the source of each bind mount is stored in the cluster. Pure.
//!
//! Data that the cluster already has comes first, whichever client deploys and whatever it has at the path. Then come
//! paths that exist on the nodes, and only then the client's files.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

use shoal_compose::Stack;
use shoal_protocol::docker_api::Node;
use shoal_protocol::spec::file::FILES_MAX;
use shoal_protocol::spec::mount::{MountKind, clean_path};
use shoal_protocol::spec::{Mount, ServiceSpec};

use super::BindError;
use crate::cluster::Cluster;
use shoal_project::source::{Content, Source, Sources, base_name, nested, object_name, parents};

/// The label of a secret that was made from a mounted file. Its value is the key of the source.
pub(crate) const SOURCE_LABEL: &str = shoal_protocol::labels::table::SOURCE.name;

/// The reason why a source cannot be mounted.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    #[error(
        "the stack has files from it, but {path} does not exist or has none; restore them, or {}",
        .by_name.as_ref().map_or_else(|| "remove the mount".to_owned(), NamedMount::to_string)
    )]
    Removed {
        path: String,
        by_name: Option<NamedMount>,
    },
    #[error("it exists neither here nor on a node; create it, or set create_host_path")]
    Missing,
    #[error(
        "it is deployed without a volume, and without :ro its writes are kept in one, so that its tasks share a node; \
         write {} if they only read it, or add :rw to keep their writes from now on", .read_only.join(" and ")
    )]
    WouldKeepWrites { read_only: Vec<String> },
    #[error(
        "its data is in a volume, to which your files there have not been sent; add :rw to send them with each \
         deployment. To leave the data as it is, move your files away, or {by_name}"
    )]
    NotSent { by_name: NamedMount },
    #[error(
        "it is deployed from {old} on the nodes, so your files would not arrive; write that path in the file to keep \
         using it, or add :ro to send your files"
    )]
    Elsewhere { old: String },
    #[error(
        "no node has it, and it cannot be sent: {cause}; build it into the image, put it on the nodes, or copy it \
         once with: tar -cC {tar_arguments} | shoal volume restore {}\nand then {by_name}", .by_name.volume
    )]
    Unsendable {
        cause: String,
        tar_arguments: String,
        by_name: NamedMount,
    },
    #[error(
        "your files cannot be sent: {cause}. To keep its data in the cluster, move your files away, or {by_name}"
    )]
    Outgrown { cause: String, by_name: NamedMount },
}

/// The lines of a Compose file that mount the volume of a source by its name, so that no files are sent into it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedMount {
    volume: String,
    entry: String,
}

impl NamedMount {
    pub(super) fn new(source: &Source, volume: &Volume) -> Self {
        let (_, bind) = &source.mounts[0];
        let (name, target, subpath) = (&volume.name, &bind.target, &volume.subpath);
        let entry = match (subpath.is_empty(), bind.read_only) {
            (true, false) => format!("{name}:{target}"),
            (true, true) => format!("{name}:{target}:ro"),
            (false, read_only) => format!(
                "{{type: volume, source: {name}, target: {target}, read_only: {read_only}, volume: {{subpath: {subpath}}}}}"
            ),
        };
        Self {
            volume: name.clone(),
            entry,
        }
    }
}

impl fmt::Display for NamedMount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { volume, entry } = self;
        write!(
            f,
            "mount '{entry}' instead, and add '{volume}: {{name: {volume}}}' to the file's volumes"
        )
    }
}

/// Where a source is stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Storage {
    /// At this path of the nodes.
    Host(String),
    /// In a directory that a node creates at the path of the source.
    NewDirectory,
    /// Nowhere: it does not exist, and no service could put anything into it.
    Absent,
    /// In a read-only secret for each file.
    Secrets,
    /// In an archive, of which each task gets a read-only copy.
    Copy,
    Volume(Volume),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Volume {
    pub(super) name: String,
    /// The path of the source in the volume; empty for all of it.
    pub(super) subpath: String,
    /// True if the node of each task merges the client's files into it.
    pub(super) is_merged: bool,
    pub(super) is_new: bool,
}

/// Returns the storage of each source by path.
pub(super) fn choose(
    stack: &Stack,
    sources: &Sources,
    cluster: &Cluster,
) -> Result<BTreeMap<String, Storage>, BindError> {
    let mounted = cluster
        .services_of(&stack.name)
        .flat_map(|service| &service.spec.task_template.container_spec.mounts)
        .map(|mount| &mount.source);
    let chooser = Chooser {
        stack,
        sources,
        cluster,
        volumes: cluster.volumes.keys().chain(mounted).collect(),
        sent: sent_sources(stack, cluster),
        predecessors: predecessors(stack, sources, cluster),
    };

    let mut chosen = BTreeMap::new();
    for (path, source) in sources {
        // Parents sort first, so their storage is already chosen. A missing source inside a host directory must not
        // become a volume, as services that mount the parent would not see its files.
        let is_in_host_directory = parents(path).any(|parent| match chosen.get(parent) {
            Some(Storage::Host(host)) => host == parent && sources[parent].is_in_project(),
            Some(Storage::NewDirectory) => true,
            Some(Storage::Absent | Storage::Secrets | Storage::Copy | Storage::Volume(_))
            | None => false,
        });
        let storage = chooser
            .choose(source, is_in_host_directory)
            .map_err(|cause| BindError::Mount {
                key: source.key.clone(),
                cause: Box::new(cause),
            })?;
        chosen.insert(path.clone(), storage);
    }

    limit_secrets(stack, sources, &mut chosen);
    Ok(chosen)
}

/// Returns the keys of the sources that the deployed services of a stack get as secrets.
fn sent_sources<'a>(stack: &Stack, cluster: &'a Cluster) -> BTreeSet<&'a String> {
    cluster
        .services_of(&stack.name)
        .flat_map(|service| service.spec.task_template.container_spec.files())
        .filter_map(|file| cluster.file(file.kind, file.name))
        .filter_map(|file| file.spec.labels.get(SOURCE_LABEL))
        .collect()
}

/// Sends the sources of a service as archives if it would otherwise exceed the limit on secrets.
fn limit_secrets(stack: &Stack, sources: &Sources, chosen: &mut BTreeMap<String, Storage>) {
    for service in &stack.services {
        let mut mounted = Vec::new();
        for path in service.binds.iter().map(|bind| clean_path(&bind.source)) {
            mounted.extend(sources.get(&path));
            if !matches!(
                chosen.get(&path),
                None | Some(Storage::Host(_) | Storage::NewDirectory)
            ) {
                mounted.extend(nested(sources, &path).map(|(_, inner)| inner));
            }
        }
        mounted.retain(|source| chosen[&source.path] == Storage::Secrets);

        let files: usize = mounted.iter().map(|source| source.files().count()).sum();
        if files + service.spec.task_template.container_spec.secrets.len() <= FILES_MAX {
            continue;
        }

        for source in mounted
            .into_iter()
            .filter(|source| source.packed().is_some())
        {
            chosen.insert(source.path.clone(), Storage::Copy);
        }
    }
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

/// Returns the deployed mounts that each source replaces, by its path. If its services or targets were renamed, these
/// are the writable mounts that are no longer in the file and have the same target or the same service.
pub(super) fn predecessors<'a>(
    stack: &Stack,
    sources: &'a Sources,
    cluster: &'a Cluster,
) -> BTreeMap<&'a str, Vec<&'a Mount>> {
    let dropped = dropped_mounts(stack, cluster);

    let mut predecessors = BTreeMap::new();
    for (path, source) in sources {
        let locations: Vec<[&str; 2]> = source
            .mounts
            .iter()
            .map(|(index, bind)| [&*stack.services[*index].spec.name, &*bind.target])
            .collect();
        let mut mounts: Vec<&Mount> = locations
            .iter()
            .filter_map(|[service, target]| running_mount(cluster, service, target))
            .collect();

        if mounts.is_empty() {
            for service_or_target in locations.iter().flatten() {
                mounts.extend(dropped.get(service_or_target).into_iter().flatten());
            }
            // This match is only a guess, so a host path must also have the same base name.
            mounts.retain(|mount| {
                mount.kind != MountKind::Bind || base_name(&mount.source) == base_name(&source.key)
            });
        }
        predecessors.insert(path.as_str(), mounts);
    }
    predecessors
}

/// Returns the writable mounts that are deployed, but no longer in the file. Each is listed both under the name of its
/// service and under its target.
fn dropped_mounts<'a>(stack: &Stack, cluster: &'a Cluster) -> BTreeMap<&'a str, Vec<&'a Mount>> {
    let wanted: BTreeSet<_> = stack
        .services
        .iter()
        .flat_map(|service| located_mounts(&service.spec))
        .map(|(location, _)| location)
        .collect();
    let active = cluster
        .services_of(&stack.name)
        .filter(|service| !stack.inactive.services.contains(&service.spec.name));

    let mut dropped: BTreeMap<&str, Vec<&Mount>> = BTreeMap::new();
    for (location, mount) in active.flat_map(|service| located_mounts(&service.spec)) {
        if wanted.contains(&location) || mount.read_only {
            continue;
        }
        for service_or_target in location {
            dropped.entry(service_or_target).or_default().push(mount);
        }
    }
    dropped
}

/// Returns the mounts of a spec, each with the name of its service and its target.
fn located_mounts(spec: &ServiceSpec) -> impl Iterator<Item = ([&str; 2], &Mount)> {
    let mounts = spec.task_template.container_spec.mounts.iter();
    mounts.map(|mount| ([&*spec.name, &*mount.target], mount))
}

pub(super) fn creates_source(mount: &Mount) -> bool {
    mount
        .bind_options
        .as_ref()
        .is_some_and(|options| options.create_mountpoint)
}

struct Chooser<'a> {
    stack: &'a Stack,
    sources: &'a Sources,
    cluster: &'a Cluster,
    /// Volumes that a node has or the stack mounts. The latter may be on a node that is down.
    volumes: BTreeSet<&'a String>,
    /// The sources that the stack currently gets as secrets, by key.
    sent: BTreeSet<&'a String>,
    predecessors: BTreeMap<&'a str, Vec<&'a Mount>>,
}

impl Chooser<'_> {
    /// Chooses the storage of one source, by the order of precedence that the module describes.
    fn choose(&self, source: &Source, is_in_host_directory: bool) -> Result<Storage, MountError> {
        let content = source.content();
        let was_sent = self.sent.contains(&source.key);
        // Otherwise the files that services now have would silently be replaced by an empty mount.
        if was_sent
            && (content == Content::Missing || content == Content::Empty && !source.is_writable())
        {
            let volume = self.existing_volume(source)?;
            return Err(MountError::Removed {
                path: source.path.clone(),
                by_name: volume.map(|volume| NamedMount::new(source, &volume)),
            });
        }

        if let Some(path) = self.path_in_use(source)? {
            return Ok(Storage::Host(path));
        }
        if let Some(volume) = self.existing_volume(source)? {
            return Ok(Storage::Volume(volume));
        }
        if !was_sent && self.is_on_nodes(source) {
            return Ok(Storage::Host(source.path.clone()));
        }

        let is_relative = source.mounts.iter().any(|(_, bind)| bind.is_relative);
        let is_of_nodes = !is_relative || is_in_host_directory;
        Ok(match content {
            Content::Unsendable => return Err(self.unsendable_error(source)),
            Content::Missing if !source.mounts.iter().any(|(_, bind)| bind.create_host_path) => {
                return Err(MountError::Missing);
            }
            Content::Files => self.storage_for_files(source)?,
            Content::Missing | Content::Empty if is_of_nodes && self.has_writer(source) => {
                Storage::NewDirectory
            }
            // An empty directory would hide what the image has there, such as `/etc/timezone`.
            Content::Missing if is_of_nodes => Storage::Absent,
            // With no files to send, this mounts only an empty, read-only directory, which needs no particular node.
            Content::Missing | Content::Empty if !source.is_writable() => Storage::Secrets,
            Content::Missing | Content::Empty => {
                Storage::Volume(self.volume(source, Layout::Directory))
            }
        })
    }

    /// Returns true if a service can write to a source, or to a path below it.
    fn has_writer(&self, source: &Source) -> bool {
        source.is_writable()
            || nested(self.sources, &source.path).any(|(_, inner)| inner.is_writable())
    }

    /// Chooses the storage for files that are sent with each deployment.
    fn storage_for_files(&self, source: &Source) -> Result<Storage, MountError> {
        if !source.is_writable() {
            return Ok(if source.fits_secrets() {
                Storage::Secrets
            } else {
                Storage::Copy
            });
        }

        // A volume changes where deployed tasks may run and how they are updated, so the file has to ask for it.
        if self.sent.contains(&source.key) && !self.is_declared_writable(source) {
            let targets = source.writable_targets.iter();
            let lines = targets.map(|target| format!("'{}:{target}:ro'", source.key));
            return Err(MountError::WouldKeepWrites {
                read_only: lines.collect(),
            });
        }

        let layout = if source.is_file() {
            Layout::SentFile
        } else {
            Layout::SentDirectory
        };
        Ok(Storage::Volume(self.volume(source, layout)))
    }

    /// Returns true if a source, or a directory above it, is mounted with `:rw`.
    fn is_declared_writable(&self, source: &Source) -> bool {
        let above = parents(&source.path).filter_map(|path| self.sources.get(path));
        above.chain([source]).any(Source::is_declared_writable)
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

    /// Returns the host path that deployed services use for a source, if they should keep using it. It differs from the
    /// source's own path if the stack was deployed from another directory.
    fn path_in_use(&self, source: &Source) -> Result<Option<String>, MountError> {
        let mut mounts = self.predecessors[&*source.path].clone();
        mounts.retain(|mount| mount.kind == MountKind::Bind && self.may_exist(mount));
        if mounts
            .iter()
            .any(|mount| clean_path(&mount.source) == source.path)
        {
            return Ok(Some(source.path.clone()));
        }
        // Only a path in the project depends on the client's directory. Read-only files can be sent instead.
        if !source.is_in_project() || is_read_only_files(source) {
            return Ok(None);
        }

        let relative_path: Vec<&str> = source
            .key
            .split('/')
            .skip_while(|name| [".", "..", "~"].contains(name))
            .collect();
        let mut paths = mounts.iter().map(|mount| clean_path(&mount.source));
        let Some(old) = paths.find(|path| Path::new(path).ends_with(relative_path.join("/")))
        else {
            return Ok(None);
        };

        // If a node has files at the new path, that path is used. An empty directory there does not count, as the data
        // is then still at the old path.
        let mut statuses = self
            .cluster
            .paths
            .values()
            .filter_map(|paths| paths.get(&source.path));
        if statuses.any(|status| status.missing_components == 0 && !status.is_empty_directory) {
            return Ok(Some(source.path.clone()));
        }

        match source.content() {
            Content::Missing | Content::Empty => Ok(Some(old)),
            Content::Files | Content::Unsendable => Err(MountError::Elsewhere { old }),
        }
    }

    /// Returns the volume that an earlier deployment created for a source or for a directory above it.
    fn existing_volume(&self, source: &Source) -> Result<Option<Volume>, MountError> {
        let content = source.content();
        if is_read_only_files(source) && !self.reads_written_volume(source) {
            return Ok(None);
        }

        // A file that was missing at the first deployment got a volume with the layout of a directory. That cannot be
        // mounted as a file, so it is ignored once the file exists. A missing source may be of either kind.
        let layouts: &[Layout] = if source.is_file() {
            &[Layout::File, Layout::SentFile]
        } else if content == Content::Missing {
            &[
                Layout::File,
                Layout::SentFile,
                Layout::Directory,
                Layout::SentDirectory,
            ]
        } else {
            &[Layout::Directory, Layout::SentDirectory, Layout::File]
        };

        let mut own = layouts.iter().map(|layout| self.volume(source, *layout));
        let own = own.find(|volume| !volume.is_new);
        let is_own = own.is_some();
        let Some(volume) = own.or_else(|| self.volume_above(source)) else {
            return Ok(None);
        };

        let by_name = NamedMount::new(source, &volume);
        match content {
            Content::Missing | Content::Empty => Ok(Some(volume)),
            Content::Unsendable => Err(MountError::Outgrown {
                cause: unsendable_cause(source),
                by_name,
            }),
            // The files may be from a local run, or may have been copied once and then changed by tasks.
            Content::Files if self.lacks_files(&volume) && !self.is_declared_writable(source) => {
                Err(MountError::NotSent { by_name })
            }
            // Files are merged only into a whole volume, so a path within another one gets its own.
            Content::Files => Ok(is_own.then_some(volume)),
        }
    }

    /// Returns true if a deployed service reads a source from a volume to which another one has written.
    fn reads_written_volume(&self, source: &Source) -> bool {
        let mut deployed = self.predecessors[&*source.path].iter();
        deployed.any(|mount| {
            let mut known = self.cluster.known_volumes.iter();
            mount.read_only
                && known.any(|volume| volume.name == mount.source && !volume.is_unwritten)
        })
    }

    /// Returns true if a deployed service mounts a volume without sent files.
    fn lacks_files(&self, volume: &Volume) -> bool {
        let services = self.cluster.services_of(&self.stack.name);
        let mut mounts = services.flat_map(|service| service.spec.common_mounts());
        mounts.any(|mount| mount.source == volume.name && mount.archive().is_none())
    }

    /// Returns the existing volume of the nearest directory above a source.
    fn volume_above(&self, source: &Source) -> Option<Volume> {
        for key in parents(&source.key) {
            for layout in [Layout::Directory, Layout::SentDirectory] {
                let name = layout.volume_name(&self.stack.name, key);
                if self.volumes.contains(&name) {
                    return Some(Volume {
                        name,
                        subpath: source.key[key.len() + 1..].to_owned(),
                        is_merged: false,
                        is_new: false,
                    });
                }
            }
        }
        None
    }

    fn volume(&self, source: &Source, layout: Layout) -> Volume {
        let name = layout.volume_name(&self.stack.name, &source.key);
        let subpath = if layout.is_of_file() {
            base_name(&source.key)
        } else {
            ""
        };
        // An empty archive removes the files that were sent before.
        let is_merged = match source.content() {
            Content::Files => true,
            Content::Empty => self.sent.contains(&source.key) && source.packed().is_some(),
            Content::Missing | Content::Unsendable => false,
        };

        Volume {
            is_new: !self.volumes.contains(&name),
            name,
            subpath: subpath.to_owned(),
            is_merged,
        }
    }

    /// Returns true if a source refers to a path on the nodes, as it does in Swarm.
    fn is_on_nodes(&self, source: &Source) -> bool {
        let specs = source
            .mounts
            .iter()
            .map(|(index, _)| &self.stack.services[*index].spec);
        let eligible: Vec<&Node> = specs
            .flat_map(|spec| self.cluster.eligible_nodes(spec))
            .collect();
        let presence: Vec<bool> = eligible
            .iter()
            .filter_map(|node| self.cluster.has_path(node, &source.path))
            .collect();
        let some_have_it = presence.contains(&true);
        let some_lack_it = presence.contains(&false);

        if self.cluster.nodes_with(&source.path).is_empty() {
            // No node may have responded, and the node for a service may not have joined yet.
            return self.cluster.paths.is_empty() || !source.is_in_project() && !some_lack_it;
        }

        // If the client runs on a node, only that node has the project, and the others need its files too.
        let is_needed_elsewhere = some_lack_it && (!source.is_writable() || !some_have_it);
        !(source.is_in_project() && source.content() == Content::Files && is_needed_elsewhere)
    }

    fn unsendable_error(&self, source: &Source) -> MountError {
        let (layout, tar_arguments) = match source.path.rsplit_once('/') {
            Some((directory, name)) if source.is_file() => {
                (Layout::File, format!("'{directory}/' '{name}'"))
            }
            Some(_) | None => (Layout::Directory, format!("'{}' .", source.path)),
        };
        MountError::Unsendable {
            cause: unsendable_cause(source),
            tar_arguments,
            by_name: NamedMount::new(source, &self.volume(source, layout)),
        }
    }
}

/// Returns true for files that can be sent, and that no service can change. They need no storage of earlier deployments.
fn is_read_only_files(source: &Source) -> bool {
    source.content() == Content::Files && !source.is_writable()
}

fn unsendable_cause(source: &Source) -> String {
    source.archive.as_ref().err().cloned().unwrap_or_default()
}

/// How a volume holds its source. It is part of the name, so that every client mounts the volume in the same way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Layout {
    Directory,
    /// The source is the only file of the volume.
    File,
    /// The volume holds what services write next to the files that are sent.
    SentDirectory,
    /// The only file of the volume is sent, and services write to it.
    SentFile,
}

impl Layout {
    fn is_of_file(self) -> bool {
        matches!(self, Self::File | Self::SentFile)
    }

    fn volume_name(self, stack: &str, key: &str) -> String {
        let suffix = match self {
            Self::Directory => "",
            Self::File => "-file",
            Self::SentDirectory => "-rw",
            Self::SentFile => "-file-rw",
        };
        object_name(stack, key) + suffix
    }
}
