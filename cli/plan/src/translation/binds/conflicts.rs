//! Finds out whether the files of a deployment would replace what tasks have written. Only the nodes can tell.

use std::collections::BTreeMap;

use shoal_protocol::docker_api::KnownVolume;
use shoal_protocol::spec::{ServiceSpec, sent_files};

use super::storage::{NamedMount, Storage};
use crate::cluster::Cluster;
use shoal_project::source::Sources;

/// An existing volume whose node merges a source into it, or withdraws the files that it has merged before.
#[derive(Debug)]
pub(crate) struct Merge {
    /// The [path](shoal_project::Source::path) of the source.
    path: String,
    volume: String,
    by_name: NamedMount,
}

/// Returns the merges that the chosen storage implies.
pub(super) fn merges(sources: &Sources, chosen: &BTreeMap<String, Storage>) -> Vec<Merge> {
    let mut merges = Vec::new();
    for (path, storage) in chosen {
        if let Storage::Volume(volume) = storage
            && !volume.is_new
            && (volume.is_merged || volume.subpath.is_empty())
            && sources[path].packed().is_some()
        {
            merges.push(Merge {
                path: path.clone(),
                volume: volume.name.clone(),
                by_name: NamedMount::new(&sources[path], volume),
            });
        }
    }
    merges
}

/// A question for the node of a volume: which files that tasks have written would an archive replace or remove?
#[derive(Debug)]
pub struct MergeCheck {
    /// The volume, with its node.
    pub holder: KnownVolume,
    /// The client's files.
    pub archive: Vec<u8>,
    key: String,
    by_name: String,
}

impl MergeCheck {
    /// Describes the paths that the node has named, or its failure to tell; `None` if nothing is lost.
    pub fn describe(&self, answer: Result<Vec<String>, String>) -> Option<String> {
        let Self {
            key,
            by_name,
            holder,
            ..
        } = self;
        let node = &holder.hostname;
        match answer {
            Ok(paths) if paths.is_empty() => None,
            Ok(paths) => Some(format!(
                "{key}: tasks have written to it on node {node}, and your files would replace or remove {}. A \
                 replaced file stays as NAME.shoal-old.N. To leave the data as it is, {by_name}",
                paths.join(", ")
            )),
            Err(_) if holder.is_unwritten => None,
            Err(error) => Some(format!(
                "{key}: failed to compare your files with what tasks have written on node {node}: {error}"
            )),
        }
    }
}

/// Returns the questions about the merges that change a volume. `planned` are the next specs of the services of `stack`.
pub(crate) fn checks(
    merges: &[Merge],
    sources: &Sources,
    stack: &str,
    planned: &[&ServiceSpec],
    cluster: &Cluster,
) -> Vec<MergeCheck> {
    let mut checks = Vec::new();
    for merge in merges
        .iter()
        .filter(|merge| is_edited(merge, stack, planned, cluster))
    {
        let source = &sources[&merge.path];
        let parts = source.parts(stack).into_iter();
        let archive: Vec<u8> = parts.flat_map(|(_, part)| part).copied().collect();
        for holder in holders(&merge.volume, cluster) {
            checks.push(MergeCheck {
                holder: holder.clone(),
                archive: archive.clone(),
                key: source.key.clone(),
                by_name: merge.by_name.to_string(),
            });
        }
    }
    checks
}

/// Returns true if the plan gives a volume files that no deployed service mounts it with.
fn is_edited(merge: &Merge, stack: &str, planned: &[&ServiceSpec], cluster: &Cluster) -> bool {
    let deployed: Vec<Vec<&str>> = cluster
        .services_of(stack)
        .filter_map(|service| parts_in(&service.spec, &merge.volume))
        .collect();
    let mut planned = planned
        .iter()
        .filter_map(|spec| parts_in(spec, &merge.volume));
    planned.any(|parts| !deployed.contains(&parts))
}

/// Returns the names of the secrets with the files that a service has for a volume; `None` if it does not mount it.
fn parts_in<'a>(spec: &'a ServiceSpec, volume: &str) -> Option<Vec<&'a str>> {
    let mount = spec.common_mounts().find(|mount| mount.source == volume)?;
    let Some(archive) = mount.archive() else {
        return Some(Vec::new());
    };

    let secrets = spec.task_template.container_spec.secrets.iter();
    let parts = secrets.filter(|secret| {
        let target = secret.file.as_ref().map_or("", |file| &file.name);
        sent_files::archive_of_part(target) == Some(archive)
    });
    Some(parts.map(|secret| secret.secret_name.as_str()).collect())
}

/// Returns the volumes of a name that tasks could get: the one that has a record, or else those of all nodes.
fn holders<'a>(name: &str, cluster: &'a Cluster) -> Vec<&'a KnownVolume> {
    let known = cluster.known_volumes.iter();
    let mut holders: Vec<&KnownVolume> = known.filter(|volume| volume.name == name).collect();
    if holders.iter().any(|volume| !volume.services.is_empty()) {
        holders.retain(|volume| !volume.services.is_empty() || !volume.mounted_by.is_empty());
    }
    holders
}
