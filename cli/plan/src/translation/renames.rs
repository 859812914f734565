//! Finds the services that were removed from the file, and the new ones that replace them under another name. Pure.
//!
//! Anonymous volumes and those of an image are named after their service. A renamed service keeps them by a label that
//! names their [`Owner`].

use std::collections::{BTreeMap, BTreeSet};

use shoal_compose::{Stack, StackService};
use shoal_protocol::ServiceId;
use shoal_protocol::docker_api::Service;
use shoal_protocol::spec::image_volumes::{DATA_OF, Owner, keeper, name_for_target};
use shoal_protocol::spec::mount::{MountKind, clean_path};
use shoal_protocol::spec::{Mount, ServiceSpec};

use crate::cluster::Cluster;

/// The renamed services of a deployment.
#[derive(Debug, Default)]
pub(crate) struct Renames {
    /// The former name of each, by its new name.
    pub(crate) former: BTreeMap<String, String>,
    /// The new names of those that could inherit volumes, and do not.
    pub(crate) could_inherit: BTreeSet<String>,
    /// The new names of those that do.
    pub(crate) inherit: BTreeSet<String>,
}

/// Returns the deployed services of a stack that its file no longer has.
pub(crate) fn departed<'a>(stack: &Stack, cluster: &'a Cluster) -> Vec<&'a Service> {
    let mut listed: BTreeSet<&String> = stack.inactive.services.iter().collect();
    listed.extend(stack.services.iter().map(|service| &service.spec.name));
    cluster
        .services_of(&stack.name)
        .filter(|service| !listed.contains(&service.spec.name))
        .collect()
}

/// Returns the owner of the volumes that a spec does not name. A service that does not exist yet has no identifier.
pub(crate) fn owner(spec: &ServiceSpec, cluster: &Cluster) -> Owner {
    let running = cluster.services.get(&spec.name);
    let id = running.and_then(|service| service.id.parse().ok());
    Owner::of(id.unwrap_or(ServiceId(0)), &spec.name, &spec.labels)
}

/// Returns true if a deployed service has volumes for its image that another service can inherit.
pub(crate) fn has_image_volumes(name: &str, cluster: &Cluster) -> bool {
    cluster
        .volumes_mounted_by(name)
        .any(|volume| keeper(&volume.name).is_some())
}

/// Gives each service the owner of its volumes. With `inherits`, a renamed service takes over those of its former name.
/// That needs the user's consent, since a file may also list only part of the stack.
pub(crate) fn label(stack: &mut Stack, cluster: &Cluster, inherits: bool) -> Renames {
    let mut renames = Renames {
        former: find_pairs(stack, cluster),
        ..Renames::default()
    };

    for spec in stack.services.iter_mut().map(|service| &mut service.spec) {
        let former = renames
            .former
            .get(&spec.name)
            .and_then(|name| cluster.spec(name));
        let value = match (cluster.spec(&spec.name), former) {
            // A deployed service keeps the owner from an earlier rename, which the file does not mention.
            (Some(running), _) => running.labels.get(DATA_OF).cloned(),
            (None, Some(former)) if has_unnamed_data(former, spec, cluster) => {
                if !inherits {
                    renames.could_inherit.insert(spec.name.clone());
                    continue;
                }
                renames.inherit.insert(spec.name.clone());
                Some(owner(former, cluster).to_string())
            }
            (None, _) => owner_before_removal(spec, cluster),
        };

        if let Some(value) = value {
            spec.labels.insert(DATA_OF.to_owned(), value);
        }
    }

    separate_reused_names(stack, cluster);
    renames
}

/// Pairs new services with departed ones that have data. A pair is only formed if neither side has another candidate.
fn find_pairs(stack: &Stack, cluster: &Cluster) -> BTreeMap<String, String> {
    let mut new: Vec<&StackService> = stack.services.iter().collect();
    new.retain(|service| cluster.spec(&service.spec.name).is_none());
    let mut old: Vec<&ServiceSpec> = departed(stack, cluster)
        .iter()
        .map(|service| &service.spec)
        .collect();
    old.retain(|spec| {
        spec.data_mounts().next().is_some() || has_image_volumes(&spec.name, cluster)
    });

    // A service that was stopped by an earlier rename is not a candidate while its successor is one.
    let successors = old.clone();
    old.retain(|spec| successors.iter().all(|other| !replaces(other, spec)));

    let mut pairs = BTreeMap::new();
    // The strictest test comes first and removes its pairs, so that a looser one cannot make them ambiguous.
    for resembles in [runs_same_program, has_same_image, is_built_with_same_data] {
        for service in &new {
            let mut candidates = old.iter().filter(|spec| resembles(service, spec));
            let (Some(former), None) = (candidates.next(), candidates.next()) else {
                continue;
            };
            if new.iter().filter(|other| resembles(other, former)).count() == 1 {
                pairs.insert(service.spec.name.clone(), former.name.clone());
            }
        }

        new.retain(|service| !pairs.contains_key(&service.spec.name));
        old.retain(|spec| pairs.values().all(|name| *name != spec.name));
    }
    pairs
}

