//! Versions of secrets and configs, whose data cannot be changed in place.
//!
//! The first version has the name from the Compose file, as with Docker's client. Each edit creates `NAME.v2`,
//! `NAME.v3` and so on.

use shoal_protocol::labels::table::{SOURCE, VERSION_OF};
use shoal_release::Obsolete;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use shoal_compose::{NAMESPACE_LABEL, Stack};
use shoal_protocol::Kind;
use shoal_protocol::docker_api::{File, FileBody};
use shoal_protocol::http::labels;
use shoal_protocol::spec::ServiceSpec;

use crate::cluster::Cluster;
use crate::cluster::belongs;
use crate::draft::Draft;
use shoal_project::suffixed_name;

mod owners;

/// The placeholder for the ID of an object that does not exist yet.
const PLACEHOLDER_ID: &str = "0";

/// The stored versions of each secret and config, oldest first.
pub struct Versions<'a> {
    by_name: BTreeMap<(Kind, &'a str), Vec<&'a File>>,
    /// The IDs of the versions that the services of each stack use.
    used: BTreeSet<(Option<&'a String>, &'a str)>,
}

/// The name of the version to deploy, by the kind and name in the Compose file.
pub(crate) type Chosen = BTreeMap<(Kind, String), String>;

/// Returns the secrets and configs that a stack defines.
pub fn defined(stack: &Stack) -> impl Iterator<Item = (Kind, &FileBody)> {
    let secrets = stack.secrets.iter().map(|body| (Kind::Secret, body));
    secrets.chain(stack.configs.iter().map(|body| (Kind::Config, body)))
}

/// Returns the name of a file's first version.
fn first_name(file: &File) -> &String {
    file.spec
        .labels
        .get(VERSION_OF.name)
        .unwrap_or(&file.spec.name)
}

fn number(file: &File) -> u32 {
    if !file.spec.labels.contains_key(VERSION_OF.name) {
        return 1;
    }

    let suffix = file.spec.name.rsplit_once(".v");
    suffix
        .and_then(|(_, number)| number.parse().ok())
        .unwrap_or(1)
}

impl<'a> Versions<'a> {
    pub fn new(cluster: &'a Cluster) -> Self {
        let mut by_name: BTreeMap<(Kind, &str), Vec<&File>> = BTreeMap::new();
        for ((kind, _), file) in &cluster.files {
            by_name
                .entry((*kind, first_name(file)))
                .or_default()
                .push(file);
        }
        for versions in by_name.values_mut() {
            versions.sort_by_key(|file| number(file));
        }

        let mut used = BTreeSet::new();
        for service in cluster.services.values() {
            let stack = service.spec.labels.get(NAMESPACE_LABEL);
            used.extend(used_ids(&service.spec, cluster).map(|id| (stack, id)));
        }
        Self { by_name, used }
    }

    /// Returns the versions of a secret or config, oldest first.
    pub fn of(&self, kind: Kind, name: &'a str) -> &[&'a File] {
        self.by_name.get(&(kind, name)).map_or(&[], Vec::as_slice)
    }

    /// Returns the version that its own stack uses, or else the newest.
    pub fn current(&self, kind: Kind, name: &'a str) -> Option<&'a File> {
        // Among equal keys, `max_by_key` returns the last, which is the newest version.
        self.of(kind, name).iter().copied().max_by_key(|file| {
            let stack = file.spec.labels.get(NAMESPACE_LABEL);
            self.used.contains(&(stack, &file.id))
        })
    }
}

/// Chooses a version for each secret and config that a stack defines or uses, and plans those that are new.
pub(crate) fn choose(stack: &Stack, cluster: &Cluster, draft: &mut Draft) -> Chosen {
    let versions = Versions::new(cluster);
    let mut chosen = Chosen::new();
    for (kind, wanted) in defined(stack) {
        if let Entry::Vacant(entry) = chosen.entry((kind, wanted.name.clone())) {
            let stored = versions.of(kind, &wanted.name);
            // An unused object whose source cannot be read is harmless, unless its earlier content would stay.
            if wanted.data.is_none() && stored.is_empty() {
                continue;
            }
            entry.insert(plan_version(kind, wanted, stored, cluster, draft));
        }
    }

    // A name that has no entry yet is external. It gets the current version, which its own stack may have edited.
    for (kind, name) in stack
        .services
        .iter()
        .flat_map(|service| used_names(&service.spec))
    {
        if let Some(external) = versions.current(kind, name) {
            chosen
                .entry((kind, name.to_owned()))
                .or_insert_with(|| external.spec.name.clone());
        }
    }
    chosen
}

/// Reuses the `stored` version that has the wanted content, or plans a new one. Returns the name of that version.
fn plan_version(
    kind: Kind,
    wanted: &FileBody,
    stored: &[&File],
    cluster: &Cluster,
    draft: &mut Draft,
) -> String {
    let same = stored.iter().copied().rfind(|file| {
        cluster.unchanged_files.contains(&file.id) && file.spec.templating == wanted.templating
    });
    let name = match (same, stored.last()) {
        (Some(same), _) => same.spec.name.clone(),
        (None, Some(last)) => (u64::from(number(last)) + 1..)
            .map(|next| suffixed_name(&wanted.name, &format!(".v{next}")))
            .find(|name| cluster.file(kind, name).is_none())
            .expect("a cluster has fewer objects"),
        (None, None) => wanted.name.clone(),
    };

    let mut body = wanted.clone();
    body.name.clone_from(&name);
    if name != wanted.name {
        body.labels
            .insert(VERSION_OF.name.to_owned(), wanted.name.clone());
    }

    match same {
        None => draft.new_files.push((kind, body)),
        Some(file) if file.spec.labels == body.labels => {}
        Some(file) => {
            let relabelled = File {
                spec: body,
                ..file.clone()
            };
            draft.relabelled_files.push((kind, relabelled));
        }
    }
    name
}

/// Returns the kind, name and ID in each of a spec's references to secrets and configs.
pub(crate) fn references(
    spec: &mut ServiceSpec,
) -> impl Iterator<Item = (Kind, &mut String, &mut String)> {
    let container = &mut spec.task_template.container_spec;
    let secrets = container
        .secrets
        .iter_mut()
        .map(|secret| (Kind::Secret, &mut secret.secret_name, &mut secret.secret_id));
    let configs = container
        .configs
        .iter_mut()
        .map(|config| (Kind::Config, &mut config.config_name, &mut config.config_id));
    secrets.chain(configs)
}

/// Returns the IDs of the secrets and configs that a spec mounts, or that its routes name.
pub(crate) fn used_ids<'a>(
    spec: &'a ServiceSpec,
    cluster: &'a Cluster,
) -> impl Iterator<Item = &'a str> {
    let of_routes = labels::files(&spec.labels)
        .filter_map(|(kind, name)| Some(cluster.file(kind, name)?.id.as_str()));
    spec.task_template
        .container_spec
        .files()
        .map(|file| file.id)
        .chain(of_routes)
}

/// Returns the kind and name of the secrets and configs that a spec mounts, or that its routes name.
fn used_names(spec: &ServiceSpec) -> impl Iterator<Item = (Kind, &str)> {
    let mounted = spec.task_template.container_spec.files();
    mounted
        .map(|file| (file.kind, file.name))
        .chain(labels::files(&spec.labels))
}

/// Returns the current version of each secret or config that an earlier spec uses, and that was removed since.
pub(crate) fn successors(spec: &ServiceSpec, cluster: &Cluster) -> Chosen {
    let versions = Versions::new(cluster);

    let mut chosen = Chosen::new();
    for (kind, name) in used_names(spec).filter(|(kind, name)| cluster.file(*kind, name).is_none())
    {
        let first_name = name.rsplit_once(".v").map_or(name, |(first, _)| first);
        let current = versions
            .current(kind, name)
            .or(versions.current(kind, first_name));
        if let Some(current) = current {
            chosen.insert((kind, name.to_owned()), current.spec.name.clone());
        }
    }
    chosen
}

/// Completes a spec's references with the chosen versions, and with the owners that the file leaves open.
pub(crate) fn resolve(spec: &mut ServiceSpec, chosen: &Chosen, cluster: &Cluster) {
    owners::assign(spec, cluster);

    labels::rename_files(&mut spec.labels, |kind, name| {
        chosen.get(&(kind, name.to_owned())).cloned()
    });

    for (kind, name, id) in references(spec) {
        if let Some(version) = chosen.get(&(kind, name.clone())) {
            name.clone_from(version);
        }
        cluster
            .file(kind, name)
            .map_or(PLACEHOLDER_ID, |file| &file.id)
            .clone_into(id);
    }
}

/// Returns the names of the stored and the `planned` files that replace bind mounts.
pub(crate) fn sent_names<'a>(
    cluster: &'a Cluster,
    planned: &'a [(Kind, FileBody)],
) -> BTreeSet<&'a str> {
    let stored = cluster.files.values().map(|file| &file.spec);
    let all = stored.chain(planned.iter().map(|(_, body)| body));
    all.filter(|body| body.labels.contains_key(SOURCE.name))
        .map(|body| &*body.name)
        .collect()
}

/// Returns the versions of the stack's secrets and configs that are obsolete, and that no spec in `needed` uses.
///
/// Earlier revisions keep their configs and sent files. They do not keep a declared secret, which may have been
/// replaced because it leaked.
pub(crate) fn unused<'a>(
    stack: &str,
    chosen: &Chosen,
    needed: impl Iterator<Item = &'a ServiceSpec>,
    cluster: &Cluster,
) -> Vec<Obsolete> {
    let mut needed: BTreeSet<&str> = needed.flat_map(|spec| used_ids(spec, cluster)).collect();
    let sent = sent_names(cluster, &[]);
    let earlier = cluster
        .record
        .revisions
        .values()
        .flatten()
        .map(|saved| &saved.spec);
    for used in earlier.flat_map(|spec| spec.task_template.container_spec.files()) {
        if used.kind == Kind::Config || sent.contains(used.name) {
            needed.insert(used.id);
        }
    }

    let mut removals = Vec::new();
    for ((kind, name), file) in &cluster.files {
        if !belongs(&file.spec.labels, stack) || needed.contains(&*file.id) {
            continue;
        }

        let is_obsolete = match chosen.get(&(*kind, first_name(file).clone())) {
            // The file still has this secret or config, so all versions but the chosen one are superseded.
            Some(current) => *current != file.spec.name,
            // The file no longer has it. A sent file goes with its bind mount. A declared secret or config stays, as
            // the cluster may have the only copy.
            None => file.spec.labels.contains_key(SOURCE.name),
        };
        if is_obsolete {
            removals.push(Obsolete {
                kind: *kind,
                name: name.clone(),
                id: file.id.clone(),
            });
        }
    }
    removals
}