/// Returns true if `former` looks like the stopped service that a rename to `successor` has left behind.
fn replaces(successor: &ServiceSpec, former: &ServiceSpec) -> bool {
    former.tasks_at_once() == Some(0)
        && successor.tasks_at_once() != Some(0)
        && successor.runs_same_program(former)
}

fn runs_same_program(new: &StackService, old: &ServiceSpec) -> bool {
    new.spec.runs_same_program(old)
}

fn has_same_image(new: &StackService, old: &ServiceSpec) -> bool {
    let container = &new.spec.task_template.container_spec;
    container.repository() == old.task_template.container_spec.repository()
}

/// A built image is named after its service, so only the paths of the data can reveal a rename.
fn is_built_with_same_data(new: &StackService, old: &ServiceSpec) -> bool {
    let mounts = &new.spec.task_template.container_spec.mounts;
    new.build.is_some()
        && old.data_mounts().any(|data| {
            mounts
                .iter()
                .any(|mount| clean_path(&mount.target) == data.target)
        })
}

/// Returns true for the mount of an anonymous volume.
pub(crate) fn is_anonymous(mount: &Mount) -> bool {
    mount.kind == MountKind::Volume && mount.source.is_empty() && mount.archive().is_none()
}

/// Returns the paths at which a file gives a service an anonymous volume.
fn anonymous_targets(spec: &ServiceSpec) -> Vec<String> {
    let mounts = spec.task_template.container_spec.mounts.iter();
    mounts
        .filter(|mount| is_anonymous(mount))
        .map(|mount| clean_path(&mount.target))
        .collect()
}

/// Returns true if `former` has data in volumes that `new` would mount if it had the same name.
fn has_unnamed_data(former: &ServiceSpec, new: &ServiceSpec, cluster: &Cluster) -> bool {
    let name = owner(former, cluster).name;
    let has_anonymous_volume = anonymous_targets(new).iter().any(|target| {
        let volume = name_for_target(&name, target);
        former
            .data_mounts()
            .any(|mount| mount.storage.name().starts_with(&volume))
    });
    has_anonymous_volume || has_image_volumes(&former.name, cluster)
}

/// Returns the name under which a renamed service had its anonymous volumes before `stack rm`. The records of those
/// volumes contain both names.
fn owner_before_removal(spec: &ServiceSpec, cluster: &Cluster) -> Option<String> {
    let targets = anonymous_targets(spec);
    let mut volumes = cluster.known_volumes.iter();
    // Volumes under the service's own name take precedence.
    if volumes.any(|volume| is_named_after(&volume.name, &spec.name, &targets)) {
        return None;
    }

    for volume in &cluster.known_volumes {
        if volume.services.contains(&spec.name) && volume.mounted_by.is_empty() {
            let mut names = volume.services.iter();
            if let Some(name) = names.find(|name| is_named_after(&volume.name, name, &targets)) {
                return Some(name.clone());
            }
        }
    }
    None
}

/// Returns true if `volume` is the name that a service's anonymous volume gets at one of these targets.
fn is_named_after(volume: &str, service: &str, targets: &[String]) -> bool {
    targets
        .iter()
        .any(|target| name_for_target(service, target) == volume)
}

/// Gives a service another owner if a renamed one of the file still has its volumes under that name.
fn separate_reused_names(stack: &mut Stack, cluster: &Cluster) {
    let specs = stack.services.iter().map(|service| &service.spec);
    let mut taken: BTreeSet<String> = specs
        .filter(|spec| spec.labels.contains_key(DATA_OF))
        .map(|spec| owner(spec, cluster).name)
        .collect();

    for spec in stack.services.iter_mut().map(|service| &mut service.spec) {
        if spec.labels.contains_key(DATA_OF) || !taken.contains(&spec.name) {
            continue;
        }

        let mut names = (2..).map(|number: u32| format!("{}.{number}", spec.name));
        let free = names
            .find(|name| !taken.contains(name))
            .expect("few names are taken");
        taken.insert(free.clone());
        spec.labels.insert(DATA_OF.to_owned(), free);
    }
}
